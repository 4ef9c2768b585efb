//! Remembers which devices have logged in, so that somebody who guesses passwords at the same address can't keep them
//! out.

use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

/// Number of devices in one of the two sets, at about 16 bytes each.
const DEVICES_MAX: usize = 262_144;

/// Devices that have logged in since the process started, each with its user name and client id.
///
/// Wrong passwords are limited for each user and address. A device that is known here has a limit of its own. So a
/// guesser must know its client id to affect it, and gains only a few more guesses for each such id.
#[derive(Debug, Default)]
pub(crate) struct KnownDevices {
    hasher: RandomState,
    /// The newest devices, and those before them. When the first set is full, it replaces the second one.
    sets: Mutex<[HashSet<u64>; 2]>,
}

impl KnownDevices {
    /// Remembers a device that has logged in. With `only_with`, it is known only while it sends these credentials.
    pub(crate) fn add(&self, user: &str, client_id: &str, only_with: Option<u64>) {
        if client_id.is_empty() {
            return;
        }
        let device = self.hasher.hash_one((user, client_id, only_with));
        let mut sets = self.sets.lock();
        if sets[0].len() >= DEVICES_MAX && !sets[0].contains(&device) {
            sets[1] = std::mem::take(&mut sets[0]);
        }
        sets[0].insert(device);
    }

    /// Returns the name under which wrong passwords of a device are counted: its user name, or a name of its own if the
    /// device is known.
    pub(crate) fn counted_as<'a>(&self, user: &'a str, client_id: &str, credentials: u64) -> Cow<'a, str> {
        let devices = [None, Some(credentials)].map(|only_with| self.hasher.hash_one((user, client_id, only_with)));
        // Neither a user name nor a client id contains a null character (MQTT 5.0 §1.5.4).
        match self.sets.lock().iter().any(|set| devices.iter().any(|device| set.contains(device))) {
            true => Cow::Owned(format!("{user}\0{client_id}")),
            false => Cow::Borrowed(user),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_devices_that_logged_in_lately_have_a_limit_of_their_own() {
        let known = KnownDevices::default();
        known.add("fleet", "pump-1", None);
        known.add("fleet", "", None);
        assert_eq!(known.counted_as("fleet", "pump-1", 0), "fleet\0pump-1");
        for (user, client_id) in [("fleet", "pump-2"), ("ann", "pump-1"), ("fleet", "")] {
            assert_eq!(known.counted_as(user, client_id, 0), user);
        }
        for device in 0..DEVICES_MAX {
            known.add("ann", &device.to_string(), None);
        }
        assert_eq!(known.counted_as("fleet", "pump-1", 0), "fleet\0pump-1");
        for device in 0..=DEVICES_MAX {
            known.add("bob", &device.to_string(), None);
        }
        assert_eq!(known.counted_as("fleet", "pump-1", 0), "fleet");
        assert!(known.sets.lock().iter().all(|set| set.len() <= DEVICES_MAX));
    }
}
