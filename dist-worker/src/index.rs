//! In-memory index of the subscription routes, which finds the receivers of a topic without I/O.

mod routes;

use crate::api::{DistListener, InboxMatch, Matches, Receiver, Route};
use crate::claims::Claims;
use crate::clients::Clients;
use crate::index::routes::Routes;
use crate::tombstones::Revision;
use base_types::{ClientKey, ConnectionOrder, NodeRun, TenantId, TopicFilter, TopicName};
use crossbeam_utils::sync::ShardedLock;
use foldhash::fast::RandomState;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use topic_trie::TopicTrie;

/// Subscription routes of a replica in memory, as one trie of topic filters for each tenant.
///
/// Routes to the node itself are left out if their subscription is not shared, because the node finds its
/// non-persistent sessions without them. Groups of shared subscriptions have all their members here. The index changes
/// only when log entries are applied. Readers take a lock that is sharded by thread, or none while the index is empty.
#[derive(Debug)]
pub struct RouteIndex {
    own: NodeRun,
    state: ShardedLock<State>,
    /// Number of topic filters in `state`, readable without its lock.
    filters: AtomicUsize,
    /// Size up to which each stream takes a message, readable without the lock.
    least_room: AtomicU64,
    /// Number of all replicated routes, including those that `state` leaves out.
    routes: AtomicUsize,
    /// Number of routes to each process of a node.
    runs: Mutex<BTreeMap<NodeRun, usize>>,
    /// Whether this node leads the Raft group of the routes.
    leads: AtomicBool,
    claims: Mutex<Claims>,
    revision: AtomicU64,
    listener: Listener,
    resets: Resets,
}

/// Counts how often a [`RouteIndex`] was replaced, was about to be, or got a new [`Claim`](crate::Claim). Routes may be
/// missing after each, so a proof that the index is up to date holds only while the count stays the same.
#[derive(Clone, Debug, Default)]
pub struct Resets(Arc<AtomicU64>);

impl Resets {
    /// Returns the present count.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn add(&self) {
        self.0.fetch_add(1, Ordering::AcqRel);
    }
}

/// Listener that is notified when routes to this node were removed. Empty until [`RouteIndex::listen`] sets it.
#[derive(Default)]
struct Listener(OnceLock<Arc<dyn DistListener>>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.get().is_some() { "Listener" } else { "no listener" })
    }
}

/// Number of changes after which the writer of the index releases its lock, so that readers can go on.
const CHANGES_AT_ONCE: usize = 256;

impl RouteIndex {
    pub(crate) fn new(own: NodeRun) -> Self {
        Self {
            own,
            state: ShardedLock::default(),
            filters: AtomicUsize::new(0),
            least_room: AtomicU64::new(u64::MAX),
            routes: AtomicUsize::new(0),
            runs: Mutex::default(),
            leads: AtomicBool::new(false),
            claims: Mutex::default(),
            revision: AtomicU64::new(0),
            listener: Listener::default(),
            resets: Resets::default(),
        }
    }

    /// Returns the process of the node that this index belongs to.
    pub(crate) fn own(&self) -> NodeRun {
        self.own
    }

    /// Returns the counter that tells whether this index was replaced.
    #[must_use]
    pub fn resets(&self) -> Resets {
        self.resets.clone()
    }

    /// Finds the receivers of messages to `topic`, and appends them to `into`.
    pub fn matches(&self, tenant: &TenantId, topic: &TopicName, into: &mut Matches) {
        let mut sessions = std::mem::take(&mut into.inboxes);
        self.matches_as(tenant, topic, into, &mut sessions, Some);
        into.inboxes = sessions;
    }

    /// See [`DistWorker::matches_as`](crate::DistWorker::matches_as).
    pub(crate) fn matches_as<T>(
        &self,
        tenant: &TenantId,
        topic: &TopicName,
        into: &mut Matches,
        sessions: &mut Vec<T>,
        convert: impl Fn(InboxMatch) -> Option<T>,
    ) {
        if self.filters.load(Ordering::Acquire) == 0 {
            return;
        }
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(Tenant { filters, clients }) = state.tenants.get(tenant) {
            filters.for_each_match(topic.as_str(), |routes| routes.append_to(clients, into, sessions, &convert));
        }
    }

    /// See [`DistWorker::leads_to`](crate::DistWorker::leads_to).
    pub(crate) fn leads_to(&self, topic: &TopicName, id: &ClientKey, incarnation: u64) -> bool {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let mut found = false;
        if let Some(Tenant { filters, clients }) = state.tenants.get(&id.tenant)
            && let Some(client) = clients.find(&id.client)
        {
            filters.for_each_match(topic.as_str(), |routes| found |= routes.has_session((incarnation, client)));
        }
        found
    }

    /// See [`DistWorker::has_newer_connection`](crate::DistWorker::has_newer_connection).
    pub(crate) fn has_newer_connection(&self, id: &ClientKey, than: ConnectionOrder) -> bool {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        state.tenants.get(&id.tenant).is_some_and(|tenant| tenant.clients.has_newer_connection(&id.client, than))
    }

    /// Returns the number of all replicated routes, including those that the index leaves out.
    #[must_use]
    pub fn route_count(&self) -> usize {
        self.routes.load(Ordering::Relaxed)
    }

    /// Returns the node processes that routes lead to, each with the number of its routes.
    pub(crate) fn runs(&self) -> Vec<(NodeRun, usize)> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner).iter().map(|(&run, &routes)| (run, routes)).collect()
    }

    pub(crate) fn claims(&self) -> Claims {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the claims, and then counts a reset, so that a reader of the new count also sees them.
    pub(crate) fn set_claims(&self, claims: &Claims) {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner).clone_from(claims);
        self.resets.add();
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }

    pub(crate) fn set_revision(&self, revision: Revision) {
        self.revision.store(revision.0, Ordering::Release);
    }

    pub(crate) fn stream_routes(&self) -> Vec<Route> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).streams.values().cloned().collect()
    }

    /// Returns whether each stream of a tenant takes a message of this size. Needs no lock if those of all tenants do.
    #[inline]
    pub(crate) fn has_room(&self, tenant: &TenantId, size: u64) -> bool {
        size <= self.least_room.load(Ordering::Acquire) || {
            let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
            state.rooms.get(tenant).is_none_or(|room| size <= *room)
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    pub(crate) fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Release);
    }

    pub(crate) fn listen(&self, listener: Arc<dyn DistListener>) {
        if self.listener.0.set(listener).is_err() {
            tracing::warn!(
                "a second listener for removed subscription routes was set and is ignored; this is a bug in the broker"
            );
        }
    }

    /// Notifies the listener that routes to this process of this node were removed, or may be missing after a snapshot.
    pub(crate) fn tell_lost(&self) {
        if let Some(listener) = self.listener.0.get() {
            listener.own_routes_lost();
        }
    }

    /// Makes changes of routes visible to readers of the index. `runs` is `None` if the number of routes of each node
    /// process did not change.
    pub(crate) fn publish(
        &self,
        changes: impl ExactSizeIterator<Item = Change>,
        routes: usize,
        runs: Option<&BTreeMap<NodeRun, usize>>,
    ) {
        let mut changes = changes.peekable();
        while changes.peek().is_some() {
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            for change in changes.by_ref().take(CHANGES_AT_ONCE) {
                match change {
                    Change::Add(route) => state.add(&route, self.own),
                    Change::Renew(route) => state.record_connection(&route),
                    Change::Remove(route) => state.remove(&route, self.own),
                }
            }
            self.filters.store(state.filters, Ordering::Release);
            if std::mem::take(&mut state.streams_changed) {
                self.least_room.store(state.update_rooms(), Ordering::Release);
            }
        }
        self.set_counts(routes, runs);
    }

    fn set_counts(&self, routes: usize, runs: Option<&BTreeMap<NodeRun, usize>>) {
        self.routes.store(routes, Ordering::Relaxed);
        if let Some(runs) = runs {
            self.runs.lock().unwrap_or_else(PoisonError::into_inner).clone_from(runs);
        }
    }

    /// Replaces the whole index, after a restart or a Raft snapshot.
    pub(crate) fn replace(&self, mut new: State, routes: usize, runs: &BTreeMap<NodeRun, usize>) {
        let least_room = new.update_rooms();
        let old = {
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            self.filters.store(new.filters, Ordering::Release);
            self.least_room.store(least_room, Ordering::Release);
            std::mem::replace(&mut *state, new)
        };
        // Free the old index only after the lock is released, so that readers don't wait for it.
        drop(old);
        self.set_counts(routes, Some(runs));
    }
}

/// Committed change of one route, to be made in the index.
#[derive(Debug)]
pub(crate) enum Change {
    Add(Route),
    /// Another connection has set the same route again.
    Renew(Route),
    Remove(Route),
}

/// Part of the index that readers search.
#[derive(Debug, Default)]
pub(crate) struct State {
    tenants: HashMap<TenantId, Tenant, RandomState>,
    filters: usize,
    /// Routes to streams, by tenant, filter and name.
    streams: BTreeMap<(TenantId, TopicFilter, String), Route>,
    /// Size up to which each stream of a tenant takes a message.
    rooms: HashMap<TenantId, u64, RandomState>,
    /// Whether `streams` has changed since `rooms` was computed.
    streams_changed: bool,
}

#[derive(Debug, Default)]
struct Tenant {
    filters: TopicTrie<Routes>,
    clients: Clients,
}

impl State {
    /// Computes `rooms`, and returns the least one.
    fn update_rooms(&mut self) -> u64 {
        self.rooms.clear();
        for route in self.streams.values() {
            if let Receiver::Stream(stream) = &route.receiver
                && let Some(room) = stream.room
            {
                let least = self.rooms.entry(route.tenant.clone()).or_insert(room);
                *least = room.min(*least);
            }
        }
        self.rooms.values().copied().min().unwrap_or(u64::MAX)
    }

    /// Adds a route to the index. If the session already has a route from this filter, replaces its subscription
    /// options. A route to an earlier session of the same client stays until it is removed.
    pub(crate) fn add(&mut self, route: &Route, own: NodeRun) {
        if is_left_out(route, own) {
            return;
        }
        if let Some(key) = stream_key(route) {
            let (tenant, filter, receiver) = (key.0.clone(), route.filter.detached(), route.receiver.clone());
            self.streams.insert(key, Route { tenant, filter, receiver });
            self.streams_changed = true;
        }
        let tenant = match self.tenants.get_mut(&route.tenant) {
            Some(tenant) => tenant,
            None => self.tenants.entry(route.tenant.detached()).or_default(),
        };
        let before = tenant.filters.len();
        let routes = tenant.filters.get_or_insert_with(route.filter.topic_filter(), Routes::default);
        routes.add(route, &mut tenant.clients);
        self.filters += tenant.filters.len() - before;
        self.record_connection(route);
    }

    fn record_connection(&mut self, route: &Route) {
        if let Receiver::Inbox { client, incarnation, attach, .. } = &route.receiver
            && *attach != Receiver::ANY_OWNER
            && let Some(tenant) = self.tenants.get_mut(&route.tenant)
        {
            tenant.clients.record(client, ConnectionOrder { incarnation: *incarnation, number: *attach });
        }
    }

    /// Removes a route from the index if it exists.
    pub(crate) fn remove(&mut self, route: &Route, own: NodeRun) {
        if is_left_out(route, own) {
            return;
        }
        if let Some(key) = stream_key(route) {
            self.streams.remove(&key);
            self.streams_changed = true;
        }
        let Some(tenant) = self.tenants.get_mut(&route.tenant) else { return };
        let filter = route.filter.topic_filter();
        let Some(routes) = tenant.filters.get_mut(filter) else { return };
        routes.remove(route, &mut tenant.clients);
        if routes.is_empty() {
            tenant.filters.remove(filter);
            self.filters -= 1;
        }
        if tenant.filters.is_empty() {
            self.tenants.remove(&route.tenant);
        }
    }
}

fn stream_key(route: &Route) -> Option<(TenantId, TopicFilter, String)> {
    let Receiver::Stream(stream) = &route.receiver else { return None };
    Some((route.tenant.detached(), route.filter.topic_filter().detached(), stream.name.clone()))
}

/// Returns whether the index on node `own` leaves out a route. It does so for normal subscriptions of this node's own
/// non-persistent sessions, which the node finds without a route, and for sessions that ended with an earlier process
/// of the node.
fn is_left_out(route: &Route, own: NodeRun) -> bool {
    use base_types::MatchKind::{Normal, Shared};
    let Receiver::Node(run) = route.receiver else { return false };
    run.node == own.node
        && match route.filter.kind() {
            Normal => true,
            Shared => run != own,
        }
}

#[cfg(test)]
#[path = "index/index_test.rs"]
mod index_test;
