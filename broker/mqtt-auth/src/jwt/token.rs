//! Parses a token and reads its claims.

use base_types::WallMs;
use base64ct::{Base64UrlUnpadded, Encoding};
use serde::Deserialize;
use serde_json::{Map, Value};

/// Token of three parts, separated by dots: header, claims and signature. Nothing in it is verified yet.
pub(super) struct Token<'a> {
    /// Algorithm of the signature, such as `RS256`.
    pub(super) algorithm: String,
    /// Id of the key.
    pub(super) key: Option<String>,
    /// Header and claims as they were sent, which the signature covers.
    pub(super) signed: &'a [u8],
    pub(super) signature: Vec<u8>,
    claims: Map<String, Value>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that the receiver must understand (RFC 7515 §4.1.11). There are none.
    crit: Option<Value>,
}

impl<'a> Token<'a> {
    /// Parses a token. Returns `None` if the text is something else, such as a password.
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |part: &str| Base64UrlUnpadded::decode_vec(part).ok();
        let header: Header = serde_json::from_slice(&decode(header)?).ok()?;
        if header.crit.is_some() {
            return None;
        }
        Some(Self {
            algorithm: header.alg,
            key: header.kid,
            signed: signed.as_bytes(),
            signature: decode(signature)?,
            claims: serde_json::from_slice(&decode(claims)?).ok()?,
        })
    }

    /// Returns whether a text is meant as a token, even if it can't be parsed. `eyJ` is the Base64 of `{"`.
    pub(super) fn is_meant(text: &[u8]) -> bool {
        text.trim_ascii_start().starts_with(b"eyJ") && text.contains(&b'.')
    }

    /// Returns a claim by its name, or by a path such as `realm_access.roles`. Names may contain dots too, as
    /// `https://example.com/roles` does.
    pub(super) fn claim(&self, path: &str) -> Option<&Value> {
        find(&self.claims, path).filter(|value| !value.is_null())
    }

    /// Returns a claim that is a text or a whole number.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        self.claim(path).filter(|value| !value.is_boolean()).and_then(as_text)
    }

    /// Returns whether a claim has this text, number or flag as its value, or is a list that contains it.
    pub(super) fn has(&self, path: &str, wanted: &str) -> bool {
        let is_wanted = |value: &Value| as_text(value).is_some_and(|text| text == wanted);
        self.claim(path)
            .is_some_and(|value| value.as_array().map_or(is_wanted(value), |list| list.iter().any(is_wanted)))
    }

    /// Returns the time in a claim, which has seconds since 1970.
    pub(super) fn time(&self, claim: &str) -> Result<Option<WallMs>, ()> {
        let Some(value) = self.claims.get(claim) else { return Ok(None) };
        let seconds = value.as_f64().or_else(|| value.as_str()?.parse().ok());
        // A float becomes the nearest integer that fits.
        seconds.filter(|seconds| *seconds >= 0.0).map(|seconds| Some(WallMs((seconds * 1000.0) as u64))).ok_or(())
    }
}

fn find<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let below = |(at, _)| find(claims.get(&path[..at])?.as_object()?, &path[at + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(below))
}

fn as_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) if !number.is_f64() => Some(number.to_string()),
        _ => None,
    }
}
