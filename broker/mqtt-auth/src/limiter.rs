//! Limits how many passwords a client can guess for one user from one address.

use crate::fingerprint::Fingerprint;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// Maximum number of (user, address) pairs with wrong passwords that are remembered, at about 150 bytes each.
const PAIRS_MAX: usize = 65_536;

/// Limit for wrong passwords of one user from one address. Once it is reached, further logins are refused for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoginLimit {
    /// Number of different wrong passwords within `window` that starts the penalty.
    pub failures: u32,
    /// Period in which wrong passwords are counted together.
    pub window: Duration,
    /// Duration for which all further logins of the user from the address are refused.
    pub penalty: Duration,
}

impl Default for LoginLimit {
    /// Refuses logins for 5 minutes after 10 different wrong passwords within 1 minute.
    fn default() -> Self {
        Self { failures: 10, window: Duration::from_secs(60), penalty: Duration::from_secs(300) }
    }
}

/// Decision about a login before its password is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The password must be checked.
    Unknown,
    /// This password was found wrong a short time ago. A device with an outdated password repeats it again and again.
    /// That is no guess, and must not lock out other devices that share its account and address.
    Wrong {
        /// Number of logins that repeated a password which was wrong before.
        again: u32,
    },
    /// The login is refused without a check: too many different passwords were wrong.
    KeptOut,
}

/// Remembers the wrong passwords of each user and address.
#[derive(Debug)]
pub(crate) struct Limiter {
    limit: LoginLimit,
    /// Hasher for user names. The table stores a 64-bit hash of each name, which keeps it small.
    names: RandomState,
    pairs: Mutex<HashMap<(u64, IpAddr), Failures>>,
}

#[derive(Debug)]
struct Failures {
    /// First 64 bits of the fingerprint of each different wrong password, and the context in which it was last found
    /// wrong. A password without a context is still being checked, or its client has not waited for the check.
    wrong: Vec<(u64, Option<u64>)>,
    /// Number of logins that repeated one of the passwords in `wrong`.
    again: u32,
    /// Start of the period in which wrong passwords are counted; once the limit is reached, start of the penalty.
    since: Instant,
}

impl Limiter {
    pub(crate) fn new(limit: LoginLimit) -> Self {
        Self { limit, names: RandomState::new(), pairs: Mutex::default() }
    }

    pub(crate) fn limit(&self) -> LoginLimit {
        self.limit
    }

    /// Decides whether the password of a login must be checked. Counts the login if it repeats a password which was
    /// wrong before. In another `context`, such as after a change of the users, that password may be right.
    pub(crate) fn look(&self, user: &str, peer: IpAddr, password: &Fingerprint, context: u64, now: Instant) -> Verdict {
        let mut pairs = self.pairs.lock();
        match pairs.get_mut(&self.key(user, peer)).filter(|failures| !self.is_over(failures, now)) {
            // This password has been counted already, and may be the right one.
            Some(failures) if failures.wrong.contains(&(password.short(), None)) => Verdict::Unknown,
            Some(failures) if self.is_full(failures) => Verdict::KeptOut,
            Some(failures) if failures.wrong.contains(&(password.short(), Some(context))) => {
                failures.again = failures.again.saturating_add(1);
                Verdict::Wrong { again: failures.again }
            }
            _ => Verdict::Unknown,
        }
    }

    /// Returns whether other passwords have reached the limit, so that the result for this one must not be revealed.
    pub(crate) fn is_beyond_limit(&self, user: &str, peer: IpAddr, password: &Fingerprint, now: Instant) -> bool {
        self.pairs.lock().get(&self.key(user, peer)).is_some_and(|failures| {
            let is_counted = failures.wrong.iter().any(|(wrong, _)| *wrong == password.short());
            self.is_full(failures) && !self.is_over(failures, now) && !is_counted
        })
    }

    /// Records a wrong password of a user from an address. Without a `context`, the password may yet be found right.
    /// Returns whether this password reached the limit and started the penalty.
    pub(crate) fn failed(
        &self,
        user: &str,
        peer: IpAddr,
        password: &Fingerprint,
        context: Option<u64>,
        now: Instant,
    ) -> bool {
        let key = self.key(user, peer);
        let mut pairs = self.pairs.lock();
        if pairs.len() >= PAIRS_MAX && !pairs.contains_key(&key) {
            pairs.retain(|_, failures| !self.is_over(failures, now));
            if pairs.len() >= PAIRS_MAX {
                // The table is still full of recent failures. Only users with several wrong passwords are kept, because
                // they may be under attack.
                pairs.retain(|_, failures| failures.wrong.len() > 1);
            }
            if pairs.len() >= PAIRS_MAX {
                return false;
            }
        }
        let none = || Failures { wrong: Vec::new(), again: 0, since: now };
        let failures = pairs.entry(key).or_insert_with(none);
        if self.is_over(failures, now) {
            *failures = none();
        }
        // Several devices may have sent the same password, and had it checked, at the same time.
        if let Some((_, found)) = failures.wrong.iter_mut().find(|(wrong, _)| *wrong == password.short()) {
            *found = context.or(*found);
            return false;
        }
        if self.is_full(failures) {
            return false;
        }
        failures.wrong.push((password.short(), context));
        let is_full = self.is_full(failures);
        if is_full {
            failures.since = now;
        }
        is_full
    }

    /// Stops counting a password that was being checked, because it is right.
    pub(crate) fn succeeded(&self, user: &str, peer: IpAddr, password: &Fingerprint) {
        if let Entry::Occupied(mut pair) = self.pairs.lock().entry(self.key(user, peer)) {
            pair.get_mut().wrong.retain(|wrong| *wrong != (password.short(), None));
            if pair.get().wrong.is_empty() {
                pair.remove();
            }
        }
    }

    fn is_full(&self, failures: &Failures) -> bool {
        failures.wrong.len() >= self.limit.failures as usize
    }

    fn is_over(&self, failures: &Failures, now: Instant) -> bool {
        let lasts = if self.is_full(failures) { self.limit.penalty } else { self.limit.window };
        now.saturating_duration_since(failures.since) >= lasts
    }

    /// Returns the key for a user and an address. Of an IPv6 address only the first 64 bits count: the owner of one
    /// address usually has its whole /64 network.
    fn key(&self, user: &str, peer: IpAddr) -> (u64, IpAddr) {
        let address = match peer.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from(u128::from(address) & !u128::from(u64::MAX))),
            v4 => v4,
        };
        (self.names.hash_one(user), address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fingerprint::Fingerprints;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    struct Rig {
        limiter: Limiter,
        fingerprints: Fingerprints,
        start: Instant,
    }

    impl Rig {
        fn new() -> Self {
            let limiter = Limiter::new(LoginLimit::default());
            Self { limiter, fingerprints: Fingerprints::new().unwrap(), start: Instant::now() }
        }

        fn look(&self, user: &str, peer: IpAddr, password: u64, second: u64) -> Verdict {
            let password = self.fingerprints.of("", &password.to_le_bytes());
            self.limiter.look(user, peer, &password, 1, self.start + Duration::from_secs(second))
        }

        fn failed(&self, user: &str, peer: IpAddr, password: u64, second: u64) -> bool {
            let password = self.fingerprints.of("", &password.to_le_bytes());
            self.limiter.failed(user, peer, &password, Some(1), self.start + Duration::from_secs(second))
        }
    }

    #[test]
    fn too_many_guesses_keep_a_user_out_at_one_address_for_a_while() {
        let rig = Rig::new();
        for guess in 0..9 {
            assert!(!rig.failed("ann", PEER, guess, guess));
            assert_eq!(rig.look("ann", PEER, 99, guess), Verdict::Unknown);
        }
        assert!(rig.failed("ann", PEER, 9, 20), "the tenth wrong password must start the penalty");
        assert_eq!(rig.look("ann", PEER, 99, 20), Verdict::KeptOut);
        assert_eq!(rig.look("ann", PEER, 99, 319), Verdict::KeptOut);
        assert_eq!(rig.look("ann", PEER, 99, 320), Verdict::Unknown);
        // Another user at this address, and the same user at another address, are not affected.
        assert_eq!(rig.look("bob", PEER, 99, 20), Verdict::Unknown);
        assert_eq!(rig.look("ann", "192.0.2.2".parse().unwrap(), 99, 20), Verdict::Unknown);
        // After the penalty, counting starts again at zero.
        assert!(!rig.failed("ann", PEER, 10, 321));
        assert_eq!(rig.look("ann", PEER, 99, 321), Verdict::Unknown);
    }

    #[test]
    fn a_device_with_an_old_password_keeps_nobody_out() {
        let rig = Rig::new();
        for second in 0..50 {
            assert!(!rig.failed("fleet", PEER, 1, second));
            assert_eq!(rig.look("fleet", PEER, 1, second), Verdict::Wrong { again: second as u32 + 1 });
            assert_eq!(rig.look("fleet", PEER, 2, second), Verdict::Unknown);
        }
    }

    #[test]
    fn guesses_are_forgotten_after_the_window() {
        let rig = Rig::new();
        for minute in 0..30 {
            assert!(!rig.failed("ann", PEER, minute, 60 * minute));
            assert_eq!(rig.look("ann", PEER, 99, 60 * minute), Verdict::Unknown);
        }
    }

    #[test]
    fn an_ipv6_network_is_one_address_and_the_table_is_bounded() {
        let rig = Rig::new();
        for host in 0..10_u16 {
            rig.failed("ann", Ipv6Addr::new(0x2001, 0xdb8, 0, 1, host, 0, 0, 1).into(), host.into(), 0);
        }
        let there = "2001:db8:0:1::9".parse().unwrap();
        assert_eq!(rig.look("ann", there, 99, 0), Verdict::KeptOut);
        for source in 0..200_000_u32 {
            rig.failed("ann", std::net::Ipv4Addr::from(0x0a00_0000 + source).into(), 0, 0);
        }
        assert!(rig.limiter.pairs.lock().len() <= PAIRS_MAX);
        assert_eq!(
            rig.look("ann", there, 99, 0),
            Verdict::KeptOut,
            "a user with several wrong passwords must stay in the full table"
        );
    }
}
