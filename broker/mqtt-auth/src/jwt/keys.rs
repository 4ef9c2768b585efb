//! Keys for the signatures of tokens.

use super::token::Token;
use base_files::PublicKey;
use base64ct::{Base64UrlUnpadded, Encoding};
use ring::{hmac, signature};
use serde::Deserialize;
use serde_json::Value;

/// Keys that can sign tokens.
#[derive(Debug)]
pub(super) struct Keys(Vec<NamedKey>);

#[derive(Debug)]
struct NamedKey {
    /// Id by which tokens name the key.
    id: Option<String>,
    /// Only algorithm for which the key may be used.
    algorithm: Option<String>,
    key: Key,
}

pub(super) enum Key {
    /// Secret for HMAC, which the issuer and the broker share.
    Secret(Box<[u8]>),
    Public(PublicKey),
}

/// Result of comparing a token with the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Valid,
    /// No key has the id that the token names.
    UnknownKey,
    OtherAlgorithm,
    WrongSignature,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Secret(_) => f.write_str("Secret"),
            Self::Public(key) => key.fmt(f),
        }
    }
}

impl From<Key> for Keys {
    fn from(key: Key) -> Self {
        Self::from_iter([key])
    }
}

impl FromIterator<Key> for Keys {
    fn from_iter<T: IntoIterator<Item = Key>>(keys: T) -> Self {
        Self(keys.into_iter().map(|key| NamedKey { id: None, algorithm: None, key }).collect())
    }
}

/// Entry of a JSON Web Key Set (RFC 7517, RFC 7518 §6, RFC 8037).
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl Jwk {
    fn key(&self) -> Option<PublicKey> {
        let decode = |part: &Option<String>| Base64UrlUnpadded::decode_vec(part.as_deref()?).ok();
        let number = |part| {
            let bytes = decode(part)?;
            Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>())
        };
        // An uncompressed point begins with 4.
        let point = |length: usize| {
            let (x, y) = (decode(&self.x)?, decode(&self.y)?);
            (x.len() == length && y.len() == length).then(|| [&[4], &*x, &*y].concat())
        };
        match (self.kty.as_str(), self.crv.as_deref()) {
            ("RSA", _) => Some(PublicKey::Rsa { n: number(&self.n)?, e: number(&self.e)? }),
            ("EC", Some("P-256")) => point(32).map(PublicKey::P256),
            ("EC", Some("P-384")) => point(48).map(PublicKey::P384),
            ("OKP", Some("Ed25519")) => decode(&self.x).map(PublicKey::Ed25519),
            _ => None,
        }
    }
}

impl Keys {
    /// Parses a JSON Web Key Set. Ignores keys for other purposes and of other kinds. These include symmetric keys: a
    /// set may be public, and a public secret would let everybody sign.
    pub(super) fn parse_set(text: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let set: Set = serde_json::from_slice(text).map_err(|error| format!("it is no JSON Web Key Set: {error}"))?;
        let keys = set.keys.into_iter().filter_map(|key| {
            let jwk: Jwk = serde_json::from_value(key).ok()?;
            let is_for_signatures = jwk.purpose.as_deref().is_none_or(|purpose| purpose == "sig")
                && jwk.key_ops.as_ref().is_none_or(|operations| operations.iter().any(|it| it == "verify"));
            let key = jwk.key().filter(|_| is_for_signatures)?;
            Some(NamedKey { id: jwk.kid, algorithm: jwk.alg, key: Key::Public(key) })
        });
        Ok(Self(keys.collect()))
    }

    /// Returns why no token can be valid, if that is so.
    pub(super) fn why_unusable(&self) -> Option<&'static str> {
        self.0.is_empty().then_some("it has no public key of the kinds RSA, P-256, P-384 and Ed25519")
    }

    /// Checks the signature of a token with the key that it names. If the token or a key has no id, the key is tried.
    pub(super) fn verify(&self, token: &Token<'_>) -> Verdict {
        let mut verdict = Verdict::UnknownKey;
        for NamedKey { id, algorithm, key } in &self.0 {
            if id.is_some() && token.key.is_some() && *id != token.key {
                continue;
            }
            let is_valid = match algorithm {
                Some(own) if *own != token.algorithm => None,
                _ => key.verify(token),
            };
            match is_valid {
                Some(true) => return Verdict::Valid,
                Some(false) => verdict = Verdict::WrongSignature,
                None if verdict == Verdict::UnknownKey => verdict = Verdict::OtherAlgorithm,
                None => {}
            }
        }
        verdict
    }
}

impl Key {
    /// Returns whether the key has signed a token. Returns `None` if the algorithm of the token does not belong to this
    /// kind of key: the key decides about the algorithm, and never the token.
    fn verify(&self, token: &Token<'_>) -> Option<bool> {
        let Token { signed, signature: sent, .. } = token;
        let algorithm = token.algorithm.as_str();
        let check = |algorithm: &'static dyn signature::VerificationAlgorithm, key: &[u8]| {
            Some(signature::UnparsedPublicKey::new(algorithm, key).verify(signed, sent).is_ok())
        };
        match self {
            Self::Secret(secret) => {
                let algorithm = match algorithm {
                    "HS256" => hmac::HMAC_SHA256,
                    "HS384" => hmac::HMAC_SHA384,
                    "HS512" => hmac::HMAC_SHA512,
                    _ => return None,
                };
                Some(hmac::verify(&hmac::Key::new(algorithm, secret), signed, sent).is_ok())
            }
            Self::Public(PublicKey::Rsa { n, e }) => {
                let algorithm = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return None,
                };
                Some(signature::RsaPublicKeyComponents { n, e }.verify(algorithm, signed, sent).is_ok())
            }
            Self::Public(PublicKey::P256(key)) if algorithm == "ES256" => {
                check(&signature::ECDSA_P256_SHA256_FIXED, key)
            }
            Self::Public(PublicKey::P384(key)) if algorithm == "ES384" => {
                check(&signature::ECDSA_P384_SHA384_FIXED, key)
            }
            Self::Public(PublicKey::Ed25519(key)) if ["EdDSA", "Ed25519"].contains(&algorithm) => {
                check(&signature::ED25519, key)
            }
            Self::Public(_) => None,
        }
    }
}
