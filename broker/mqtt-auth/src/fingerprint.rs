//! Recognises passwords that were found correct earlier, without storing them: it keeps a keyed hash (HMAC) of each.

use parking_lot::Mutex;
use ring::hmac;
use ring::rand::SystemRandom;
use std::collections::HashSet;

/// Number of correct passwords that are always remembered. Up to twice as many are, in about 60 MB.
const REMEMBERED: usize = 450_000;

/// HMAC of one password together with its hash from the users file, or with its user name. It reveals nothing about
/// either without the random key, which only this process has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Returns the first 64 bits of the fingerprint, which save memory in tables with many entries.
    pub(crate) fn short(&self) -> u64 {
        self.0.first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
    }
}

/// Fingerprints of the passwords that were found correct since the process started. They are kept in memory only.
pub(crate) struct Fingerprints {
    /// HMAC key, generated at random when the process starts.
    key: hmac::Key,
    right: Mutex<Recent>,
}

/// Recently used fingerprints. When `newer` is full, it replaces `older`.
#[derive(Default)]
struct Recent {
    newer: HashSet<Fingerprint>,
    older: HashSet<Fingerprint>,
}

impl Recent {
    fn add(&mut self, fingerprint: Fingerprint, capacity: usize) {
        if self.newer.len() >= capacity {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(fingerprint);
    }

    fn renew(&mut self, fingerprint: &Fingerprint, capacity: usize) -> bool {
        if self.older.remove(fingerprint) {
            self.add(*fingerprint, capacity);
        }
        self.newer.contains(fingerprint)
    }
}

impl std::fmt::Debug for Fingerprints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fingerprints").finish_non_exhaustive()
    }
}

impl Fingerprints {
    /// Creates an empty set with a new random key. Returns `None` if the operating system provides no random numbers.
    pub(crate) fn new() -> Option<Self> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok()?;
        Some(Self { key, right: Mutex::default() })
    }

    pub(crate) fn of(&self, hash: &str, password: &[u8]) -> Fingerprint {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&(hash.len() as u64).to_le_bytes());
        context.update(hash.as_bytes());
        context.update(password);
        let mut fingerprint = [0; 32];
        fingerprint.copy_from_slice(context.sign().as_ref());
        Fingerprint(fingerprint)
    }

    /// Returns whether an earlier login has shown that the password and the hash with this fingerprint match.
    pub(crate) fn is_right(&self, fingerprint: &Fingerprint) -> bool {
        // The duration of this lookup reveals nothing: without the key, an attacker can't compute the fingerprint of a
        // guessed password.
        self.right.lock().renew(fingerprint, REMEMBERED)
    }

    pub(crate) fn found_right(&self, fingerprint: Fingerprint) {
        self.right.lock().add(fingerprint, REMEMBERED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_recognised_for_its_hash_and_in_its_process_only() {
        let here = Fingerprints::new().unwrap();
        let fingerprint = here.of("hash", b"password");
        assert!(!here.is_right(&fingerprint));
        here.found_right(fingerprint);
        assert!(here.is_right(&here.of("hash", b"password")));
        assert!(!here.is_right(&here.of("hash", b"passwort")));
        assert!(!here.is_right(&here.of("other", b"password")));
        assert!(here.of("ab", b"c") != here.of("a", b"bc"));
        assert!(Fingerprints::new().unwrap().of("hash", b"password") != fingerprint);
    }

    #[test]
    fn only_passwords_that_are_no_longer_used_are_forgotten() {
        let (mut recent, number) = (Recent::default(), |byte| Fingerprint([byte; 32]));
        recent.add(number(0), 4);
        for byte in 1..100 {
            recent.add(number(byte), 4);
            assert!(recent.renew(&number(0), 4));
        }
        assert!(!recent.renew(&number(1), 4) && recent.newer.len() + recent.older.len() <= 8);
    }
}
