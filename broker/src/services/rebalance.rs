//! Moves clients from this node to nodes with fewer clients, for example after a rolling restart. Each node does this
//! for itself: when an operator asks all nodes to (`hermod rebalance`), and by itself if `clusterConfig.rebalance` is
//! on.
//!
//! A client can't be told where to go. This node disconnects it, and the client chooses the next node from its own
//! list, or its load balancer does. So a client is moved at most once. The next clients are disconnected only when most
//! of the last ones are connected again. If nearly all of them come back to this node, it stops.

use crate::cluster::Membership;
use crate::cluster::takes_no_clients;
use crate::services::{drain, peers};
use base_types::{ClientId, ClientKey, TenantId, WallMs};
use futures_util::future::join_all;
use hermod_data_path::delivery::live::SessionRef;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::tenants::quotas::Quota;
use inbox_api::DEFERRED_SECS;
use management::ask;
use mqtt_codec::Version;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Time between two steps in which clients are disconnected.
const STEP: Duration = Duration::from_secs(1);
/// Maximum number of clients that are disconnected in one step.
const AT_ONCE: u64 = 100;
/// Number of steps in which the surplus is disconnected, unless these would be more than [`AT_ONCE`] clients in a step.
const STEPS: u64 = 20;
/// Time after which the next clients are disconnected although the last ones have not connected again.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two checks whether this node has too many clients, if it moves them by itself.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Number of checks in a row that must find too many clients. The nodes may be restarting one after the other.
const LOOKS: u32 = 12;
/// Number of disconnected clients of which this node checks where they go.
const SAMPLE: usize = 10;
/// Time for which this node moves no clients by itself after they have come back.
const RETURNED_FOR: Duration = Duration::from_secs(3600);
/// Value of [`Rebalance::left`] while no clients are moved.
const IDLE: u64 = u64::MAX;

/// Progress of the move of clients to other nodes.
pub(crate) struct Rebalance {
    node: Arc<Node>,
    membership: Option<Arc<Membership>>,
    /// Number of clients that this node still has to give away, or [`IDLE`].
    left: AtomicU64,
    /// Wakes the task that moves the clients.
    begin: Notify,
    /// Time at which the last move ended because its clients came back.
    returned_at: Mutex<Option<Instant>>,
}

/// Returns by how many clients this node has more than its share, if it should give some away. `others` are the numbers
/// of clients on the other nodes that accept clients. A difference of 5 % is accepted.
fn surplus(own: u64, others: &[u64]) -> Option<u64> {
    let nodes = others.len() as u64 + 1;
    let share = (own + others.iter().sum::<u64>()).div_ceil(nodes);
    let surplus = own.saturating_sub(share);
    (!others.is_empty() && surplus > share / 20).then_some(surplus)
}

/// Returns whether the clients are spread so unevenly that this node should move some without an operator.
fn is_crowded(own: u64, others: &[u64]) -> bool {
    surplus(own, others).is_some_and(|surplus| surplus > 10 && surplus > (own - surplus) / 4)
}

impl Rebalance {
    pub(crate) fn new(node: Arc<Node>, membership: Option<Arc<Membership>>) -> Self {
        Self { node, membership, left: AtomicU64::new(IDLE), begin: Notify::new(), returned_at: Mutex::default() }
    }

    /// Returns whether the last move has ended within the last hour, because its clients came back to this node.
    pub(crate) fn clients_return(&self) -> bool {
        self.returned_at.lock().is_some_and(|at| at.elapsed() < RETURNED_FOR)
    }

    /// Returns the number of clients that this node still has to give away; `None` while it moves none.
    pub(crate) fn to_move(&self) -> Option<u64> {
        Some(self.left.load(Ordering::Relaxed)).filter(|left| *left != IDLE)
    }

    /// Starts or stops the move of clients to other nodes. Returns how many clients this node still has to give away.
    ///
    /// # Errors
    /// Returns an error if the node runs alone, or does not know the number of clients of each other node.
    pub(crate) async fn set(&self, goes_on: bool) -> Result<u64, String> {
        if !goes_on {
            let left = self.to_move().unwrap_or(0);
            self.left.store(IDLE, Ordering::Relaxed);
            return Ok(left);
        }
        if self.membership.is_none() {
            return Err("this node runs alone, so its clients have no other node to connect to".to_owned());
        }
        *self.returned_at.lock() = None;
        let others = self.clients_of_others().await;
        let others = others.ok_or("another node does not tell how many clients it has; see `hermod status`")?;
        let Some(surplus) = surplus(self.node.metrics.clients(), &others) else { return Ok(0) };
        self.left.store(surplus, Ordering::Relaxed);
        self.begin.notify_one();
        Ok(surplus)
    }

    /// Moves clients when an operator asks for it. If `by_itself` is true, also moves them when this node has had too
    /// many for a while. Ends when `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, by_itself: bool, stop: CancellationToken) {
        let mut crowded = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.begin.notified() => {}
                () = sleep(LOOK_EVERY), if by_itself => {
                    let others = self.clients_of_others().await.unwrap_or_default();
                    crowded = if is_crowded(self.node.metrics.clients(), &others) { crowded + 1 } else { 0 };
                    if crowded < LOOKS || self.clients_return() {
                        continue;
                    }
                    self.left.store(0, Ordering::Relaxed);
                }
            }
            crowded = 0;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.move_clients() => {}
            }
        }
    }

    async fn move_clients(&self) {
        let (began, start) = (self.node.calendar.wall(), Instant::now());
        let (mut moved, mut step, mut waits) = (0, 0, None::<(u64, Instant)>);
        let mut sample = Vec::new();
        while let Some(left) = self.to_move() {
            let Some(others) = self.clients_of_others().await else {
                sleep(STEP).await;
                continue;
            };
            let own = self.node.metrics.clients();
            let all = own + others.iter().sum::<u64>();
            if waits.is_some_and(|(enough, until)| all < enough && Instant::now() < until) {
                sleep(STEP).await;
                continue;
            }
            // Behind a load balancer with two nodes, all ten come back once in a thousand moves.
            let is_back = |client| self.node.directory.find(client).is_some_and(|client| client.since >= began);
            let is_last = !self.node.directory.all().any(|(_, client)| client.since < began);
            if (sample.len() == SAMPLE || is_last && !sample.is_empty()) && sample.iter().all(is_back) {
                *self.returned_at.lock() = Some(Instant::now());
                warn!(
                    clients = moved,
                    "this node stops the rebalance, because the clients that it has disconnected came back to it; give \
                     them the addresses of all nodes, or a load balancer that does not keep them on one node"
                );
                break;
            }
            let surplus = surplus(own, &others).unwrap_or(0);
            step = surplus.div_ceil(STEPS).min(AT_ONCE).max(step);
            let sent = self.send_away(began, step.min(surplus)).await;
            let gone = sent.len() as u64;
            sample.extend(sent.into_iter().take(SAMPLE - sample.len()));
            if gone == 0 {
                let why = if surplus > 0 { ", because its other clients have just connected" } else { "" };
                let seconds = start.elapsed().as_secs();
                info!(
                    clients = moved,
                    "this node has disconnected {moved} clients in {seconds} s, so that they connect to nodes with fewer \
                     clients, and stops now{why}"
                );
                break;
            }
            moved += gone;
            // Half of the disconnected clients must be back.
            waits = Some((all.saturating_sub(gone / 2), Instant::now() + TIMEOUT));
            // An operator may have stopped the move meanwhile.
            let next = surplus.saturating_sub(gone);
            let _ = self.left.compare_exchange(left, next, Ordering::Relaxed, Ordering::Relaxed);
            sleep(STEP).await;
        }
        self.left.store(IDLE, Ordering::Relaxed);
    }

    /// Disconnects up to `max` clients that have been connected since before `began`. Returns these clients.
    async fn send_away(&self, began: WallMs, max: u64) -> Vec<ClientKey> {
        let (clients, sessions): (Vec<_>, Vec<_>) = choose(&self.node, began, max).into_iter().unzip();
        self.announce(&clients).await;
        drain::disconnect(&self.node, &sessions, DEFERRED_SECS);
        clients
    }

    /// Makes all nodes expect the clients whose tenants have a limited connect rate. A client may also return here.
    async fn announce(&self, moved: &[ClientKey]) {
        let is_limited = |id: &&ClientKey| Quota::ConnectRate.limit(&self.node.tenants.settings(&id.tenant)).is_some();
        let mut clients: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for id in moved.iter().filter(is_limited) {
            clients.entry(id.tenant.as_str().to_owned()).or_default().push(id.client.as_str().to_owned());
        }
        if let Some(membership) = self.membership.as_ref().filter(|_| !clients.is_empty()) {
            let members = membership.cluster.members().borrow().clone();
            let question = ask::ExpectClients { clients: clients.clone() };
            // A node of an older release refuses the question, which must not stop the move.
            join_all(members.live_peers().map(|it| peers::ask(&*membership.rpc, it.run.node, question.clone()))).await;
        }
        self.expect(clients);
    }

    /// Lets clients exceed the connect rate of their tenants once, because a node is about to disconnect them.
    pub(crate) fn expect(&self, clients: BTreeMap<String, Vec<String>>) {
        for (tenant, clients) in clients {
            let Ok(tenant) = TenantId::new(tenant) else { continue };
            let clients = clients.into_iter().filter_map(|client| ClientId::new(client).ok());
            self.node.tenants.find(&tenant).expect_moved(clients, self.node.clock.now());
        }
    }

    /// Returns the numbers of clients on the other nodes that accept clients. Returns `None` if one does not answer.
    async fn clients_of_others(&self) -> Option<Vec<u64>> {
        let membership = self.membership.as_ref()?;
        let (members, facts) =
            (membership.cluster.members().borrow().clone(), membership.cluster.facts().borrow().clone());
        let groups = self.node.tenants.groups.load_full();
        let has_room = |node| takes_no_clients(node, &facts).is_none() && !membership.status.about(node).draining;
        let accepts = |node| has_room(node) && !groups.strangers.contains(&node);
        let asked =
            members.live_peers().map(|member| member.run.node).filter(|node| accepts(*node)).map(async |node| {
                peers::ask(&*membership.rpc, node, ask::CurrentFigures).await.ok().map(|figures| figures.clients)
            });
        join_all(asked).await.into_iter().collect()
    }
}

/// Returns up to `max` clients that have been connected since before `began`. Those with MQTT 5.0 come first, because
/// they learn why they are disconnected.
fn choose(node: &Node, began: WallMs, max: u64) -> Vec<(ClientKey, SessionRef)> {
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    let old = || node.directory.all().filter(|(_, client)| client.since < began);
    let mut chosen: Vec<_> = old().filter(|(_, client)| client.version == Version::V5).take(max).collect();
    let rest = max - chosen.len();
    chosen.extend(old().filter(|(_, client)| client.version != Version::V5).take(rest));
    chosen.into_iter().map(|(id, client)| (id, client.session)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_give_away_what_they_have_too_many_and_then_rest() {
        assert_eq!(surplus(187, &[97, 1]), Some(92));
        assert_eq!(surplus(97, &[187, 1]), None, "2 more than its share are accepted");
        assert_eq!(surplus(1, &[187, 97]), None);
        assert_eq!(surplus(5, &[]), None, "there is no other node");
        assert_eq!((surplus(2, &[1, 1]), surplus(2, &[0])), (None, Some(1)));
        // All nodes act at once, and each client that leaves one node goes to the next.
        let mut clients = [1870_u64, 970, 10];
        let mut steps = 0;
        loop {
            let others = |node: usize| [clients[(node + 1) % 3], clients[(node + 2) % 3]];
            let moves = [0, 1, 2].map(|node| surplus(clients[node], &others(node)).map_or(0, |all| all.min(50)));
            if moves == [0; 3] {
                break;
            }
            (0..3).for_each(|node| {
                clients[node] -= moves[node];
                clients[(node + 1) % 3] += moves[node];
            });
            steps += 1;
            assert!(steps < 1000, "{clients:?}");
        }
        assert!(clients.iter().all(|clients| (900..=1000).contains(clients)), "{clients:?}");
    }

    #[test]
    fn a_node_acts_by_itself_only_if_it_has_many_more_than_the_others() {
        assert!(is_crowded(187, &[97, 1]) && !is_crowded(110, &[100, 90]) && !is_crowded(12, &[1, 1]));
    }
}
