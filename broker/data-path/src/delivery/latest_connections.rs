//! Keeps the messages of a client in order when the client moves to another node.
//!
//! Messages from one node to another may be stuck in a TCP connection for seconds. Meanwhile their publisher may give
//! up, connect to a third node and publish there, so that newer messages arrive first. So each node remembers the
//! latest connection of a client from which it has delivered a message. It drops messages that the client published
//! over an earlier connection.
//!
//! Once a client has been connected for 20 s ([`SETTLES`]), no message from its earlier connections can be on its way
//! any more. So a node remembers only connections over which the client published something in the first 20 s, and
//! forgets them after 20 to 40 s.

use base_types::{ClientId, ClientKey, ConnectionOrder, TenantId};
use foldhash::fast::RandomState;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Age up to which a client's connection counts as recent. No message is on its way between two nodes for longer,
/// because a TCP connection between nodes that is stuck for 10 s is closed.
pub(crate) const SETTLES: Duration = Duration::from_secs(20);
/// Maximum number of clients in each map of [`Connections`]. The messages of further clients may arrive out of order.
const CLIENTS_MAX: usize = 64 * 1024;

/// Connection over which a client published a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PublisherConnection {
    pub(crate) connection: ConnectionOrder,
    /// The connection is recent: it is younger than [`SETTLES`], so messages that the client published over an earlier
    /// connection may still be on their way.
    pub(crate) is_recent: bool,
}

/// Latest connection of each client that has connected recently.
#[derive(Default)]
pub(crate) struct LatestConnections(RwLock<Connections>);

#[derive(Default)]
pub(crate) struct Connections {
    /// Latest connections of the clients that published something in the current period. A period lasts for
    /// [`SETTLES`].
    now: HashMap<ClientKey, ConnectionOrder, RandomState>,
    /// Latest connections of the clients that published something in the period before.
    before: HashMap<ClientKey, ConnectionOrder, RandomState>,
    /// Start of the current period.
    since: Option<Instant>,
}

impl Connections {
    fn of(&self, client: &ClientKey) -> Option<ConnectionOrder> {
        self.now.get(client).or_else(|| self.before.get(client)).copied()
    }

    fn is_empty(&self) -> bool {
        self.now.is_empty() && self.before.is_empty()
    }

    /// Returns whether all remembered connections are so old that no message from an earlier connection of their
    /// clients can still arrive.
    fn is_obsolete(&self, now: Instant) -> bool {
        !self.is_empty() && self.since.is_some_and(|since| now.saturating_duration_since(since) > 2 * SETTLES)
    }

    fn forget_old(&mut self, now: Instant) {
        let age = self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        if age > SETTLES {
            self.before = std::mem::take(&mut self.now);
        }
        if age > 2 * SETTLES {
            self.before = HashMap::default();
        }
        if age > SETTLES || self.since.is_none() {
            self.since = Some(now);
        }
    }

    fn remember(&mut self, client: &ClientKey, connection: ConnectionOrder) {
        if let Some(latest) = self.now.get_mut(client) {
            *latest = connection;
        } else if self.now.len() < CLIENTS_MAX {
            let client = ClientKey { tenant: client.tenant.detached(), client: client.client.detached() };
            self.now.insert(client, connection);
        }
    }
}

impl LatestConnections {
    /// Locks the clients' latest connections for the delivery of a batch of messages. `has_recent` is true if one of
    /// these messages comes from a recent connection.
    ///
    /// Keep the lock until all messages of the batch are queued for their sessions, so that no message of a later
    /// connection overtakes them.
    pub(crate) fn lock(&self, now: Instant, has_recent: bool) -> Locked<'_> {
        let connections = self.0.read();
        if !has_recent && !connections.is_obsolete(now) {
            return Locked::Shared(connections);
        }
        drop(connections);
        let mut connections = self.0.write();
        connections.forget_old(now);
        Locked::Exclusive(connections)
    }
}

/// Lock on the clients' latest connections. Only an exclusive lock can add connections.
pub(crate) enum Locked<'a> {
    Shared(RwLockReadGuard<'a, Connections>),
    Exclusive(RwLockWriteGuard<'a, Connections>),
}

impl Locked<'_> {
    /// Returns whether a message comes too late, because this node has already delivered a message that the client
    /// published over a later connection. Otherwise the message counts as delivered.
    pub(crate) fn is_late(&mut self, tenant: &TenantId, client: &ClientId, source: PublisherConnection) -> bool {
        let connections = match self {
            Self::Shared(connections) => &**connections,
            Self::Exclusive(connections) => &**connections,
        };
        if connections.is_empty() && !source.is_recent {
            return false;
        }
        let client = ClientKey { tenant: tenant.clone(), client: client.clone() };
        let order = connections.of(&client).and_then(|latest| source.connection.compare(latest));
        let is_late = order.is_some_and(std::cmp::Ordering::is_lt);
        if source.is_recent
            && !is_late
            && let Self::Exclusive(connections) = self
        {
            connections.remember(&client, source.connection);
        }
        is_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{INCARNATION_EPOCH, INCARNATIONS_PER_MS};

    fn is_late(latest: &LatestConnections, now: Instant, name: &str, number: u64, is_recent: bool) -> bool {
        let source = PublisherConnection { connection: ConnectionOrder { incarnation: 1, number }, is_recent };
        latest.lock(now, is_recent).is_late(&TenantId::default(), &ClientId::new(name).unwrap(), source)
    }

    #[test]
    fn a_message_is_late_once_one_of_a_later_connection_was_delivered() {
        let (latest, now) = (LatestConnections::default(), Instant::now());
        assert!(!is_late(&latest, now, "a", 1, false));
        assert!(!is_late(&latest, now, "a", 2, true));
        assert!(is_late(&latest, now, "a", 1, false));
        assert!(is_late(&latest, now, "a", 1, true), "a late message does not become the latest");
        assert!(!is_late(&latest, now, "a", 2, true), "the later connection continues");
        assert!(!is_late(&latest, now, "a", 3, false));
        assert!(!is_late(&latest, now, "b", 1, false), "other clients are not affected");
    }

    #[test]
    fn a_session_that_a_recovery_has_lost_does_not_hold_back_the_resumed_one() {
        let (latest, now, client) = (LatestConnections::default(), Instant::now(), ClientId::new("a").unwrap());
        let is_late = |created_ms: u64, connected_ms: u64| {
            let (incarnation, number) = (created_ms << INCARNATIONS_PER_MS, INCARNATION_EPOCH.0 + connected_ms);
            let source = PublisherConnection { connection: ConnectionOrder { incarnation, number }, is_recent: true };
            latest.lock(now, true).is_late(&TenantId::default(), &client, source)
        };
        assert!(!is_late(20_000, 20_000));
        assert!(is_late(10_000, 15_000));
        assert!(!is_late(10_000, 30_000));
    }

    #[test]
    fn a_connection_is_remembered_while_older_messages_may_be_on_their_way() {
        let (latest, start) = (LatestConnections::default(), Instant::now());
        is_late(&latest, start, "z", 1, true);
        is_late(&latest, start + SETTLES, "a", 2, true);
        is_late(&latest, start + SETTLES + Duration::from_secs(1), "b", 2, true);
        assert!(is_late(&latest, start + 2 * SETTLES, "a", 1, false));
        is_late(&latest, start + 5 * SETTLES, "c", 1, false);
        assert!(latest.0.read().is_empty());
    }

    #[test]
    fn the_number_of_remembered_clients_is_limited() {
        let (latest, now) = (LatestConnections::default(), Instant::now());
        for number in 0..CLIENTS_MAX + 10 {
            is_late(&latest, now, &number.to_string(), 1, true);
        }
        assert_eq!(latest.0.read().now.len(), CLIENTS_MAX);
    }
}
