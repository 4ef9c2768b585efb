//! Users that all nodes of a cluster share, and the provider that checks their passwords.
//!
//! The users stay on disk, behind a [`UserSource`]. Memory has only the rights of those who are connected.

mod account;
mod connected;

use crate::account_files::answer;
use crate::accounts::{Accounts, Passwords};
use crate::provider::ProviderError;
use crate::registry::{ProviderKind, Setup};
use crate::{Answer, ConnectInfo, Grant, Principal, Provider, Refusal, Rights, Standing, UserName};
pub use account::Account;
use async_trait::async_trait;
use base_types::TenantId;
pub(crate) use connected::ConnectedUser;
use connected::ConnectedUsers;
use serde::Deserialize;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The users of the cluster can't be read now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsersUnavailable;

/// Storage of the users of the cluster. Each user is an [`Account`] as JSON. The calls may read from the disk.
#[allow(clippy::missing_errors_doc, reason = "the error type describes the only error")]
pub trait UserSource: Send + Sync + 'static {
    /// Returns a user.
    fn get(&self, tenant: &TenantId, name: &str) -> Result<Option<String>, UsersUnavailable>;

    /// Returns a number that changes when a user is removed and added again, but not when it is edited. It differs
    /// between users. Returns `None` if there is no such user.
    fn incarnation(&self, tenant: &TenantId, name: &str) -> Result<Option<u64>, UsersUnavailable>;

    /// Returns the user who follows next in the order of tenants and names, or else the first one.
    fn near(&self, tenant: &TenantId, name: &str) -> Result<Option<String>, UsersUnavailable>;

    /// Returns up to `limit` of the tenants that have users.
    fn tenants(&self, limit: usize) -> Result<Vec<TenantId>, UsersUnavailable>;
}

/// Users that operators change through any node. Clones share the same users.
///
/// The user `ann` of the tenant `acme` logs in as `acme/ann`.
#[derive(Clone, Default)]
pub struct ClusterUsers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    source: OnceLock<Box<dyn UserSource>>,
    connected: Arc<ConnectedUsers>,
    /// Number of changes of any user.
    changes: AtomicU64,
    /// Number of changes that have affected the rights of a connected user.
    changes_of_rights: AtomicU64,
    has_users: AtomicBool,
    has_tenants: AtomicBool,
    /// Whether a provider accepts the users.
    is_in_use: AtomicBool,
}

impl ClusterUsers {
    /// Sets where the users are stored. Until then there are none. Only the first call has an effect.
    pub fn read_from(&self, source: impl UserSource) {
        drop(self.0.source.set(Box::new(source)));
        self.changed(None);
    }

    /// Puts changes of the source into force: those of the listed users, or of all. Returns whether the rights of a
    /// connected user have changed, so that the caller has to check its clients again.
    pub fn changed(&self, users: Option<&[(TenantId, String)]>) -> bool {
        let Some(source) = self.0.source.get() else { return false };
        if let Ok(tenants) = source.tenants(2) {
            self.0.has_users.store(!tenants.is_empty(), Ordering::Release);
            self.0.has_tenants.store(tenants.iter().any(|tenant| *tenant != TenantId::default()), Ordering::Release);
        }
        let affects_clients = self.0.connected.reload(&**source, users);
        self.0.changes.fetch_add(1, Ordering::AcqRel);
        self.0.changes_of_rights.fetch_add(affects_clients.into(), Ordering::AcqRel);
        affects_clients
    }

    /// Returns the user of a tenant that a login name such as `acme/ann` can stand for. A user of the default tenant
    /// can have the same name, and then comes first.
    #[must_use]
    pub fn split_login(login: &str) -> Option<(TenantId, &str)> {
        let (tenant, name) = login.split_once('/')?;
        Some((TenantId::new(tenant.to_owned()).ok().filter(|tenant| *tenant != TenantId::default())?, name))
    }

    /// Returns the tenant of the user who logs in with a name such as `acme/ann`. Returns `None` for an unknown user,
    /// and for one of the default tenant.
    #[must_use]
    pub fn tenant_of_login(&self, login: &str) -> Option<TenantId> {
        let user = self.has_tenants().then(|| find_login(&**self.0.source.get()?, login).ok()?)??;
        Some(user.tenant).filter(|tenant| *tenant != TenantId::default())
    }

    /// Returns whether clients can log in as these users, because the provider `clusterUsers` is in use.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.0.is_in_use.load(Ordering::Relaxed)
    }

    /// Returns a number that grows with each change.
    pub(crate) fn changes(&self) -> u64 {
        self.0.changes.load(Ordering::Acquire)
    }

    /// Returns a number that grows when the rights of a connected user change.
    pub(crate) fn changes_of_rights(&self) -> u64 {
        self.0.changes_of_rights.load(Ordering::Acquire)
    }

    /// Returns the rights of a user who has just logged in. They follow all changes while the caller keeps them.
    /// Returns `None` if there is no source yet.
    pub(crate) fn connect(
        &self,
        tenant: &TenantId,
        name: &str,
    ) -> Result<Option<Arc<ConnectedUser>>, UsersUnavailable> {
        self.0.source.get().map(|source| self.0.connected.get_or_load(&**source, tenant, name)).transpose()
    }

    /// Returns whether the cluster has no such user. Returns false if the users can't be read.
    pub(crate) fn lacks(&self, tenant: &TenantId, name: &str) -> bool {
        self.0.source.get().is_some_and(|source| source.get(tenant, name) == Ok(None))
    }

    /// Returns the incarnation of a user, or `None` if the cluster has no such user or can't read it.
    pub(crate) fn incarnation(&self, tenant: &TenantId, name: &str) -> Option<u64> {
        self.0.source.get()?.incarnation(tenant, name).ok()?
    }

    /// Reads the rights of a client's user. Returns `None` if the cluster has no such user or can't read it.
    pub(crate) fn rights(&self, client: &Principal) -> Option<Rights> {
        let json = self.source_with_users()?.get(&client.tenant, client.user.as_ref()?).ok()??;
        Some(Account::from_json(&json)?.rights())
    }

    fn has_tenants(&self) -> bool {
        self.0.has_tenants.load(Ordering::Acquire)
    }

    /// Returns the source, unless it has no users.
    fn source_with_users(&self) -> Option<&dyn UserSource> {
        self.0.source.get().filter(|_| self.0.has_users.load(Ordering::Acquire)).map(|source| &**source)
    }
}

impl fmt::Debug for ClusterUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterUsers").field("changes", &self.changes()).finish_non_exhaustive()
    }
}

/// The user that a login name stands for.
struct User {
    tenant: TenantId,
    name: String,
    /// `None` if it is unreadable. Then nobody can log in as this user.
    account: Option<Account>,
}

fn find_login(source: &dyn UserSource, login: &str) -> Result<Option<User>, UsersUnavailable> {
    for (tenant, name) in [(TenantId::default(), login)].into_iter().chain(ClusterUsers::split_login(login)) {
        if let Some(json) = source.get(&tenant, name)? {
            return Ok(Some(User { tenant, name: name.to_owned(), account: Account::from_json(&json) }));
        }
    }
    Ok(None)
}

/// Result of looking up one login name.
enum Lookup {
    Found(User),
    /// The name is unknown. Has the account of a user with a similar name, whose hash usually costs the same.
    Unknown(Option<Account>),
    Unavailable,
}

impl Lookup {
    fn of(users: &ClusterUsers, login: &str) -> Self {
        let Some(source) = users.source_with_users() else { return Self::Unknown(None) };
        let near = || {
            let (tenant, name) = ClusterUsers::split_login(login).unwrap_or((TenantId::default(), login));
            Ok(Self::Unknown(source.near(&tenant, name)?.as_deref().and_then(Account::from_json)))
        };
        let found = find_login(source, login).and_then(|user| user.map_or_else(near, |user| Ok(Self::Found(user))));
        found.unwrap_or(Self::Unavailable)
    }
}

impl Accounts for Lookup {
    fn hash(&self, _: &str) -> Option<&str> {
        let Self::Found(user) = self else { return None };
        user.account.as_ref().map(Account::hash)
    }

    fn hash_near(&self, _: &str) -> Option<&str> {
        let Self::Unknown(near) = self else { return None };
        near.as_ref().map(Account::hash)
    }

    fn has(&self, _: &str) -> bool {
        !matches!(self, Self::Unknown(_))
    }
}

/// Provider `clusterUsers`: the users that all nodes share.
pub(crate) struct ClusterAccounts {
    users: ClusterUsers,
    passwords: Passwords,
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
        Ok(Box::new(Self { users, passwords }))
    }
}

#[async_trait]
impl Provider for ClusterAccounts {
    async fn delay_refusal(&self, info: &ConnectInfo) -> Result<(), Refusal> {
        self.passwords.check_decoy(&Lookup::of(&self.users, info.username.as_deref().unwrap_or_default()), info).await
    }

    async fn login(&self, info: &ConnectInfo) -> Answer {
        let is_unavailable = AtomicBool::new(false);
        let look_up = || {
            let lookup = Lookup::of(&self.users, info.username.as_deref().unwrap_or_default());
            is_unavailable.store(matches!(lookup, Lookup::Unavailable), Ordering::Relaxed);
            Arc::new(lookup)
        };
        let checked = self.passwords.check(look_up, info).await;
        if is_unavailable.into_inner() {
            return Answer::Refuse(Refusal::Unavailable);
        }
        answer(checked, info, |lookup, _| {
            let Lookup::Found(User { tenant, name, .. }) = lookup else { return Err(Refusal::BadCredentials) };
            Ok(Grant { tenant: tenant.clone(), ..Grant::to(UserName::new(name).ok_or(Refusal::BadCredentials)?) })
        })
    }

    /// Reads a user who is not connected. The others have a [`ConnectedUser`].
    fn standing(&self, client: &Principal) -> Standing {
        self.users.rights(client).map_or(Standing::Unknown, Standing::Listed)
    }

    fn has_tenants(&self) -> bool {
        self.users.has_tenants()
    }
}
