//! Verified names of users.

use base64ct::{Base64UrlUnpadded, Encoding};
use bytestring::ByteString;
use std::fmt;
use std::ops::Deref;

/// Verified name of a user, which is never empty. The stores know clients without a user by an empty name, and
/// everybody may take over their sessions. So a provider of authentication must not create such a name by mistake, for
/// example from a certificate without a common name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserName(ByteString);

impl UserName {
    /// Maximum length of a user name in bytes, as in CONNECT.
    pub const LENGTH_MAX: usize = 65_535;

    /// Copies a name into memory of its own. Returns `None` if the name is empty or too long.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        (!name.is_empty() && name.len() <= Self::LENGTH_MAX).then(|| Self(ByteString::from(name.to_owned())))
    }

    /// Returns the name as reference-counted text, which can be cloned without copying its bytes.
    #[must_use]
    pub fn as_bytestring(&self) -> &ByteString {
        &self.0
    }
}

impl Deref for UserName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &**self)
    }
}

/// Returns an unverified username for events and log messages. A JWT is a credential, so it is left out, even if other
/// text surrounds it.
#[must_use]
pub fn without_jwt(name: &str) -> &str {
    let has_claims = |part: &str| {
        let json = Base64UrlUnpadded::decode_vec(part.trim_end_matches('='));
        json.is_ok_and(|json| json.trim_ascii().starts_with(b"{") && json.trim_ascii().ends_with(b"}"))
    };
    if name.split('.').skip(1).any(has_claims) { "(JWT)" } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_contain_a_jwt_are_hidden() {
        let jwt = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.c2lnbmF0dXJl";
        for name in [jwt.to_owned(), format!("Bearer {jwt}\n")] {
            assert_eq!(without_jwt(&name), "(JWT)");
        }
        for name in ["", "ann", "pump.eye.example.org", "ann.lee@example.org"] {
            assert_eq!(without_jwt(name), name);
        }
    }
}
