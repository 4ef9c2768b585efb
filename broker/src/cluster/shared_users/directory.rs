//! The gossiped users, as one node knows them at one time.
//!
//! Each change has a version, and the latest change of a user wins. A removed user leaves a record, so that a node that
//! was away can't bring the user back. Nodes compare the digests of [`PARTS`] parts, and exchange those that differ.

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) const PARTS: usize = 64;
/// Maximum number of records of removed users. Beyond it, the oldest are deleted.
const REMOVED_MAX: usize = 100_000;

/// Change of a user, as nodes exchange it and store it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct UserChange {
    /// Name of the user, after the tenant and a null character unless it is the default tenant.
    pub(crate) name: String,
    /// Time of the change in milliseconds since 1970, and the id of the node where it was made.
    pub(crate) version: (u64, u64),
    /// New password hash and rules; `None` if the user was removed. A missing field is damage, and no removal.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) account: Option<Value>,
}

/// Users by name. A copy shares the parts with the original until they change, so it is cheap.
#[derive(Clone)]
pub(crate) struct Directory {
    parts: Vec<Arc<Part>>,
    pub(super) users: usize,
    /// Size of the names and accounts.
    pub(super) bytes: usize,
    removed: usize,
}

#[derive(Clone, Default)]
struct Part {
    entries: BTreeMap<Box<str>, Entry>,
    /// Combination of the digests of all entries, which does not depend on their order.
    digest: u64,
}

#[derive(Clone, PartialEq)]
struct Entry {
    version: (u64, u64),
    /// JSON; `None` if the user was removed.
    account: Option<Arc<str>>,
}

/// Returns the first 64 bits of a hash.
fn hash(name: &str, version: &[u8]) -> u64 {
    let hash = digest(&SHA256, &[name.as_bytes(), &[0], version].concat());
    hash.as_ref().first_chunk().map_or(0, |start| u64::from_be_bytes(*start))
}

fn part_of(name: &str) -> usize {
    (hash(name, &[]) % PARTS as u64) as usize
}

fn digest_of(name: &str, (at, node): (u64, u64)) -> u64 {
    hash(name, [at.to_be_bytes(), node.to_be_bytes()].as_flattened())
}

impl Default for Directory {
    fn default() -> Self {
        Self { parts: vec![Arc::default(); PARTS], users: 0, bytes: 0, removed: 0 }
    }
}

impl Directory {
    /// Returns whether there are neither users nor records of removed ones.
    pub(crate) fn is_empty(&self) -> bool {
        self.users + self.removed == 0
    }

    /// Adds the changes that are newer than the known ones. Returns the parts that have changed.
    pub(super) fn merge(&mut self, changes: impl IntoIterator<Item = UserChange>) -> BTreeSet<usize> {
        let mut parts = BTreeSet::new();
        for UserChange { name, version, account } in changes {
            if self.version(&name).is_some_and(|known| known >= version) {
                continue;
            }
            let (index, account) = (part_of(&name), account.map(|account| Arc::<str>::from(account.to_string())));
            self.forget(index, &name);
            match &account {
                Some(account) => (self.users, self.bytes) = (self.users + 1, self.bytes + name.len() + account.len()),
                None => self.removed += 1,
            }
            let part = Arc::make_mut(&mut self.parts[index]);
            part.digest ^= digest_of(&name, version);
            part.entries.insert(name.into(), Entry { version, account });
            parts.insert(index);
        }
        parts.extend(self.forget_removed());
        parts
    }

    /// Deletes the entry of a user.
    fn forget(&mut self, index: usize, name: &str) {
        let part = Arc::make_mut(&mut self.parts[index]);
        let Some(old) = part.entries.remove(name) else { return };
        part.digest ^= digest_of(name, old.version);
        match old.account {
            Some(account) => (self.users, self.bytes) = (self.users - 1, self.bytes - name.len() - account.len()),
            None => self.removed -= 1,
        }
    }

    /// Deletes the oldest records of removed users, if there are too many. Returns the parts that had them.
    fn forget_removed(&mut self) -> Vec<usize> {
        let too_many = self.removed.saturating_sub(REMOVED_MAX);
        if too_many == 0 {
            return Vec::new();
        }
        let removed = self.parts.iter().enumerate().flat_map(|(index, part)| {
            let removed = part.entries.iter().filter(|(_, entry)| entry.account.is_none());
            removed.map(move |(name, entry)| (entry.version, name.clone(), index))
        });
        let mut removed: Vec<_> = removed.collect();
        removed.sort_unstable();
        removed.truncate(too_many);
        removed.iter().for_each(|(_, name, index)| self.forget(*index, name));
        removed.into_iter().map(|(.., index)| index).collect()
    }

    /// Returns the version of a user that exists.
    pub(super) fn version_in_force(&self, name: &str) -> Option<(u64, u64)> {
        self.parts[part_of(name)].entries.get(name).filter(|entry| entry.account.is_some()).map(|entry| entry.version)
    }

    /// Returns the version of a user's last change, which may be the removal.
    pub(super) fn version(&self, name: &str) -> Option<(u64, u64)> {
        self.parts[part_of(name)].entries.get(name).map(|entry| entry.version)
    }

    /// Returns the changes in a part, for another node or for the disk.
    pub(super) fn part(&self, index: usize) -> Vec<UserChange> {
        let entries = self.parts.get(index).into_iter().flat_map(|part| &part.entries);
        entries.map(|(name, entry)| change(name, entry)).collect()
    }

    /// Returns a digest of each part. Two nodes with the same digest have the same users in this part.
    pub(crate) fn digests(&self) -> Vec<u64> {
        self.parts.iter().map(|part| part.digest).collect()
    }

    /// Returns how the users differ from those in an earlier copy.
    pub(crate) fn changes_since(&self, earlier: &Self) -> Vec<UserChange> {
        let mut changes = Vec::new();
        for (now, before) in self.parts.iter().zip(&earlier.parts).filter(|(now, before)| !Arc::ptr_eq(now, before)) {
            let written = now.entries.iter().filter(|(name, entry)| before.entries.get(*name) != Some(entry));
            changes.extend(written.map(|(name, entry)| change(name, entry)));
            let gone = before.entries.iter().filter(|(name, _)| !now.entries.contains_key(*name));
            changes.extend(gone.map(|(name, entry)| change(name, &Entry { account: None, ..*entry })));
        }
        changes
    }
}

fn change(name: &str, entry: &Entry) -> UserChange {
    let account = entry.account.as_deref().and_then(|account| serde_json::from_str(account).ok());
    UserChange { name: name.to_owned(), version: entry.version, account }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn change(name: &str, version: (u64, u64), hash: Option<&str>) -> UserChange {
        UserChange { name: name.into(), version, account: hash.map(|hash| json!({ "hash": hash })) }
    }

    #[test]
    fn the_latest_change_wins_in_any_order() {
        let changes = [
            change("ann", (1, 1), Some("a")),
            change("ann", (3, 1), None),
            change("ann", (2, 9), Some("b")),
            change("bob", (2, 1), Some("b")),
            change("bob", (2, 2), Some("c")),
        ];
        let (mut forwards, mut backwards) = (Directory::default(), Directory::default());
        forwards.merge(changes.clone());
        backwards.merge(changes.iter().rev().cloned());
        let mut all = backwards.changes_since(&Directory::default());
        all.sort_by_key(|change| change.name.clone());
        assert!(all == [changes[1].clone(), changes[4].clone()]);
        assert_eq!((forwards.digests(), forwards.users), (backwards.digests(), 1));
        assert!(forwards.merge(changes).is_empty(), "old changes have no effect");
    }

    #[test]
    fn nodes_find_the_part_that_differs() {
        let mut here = Directory::default();
        here.merge((0..500).map(|n| change(&format!("dev-{n}"), (1, 1), None)));
        let (mut there, added) = (here.clone(), change("dev-7", (2, 2), Some("x")));
        there.merge([added.clone()]);
        assert!(there.changes_since(&here) == [added]);
        let different: Vec<usize> = (0..PARTS).filter(|at| here.digests()[*at] != there.digests()[*at]).collect();
        let [part] = different[..] else { panic!("one part differs: {different:?}") };
        assert_eq!((here.merge(there.part(part)), here.digests()), (BTreeSet::from([part]), there.digests()));
    }

    #[test]
    fn the_oldest_removals_are_forgotten_at_last() {
        let mut directory = Directory::default();
        directory.merge((0..REMOVED_MAX as u64 + 2).map(|n| change(&format!("dev-{n}"), (n, 1), None)));
        assert_eq!((directory.removed, directory.users, directory.bytes), (REMOVED_MAX, 0, 0));
        assert!(directory.version("dev-1").is_none() && directory.version("dev-2").is_some());
    }
}
