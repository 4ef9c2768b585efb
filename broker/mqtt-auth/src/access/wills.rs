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
    /// Like `Listed`, for the user of the cluster with this [incarnation](crate::UserSource::incarnation). Removing
    /// that user cancels the will.
    ClusterUser(u64),
    /// The client has re-authenticated, and its new login denies the will.
    Denied,
}

/// Hash of the name of the listener that has accepted a will. It is stored, so it must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerTag(pub u8);

impl ListenerTag {
    /// The will does not tell, or all listeners of its node have the same users and rules.
    pub const UNKNOWN: Self = Self(0);
    const OF_NODE: Self = Self(1);

    pub(super) fn of(name: &str) -> Self {
        let hash = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
        Self(hash.as_ref().iter().copied().find(|byte| *byte > Self::OF_NODE.0).unwrap_or(u8::MAX))
    }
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
    /// Returns the listener of a connected client, for [`Self::allows_will`].
    #[must_use]
    pub fn listener_tag(&self, client: &Principal) -> ListenerTag {
        if self.listeners.is_empty() { ListenerTag::UNKNOWN } else { self.of(client).tag() }
    }

    pub(super) fn tag(&self) -> ListenerTag {
        self.listener.as_ref().map_or(ListenerTag::OF_NODE, |listener| listener.tag)
    }

    /// Returns the rules for the will of a connected client, or `None` if [`Self::of_stored`] can find them later.
    #[must_use]
    pub fn will_rules(&self, client: &Principal, will: &Message) -> Option<WillRules> {
        let accepted = client.accepted.as_ref()?;
        let access = self.of(client);
        if client.user.is_none() && !self.listeners.is_empty() {
            return Some(WillRules::Shared);
        }
        if !has_no_list(access.providers.get(accepted.provider?)?, client) {
            let incarnation = accepted.user.as_ref().and_then(|user| user.incarnation());
            return Some(incarnation.map_or(WillRules::Listed, WillRules::ClusterUser));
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
                self.candidates(listener, accepts).into_iter().any(allows_at)
            }
            WillRules::Shared => {
                unlisted().any(|shared| allows(&shared.permissions(&Rights::Node, client, self.generation()), will))
            }
            // The client has used a password, so what a certificate or a JWT with its name could do plays no part.
            WillRules::Listed | WillRules::ClusterUser(_) if self.is_listed(client) => {
                let lists =
                    |access: &&Self| access.names_clients() && matches!(access.standing(client), Standing::Listed(_));
                self.candidates(listener, lists).into_iter().any(allows_at)
            }
            WillRules::Listed | WillRules::ClusterUser(_) => {
                // If the user was removed, no JWT or service has authorized the will.
                self.by_name(client).iter().any(|permissions| allows(permissions, will))
            }
        }
    }

    /// Returns whether a client's name still belongs to the user of the cluster with this incarnation.
    #[must_use]
    pub fn has_cluster_user(&self, client: &Principal, incarnation: u64) -> bool {
        client.user.as_ref().and_then(|user| self.cluster_users.incarnation(&client.tenant, user)) == Some(incarnation)
    }

    /// Returns the rules of the listeners at which a client may have logged in without being listed.
    fn unlisted_rules(&self, client: &Principal, listener: ListenerTag) -> impl Iterator<Item = SharedRules> {
        let could_log_in = |access: &&Self| access.providers.iter().any(|provider| has_no_list(provider, client));
        let mut listeners = self.candidates(listener, could_log_in);
        // The provider may be configured only on the client's node.
        if listeners.is_empty() {
            listeners.push(self);
        }
        listeners.into_iter().filter_map(Self::shared_rules)
    }

    /// Returns the permissions that the cluster's rules and the rules file give a client.
    pub(super) fn shared_permissions(&self, client: &Principal) -> Permissions {
        let generation = self.generation();
        let permissions = self.shared_rules().map(|shared| shared.permissions(&Rights::Node, client, generation));
        permissions.unwrap_or_else(|| Permissions::nothing(generation))
    }
}
