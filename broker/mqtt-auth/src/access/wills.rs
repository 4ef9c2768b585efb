//! Authorizes wills. A username doesn't tell which provider and listener accepted the client, so the rules that
//! apply are determined at each login and stored with the will.

use super::Access;
use super::cluster_rules::SharedRules;
use crate::certificate::Certificate;
use crate::{Permissions, Principal, Provider, ProviderKind, Rights, Standing};
use base_types::Message;
use std::sync::Arc;

/// Topic rules that apply to the will of an authenticated client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WillRules {
    /// The client's own rules allow the will, and take precedence over all others.
    Own,
    /// A service allows the will, unless the cluster's rules deny it.
    Service,
    /// The cluster's rules and the rules file decide.
    Shared,
    /// The current rules of a user of the cluster or of a file decide.
    Listed,
    /// Like `Listed`, for the user of the cluster whose [incarnation](crate::UserSource::incarnation) ends in these
    /// bits. Removing that user cancels the will.
    ClusterUser(u32),
    /// The client has re-authenticated, and its new login denies the will.
    Denied,
}

impl WillRules {
    /// Returns the rules for the will of the cluster's user with this incarnation.
    #[must_use]
    pub fn of_cluster_user(incarnation: u64) -> Self {
        Self::ClusterUser(low_bits(incarnation))
    }
}

/// Listener that has accepted a will: a hash of its name, and one bit that tells whether it had its own users or rules.
/// It is stored, so it must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerTag(pub u32);

impl ListenerTag {
    /// Number of bits in a tag.
    pub const BITS: u32 = 27;
    /// The will or session does not tell.
    pub const UNKNOWN: Self = Self(0);
    const HAS_OWN_ACCESS: u32 = 1;

    pub(super) fn new(name: &str, has_own_access: bool) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
        let hash = digest.as_ref().iter().take(4).fold(0, |hash, byte| hash << 8 | u32::from(*byte));
        Self((hash % (1 << (Self::BITS - 1))).max(1) << 1 | u32::from(has_own_access))
    }
}

/// Returns the part of an incarnation that is stored with a will.
fn low_bits(incarnation: u64) -> u32 {
    incarnation as u32
}

fn has_no_list((name, provider): &(String, Arc<dyn Provider>), client: &Principal) -> bool {
    match provider.standing(client) {
        Standing::NoList => true,
        Standing::Listed(_) => name == Certificate::NAME,
        Standing::Unknown => false,
    }
}

fn allows(permissions: &Permissions, will: &Message) -> bool {
    permissions.may_connect() && permissions.may_publish(&will.topic, will.qos, will.retain)
}

impl Access {
    /// Returns the tag of the listener with this name, for [`Self::allows_will`].
    #[must_use]
    pub fn listener_tag(&self, listener: &str) -> ListenerTag {
        self.at(listener).listener.as_ref().map_or_else(|| ListenerTag::new(listener, false), |own| own.tag)
    }

    /// Returns whether a tag belongs to none of this node's listeners.
    #[must_use]
    pub fn lacks_listener(&self, tag: ListenerTag) -> bool {
        let is_plain = || self.plain_listeners.iter().any(|name| ListenerTag::new(name, false) == tag);
        match self.of_listener(tag) {
            Some(access) => access.listener.is_none() && !is_plain(),
            None => tag != ListenerTag::UNKNOWN,
        }
    }

    /// Returns the users and rules that a listener has now. Returns `None` if it had its own, and this node lacks them.
    pub(super) fn of_listener(&self, tag: ListenerTag) -> Option<&Self> {
        let as_own = ListenerTag(tag.0 | ListenerTag::HAS_OWN_ACCESS);
        let own = self.listeners.iter().find(|access| access.listener.as_ref().is_some_and(|it| it.tag == as_own));
        own.or((tag != as_own && tag != ListenerTag::UNKNOWN).then_some(self))
    }

    /// Returns the rules for the will of a connected client, or `None` if its login is unknown.
    #[must_use]
    pub fn will_rules(&self, client: &Principal, will: &Message) -> Option<WillRules> {
        let accepted = client.accepted.as_ref()?;
        let access = self.of(client);
        let Some(provider) = accepted.provider else { return client.user.is_none().then_some(WillRules::Shared) };
        if !has_no_list(access.providers.get(provider)?, client) {
            let incarnation = accepted.user.as_ref().and_then(|user| user.incarnation());
            return Some(incarnation.map_or(WillRules::Listed, WillRules::of_cluster_user));
        }
        Some(match &accepted.rights {
            Rights::Node => WillRules::Shared,
            Rights::Ask(_) => WillRules::Service,
            Rights::Rules(rules) => {
                let own = rules.entries(client.client.as_str(), client.user.as_deref());
                let is_undecided = own.publishing(&will.topic, will.qos, will.retain).is_none();
                if is_undecided && rules.ask_node() { WillRules::Shared } else { WillRules::Own }
            }
        })
    }

    /// Returns whether `rules` now allow a will at `listener`, or else at any listener that its client may have used.
    #[must_use]
    pub fn allows_will(&self, client: &Principal, rules: WillRules, listener: ListenerTag, will: &Message) -> bool {
        let unlisted = || self.unlisted_rules(client, listener);
        let allows_at = |access: &Self| allows(&access.permissions_here(client), will);
        match rules {
            WillRules::Denied => false,
            WillRules::Own => unlisted().any(|shared| shared.refusal(&Rights::Node, client).is_none()),
            WillRules::Service => {
                unlisted().any(|shared| allows(&shared.beside_service(client, self.generation()), will))
            }
            WillRules::Shared if client.user.is_none() => {
                let accepts = |access: &&Self| access.accepts_anonymous() || access.listener.is_none();
                self.own_or_candidates(listener, accepts).into_iter().any(allows_at)
            }
            WillRules::Shared => {
                unlisted().any(|shared| allows(&shared.permissions(&Rights::Node, client, self.generation()), will))
            }
            // The client has used a password, so what a certificate or a JWT with its name could do plays no part.
            WillRules::Listed | WillRules::ClusterUser(_) => {
                let lists =
                    |access: &&Self| access.names_clients() && matches!(access.standing(client), Standing::Listed(_));
                match self.candidates(listener, lists).as_slice() {
                    [] if let Some(rights) = self.rights_elsewhere(client, rules, listener) => {
                        let shared = self.of_listener(listener).unwrap_or(self).shared_rules();
                        shared.is_some_and(|it| allows(&it.permissions(&rights, client, self.generation()), will))
                    }
                    // If the user was removed, no JWT or service has authorized the will.
                    [] => self.by_name_at(client, listener).iter().any(|permissions| allows(permissions, will)),
                    listeners => listeners.iter().copied().any(allows_at),
                }
            }
        }
    }

    /// Returns the rights of a user whose account only other nodes can check. Every node has the users of the cluster.
    /// A user of a file keeps its will while the nodes with that file are down.
    fn rights_elsewhere(&self, client: &Principal, rules: WillRules, listener: ListenerTag) -> Option<Rights> {
        let lacks_listener = self.lacks_listener(listener);
        if rules == WillRules::Listed {
            return (lacks_listener && self.has_users_elsewhere()).then_some(Rights::Node);
        }
        let has_no_users = self.of_listener(listener).is_some_and(|own| !own.names_clients());
        self.cluster_users.rights(client).filter(|_| lacks_listener || has_no_users)
    }

    /// Like [`Self::allows_will`], for a will without [`WillRules`]. If it is from release 0.3.0, a JWT or a service
    /// may have allowed it, so only `connect` rules and the cluster's deny rules apply to an unlisted user.
    #[must_use]
    pub fn allows_will_without_rules(&self, client: &Principal, will: &Message) -> bool {
        let generation = self.generation();
        let permissions = |access: &Self| match (access.standing(client), access.shared_rules()) {
            (Standing::NoList, Some(shared)) => shared.beside_service(client, generation),
            _ => access.permissions_here(client),
        };
        self.at_each_listener(client, ListenerTag::UNKNOWN, permissions).iter().any(|it| allows(it, will))
    }

    /// Returns whether a client's name still belongs to the user of the cluster with this incarnation.
    #[must_use]
    pub fn has_cluster_user(&self, client: &Principal, incarnation: u32) -> bool {
        let now = client.user.as_ref().and_then(|user| self.cluster_users.incarnation(&client.tenant, user));
        now.map(low_bits) == Some(incarnation)
    }

    /// Like [`Self::candidates`], but the will's own listener counts even if it no longer accepts such clients.
    fn own_or_candidates(&self, listener: ListenerTag, fits: impl Fn(&&Self) -> bool) -> Vec<&Self> {
        self.of_listener(listener).map_or_else(|| self.candidates(listener, fits), |own| vec![own])
    }

    /// Returns the rules of the listeners at which a client may have logged in without being listed.
    fn unlisted_rules(&self, client: &Principal, listener: ListenerTag) -> impl Iterator<Item = SharedRules<'_>> {
        let could_log_in = |access: &&Self| access.providers.iter().any(|provider| has_no_list(provider, client));
        let mut listeners = self.own_or_candidates(listener, could_log_in);
        // The provider may be configured only on the client's node.
        if listeners.is_empty() {
            listeners.push(self);
        }
        // Such a client has used no account, so an earlier one with its name doesn't outweigh a disabled entry.
        listeners.retain(|access| access.refusing_provider(client).is_none());
        listeners.into_iter().filter_map(Self::shared_rules)
    }

    /// Returns the permissions that the cluster's rules and the rules file give a client.
    pub(super) fn shared_permissions(&self, client: &Principal) -> Permissions {
        let generation = self.generation();
        let permissions = self.shared_rules().map(|shared| shared.permissions(&Rights::Node, client, generation));
        permissions.unwrap_or_else(|| Permissions::nothing(generation))
    }
}
