//! Decides whether the quotas of a tenant let a client connect.

use super::quotas::Quota;
use super::usage::Recount;
use super::{Tenant, Tenants};
use base_types::{ClientId, ClientKey, NodeRun};
use inbox_store::InboxStore;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Time for which clients that have lost their node are expected on other nodes.
const RETURN_WITHIN: Duration = Duration::from_secs(300);

/// Clients that have lost their node, and may exceed the connect rate.
#[derive(Debug, Default)]
pub(super) struct Displaced {
    /// Number of the clients of failed and drained nodes, whose ids this node does not know.
    clients: u64,
    until: Option<Instant>,
    /// Clients that a rebalance has disconnected, each with the end of its exemption. A node moves at most 100 clients
    /// per second, which bounds their number.
    moved: HashMap<ClientId, Instant>,
}

impl Displaced {
    fn left(&self, now: Instant) -> u64 {
        if self.until.is_some_and(|until| now < until) { self.clients } else { 0 }
    }

    fn add(&mut self, clients: u64, now: Instant) {
        (self.clients, self.until) = (self.left(now).saturating_add(clients), Some(now + RETURN_WITHIN));
    }

    fn take_moved(&mut self, client: &ClientId, now: Instant) -> bool {
        self.moved.remove(client).is_some_and(|until| now < until)
    }

    fn try_take(&mut self, now: Instant) -> bool {
        self.left(now).checked_sub(1).map(|left| self.clients = left).is_some()
    }
}

/// Reservation for a new session within the session quota of its tenant. It is dropped once the session is stored,
/// because the quota then counts the stored session itself.
#[derive(Debug)]
pub(crate) struct Admission(Option<Arc<Tenant>>);

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(tenant) = &self.0 {
            tenant.limits.admitted.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Client that wants to connect.
pub(crate) struct Applicant<'a> {
    pub(crate) id: &'a ClientKey,
    /// Whether the client wants a session that outlasts its connection.
    pub(crate) is_persistent: bool,
    /// Returns whether this node has an older connection of the client, which the new one replaces.
    pub(crate) is_here: &'a dyn Fn() -> bool,
    /// Replaces the last census, after the client was found to exceed the connection quota by it.
    pub(crate) recount: Option<Recount>,
    /// Returns whether another node can be reached.
    pub(crate) is_reachable: &'a dyn Fn(NodeRun) -> bool,
}

impl Tenant {
    /// Lets a client connect, or returns the quota that it would exceed.
    pub(crate) fn admit(
        self: &Arc<Self>,
        store: &InboxStore,
        Applicant { id, is_persistent, is_here, recount, is_reachable }: Applicant<'_>,
        now: Instant,
    ) -> Result<Admission, Quota> {
        // A refused bridge would miss acknowledged messages. Only cluster administrators can add one.
        if id.client.is_bridge() {
            return Ok(Admission(None));
        }
        let settings = self.settings();
        if let Some(max) = Quota::Connections.limit(&settings) {
            let counted = || self.meter.tally().others.sum[Quota::Connections];
            let is_full = self.connections_here() + recount.map_or_else(counted, |it| it.others.connections) >= max;
            let is_connected = || is_here() || store.holder(id).is_some() || recount.is_some_and(|it| it.has_client);
            if is_full && !is_connected() {
                return Err(Quota::Connections);
            }
        }
        let mut admission = Admission(None);
        if let Some(max) = Quota::Sessions.limit(&settings)
            && is_persistent
            && !store.is_persistent(id)
        {
            let before = self.limits.admitted.fetch_add(1, Ordering::Relaxed);
            admission.0 = Some(Arc::clone(self));
            if store.persistent_count_of(&self.id).saturating_add(before) >= max {
                return Err(Quota::Sessions);
            }
        }
        if self.limits.connects.try_take(now) || self.limits.displaced.lock().take_moved(&id.client, now) {
            return Ok(admission);
        }
        self.expect_failovers(is_reachable, now);
        if self.limits.displaced.lock().try_take(now) { Ok(admission) } else { Err(Quota::ConnectRate) }
    }

    /// Exempts the next connection of each of these clients from the connect rate, because a rebalance moves them.
    pub fn expect_moved(&self, clients: impl IntoIterator<Item = ClientId>, now: Instant) {
        if Quota::ConnectRate.limit(&self.settings()).is_some() {
            let moved = &mut self.limits.displaced.lock().moved;
            moved.retain(|_, until| now < *until);
            moved.extend(clients.into_iter().map(|client| (client, now + RETURN_WITHIN)));
        }
    }

    /// Exempts as many connections from the connect rate as there were on the nodes that no longer serve clients.
    pub fn expect_failovers(&self, serves: &dyn Fn(NodeRun) -> bool, now: Instant) {
        for on in self.meter.tally().others.nodes.iter_mut().filter(|on| !on.is_leaving && !serves(on.node)) {
            on.is_leaving = true;
            self.limits.displaced.lock().add(on.clients.connections, now);
        }
    }
}

impl Tenants {
    /// Counts a client that was admitted, until [`Tenants::leave`].
    pub(crate) fn enter(&self, tenant: &Tenant, shard: u16) {
        tenant.meter.of_shard(shard).connects.inc();
        let is_first = tenant.meter.connections.fetch_add(1, Ordering::Relaxed) == 0;
        if is_first && self.connected.fetch_add(1, Ordering::Relaxed) > 0 {
            self.compete.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn leave(&self, tenant: &Tenant) {
        if tenant.meter.connections.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.connected.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tenants::usage::Figures;
    use base_types::{Incarnation, NodeId, TenantId};

    #[test]
    fn the_clients_of_a_lost_node_are_expected_once_and_for_a_limited_time() {
        let (tenant, now) = (Tenant::new(TenantId::default(), Arc::default(), 0, 1), Instant::now());
        for (node, connections) in [(1, 2), (2, 50)] {
            let mut figures = Figures::default();
            figures[Quota::Connections] = connections;
            tenant.meter.tally().next_others.add(
                NodeRun { node: NodeId(node), incarnation: Incarnation(1) },
                false,
                &figures,
            );
        }
        tenant.complete_census(Duration::from_secs(1));
        let take = |at| {
            tenant.expect_failovers(&|run| run.node != NodeId(1), now);
            tenant.limits.displaced.lock().try_take(at)
        };
        assert_eq!([now, now + RETURN_WITHIN, now, now].map(take), [true, false, true, false]);
    }
}
