//! Lists the connected clients of this node for operators, with their traffic.

use super::SessionRef;
use base_types::{ClientId, ClientKey, TenantId, WallMs};
use bytestring::ByteString;
use mqtt_codec::Version;
use mqtt_transport::TransportKind;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use telemetry::Counter;

/// Client that is connected to this node. The thread that serves the client updates the counters, and any thread may
/// read them.
#[derive(Debug)]
pub struct Connected {
    pub session: SessionRef,
    /// [Generation](crate::tenants::Tenants::generation) of the tenant in which the client has logged in.
    pub tenant_generation: u32,
    /// Verified user name; empty for anonymous clients.
    pub user: ByteString,
    pub address: SocketAddr,
    pub transport: TransportKind,
    /// Name of the listener to which the client has connected.
    pub listener: Arc<str>,
    pub version: Version,
    /// Keep Alive in seconds; 0 if the client turned it off.
    pub keep_alive: u16,
    pub since: WallMs,
    pub is_persistent: bool,
    /// Messages from the client.
    pub received: Flow,
    /// Messages to the client.
    pub sent: Flow,
    /// Messages for the client that were dropped.
    pub dropped: Counter,
}

/// Traffic of a client in one direction.
#[derive(Debug, Default)]
pub struct Flow {
    pub messages: Counter,
    pub bytes: Counter,
    /// Value of `messages` at the last [`Flow::update_rate`].
    counted: AtomicU64,
    /// Messages per second between the last two calls of [`Flow::update_rate`], as the bits of an `f32`.
    rate: AtomicU32,
}

impl Flow {
    pub(crate) fn count(&self, bytes: usize) {
        self.messages.inc();
        self.bytes.add(bytes as u64);
    }

    /// Returns the messages per second between the last two calls of [`Flow::update_rate`].
    pub fn per_second(&self) -> f64 {
        f32::from_bits(self.rate.load(Ordering::Relaxed)).into()
    }

    #[allow(clippy::cast_possible_truncation, reason = "a rate for people")]
    fn update_rate(&self, since_last: Duration) {
        let now = self.messages.get();
        let new = now.wrapping_sub(self.counted.swap(now, Ordering::Relaxed));
        let rate = new as f64 / since_last.as_secs_f64().max(0.001);
        self.rate.store((rate as f32).to_bits(), Ordering::Relaxed);
    }
}

/// Connected clients of this node, in the order of their ids.
#[derive(Debug, Default)]
pub struct Directory(RwLock<BTreeMap<ClientKey, Arc<Connected>>>);

/// Maximum number of clients that are read before the list of clients is unlocked. The first read takes only
/// [`AT_FIRST`] clients, because callers often need only one page of the list.
const AT_ONCE: usize = 1024;
const AT_FIRST: usize = 32;

impl Directory {
    pub(crate) fn enter(&self, id: ClientKey, client: Arc<Connected>) {
        self.0.write().insert(id, client);
    }

    /// Removes a client that has disconnected, unless it has connected again.
    pub(crate) fn leave(&self, id: &ClientKey, session: SessionRef) {
        if let Entry::Occupied(client) = self.0.write().entry(id.clone())
            && client.get().session == session
        {
            client.remove();
        }
    }

    pub fn find(&self, id: &ClientKey) -> Option<Arc<Connected>> {
        self.0.read().get(id).cloned()
    }

    /// Returns the sessions of all clients of all tenants.
    pub fn sessions(&self) -> Vec<SessionRef> {
        self.0.read().values().map(|client| client.session).collect()
    }

    /// Returns the tenants that have connected clients.
    pub fn tenants(&self) -> Vec<TenantId> {
        let clients = self.0.read();
        let first = clients.first_key_value().map(|(id, _)| id.tenant.clone());
        let next =
            |tenant: &TenantId| clients.range(ClientKey::end_of(tenant)..).next().map(|(id, _)| id.tenant.clone());
        std::iter::successors(first, next).collect()
    }

    /// Returns up to `max` clients of a tenant, beginning after the client id `after`. If it returns fewer than `max`,
    /// the tenant has no further clients.
    fn some(&self, tenant: &TenantId, after: Option<&ClientId>, max: usize) -> Vec<(ClientId, Arc<Connected>)> {
        let clients = self.0.read();
        let start = match after {
            Some(client) => Bound::Excluded(ClientKey { tenant: tenant.clone(), client: client.clone() }),
            None => Bound::Included(ClientKey::first_of(tenant)),
        };
        let of_tenant = clients.range((start, Bound::Excluded(ClientKey::end_of(tenant))));
        of_tenant.take(max).map(|(id, client)| (id.client.clone(), Arc::clone(client))).collect()
    }

    /// Iterates over the connected clients of a tenant, beginning after the client id `after`. Reads the list of
    /// clients in pages and unlocks it after each page, so that clients can connect meanwhile.
    pub fn iter(&self, tenant: TenantId, after: Option<ClientId>) -> impl Iterator<Item = (ClientId, Arc<Connected>)> {
        let (mut next, mut max) = (Some(after), AT_FIRST);
        std::iter::from_fn(move || {
            let some = self.some(&tenant, next.take()?.as_ref(), max);
            next = (some.len() == max).then(|| some.last().map(|(client, _)| client.clone()));
            max = (max * 4).min(AT_ONCE);
            Some(some)
        })
        .flatten()
    }

    /// Iterates over the connected clients of all tenants.
    pub fn all(&self) -> impl Iterator<Item = (ClientKey, Arc<Connected>)> {
        self.tenants().into_iter().flat_map(|tenant| {
            self.iter(tenant.clone(), None).map(move |(client, it)| (ClientKey { tenant: tenant.clone(), client }, it))
        })
    }

    /// Updates the message rates of all clients. `since_last` is the time since the previous update.
    pub fn update_rates(&self, since_last: Duration) {
        for (_, client) in self.all() {
            client.received.update_rate(since_last);
            client.sent.update_rate(since_last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> ClientKey {
        ClientKey { tenant: TenantId::default(), client: ClientId::new(name.to_owned()).unwrap() }
    }

    fn client(slot: u32) -> Arc<Connected> {
        Arc::new(Connected {
            session: SessionRef { shard: 0, slot, generation: 1 },
            tenant_generation: 0,
            user: ByteString::new(),
            address: ([127, 0, 0, 1], 1).into(),
            transport: TransportKind::Tcp,
            listener: "tcpListener".into(),
            version: Version::V5,
            keep_alive: 60,
            since: WallMs(0),
            is_persistent: false,
            received: Flow::default(),
            sent: Flow::default(),
            dropped: Counter::default(),
        })
    }

    #[test]
    fn clients_are_listed_in_order_however_many_there_are() {
        let directory = Directory::default();
        let names: Vec<String> = (0..3000).map(|n| format!("c{n:04}")).collect();
        names.iter().rev().for_each(|name| directory.enter(id(name), client(0)));
        let after = |name: Option<&str>| {
            let after = name.map(|name| id(name).client);
            directory.iter(TenantId::default(), after).map(|(id, _)| id.as_str().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(after(None), names);
        assert_eq!(after(Some("c2998")), ["c2999"]);
    }

    #[test]
    fn each_tenant_has_its_own_list() {
        let directory = Directory::default();
        let of = |tenant: &str| TenantId::new(tenant.to_owned()).unwrap();
        for tenant in ["acme", "acme2", "default", "zoo"] {
            for name in ["a", "b"] {
                directory.enter(ClientKey { tenant: of(tenant), ..id(name) }, client(0));
            }
        }
        assert_eq!(directory.tenants(), ["acme", "acme2", "default", "zoo"].map(of));
        let after = |name: Option<&str>| directory.iter(of("acme"), name.map(|name| id(name).client)).count();
        assert_eq!((after(None), after(Some("a")), after(Some("b"))), (2, 1, 0));
        assert_eq!((directory.sessions().len(), directory.all().count()), (8, 8));
    }

    #[test]
    fn an_old_connection_that_leaves_late_changes_nothing() {
        let directory = Directory::default();
        directory.enter(id("a"), client(1));
        directory.enter(id("a"), client(2));
        directory.leave(&id("a"), client(1).session);
        assert_eq!(directory.find(&id("a")).unwrap().session.slot, 2);
        directory.leave(&id("a"), client(2).session);
        assert!(directory.find(&id("a")).is_none());
    }

    #[test]
    fn rates_are_those_since_the_last_update() {
        let flow = Flow::default();
        (0..30).for_each(|_| flow.count(5));
        flow.update_rate(Duration::from_secs(10));
        assert!((flow.per_second() - 3.0).abs() < 0.01);
        flow.update_rate(Duration::from_secs(10));
        assert!(flow.per_second().abs() < 0.01);
        assert_eq!((flow.messages.get(), flow.bytes.get()), (30, 150));
    }
}
