//! Knowledge of a node about the persistent sessions that needs no read of the disk: to which node a client is
//! connected, who owns its session, and the like.
//!
//! A node with a replica of the sessions knows this from its replica ([`State`](crate::state::State)). A node without a
//! replica keeps a [`SessionIndex`], and asks the leader for the changes.

use crate::will_only::WillOnly;
use base_types::{ClientKey, NodeId, NodeRun, TenantId};
use bytestring::ByteString;
use inbox_api::{Ownership, SessionRules, SessionVersion};
use std::collections::BTreeMap;

/// Sessions as a node knows them.
pub(crate) trait KnownSessions {
    /// Returns the number of a client's session.
    fn incarnation(&self, inbox: &ClientKey) -> Option<u64>;
    /// Returns a number that each future session gets at least.
    fn next_incarnation(&self) -> u64;
    /// Returns whether a session still exists, or is too new to be known.
    fn may_live(&self, inbox: &ClientKey, incarnation: u64) -> bool;
    /// Returns whether the connection with this version owns its session.
    fn owns(&self, inbox: &ClientKey, version: SessionVersion) -> bool;
    /// Returns the node process to which the client of a session is connected.
    fn holder(&self, inbox: &ClientKey) -> Option<NodeRun>;
    /// Returns the latest connection of a session.
    fn ownership(&self, inbox: &ClientKey) -> Option<Ownership>;
    /// Returns whether a will of the client waits to be published.
    fn has_will(&self, inbox: &ClientKey) -> bool;
    /// Returns the number of sessions of a tenant.
    fn count_of(&self, tenant: &TenantId) -> u64;
    /// Returns the sessions that end with their connection.
    fn will_only(&self) -> &WillOnly;
}

/// Entry of the index, as the leader describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedClient {
    pub(crate) client: ClientKey,
    pub(crate) session: Option<ListedSession>,
    /// Whether a will of the client waits to be published.
    pub(crate) has_will: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedSession {
    pub(crate) version: SessionVersion,
    pub(crate) owner: ByteString,
    pub(crate) rules: SessionRules,
    /// Node process to which the client is connected.
    pub(crate) holder: Option<NodeRun>,
    /// Whether the session ends with its connection. Leaders before 0.4.0 never say so.
    pub(crate) is_will_only: bool,
}

/// Index of all persistent sessions. It takes about 300 bytes for each, and does not grow with the queues.
#[derive(Debug)]
pub(crate) struct SessionIndex {
    node: NodeId,
    clients: BTreeMap<ClientKey, (Option<ListedSession>, bool)>,
    counts: BTreeMap<TenantId, u64>,
    will_only: WillOnly,
    held_here: u64,
    /// Number that the next new session gets at least.
    next_incarnation: u64,
}

impl SessionIndex {
    /// Creates an empty index for a node.
    pub(crate) fn new(node: NodeId) -> Self {
        let (clients, counts, will_only) = Default::default();
        Self { node, clients, counts, will_only, held_here: 0, next_incarnation: 1 }
    }

    fn session(&self, inbox: &ClientKey) -> Option<&ListedSession> {
        self.clients.get(inbox)?.0.as_ref()
    }

    fn is_here(&self, session: &ListedSession) -> bool {
        session.holder.is_some_and(|run| run.node == self.node)
    }

    /// Replaces the entry of a client. Returns the version of a connection on this node that has lost its session.
    pub(crate) fn update(&mut self, now: ListedClient) -> Option<SessionVersion> {
        let ListedClient { client, session, has_will } = now;
        let before = self.session(&client).cloned();
        // A leader that was replaced a moment ago may describe an earlier state.
        let is_older = |before: &ListedSession| session.as_ref().is_some_and(|now| now.version < before.version);
        if before.as_ref().is_some_and(is_older) {
            return None;
        }
        let count = |session: &Option<ListedSession>| {
            (u64::from(session.is_some()), session.as_ref().is_some_and(|it| self.is_here(it)))
        };
        let (had, was_here) = count(&before);
        let (has, is_here) = count(&session);
        self.held_here = self.held_here + u64::from(is_here) - u64::from(was_here);
        if had != has {
            let of_tenant = self.counts.entry(client.tenant.clone()).or_default();
            *of_tenant = *of_tenant + has - had;
        }
        if let Some(before) = &before {
            self.will_only.set(&client.tenant, before.version.incarnation, false);
        }
        if let Some(session) = &session {
            self.will_only.set(&client.tenant, session.version.incarnation, session.is_will_only);
            self.next_incarnation = self.next_incarnation.max(session.version.incarnation + 1);
        }
        let lost = before.filter(|_| was_here).map(|before| before.version);
        let lost = lost.filter(|version| !is_here || session.as_ref().is_some_and(|now| now.version != *version));
        if session.is_some() || has_will {
            self.clients.insert(client, (session, has_will));
        } else {
            self.clients.remove(&client);
        }
        lost
    }

    /// Returns the number of sessions that are connected to this node.
    pub(crate) fn count_here(&self) -> u64 {
        self.held_here
    }

    /// Returns the sessions that are connected to this node.
    pub(crate) fn held_here(&self) -> Vec<(ClientKey, SessionVersion)> {
        let sessions = self.clients.iter().filter_map(|(client, (session, _))| Some((client, session.as_ref()?)));
        sessions.filter(|(_, it)| self.is_here(it)).map(|(client, it)| (client.clone(), it.version)).collect()
    }
}

impl KnownSessions for SessionIndex {
    fn incarnation(&self, inbox: &ClientKey) -> Option<u64> {
        self.session(inbox).map(|session| session.version.incarnation)
    }

    fn next_incarnation(&self) -> u64 {
        self.next_incarnation
    }

    fn may_live(&self, inbox: &ClientKey, incarnation: u64) -> bool {
        incarnation >= self.next_incarnation || self.incarnation(inbox) == Some(incarnation)
    }

    fn owns(&self, inbox: &ClientKey, version: SessionVersion) -> bool {
        self.session(inbox).is_some_and(|session| session.version == version && session.holder.is_some())
    }

    fn holder(&self, inbox: &ClientKey) -> Option<NodeRun> {
        self.session(inbox)?.holder
    }

    fn ownership(&self, inbox: &ClientKey) -> Option<Ownership> {
        self.session(inbox).map(|it| Ownership { version: it.version, owner: it.owner.clone(), rules: it.rules })
    }

    fn has_will(&self, inbox: &ClientKey) -> bool {
        self.clients.get(inbox).is_some_and(|(_, has_will)| *has_will)
    }

    fn count_of(&self, tenant: &TenantId) -> u64 {
        self.counts.get(tenant).copied().unwrap_or(0)
    }

    fn will_only(&self) -> &WillOnly {
        &self.will_only
    }
}
