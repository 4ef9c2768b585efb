//! Rules of the whole cluster, and how they combine with a client's own rules and with the rules file.

use super::{Access, has_accounts};
use crate::permissions::{Compiled, Origin};
use crate::{AclError, Permissions, Principal, Rights, Rules, Source, Standing};
use base_types::TenantId;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Access rules of the whole cluster. They apply wherever a rules file would, as if they stood at its top.
#[derive(Clone, Debug, Default)]
pub enum ClusterRules {
    /// The cluster has no rules.
    #[default]
    Absent,
    /// The rules in force.
    Valid(Arc<Rules>),
    /// The cluster has rules that this node can't read, so no client may connect.
    Unreadable,
}

impl ClusterRules {
    /// Maximum size of the rules. They are one Raft command, and several versions must fit into the pending queue.
    pub const BYTES_MAX: usize = 64 << 10;

    /// Parses rules in one of the formats of [`Rules::parse`].
    ///
    /// # Errors
    /// Returns all errors at once.
    pub fn parse(text: &str) -> Result<Self, AclError> {
        Ok(Self::Valid(Arc::new(Rules::parse(text)?)))
    }
}

/// Snapshot of the rules that all clients of a listener share.
pub(super) struct SharedRules<'a> {
    pub(super) cluster: Option<Arc<Rules>>,
    pub(super) file: Option<Arc<Rules>>,
    access: &'a Access,
}

impl Access {
    /// Replaces the rules of the cluster, for all listeners. The caller must then check its connected clients again.
    pub fn set_cluster_rules(&self, rules: ClusterRules) {
        if let ClusterRules::Valid(rules) = &rules {
            self.note_kind(rules);
        }
        self.note_combination(&rules);
        self.cluster_rules.store(Arc::new(rules));
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Records whether the cluster's rules deny a part of what a file allows, so that queues must be filtered.
    pub(super) fn note_combination(&self, cluster: &ClusterRules) {
        if let ClusterRules::Valid(cluster) = cluster {
            let hides = self.rules_in_files().any(|file| cluster.hide_messages_of(&file));
            self.filters_queues.fetch_or(hides, Ordering::Relaxed);
        }
    }

    /// Returns whether the cluster has rules, even unreadable ones.
    #[must_use]
    pub fn has_cluster_rules(&self) -> bool {
        !matches!(**self.cluster_rules.load(), ClusterRules::Absent)
    }

    /// Returns `None` if the rules of the cluster are unreadable.
    pub(super) fn shared_rules(&self) -> Option<SharedRules<'_>> {
        let cluster = match &**self.cluster_rules.load() {
            ClusterRules::Absent => None,
            ClusterRules::Valid(rules) => Some(Arc::clone(rules)),
            ClusterRules::Unreadable => return None,
        };
        let of_provider = || self.providers.iter().find_map(|(_, provider)| provider.rules_for_others());
        let file = self.rules.as_ref().map(|rules| rules.content()).or_else(of_provider);
        Some(SharedRules { cluster, file, access: self })
    }

    /// Returns the first provider whose Dynamic Security file disables a client's user, or binds it to another client
    /// id.
    pub(super) fn refusing_provider(&self, client: &Principal) -> Option<usize> {
        let user = client.user.as_deref().filter(|_| client.tenant == TenantId::default())?;
        let refuses = |rules: Arc<Rules>| rules.shut_out(client.client.as_str(), user);
        self.providers.iter().position(|(_, provider)| provider.rules_for_others().is_some_and(refuses))
    }

    /// Returns whether a [refusing provider](Self::refusing_provider) keeps a client out, whatever the rules. It does
    /// unless the client has logged in to an account of an earlier provider.
    pub(super) fn shuts_out(&self, client: &Principal) -> bool {
        self.refusing_provider(client).is_some_and(|index| {
            let mut earlier = self.providers.iter().enumerate().take(index).filter(|(_, (name, _))| has_accounts(name));
            !earlier.any(|(index, (_, provider))| match &client.accepted {
                Some(accepted) => accepted.provider == Some(index),
                None => matches!(provider.standing(client), Standing::Listed(_)),
            })
        })
    }
}

impl SharedRules<'_> {
    fn in_order(&self) -> impl Iterator<Item = (Source, &Rules)> {
        let both = [(Source::Cluster, &self.cluster), (Source::File, &self.file)];
        both.into_iter().filter_map(|(source, rules)| Some((source, rules.as_deref()?)))
    }

    /// Returns the rule that keeps a client from connecting.
    pub(super) fn refusal(&self, rights: &Rights, client: &Principal) -> Option<Origin> {
        if self.access.shuts_out(client) {
            return Some(Origin { source: Source::Default, rule: 0 });
        }
        let first = |(source, rules): (Source, &Rules)| {
            let (allow, rule) = rules.connecting(client.client.as_str(), client.user.as_deref())?;
            Some((!allow).then_some(Origin { source, rule }))
        };
        let own = if let Rights::Rules(rules) = rights { first((Source::User, &**rules)) } else { None };
        own.flatten().or_else(|| self.in_order().find_map(first).flatten())
    }

    /// Returns the permissions of a client whose service decides about everything that the cluster doesn't deny.
    pub(super) fn beside_service(&self, client: &Principal, generation: u64) -> Permissions {
        let may_connect = self.refusal(&Rights::Node, client).is_none();
        Permissions::ruled(generation, may_connect, self.cluster_limit(client).unwrap_or_else(Compiled::unrestricted))
    }

    /// Returns rules that allow everything that the cluster's rules don't deny, if there are any.
    fn cluster_limit(&self, client: &Principal) -> Option<Compiled> {
        let entries = self.cluster.as_ref()?.entries(client.client.as_str(), client.user.as_deref());
        Some(entries.of_source(Source::Cluster).or_else(Compiled::unrestricted()))
    }

    pub(super) fn permissions(&self, rights: &Rights, client: &Principal, generation: u64) -> Permissions {
        let (id, user) = (client.client.as_str(), client.user.as_deref());
        let may_connect = self.refusal(rights, client).is_none();
        let entries = |(source, rules): (Source, &Rules)| {
            // A Dynamic Security file has only users of the default tenant.
            let is_stranger = rules.are_roles() && client.tenant != TenantId::default();
            (if is_stranger { Compiled::default() } else { rules.entries(id, user) }).of_source(source)
        };
        let shared = || self.in_order().map(entries).reduce(Compiled::or_else);
        match rights {
            Rights::Rules(rules) => {
                let entries = match rules.entries(id, user).of_source(Source::User) {
                    own if rules.ask_node() => own.or_else(shared().unwrap_or_else(Compiled::everything)),
                    // The anonymous group is no user account, so it is not exempt from the cluster's deny rules.
                    own if user.is_none() && rules.are_roles() => {
                        Compiled { limit: self.cluster_limit(client).map(Box::new), ..own }
                    }
                    own => own,
                };
                Permissions::ruled(generation, may_connect, entries)
            }
            Rights::Ask(_) => self.beside_service(client, generation),
            Rights::Node => match shared() {
                Some(entries) => Permissions::ruled(generation, may_connect, entries),
                None => Permissions::everything(generation),
            },
        }
    }
}
