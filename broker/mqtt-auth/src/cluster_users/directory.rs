//! The users that all nodes share, as one node knows them at one time.

use super::{Account, Merged, UserChange};
use crate::Rights;
use crate::accounts::Accounts;
use crate::rules::Rules;
use crate::token_rules::TokenRules;
use base_types::TenantId;
use ring::digest::{SHA256, digest};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

pub(super) const PARTS: usize = 64;
/// Maximum number of records of removed users. Beyond it, the oldest are deleted.
const REMOVED_MAX: usize = 100_000;

/// Users by name, in [`PARTS`] parts. A copy shares the parts with the original until they change, so it is cheap.
#[derive(Clone)]
pub(super) struct Directory {
    parts: Vec<Arc<Part>>,
    users: usize,
    /// Number of users who belong to another tenant than the default one.
    in_tenants: usize,
    removed: usize,
    bytes: usize,
}

#[derive(Clone, Default)]
struct Part {
    entries: BTreeMap<Box<str>, Entry>,
    /// Combination of the digests of all entries, which does not depend on their order.
    digest: u64,
}

#[derive(Clone)]
struct Entry {
    version: (u64, u64),
    /// `None` if the user was removed.
    user: Option<Arc<User>>,
}

struct User {
    account: Account,
    rights: Rights,
    bytes: usize,
}

impl User {
    fn new(name: &str, account: Account) -> Self {
        let rights = match account.acl() {
            None => Rights::Node,
            // Rules of a later release that this one can't read allow nothing.
            Some(acl) => Rights::Rules(Arc::new(Rules::from(TokenRules::parse(acl).unwrap_or_default()))),
        };
        let bytes = name.len() + account.hash().len() + account.acl().map_or(0, |acl| acl.to_string().len());
        Self { account, rights, bytes }
    }
}

/// Separates the tenant from the name in the key of a user.
const SEPARATOR: char = '\0';

pub(super) fn key<'a>(tenant: &str, name: &'a str) -> Cow<'a, str> {
    match tenant == TenantId::default().as_str() {
        true => Cow::Borrowed(name),
        false => Cow::Owned(format!("{tenant}{SEPARATOR}{name}")),
    }
}

pub(super) fn split_key(key: &str) -> (Option<&str>, &str) {
    key.split_once(SEPARATOR).map_or((None, key), |(tenant, name)| (Some(tenant), name))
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
        Self { parts: vec![Arc::default(); PARTS], users: 0, in_tenants: 0, removed: 0, bytes: 0 }
    }
}

impl Directory {
    pub(super) fn users(&self) -> usize {
        self.users
    }

    /// Returns the size of all users together.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the changes that are newer than the known ones.
    pub(super) fn merge(&mut self, changes: impl IntoIterator<Item = UserChange>) -> Merged {
        let (mut parts, mut has_old_users) = (BTreeSet::new(), false);
        for UserChange { name, version, account } in changes {
            let index = part_of(&name);
            let known = self.parts[index].entries.get(&*name);
            if known.is_some_and(|known| known.version >= version) {
                continue;
            }
            has_old_users |= known.is_some_and(|known| known.user.is_some());
            let user = account.map(|account| Arc::new(User::new(&name, account)));
            self.forget(index, &name);
            self.users += usize::from(user.is_some());
            self.in_tenants += usize::from(user.is_some() && name.contains(SEPARATOR));
            self.removed += usize::from(user.is_none());
            self.bytes += user.as_ref().map_or(0, |user| user.bytes);
            let part = Arc::make_mut(&mut self.parts[index]);
            part.digest ^= digest_of(&name, version);
            part.entries.insert(name.into(), Entry { version, user });
            parts.insert(index);
        }
        parts.extend(self.forget_removed());
        Merged { parts: parts.into_iter().collect(), has_old_users }
    }

    /// Deletes the entry of a user.
    fn forget(&mut self, index: usize, name: &str) {
        let part = Arc::make_mut(&mut self.parts[index]);
        let Some(old) = part.entries.remove(name) else { return };
        part.digest ^= digest_of(name, old.version);
        match old.user {
            Some(user) => {
                self.users -= 1;
                self.in_tenants -= usize::from(name.contains(SEPARATOR));
                self.bytes -= user.bytes;
            }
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
            let removed = part.entries.iter().filter(|(_, entry)| entry.user.is_none());
            removed.map(move |(name, entry)| (entry.version, name.clone(), index))
        });
        let mut removed: Vec<_> = removed.collect();
        removed.sort_unstable();
        removed.truncate(too_many);
        removed.iter().for_each(|(_, name, index)| self.forget(*index, name));
        removed.into_iter().map(|(.., index)| index).collect()
    }

    fn find(&self, name: &str) -> Option<&User> {
        self.parts[part_of(name)].entries.get(name)?.user.as_deref()
    }

    pub(super) fn has_tenants(&self) -> bool {
        self.in_tenants > 0
    }

    /// Returns the key of the user who logs in with a name, if there is one. A user of the default tenant can have a
    /// name with a slash, and comes first.
    pub(super) fn key_of_login<'a>(&self, login: &'a str) -> Option<Cow<'a, str>> {
        self.find_login(login).map(|(key, _)| key)
    }

    fn find_login<'a>(&self, login: &'a str) -> Option<(Cow<'a, str>, &User)> {
        // A certificate can have a name with the separator.
        if login.contains(SEPARATOR) {
            return None;
        }
        self.find(login).map(|user| (Cow::Borrowed(login), user)).or_else(|| {
            let (tenant, name) = login.split_once('/')?;
            let key = format!("{tenant}{SEPARATOR}{name}");
            self.find(&key).map(|user| (Cow::Owned(key), user))
        })
    }

    /// Returns the rights of a user, or `None` if there is no such user.
    pub(super) fn rights(&self, name: &str) -> Option<Rights> {
        self.find(name).map(|user| user.rights.clone())
    }

    pub(super) fn get(&self, name: &str) -> Option<UserChange> {
        self.parts[part_of(name)].entries.get(name).map(|entry| change(name, entry))
    }

    pub(super) fn names(&self) -> Vec<String> {
        let entries = self.parts.iter().flat_map(|part| &part.entries);
        let mut names: Vec<String> =
            entries.filter(|(_, entry)| entry.user.is_some()).map(|(name, _)| name.to_string()).collect();
        names.sort_unstable();
        names
    }

    pub(super) fn part(&self, index: usize) -> Vec<UserChange> {
        self.parts
            .get(index)
            .into_iter()
            .flat_map(|part| part.entries.iter().map(|(name, entry)| change(name, entry)))
            .collect()
    }

    pub(super) fn digests(&self) -> Vec<u64> {
        self.parts.iter().map(|part| part.digest).collect()
    }
}

fn change(name: &str, entry: &Entry) -> UserChange {
    let account = entry.user.as_ref().map(|user| user.account.clone());
    UserChange { name: name.to_owned(), version: entry.version, account }
}

impl Accounts for Directory {
    fn hash(&self, name: &str) -> Option<&str> {
        self.find_login(name).map(|(_, user)| user.account.hash())
    }

    /// Returns the password hash of the user whose name follows next in alphabetical order. Users with similar names
    /// usually have hashes of the same cost.
    fn hash_near(&self, name: &str) -> Option<&str> {
        let next = |from: Bound<&str>| {
            let users = self.parts.iter().filter_map(|part| {
                let mut entries = part.entries.range::<str, _>((from, Bound::Unbounded));
                entries.find_map(|(name, entry)| Some((name, entry.user.as_deref()?)))
            });
            users.min_by_key(|(name, _)| *name).map(|(_, user)| user.account.hash())
        };
        // The neighbours of `acme/ann` are the users of this tenant.
        let name = if self.has_tenants() { name.replacen('/', "\0", 1) } else { name.to_owned() };
        next(Bound::Included(&name)).or_else(|| next(Bound::Unbounded))
    }

    fn has(&self, name: &str) -> bool {
        self.find_login(name).is_some()
    }

    fn hashes(&self) -> Box<dyn Iterator<Item = &str> + '_> {
        let entries = self.parts.iter().flat_map(|part| part.entries.values());
        Box::new(entries.filter_map(|entry| Some(entry.user.as_deref()?.account.hash())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_removals_are_forgotten_at_last() {
        let removed = |n: u64| UserChange { name: format!("dev-{n}"), version: (n, 1), account: None };
        let mut directory = Directory::default();
        directory.merge((0..REMOVED_MAX as u64 + 2).map(removed));
        assert_eq!((directory.removed, directory.users, directory.bytes), (REMOVED_MAX, 0, 0));
        assert!(directory.get("dev-1").is_none() && directory.get("dev-2").is_some());
    }

    #[test]
    fn an_unknown_name_takes_the_time_of_a_known_one() {
        let account = |hash: &str| serde_json::from_value(serde_json::json!({ "hash": hash })).unwrap();
        let user = |name: &str| UserChange { name: name.into(), version: (1, 1), account: Some(account(name)) };
        let mut directory = Directory::default();
        assert_eq!(directory.hash_near("a"), None);
        directory.merge(["b", "d", "f"].map(user));
        directory.merge([UserChange { account: None, version: (2, 1), ..user("d") }]);
        assert_eq!(["a", "b", "c", "x"].map(|name| directory.hash_near(name)), ["b", "b", "f", "b"].map(Some));
        assert_eq!(directory.hashes().collect::<BTreeSet<_>>(), BTreeSet::from(["b", "f"]));
    }
}
