//! Password hashes of Mosquitto, as `mosquitto_passwd` writes them.

use base64ct::{Base64, Encoding};
use ring::{digest, pbkdf2};
use std::num::NonZeroU32;

/// Length of a SHA-512 hash in bytes.
const LENGTH: usize = digest::SHA512_OUTPUT_LEN;
/// Maximum number of PBKDF2 iterations; these take about a second. `mosquitto_passwd` uses 101 or 1000.
const ITERATIONS_MAX: u32 = 1_000_000;

/// Password hash of the form `$7$ITERATIONS$SALT$HASH` (PBKDF2 with SHA-512) or `$6$SALT$HASH` (SHA-512 of the password
/// and the salt). The latter is not the `$6$` of `/etc/shadow`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MosquittoHash {
    /// Number of PBKDF2 iterations; `None` for `$6$`.
    iterations: Option<NonZeroU32>,
    salt: Vec<u8>,
    hash: [u8; LENGTH],
}

impl MosquittoHash {
    /// Returns the number of PBKDF2 iterations, or 1 for a plain digest.
    pub(crate) fn iterations(&self) -> u32 {
        self.iterations.map_or(1, NonZeroU32::get)
    }

    /// Returns whether a hash begins like one of Mosquitto.
    pub(crate) fn is_one(text: &str) -> bool {
        text.starts_with("$6$") || text.starts_with("$7$")
    }

    /// Parses a hash. Returns `None` if it is incomplete, or requires too many iterations.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (iterations, rest) = match text.strip_prefix("$7$") {
            Some(rest) => {
                let (iterations, rest) = rest.split_once('$')?;
                let iterations: NonZeroU32 = iterations.parse().ok()?;
                if iterations.get() > ITERATIONS_MAX {
                    return None;
                }
                (Some(iterations), rest)
            }
            None => (None, text.strip_prefix("$6$")?),
        };
        let (salt, hash) = rest.split_once('$')?;
        let salt = Base64::decode_vec(salt).ok().filter(|salt| !salt.is_empty())?;
        Some(Self { iterations, salt, hash: Base64::decode_vec(hash).ok()?.try_into().ok()? })
    }

    /// Returns whether a password belongs to the hash. The comparison takes constant time.
    pub(crate) fn verify(&self, password: &[u8]) -> bool {
        if let Some(iterations) = self.iterations {
            return pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA512, iterations, &self.salt, password, &self.hash).is_ok();
        }
        let mut context = digest::Context::new(&digest::SHA512);
        context.update(password);
        context.update(&self.salt);
        let found = context.finish();
        found.as_ref().iter().zip(&self.hash).fold(0, |different, (a, b)| different | (a ^ b)) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes of the password `willow-58`, as `mosquitto_passwd` of versions 1.6, 2.0 and 2.1 writes them.
    const HASHES: [&str; 3] = [
        "$6$CHDRM1+YScYQg2pp$2G6yIP13JpRlaYGyKE/Z7doRCPyTTNBkNeP2WXdPAuI34etZoeMeQ85IAM4XuzXKo4mic5QumZA/j+P/awhEOQ==",
        "$7$101$6MUK6zY2Pmgt9bcp$rISTh9ncFrvLzE0GHZoIHmixusCtk5KVmM7kBWzigRsf3kPVKR7eG+sap9ZKGfaFO2DUNksm6CmHd5n6/6p5BA==",
        "$7$1000$2KkvBOVo6eWH5dIrBseWHU7CjnO1hyjHe/00kymg+8PR30poyKYil/9/17T/nlEM7eaIpk8/7mVqbSau67nbBQ==$5nTB80tMwlmTwwuKX0e24NJ4duPw+RoGcqNGG6uQ9J0kPxgDPPAgVHnG9mWzsFc/YpZgc7bINMOgXXSbPvliog==",
    ];

    #[test]
    fn hashes_of_all_versions_belong_to_their_password() {
        for text in HASHES {
            let hash = MosquittoHash::parse(text).unwrap();
            assert!(hash.verify(b"willow-58"), "{text}");
            assert!(!hash.verify(b"willow-59") && !hash.verify(b""), "{text}");
        }
    }

    #[test]
    fn incomplete_and_expensive_hashes_are_refused() {
        let [old, new, _] = HASHES;
        for text in [
            "",
            "$7$",
            "$7$0$c2FsdA==$aGFzaA==",
            &old[..old.len() - 4],
            &new.replacen("$101$", "$4000000000$", 1),
            &new.replacen("$101$", "$2000000$", 1),
            &new.replacen("$101$", "$$", 1),
            "$6$rounds=5000$saltsalt$kUzLnGiTzPcqeISEeGfrUuSfzEmMQyO",
        ] {
            assert_eq!(MosquittoHash::parse(text), None, "{text}");
        }
    }
}
