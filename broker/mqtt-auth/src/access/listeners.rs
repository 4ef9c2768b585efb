//! Users and access rules of single listeners, which apply there instead of those of the node.

use super::{Access, AccessError, Comparison, ListenerTag, open_providers, open_rules};
use crate::certificate::Certificate;
use crate::known_devices::KnownDevices;
use crate::registry::Setup;
use crate::{Anonymous, Permissions, Principal, Provider, ProviderKind, ProviderSpec, Rights, Standing};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Users and access rules of one listener.
#[derive(Clone, Debug, Default)]
pub struct ListenerAccess {
    /// Name of the listener.
    pub name: String,
    /// Providers of authentication, in the order in which they are asked. `None`: those of the node.
    pub providers: Option<Vec<ProviderSpec>>,
    /// Path of the file with access rules. `None`: that of the node.
    pub acl_file: Option<PathBuf>,
    /// Decides which clients may connect without a user name.
    pub anonymous: Anonymous,
    /// Whether the verified user name replaces the client id.
    pub user_is_client_id: bool,
}

/// Difference between the access to a listener and that to the node.
#[derive(Clone, Debug)]
pub(super) struct Listener {
    /// Index in [`Access::listeners`].
    pub(super) index: usize,
    pub(super) name: String,
    pub(super) tag: ListenerTag,
    pub(super) has_own_providers: bool,
    pub(super) has_own_rules: bool,
}

/// Returns whether a provider has an account with a client's name. The certificate provider lists every name.
fn lists((name, provider): &(String, Arc<dyn Provider>), client: &Principal) -> bool {
    client.user.is_some() && name != Certificate::NAME && matches!(provider.standing(client), Standing::Listed(_))
}

impl Access {
    /// Adds users and access rules of a listener.
    pub(super) fn add_listener(&mut self, config: ListenerAccess, setup: &Setup) -> Result<(), AccessError> {
        let listener = Listener {
            index: self.listeners.len(),
            tag: ListenerTag::new(&config.name, true),
            name: config.name,
            has_own_providers: config.providers.is_some(),
            has_own_rules: config.acl_file.is_some(),
        };
        let providers = match config.providers {
            Some(specs) => open_providers(specs, setup)?,
            None => self.providers.clone(),
        };
        let rules = match config.acl_file {
            Some(path) => Some(open_rules(&path)?),
            None => self.rules.clone(),
        };
        self.listeners.push(Self {
            providers,
            rules,
            cluster_rules: Arc::clone(&self.cluster_rules),
            anonymous: config.anonymous,
            user_is_client_id: config.user_is_client_id,
            cluster_users: self.cluster_users.clone(),
            has_wide_filters: AtomicBool::new(false),
            filters_queues: AtomicBool::new(false),
            generation: Arc::clone(&self.generation),
            reloading: Mutex::default(),
            limiter: Arc::clone(&self.limiter),
            known_devices: KnownDevices::default(),
            fingerprints: Arc::clone(&self.fingerprints),
            listeners: Vec::new(),
            listener: Some(listener),
            is_used: true,
            plain_listeners: Vec::new(),
            comparison: Comparison::default(),
        });
        Ok(())
    }

    /// Returns the users and rules for the clients of a listener: its own ones, or those of the node.
    #[must_use]
    pub fn at(&self, listener: &str) -> &Self {
        let is_it = |access: &&Self| access.listener.as_ref().is_some_and(|own| own.name == listener);
        self.listeners.iter().find(is_it).unwrap_or(self)
    }

    /// Returns whether any listener has these users and rules. Those of the node are unused if each has its own.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.is_used
    }

    /// Returns whether clients of this listener can have user names.
    #[must_use]
    pub fn names_clients(&self) -> bool {
        !self.providers.is_empty()
    }

    /// Returns whether clients may connect to this listener without a user name.
    #[must_use]
    pub fn accepts_anonymous(&self) -> bool {
        self.anonymous != Anonymous::Never
    }

    /// Returns whether clients may connect to any listener without a user name.
    #[must_use]
    pub fn accepts_anonymous_anywhere(&self) -> bool {
        self.everywhere().any(Self::accepts_anonymous)
    }

    /// Returns the users and rules that apply to a connected client: those of the listener that accepted it.
    pub(super) fn of(&self, client: &Principal) -> &Self {
        let listener = client.accepted.as_ref().and_then(|accepted| accepted.listener);
        listener.and_then(|index| self.listeners.get(index)).unwrap_or(self)
    }

    /// Iterates over the users and rules of the node, and of the listeners that have their own.
    pub(super) fn everywhere(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.listeners)
    }

    /// Returns the listeners that a client may have used, among those that `fits` accepts. If this node has none with
    /// `tag`, or none in use, the client is from another node, and the others are the best guess.
    pub(super) fn candidates(&self, tag: ListenerTag, fits: impl Fn(&&Self) -> bool) -> Vec<&Self> {
        if let Some(own) = self.of_listener(tag) {
            return Some(own).into_iter().filter(fits).collect();
        }
        let mut all: Vec<&Self> = self.everywhere().filter(fits).collect();
        if all.iter().any(|access| access.is_used) {
            all.retain(|access| access.is_used);
        }
        all
    }

    /// Returns the permissions of a client that is not connected. Its session doesn't tell which listener the client
    /// uses, so there is an entry for each listener at which it could log in. The client may do what any of them
    /// allows; when it connects again, only the rules of its listener decide.
    #[must_use]
    pub fn of_stored(&self, client: &Principal) -> Vec<Permissions> {
        self.at_each_listener(client, ListenerTag::UNKNOWN, |access| access.permissions_here(client))
    }

    /// Like [`Self::of_stored`], for a client that is known to have got no rules from a JWT or a service.
    #[must_use]
    pub fn by_name(&self, client: &Principal) -> Vec<Permissions> {
        self.by_name_at(client, ListenerTag::UNKNOWN)
    }

    /// Like [`Self::by_name`], for a client that [has used an account](Self::has_used_account). Other logins count only
    /// at the listeners that lack the account. The list is empty once its user is removed.
    #[must_use]
    pub fn by_account(&self, client: &Principal) -> Vec<Permissions> {
        let mut all = Vec::new();
        let is_listed = self.is_listed(client);
        for access in self.candidates(ListenerTag::UNKNOWN, |access| is_listed && !access.providers.is_empty()) {
            all.push(access.permissions_by_name(client));
            if !access.providers.iter().any(|provider| lists(provider, client)) {
                all.extend(access.permissions_by_certificate(client));
            }
        }
        all
    }

    /// Returns whether a connected client has logged in as a user of the cluster or of a file, rather than with a JWT,
    /// a service or a certificate that has the same name.
    #[must_use]
    pub fn has_used_account(&self, client: &Principal) -> bool {
        let provider = client.accepted.as_ref().and_then(|it| self.of(client).providers.get(it.provider?));
        client.is_cluster_user() || provider.is_some_and(|provider| lists(provider, client))
    }

    /// Like [`Self::by_name`], for a client of this listener.
    pub(super) fn by_name_at(&self, client: &Principal, listener: ListenerTag) -> Vec<Permissions> {
        self.at_each_listener(client, listener, |access| access.permissions_by_name(client))
    }

    /// Returns the permissions of a client at this listener, unless a JWT or a service gives it rules.
    fn permissions_by_name(&self, client: &Principal) -> Permissions {
        match self.standing(client) {
            Standing::NoList => self.shared_permissions(client),
            Standing::Listed(_) | Standing::Unknown => self.permissions_here(client),
        }
    }

    /// Like [`Self::of_stored`], but `permissions` decides for each listener.
    pub(super) fn at_each_listener(
        &self,
        client: &Principal,
        listener: ListenerTag,
        permissions: impl Fn(&Self) -> Permissions,
    ) -> Vec<Permissions> {
        if client.client.is_bridge() {
            return vec![self.permissions(client)];
        }
        let could_log_in = |access: &&Self| match &client.user {
            Some(_) => !access.providers.is_empty() || !self.has_users(),
            None => access.anonymous != Anonymous::Never || self.listeners.is_empty(),
        };
        let mut all = Vec::new();
        for access in self.candidates(listener, could_log_in) {
            all.push(permissions(access));
            all.extend(access.permissions_by_certificate(client));
        }
        all
    }

    /// Returns whether the rules of a connected client have come with its login, so that its name doesn't tell them,
    /// or with a listener that another node lacks. If it `may_renew` its token, the next one can bring such rules.
    #[must_use]
    pub fn has_rules_of_login(&self, client: &Principal, may_renew: bool) -> bool {
        let accepted = client.accepted.as_ref().filter(|it| may_renew || !matches!(it.rights, Rights::Node));
        let provider = accepted.and_then(|accepted| self.of(client).providers.get(accepted.provider?));
        provider.is_some_and(|(_, provider)| matches!(provider.standing(client), Standing::NoList))
            || client.accepted.is_some() && self.of(client).is_missing_elsewhere()
    }

    /// Returns what a stored session may receive in addition to [`Self::of_stored`], because its client may have used a
    /// JWT or a service instead of the listed user's password. That is everything if the client `may_have_rules` of
    /// its own. Its connection checks each message again.
    #[must_use]
    pub fn of_unlisted(&self, client: &Principal, may_have_rules: bool) -> Vec<Permissions> {
        let generation = self.generation();
        let could_log_in = |access: &&Self| {
            let mut standings = access.providers.iter().map(|(_, provider)| provider.standing(client));
            client.user.is_some() && standings.any(|standing| matches!(standing, Standing::NoList))
        };
        let permissions = |access: &Self| {
            let shared = access.shared_rules()?.permissions(&Rights::Node, client, generation);
            Some(if may_have_rules { Permissions::as_granted(generation, shared.may_connect()) } else { shared })
        };
        self.candidates(ListenerTag::UNKNOWN, could_log_in).into_iter().filter_map(permissions).collect()
    }

    /// Returns whether a client's name is among the users of the cluster or of a file, at any listener.
    #[must_use]
    pub fn is_listed(&self, client: &Principal) -> bool {
        self.all_providers().any(|provider| lists(provider, client))
    }

    /// Returns whether a file has a user of the default tenant with this name, at any listener.
    #[must_use]
    pub fn is_in_file(&self, name: &str) -> bool {
        self.all_providers().any(|(_, provider)| provider.has_in_file(name))
    }

    /// Returns the permissions that a client would get with a certificate alone, if this listener accepts that.
    fn permissions_by_certificate(&self, client: &Principal) -> Option<Permissions> {
        let generation = self.generation();
        let (_, provider) = self.providers.iter().find(|(name, _)| name == Certificate::NAME)?;
        let Standing::Listed(rights) = provider.standing(client) else { return None };
        Some(self.shared_rules()?.permissions(&rights, client, generation))
    }

    /// Returns whether a connected user may take over sessions that were created without a user name. While anonymous
    /// clients may connect, the sessions may be theirs, so only the users of an open listener may, and
    /// local users if no other listener accepts such clients.
    #[must_use]
    pub fn may_adopt_anonymous(&self, user: &Principal) -> bool {
        let is_local = user.accepted.as_ref().is_some_and(|accepted| accepted.is_local);
        self.adopts_anonymous(self.of(user), is_local)
    }

    /// Like [`Self::may_adopt_anonymous`], for a user whose listener and address are unknown.
    #[must_use]
    pub fn may_adopt_anonymous_everywhere(&self) -> bool {
        let listeners = self.candidates(ListenerTag::UNKNOWN, |it| it.names_clients());
        listeners.iter().all(|own| self.adopts_anonymous(own, false))
    }

    fn adopts_anonymous(&self, own: &Self, is_local: bool) -> bool {
        let is_alone = || {
            !self.accepts_anonymous_elsewhere()
                && self.everywhere().all(|other| std::ptr::eq(other, own) || !other.accepts_anonymous())
        };
        match own.anonymous {
            Anonymous::Always => true,
            Anonymous::OnlyLocal => is_local && is_alone(),
            Anonymous::Never => is_alone(),
        }
    }

    /// Returns whether another broker has probably checked the username that it has stored with a session. Its client
    /// has used one of `listeners`, or else one that this node lacks.
    #[must_use]
    pub fn trusts_imported_name(&self, client: &Principal, listeners: &[&str]) -> bool {
        let (checking, ignoring): (Vec<_>, Vec<_>) =
            listeners.iter().map(|name| self.at(name)).partition(|it| it.names_clients());
        let mut standings = checking.iter().flat_map(|it| &it.providers).map(|(_, provider)| provider.standing(client));
        ignoring.is_empty() || standings.any(|standing| !matches!(standing, Standing::Unknown))
    }

    /// Returns whether those of `listeners` that have users also accept anonymous clients. If none has users, asks
    /// about all listeners.
    #[must_use]
    pub fn mixes_users_with_anonymous(&self, listeners: &[&str]) -> bool {
        let mut checking: Vec<&Self> =
            listeners.iter().map(|name| self.at(name)).filter(|it| it.names_clients()).collect();
        if checking.is_empty() {
            checking.extend(self.everywhere().filter(|it| it.is_used && it.names_clients()));
        }
        checking.iter().all(|it| it.anonymous == Anonymous::Always)
    }

    /// Returns the text that stands for a user in the fingerprints of wrong passwords. A password that is wrong for the
    /// users of one listener may be right for those of another one.
    pub(super) fn realm_of(&self, name: &str) -> String {
        match &self.listener {
            // No user name contains a zero character.
            Some(own) if own.has_own_providers => format!("{}\0{name}", own.name),
            _ => name.to_owned(),
        }
    }
}
