//! Users that all nodes of a cluster share, and the provider that checks their passwords.

mod directory;

use crate::account_files::answer;
use crate::accounts::Passwords;
use crate::password::check_hash;
use crate::provider::ProviderError;
use crate::registry::{ProviderKind, Setup};
use crate::token_rules::TokenRules;
use crate::{ConnectInfo, Grant, Principal, Provider, Refusal, Standing, UserName};
use arc_swap::ArcSwap;
use async_trait::async_trait;
use base_types::TenantId;
use directory::Directory;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Users that operators change through any node, and that all nodes of a cluster share. Clones share the same users.
///
/// Each change has a version, and the latest change of a user wins. So the nodes can exchange their users in any order,
/// and end up with the same ones. A removed user leaves a record, so that a node that was away can't bring the user
/// back.
///
/// The users are divided into [`ClusterUsers::PARTS`] parts. Nodes compare the digests of the parts, and exchange only
/// those that differ.
///
/// The user `ann` of the tenant `acme` logs in as `acme/ann`, and is stored under a [key](ClusterUsers::key) with a
/// null character. No client can send this name (MQTT 5.0 §1.5.4), so a node that does not know tenants of users never
/// lets this user in.
#[derive(Clone, Default)]
pub struct ClusterUsers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    directory: ArcSwap<Directory>,
    generation: AtomicU64,
    /// Whether a provider accepts the users.
    is_in_use: AtomicBool,
    /// Keeps two changes from happening at once.
    changing: Mutex<()>,
}

/// Password and rules of a user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Account {
    hash: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acl: Option<Value>,
    /// Fields that a later release has written. They are kept for the nodes that know them.
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// Change of a user, as nodes exchange it and store it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UserChange {
    /// [Key](ClusterUsers::key) of the user.
    pub name: String,
    /// Time of the change in milliseconds since 1970, and the id of the node where it was made. The latest change wins.
    pub version: (u64, u64),
    /// New password and rules; `None` if the user was removed.
    pub account: Option<Account>,
}

/// Effect of changes that were added to the users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Merged {
    /// Parts that have changed.
    pub parts: Vec<usize>,
    /// Whether a user that existed before was changed or removed.
    pub has_old_users: bool,
}

impl Account {
    /// Creates an account from the hash of a password, as in a users file, and access rules in one of the two forms for
    /// tokens. Without rules, those of the node apply.
    ///
    /// # Errors
    /// Fails with a text that says what is wrong. The text contains neither the hash nor the rules.
    pub fn new(hash: &str, acl: Option<Value>) -> Result<Self, &'static str> {
        check_hash(hash)
            .map_err(|_| "the password hash must be one of `hermod user add`, `mosquitto_passwd` or bcrypt")?;
        if let Some(acl) = &acl {
            TokenRules::parse(acl)?;
        }
        Ok(Self { hash: hash.to_owned(), acl, other: Map::new() })
    }

    /// Returns the hash of the password.
    #[must_use]
    pub fn hash(&self) -> &str {
        &self.hash
    }

    /// Returns the user's own access rules; `None` if the rules of the node apply.
    #[must_use]
    pub fn acl(&self) -> Option<&Value> {
        self.acl.as_ref()
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The output never contains the hash of the password.
        f.debug_struct("Account").field("acl", &self.acl).finish_non_exhaustive()
    }
}

impl ClusterUsers {
    /// Number of parts into which the users are divided.
    pub const PARTS: usize = directory::PARTS;
    /// Maximum number of users.
    pub const MAX: usize = 100_000;
    /// Maximum size of all users together in bytes: names, password hashes and rules.
    pub const BYTES_MAX: usize = 64 << 20;

    /// Returns the name under which a user of a tenant is stored. For the default tenant, this is the name of the user.
    #[must_use]
    pub fn key(tenant: &TenantId, name: &str) -> String {
        directory::key(tenant.as_str(), name).into_owned()
    }

    /// Returns the tenant and the name of the user who is stored under a key. The tenant is `None` for the default one.
    #[must_use]
    pub fn split_key(key: &str) -> (Option<&str>, &str) {
        directory::split_key(key)
    }

    /// Returns the names of the users of a tenant in alphabetical order.
    #[must_use]
    pub fn names_in(&self, tenant: &TenantId) -> Vec<String> {
        let wanted = Some(tenant.as_str()).filter(|_| *tenant != TenantId::default());
        let keys = self.names();
        let users = keys.iter().map(|key| Self::split_key(key));
        users.filter(|(tenant, _)| *tenant == wanted).map(|(_, name)| name.to_owned()).collect()
    }

    /// Returns the tenant of the user who logs in with a name such as `acme/ann`. Returns `None` for an unknown user,
    /// and for one of the default tenant.
    #[must_use]
    pub fn tenant_of_login(&self, login: &str) -> Option<TenantId> {
        let key = self.0.directory.load().key_of_login(login)?;
        TenantId::new(Self::split_key(&key).0?.to_owned()).ok()
    }

    /// Adds changes that are newer than those that are known.
    pub fn merge(&self, changes: impl IntoIterator<Item = UserChange>) -> Merged {
        let _alone = self.0.changing.lock();
        let mut directory = Directory::clone(&self.0.directory.load());
        let merged = directory.merge(changes);
        if !merged.parts.is_empty() {
            self.0.directory.store(Arc::new(directory));
            self.0.generation.fetch_add(1, Ordering::AcqRel);
        }
        merged
    }

    /// Removes all users without a record.
    pub fn clear(&self) {
        let _alone = self.0.changing.lock();
        self.0.directory.store(Arc::default());
        self.0.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether there is room for changes.
    #[must_use]
    pub fn has_room_for(&self, changes: &[UserChange]) -> bool {
        let before = self.0.directory.load();
        let mut after = Directory::clone(&before);
        after.merge(changes.iter().cloned());
        // Two nodes may have taken the last room at the same time. Then users can still be removed.
        after.users() <= Self::MAX.max(before.users()) && after.bytes() <= Self::BYTES_MAX.max(before.bytes())
    }

    /// Returns the last change of a user. A removed user has one too, until the record is deleted.
    #[must_use]
    pub fn last_change(&self, name: &str) -> Option<UserChange> {
        self.0.directory.load().get(name)
    }

    /// Returns the [keys](Self::key) of all users in alphabetical order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.directory.load().names()
    }

    /// Returns the changes in a part of the users, for another node or for the disk.
    #[must_use]
    pub fn part(&self, index: usize) -> Vec<UserChange> {
        self.0.directory.load().part(index)
    }

    /// Returns a digest of each part. Two nodes with the same digest have the same users in this part.
    #[must_use]
    pub fn digests(&self) -> Vec<u64> {
        self.0.directory.load().digests()
    }

    /// Returns whether clients can log in as these users, because the provider `clusterUsers` is in use.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.0.is_in_use.load(Ordering::Relaxed)
    }

    /// Returns a number that grows with each change.
    pub(crate) fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::Acquire)
    }
}

impl fmt::Debug for ClusterUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterUsers").field("users", &self.0.directory.load().users()).finish_non_exhaustive()
    }
}

/// Provider `clusterUsers`: the users that all nodes share.
pub(crate) struct ClusterAccounts {
    users: ClusterUsers,
    passwords: Passwords,
    /// Users whose passwords may be remembered.
    seen: Mutex<Arc<Directory>>,
}

/// Options of the provider `clusterUsers`, which has none.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Options {}

impl ProviderKind for ClusterAccounts {
    const NAME: &'static str = "clusterUsers";
    type Options = Options;

    fn build(Options {}: Options, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
        let (users, passwords) = (setup.cluster_users.clone(), setup.passwords.clone());
        users.0.is_in_use.store(true, Ordering::Relaxed);
        let seen = Mutex::new(users.0.directory.load_full());
        Ok(Box::new(Self { users, passwords, seen }))
    }
}

#[async_trait]
impl Provider for ClusterAccounts {
    async fn login(&self, info: &ConnectInfo) -> crate::Answer {
        let checked = self.passwords.check(|| self.users.0.directory.load_full(), info).await;
        answer(checked, info, |directory, user| {
            let key = directory.key_of_login(&user).ok_or(Refusal::BadCredentials)?;
            let rights = directory.rights(&key).unwrap_or_default();
            let (Some(tenant), name) = directory::split_key(&key) else {
                return Ok(Grant { rights, ..Grant::to(user.clone()) });
            };
            let (tenant, user) =
                TenantId::new(tenant.to_owned()).ok().zip(UserName::new(name)).ok_or(Refusal::BadCredentials)?;
            Ok(Grant { tenant, rights, ..Grant::to(user) })
        })
    }

    fn standing(&self, client: &Principal) -> Standing {
        let key = client.user.as_ref().map(|user| directory::key(client.tenant.as_str(), user));
        let rights = key.and_then(|key| self.users.0.directory.load().rights(&key));
        rights.map_or(Standing::Unknown, Standing::Listed)
    }

    fn has_tenants(&self) -> bool {
        self.users.0.directory.load().has_tenants()
    }

    /// Forgets old passwords. Changes of the users need no reload.
    fn reload(&self, _: bool) -> Result<bool, ProviderError> {
        let now = self.users.0.directory.load_full();
        let old = std::mem::replace(&mut *self.seen.lock(), Arc::clone(&now));
        if !Arc::ptr_eq(&old, &now) {
            self.passwords.forget_old(&*old, &*now);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HashCost, hash_password};
    use serde_json::json;

    fn change(name: &str, version: (u64, u64), password: Option<&str>) -> UserChange {
        let hash = |password: &str| hash_password(password.as_bytes(), HashCost::minimal()).unwrap();
        let account = password.map(|password| Account::new(&hash(password), None).unwrap());
        UserChange { name: name.into(), version, account }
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
        let (forwards, backwards) = (ClusterUsers::default(), ClusterUsers::default());
        for change in &changes {
            forwards.merge([change.clone()]);
        }
        backwards.merge(changes.iter().rev().cloned());
        for users in [&forwards, &backwards] {
            assert_eq!(users.names(), ["bob"]);
            assert_eq!(users.last_change("bob").as_ref(), Some(&changes[4]));
        }
        assert_eq!(forwards.digests(), backwards.digests());
        assert_eq!(forwards.merge(changes), Merged::default(), "old changes have no effect");
    }

    #[test]
    fn nodes_find_the_part_that_differs() {
        let (here, there) = (ClusterUsers::default(), ClusterUsers::default());
        let users: Vec<_> = (0..500).map(|n| change(&format!("dev-{n}"), (1, 1), None)).collect();
        here.merge(users.clone());
        there.merge(users);
        there.merge([change("dev-7", (2, 2), Some("x"))]);
        let pairs = here.digests().into_iter().zip(there.digests());
        let different: Vec<usize> = pairs.enumerate().filter(|(_, (a, b))| a != b).map(|(at, _)| at).collect();
        let [part] = different[..] else { panic!("one part differs: {different:?}") };
        let merged = here.merge(there.part(part));
        assert_eq!((merged.parts, here.digests()), (vec![part], there.digests()));
        assert_eq!(here.names(), ["dev-7"]);
    }

    #[test]
    fn an_account_is_stored_as_it_came_and_never_shown_with_its_hash() {
        let hash = hash_password(b"a", HashCost::minimal()).unwrap();
        let account = Account::new(&hash, Some(json!({ "pub": ["a/#"] }))).unwrap();
        let mut json = serde_json::to_value(&account).unwrap();
        assert_eq!(json, json!({ "hash": hash, "acl": { "pub": ["a/#"] } }));
        json["later"] = json!(true);
        let read: Account = serde_json::from_value(json.clone()).unwrap();
        assert_eq!(serde_json::to_value(&read).unwrap(), json);
        assert!(!format!("{read:?}").contains("argon2"));
        assert!(Account::new("secret", None).is_err() && Account::new(&hash, Some(json!("all"))).is_err());
    }

    #[test]
    fn a_user_of_a_tenant_is_stored_under_a_name_that_no_client_can_log_in_with() {
        let (users, acme) = (ClusterUsers::default(), TenantId::new("acme").unwrap());
        let key = ClusterUsers::key(&acme, "ann");
        assert!(key.contains('\0'), "older nodes look for the name in CONNECT, which has no null character");
        users.merge([change(&key, (1, 1), Some("a")), change("bob", (1, 1), Some("b"))]);
        assert_eq!([&acme, &TenantId::default()].map(|tenant| users.names_in(tenant)), [["ann"], ["bob"]]);
        assert_eq!(users.tenant_of_login("acme/ann"), Some(acme));
        let directory = users.0.directory.load_full();
        for login in ["ann", key.as_str(), "acme/bob", "default/bob"] {
            assert_eq!(directory.key_of_login(login), None, "{login:?}");
        }
        users.merge([change(&key, (2, 1), None)]);
        assert!(directory.has_tenants() && !users.0.directory.load().has_tenants());
    }
}
