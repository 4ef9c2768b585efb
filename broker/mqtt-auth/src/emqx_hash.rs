//! Password hashes of EMQX (`emqx_passwd.erl`). Its exports have the hash and the salt, but not the algorithm, so
//! Hermod stores them as `$emqx$ALGORITHM$SALT$HASH`, with both in base64.

use crate::PasswordError;
use base64ct::{Base64, Encoding};
use md5::{Digest as _, Md5};
use ring::{digest, pbkdf2};
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

const PREFIX: &str = "$emqx$";
/// Maximum number of PBKDF2 iterations; these take about a second.
const ITERATIONS_MAX: u32 = 1_000_000;
/// Range of the lengths of a key from PBKDF2, in bytes. A shorter key would match wrong passwords too.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 8..=128;

/// Algorithm with which EMQX has hashed passwords. Its text is a digest with the position of the salt, such as
/// `sha256-suffix`, or PBKDF2 with its digest and its iterations, such as `pbkdf2-sha256-4096`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmqxAlgorithm {
    text: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// One round of a digest; `None` is MD5.
    Digest(Option<&'static digest::Algorithm>, SaltPosition),
    Pbkdf2(pbkdf2::Algorithm, NonZeroU32),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SaltPosition {
    Prefix,
    Suffix,
    Disable,
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Digest(..)) { "Digest" } else { "Pbkdf2" })
    }
}

impl FromStr for EmqxAlgorithm {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let kind = || match text.split('-').collect::<Vec<_>>()[..] {
            ["pbkdf2", digest, iterations] => {
                let algorithm = match digest {
                    "sha" => pbkdf2::PBKDF2_HMAC_SHA1,
                    "sha256" => pbkdf2::PBKDF2_HMAC_SHA256,
                    "sha384" => pbkdf2::PBKDF2_HMAC_SHA384,
                    "sha512" => pbkdf2::PBKDF2_HMAC_SHA512,
                    _ => return None,
                };
                let iterations = iterations.parse().ok().filter(|count: &NonZeroU32| count.get() <= ITERATIONS_MAX)?;
                Some(Kind::Pbkdf2(algorithm, iterations))
            }
            [digest, position] => {
                let digest = match digest {
                    "md5" => None,
                    "sha" => Some(&digest::SHA1_FOR_LEGACY_USE_ONLY),
                    "sha256" => Some(&digest::SHA256),
                    "sha512" => Some(&digest::SHA512),
                    _ => return None,
                };
                let position = match position {
                    "prefix" => SaltPosition::Prefix,
                    "suffix" => SaltPosition::Suffix,
                    "disable" => SaltPosition::Disable,
                    _ => return None,
                };
                Some(Kind::Digest(digest, position))
            }
            _ => None,
        };
        let wrong = "must be md5, sha, sha256 or sha512 with -prefix, -suffix or -disable for the position of the salt, \
                     or pbkdf2-DIGEST-ITERATIONS with sha, sha256, sha384 or sha512";
        Ok(Self { text: text.to_owned(), kind: kind().ok_or(wrong)? })
    }
}

impl EmqxAlgorithm {
    /// Converts a hash in hexadecimal digits and its salt into the form in which Hermod stores them.
    ///
    /// # Errors
    /// Fails if this algorithm can't have made the hash.
    pub fn convert(&self, hash: &str, salt: &str) -> Result<String, PasswordError> {
        let digit = |byte: u8| char::from(byte).to_digit(16);
        let byte = |pair: &[u8]| u8::try_from(digit(*pair.first()?)? << 4 | digit(*pair.get(1)?)?).ok();
        let hash: Option<Vec<u8>> = hash.as_bytes().chunks(2).map(byte).collect();
        let hash = hash.filter(|hash| self.has_length(hash.len())).ok_or(PasswordError::Emqx)?;
        let [salt, hash] = [salt.as_bytes(), &hash].map(Base64::encode_string);
        Ok(format!("{PREFIX}{}${salt}${hash}", self.text))
    }

    fn has_length(&self, bytes: usize) -> bool {
        match self.kind {
            Kind::Digest(digest, _) => bytes == digest.map_or(Md5::output_size(), digest::Algorithm::output_len),
            Kind::Pbkdf2(..) => KEY_BYTES.contains(&bytes),
        }
    }
}

/// Stored hash of EMQX.
pub(crate) struct EmqxHash {
    kind: Kind,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl EmqxHash {
    /// Returns the number of PBKDF2 iterations, or 1 for a plain digest.
    pub(crate) fn iterations(&self) -> u32 {
        match self.kind {
            Kind::Pbkdf2(_, iterations) => iterations.get(),
            Kind::Digest(..) => 1,
        }
    }

    pub(crate) fn is_one(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// Parses a hash. Returns `None` if it is incomplete.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [algorithm, salt, hash] = text.strip_prefix(PREFIX)?.split('$').collect::<Vec<_>>()[..] else {
            return None;
        };
        let algorithm: EmqxAlgorithm = algorithm.parse().ok()?;
        let hash = Base64::decode_vec(hash).ok().filter(|hash| algorithm.has_length(hash.len()))?;
        Some(Self { kind: algorithm.kind, salt: Base64::decode_vec(salt).ok()?, hash })
    }

    /// Returns whether a password belongs to the hash. The comparison takes constant time.
    pub(crate) fn verify(&self, password: &[u8]) -> bool {
        let (digest, salted) = match self.kind {
            Kind::Pbkdf2(algorithm, iterations) => {
                return pbkdf2::verify(algorithm, iterations, &self.salt, password, &self.hash).is_ok();
            }
            Kind::Digest(digest, SaltPosition::Prefix) => (digest, [&self.salt, password].concat()),
            Kind::Digest(digest, SaltPosition::Suffix) => (digest, [password, &self.salt].concat()),
            Kind::Digest(digest, SaltPosition::Disable) => (digest, password.to_vec()),
        };
        let found = match digest {
            Some(algorithm) => digest::digest(algorithm, &salted).as_ref().to_vec(),
            None => Md5::digest(&salted).to_vec(),
        };
        found.iter().zip(&self.hash).fold(0, |different, (a, b)| different | (a ^ b)) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Python's `hashlib` has computed these hashes of `willow-58` with the salt `NaCl`.
    const HASHES: [(&str, &str); 5] = [
        ("md5-prefix", "fdca1edb435def73eef287af7495457c"),
        ("sha-disable", "DA1DA617B0016F1728F15B9E4270590E582C97B1"),
        ("sha256-suffix", "6c1961f3772acc56ba2d0267e68fd52908141746931f677da090a05546303d51"),
        ("pbkdf2-sha256-4096", "73081ffc26785b83ff393f4947b6d97b7b2fa98829898e8a564e2d74e98b6819"),
        ("pbkdf2-sha512-10", "6e7797740a029b6e070bd2f7f5ab6a020b4026a4"),
    ];

    #[test]
    fn only_the_right_password_belongs_to_a_hash() {
        for (algorithm, hash) in HASHES {
            let stored = algorithm.parse::<EmqxAlgorithm>().unwrap().convert(hash, "NaCl").unwrap();
            let stored = EmqxHash::parse(&stored).unwrap();
            assert!(stored.verify(b"willow-58") && !stored.verify(b"willow-59"), "{algorithm}");
        }
    }

    #[test]
    fn a_hash_of_another_algorithm_is_refused() {
        let algorithm: EmqxAlgorithm = "sha256-prefix".parse().unwrap();
        for hash in ["", "willow-58", HASHES[0].1] {
            assert_eq!(algorithm.convert(hash, "NaCl"), Err(PasswordError::Emqx));
        }
        assert!(EmqxHash::parse("$emqx$sha256-prefix$$").is_none());
        for text in ["sha256", "sha224-prefix", "pbkdf2-sha256-0", "pbkdf2-sha256-99999999"] {
            assert!(text.parse::<EmqxAlgorithm>().is_err(), "{text}");
        }
    }
}
