//! Checks the passwords of users against their hashes.

use crate::fingerprint::Fingerprints;
use crate::verifier::{PasswordCheck, Verifier};
use crate::{ConnectInfo, Refusal};
use std::sync::Arc;

/// User names with the hashes of their passwords.
pub(crate) trait Accounts: Send + Sync + 'static {
    /// Returns the hash of a user's password.
    fn hash(&self, name: &str) -> Option<&str>;

    /// Returns the hash of a user with a similar name. For an unknown user name, a decoy is checked against it, so
    /// that the refusal takes as long as for a known name.
    fn hash_near(&self, name: &str) -> Option<&str>;

    /// Returns whether there is a user with this name, with or without a password.
    fn has(&self, name: &str) -> bool;
}

/// Checks passwords for all providers that have their hashes.
#[derive(Clone, Debug)]
pub(crate) struct Passwords {
    /// Passwords that were correct before. They aren't checked again, because their hashes are slow on purpose.
    fingerprints: Arc<Fingerprints>,
    verifier: Arc<Verifier>,
}

/// Password that is checked against another user's hash, so that an unknown name takes as long as a wrong password.
const DECOY: &[u8] = b"no user has this name";

/// Result of checking a password.
pub(crate) enum Checked<T> {
    /// The client has sent no user name, or an unknown one.
    UnknownUser,
    Wrong,
    /// The password belongs to the user, according to these accounts.
    Right(Arc<T>),
    Refused(Refusal),
}

impl Passwords {
    /// Checks up to `threads` passwords at the same time.
    pub(crate) fn new(threads: usize, fingerprints: Arc<Fingerprints>) -> Self {
        let verifier = Arc::new(Verifier::new(threads, Arc::clone(&fingerprints)));
        Self { fingerprints, verifier }
    }

    pub(crate) fn fingerprints(&self) -> Arc<Fingerprints> {
        Arc::clone(&self.fingerprints)
    }

    /// Checks the user name and password of a client. `current` returns the accounts that are valid now.
    pub(crate) async fn check<T: Accounts>(&self, current: impl Fn() -> Arc<T>, info: &ConnectInfo) -> Checked<T> {
        let (Some(name), None) = (&info.username, &info.exchange) else { return Checked::UnknownUser };
        let password = info.password.as_deref().unwrap_or_default();
        loop {
            let accounts = current();
            let known = accounts.hash(name);
            let Some(hash) = known else {
                return if accounts.has(name) { Checked::Wrong } else { Checked::UnknownUser };
            };
            let is_right = match self.is_right(hash, password).await {
                // PBKDF2 and bcrypt can't tell zero bytes from the empty password.
                Ok(is_right) => is_right && password.iter().any(|byte| *byte != 0),
                Err(refusal) => return Checked::Refused(refusal),
            };
            // The accounts may have changed while this login waited for its password check.
            if current().hash(name) != known {
                continue;
            }
            return if is_right { Checked::Right(accounts) } else { Checked::Wrong };
        }
    }

    /// Takes as long as [`Self::check`] would, if the accounts have no password for the client.
    pub(crate) async fn check_decoy(&self, accounts: &impl Accounts, info: &ConnectInfo) -> Result<(), Refusal> {
        let name = info.username.as_deref().filter(|name| info.exchange.is_none() && accounts.hash(name).is_none());
        // A correct password is remembered, so the client's own would confirm a guess for the neighbor.
        match name.and_then(|name| accounts.hash_near(name)) {
            Some(hash) => self.is_right(hash, DECOY).await.map(drop),
            None => Ok(()),
        }
    }

    async fn is_right(&self, hash: &str, password: &[u8]) -> Result<bool, Refusal> {
        let fingerprint = self.fingerprints.of(hash, password);
        if self.fingerprints.is_right(&fingerprint) {
            return Ok(true);
        }
        self.verifier.check(PasswordCheck { hash: hash.into(), password: password.into(), fingerprint }).await
    }
}
