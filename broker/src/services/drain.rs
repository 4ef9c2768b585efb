//! Drains this node for maintenance: hands its Raft leaderships over to other nodes, waits for load balancers to
//! notice, then disconnects its clients in steps.

use crate::cluster::{Membership, Status};
use crate::services::peers::{self, node_id};
use base_kv::Host;
use base_types::NodeId;
use futures_util::future::{join, join_all};
use hermod_data_path::delivery::live::SessionRef;
use hermod_data_path::delivery::node::Node;
use inbox_api::{DEFERRED_SECS, WillFate};
use management::Condition;
use management::model::Health;
use management::{AskError, ask};
use mqtt_codec::ReasonCode;
use parking_lot::Mutex;
use region_agent::MOVE_SECS;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Time between the moment `/ready` fails and the first refused or disconnected client. Until a load balancer has
/// noticed the drain, it sends clients here, and some libraries never reconnect after a refusal.
const LOAD_BALANCER_DELAY: Duration = Duration::from_secs(5);
/// Maximum time to wait for an obstacle to a drain to pass. This node may not count one yet that has just restarted.
const OBSTACLE_PASSES_WITHIN: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// Number of steps in which clients are disconnected, so that they don't all connect to the other nodes at once.
const STEPS: usize = 50;
/// Time between two steps in which clients are disconnected.
const STEP: Duration = Duration::from_millis(100);
/// Time between two searches for clients on a drained node. A client that was logging in when the drain began connects
/// afterwards.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Time after which a permission to begin a maintenance no longer counts. By then, the node that got it has reported
/// its maintenance by gossip.
const PERMISSION_HOLDS: Duration = Duration::from_secs(10);
/// Maximum time to wait until gossip has told the other nodes of the maintenance.
const KNOWN_WITHIN: Duration = Duration::from_secs(5);
/// Reason why the last node that accepts clients can't be drained.
const LAST_ONE: &str =
    "no other node accepts clients: end the maintenance of another node first (`hermod drain NODE --undo`)";

/// Nodes that this node has permitted to begin their maintenance, each with the time of the permission.
#[derive(Default)]
struct Permissions(BTreeMap<NodeId, Instant>);

impl Permissions {
    /// Removes the permissions that no longer count, because the nodes have begun their maintenance, or did not do so
    /// in time.
    fn tidy(&mut self, now: Instant, is_drained: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, at| now.duration_since(*at) < PERMISSION_HOLDS && !is_drained(*node));
    }

    /// Permits `node` to begin its maintenance, unless none of the `others` would accept clients. Returns whether it
    /// may.
    fn ask(
        &mut self,
        now: Instant,
        node: NodeId,
        mut others: impl Iterator<Item = NodeId>,
        is_drained: impl Fn(NodeId) -> bool,
    ) -> bool {
        self.tidy(now, &is_drained);
        let may = others.any(|other| !self.0.contains_key(&other) && !is_drained(other));
        if may {
            self.0.insert(node, now);
        }
        may
    }
}

/// Progress of this node's maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Serving,
    /// The node has failed `/ready` since this time, and still accepts clients.
    Draining(Instant),
    /// The node refuses clients, and disconnects those that it has.
    Drained,
}

/// Maintenance of this node.
pub(crate) struct Drain {
    node: Arc<Node>,
    host: Arc<Host>,
    membership: Option<Arc<Membership>>,
    permitted: Mutex<Permissions>,
    stage: watch::Sender<Stage>,
}

impl Drain {
    pub(crate) fn new(node: Arc<Node>, host: Arc<Host>, membership: Option<Arc<Membership>>) -> Self {
        Self { node, host, membership, permitted: Mutex::default(), stage: watch::Sender::new(Stage::Serving) }
    }

    /// Carries out each maintenance, even if the request that began it is cancelled, until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut stages = self.stage.subscribe();
        loop {
            let stage = *stages.borrow_and_update();
            let work = async {
                match stage {
                    Stage::Serving => std::future::pending().await,
                    Stage::Draining(since) => {
                        tokio::time::sleep_until((since + LOAD_BALANCER_DELAY).into()).await;
                        self.advance(|now| if now == stage { Stage::Drained } else { now });
                    }
                    Stage::Drained => keep_empty(Arc::clone(&self.node)).await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                _ = stages.changed() => {}
                () = work => {}
            }
        }
    }

    /// Changes the stage together with the conditions that show it.
    fn advance(&self, next: impl FnOnce(Stage) -> Stage) {
        self.stage.send_if_modified(|stage| {
            let before = *stage;
            *stage = next(before);
            // In this order, `/ready` fails without a gap.
            self.node.conditions.set(Condition::Drained, *stage == Stage::Drained);
            self.node.conditions.set(Condition::Draining, matches!(stage, Stage::Draining(_)));
            before != *stage
        });
    }

    /// Starts or ends the maintenance of this node. After a start, returns when the node refuses clients.
    ///
    /// # Errors
    /// Returns an error when the node runs alone, when no other node accepts clients, or when a store would lose its
    /// Raft majority without this node.
    pub(crate) async fn set(&self, is_drained: bool) -> Result<(), String> {
        let Some(membership) = &self.membership else {
            return Err("this node runs alone, so its clients have no other node to connect to".to_owned());
        };
        if !is_drained {
            self.advance(|_| {
                membership.set_draining(false);
                Stage::Serving
            });
            return Ok(());
        }
        let asked = Instant::now();
        while *self.stage.borrow() == Stage::Serving {
            match self.may_begin(membership).await {
                Ok(()) => break,
                Err(why) if asked.elapsed() >= OBSTACLE_PASSES_WITHIN => return Err(why),
                Err(_) => tokio::time::sleep(ASK_AGAIN).await,
            }
        }
        self.advance(|stage| {
            membership.set_draining(true);
            if stage == Stage::Serving { Stage::Draining(Instant::now()) } else { stage }
        });
        join(self.host.hand_over(), until_known_everywhere(membership)).await;
        let mut stages = self.stage.subscribe();
        let reached = stages.wait_for(|stage| !matches!(stage, Stage::Draining(_))).await.map(|stage| *stage);
        match reached {
            Ok(Stage::Drained) => Ok(()),
            _ => Err("another request has ended the maintenance meanwhile".to_owned()),
        }
    }

    /// Checks that the cluster can do without this node, and gets the permission to begin its maintenance.
    async fn may_begin(&self, membership: &Membership) -> Result<(), String> {
        let broken = membership.would_break();
        if !broken.is_empty() {
            return Err(format!("without this node, some data could not be stored: {}", broken.join("; ")));
        }
        if !membership.others_stay() {
            return Err(LAST_ONE.to_owned());
        }
        refusal_without(self.node.run.node, &self.node, &membership.status).map_or(Ok(()), Err)?;
        self.ask_to_drain(membership).await
    }

    /// Asks the live node with the lowest id whether this node may begin its maintenance. If that node does not answer
    /// or does not know this question, asks the next one, and finally this node itself.
    async fn ask_to_drain(&self, membership: &Membership) -> Result<(), String> {
        let me = membership.cluster.me().node;
        let members = membership.cluster.members().borrow().clone();
        let question = ask::MayDrain { node: me.to_string() };
        for node in members.nodes.values().filter(|member| member.state.is_live()).map(|member| member.run.node) {
            if node == me {
                break;
            }
            match peers::ask(&*membership.rpc, node, question.clone()).await {
                Ok(()) => return Ok(()),
                Err(AskError::Refused(why)) => return Err(why),
                Err(_) => {}
            }
        }
        self.permit(&me.to_string())
    }

    /// Permits a node to begin its maintenance, unless no other node would accept clients.
    pub(crate) fn permit(&self, node: &str) -> Result<(), String> {
        let Some(membership) = &self.membership else { return Err(LAST_ONE.to_owned()) };
        let node = node_id(node)?;
        let members = membership.cluster.members().borrow().clone();
        let live = members.nodes.values().filter(|other| other.state.is_live());
        let others =
            live.map(|other| other.run.node).filter(|other| *other != node && !membership.status.is_standby(*other));
        let is_drained = |node| membership.status.about(node).draining;
        let may = self.permitted.lock().ask(Instant::now(), node, others, is_drained);
        if may { Ok(()) } else { Err(LAST_ONE.to_owned()) }
    }

    /// Forgets each permission as soon as the node has begun its maintenance, until `stop`. Otherwise the node would
    /// count as drained for some time after an operator has ended the maintenance.
    pub(super) async fn follow_permissions(self: Arc<Self>, stop: CancellationToken) {
        let Some(membership) = &self.membership else { return };
        let mut facts = membership.cluster.facts();
        loop {
            facts.borrow_and_update();
            self.permitted.lock().tidy(Instant::now(), |node| membership.status.about(node).draining);
            tokio::select! {
                () = stop.cancelled() => return,
                changed = facts.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Returns why clients would be refused if the node `stopped` stopped, although all ranges keep their majority.
pub(crate) fn refusal_without(stopped: NodeId, node: &Node, status: &Status) -> Option<String> {
    let of_regions = || status.lacks_lease_without(stopped).or_else(|| status.delays_promotion_without(stopped));
    node.tenants.groups.load().lack_node_without(stopped).or_else(of_regions)
}

/// Waits until all live nodes know that this one is drained. Then, of two nodes that are drained at once, the later one
/// is judged with both in mind, whichever node an operator asks whether it may stop.
async fn until_known_everywhere(membership: &Membership) {
    let members = membership.cluster.members().borrow().clone();
    let me = members.me.to_string();
    let is_told = |health: Health| health.nodes.iter().any(|node| node.id == me && node.is_draining);
    let all = members.live_peers().map(async |peer| {
        while peers::ask(&*membership.rpc, peer.run.node, ask::Health).await.is_ok_and(|health| !is_told(health)) {
            tokio::time::sleep(STEP).await;
        }
    });
    // A node that hangs must not prevent the maintenance.
    let _ = tokio::time::timeout(KNOWN_WITHIN, join_all(all)).await;
}

/// Keeps this node without clients. Never returns.
async fn keep_empty(node: Arc<Node>) {
    loop {
        send_clients_away(&node).await;
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Disconnects all clients of this node for its maintenance.
async fn send_clients_away(node: &Node) {
    disconnect_in_steps(node, Condition::Drained, "for its maintenance").await;
}

/// Disconnects all clients of this node in steps, so that they connect to other nodes, as long as `condition` holds.
pub(super) async fn disconnect_in_steps(node: &Node, condition: Condition, cause: &str) {
    let clients = node.directory.sessions();
    if clients.is_empty() {
        return;
    }
    for some in clients.chunks(clients.len().div_ceil(STEPS).max(1)) {
        if !node.conditions.has(condition) {
            return;
        }
        disconnect(node, some, reconnect_secs(node));
        tokio::time::sleep(STEP).await;
    }
    info!(clients = clients.len(), "disconnected all clients of this node {cause}");
}

/// Returns how long the wills of clients wait that this node sends away. Those of a standby have to change regions.
pub(crate) fn reconnect_secs(node: &Node) -> u32 {
    if node.conditions.has(Condition::Standby) { MOVE_SECS } else { DEFERRED_SECS }
}

/// Tells clients to use another server. Their wills wait for `secs`.
pub(super) fn disconnect(node: &Node, sessions: &[SessionRef], secs: u32) {
    let (reason, will) = (ReasonCode::UseAnotherServer, WillFate::Defer { secs });
    for &session in sessions {
        node.disconnect(session, reason, will);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use hermod_data_path::testing::{Cluster, Device, Fate, persistent, until};
    use mqtt_codec::{Packet, Version};

    #[test]
    fn a_node_whose_maintenance_has_ended_accepts_clients_again() {
        let (mut permissions, now) = (Permissions::default(), Instant::now());
        let mut may_drain = |node: u64, other: u64, drained: u64| {
            permissions.tidy(now, |node| node == NodeId(drained));
            permissions.ask(now, NodeId(node), [NodeId(other)].into_iter(), |node| node == NodeId(drained))
        };
        assert!(may_drain(1, 2, 0));
        assert!(!may_drain(2, 1, 0), "both must not begin at once");
        assert!(!may_drain(2, 1, 1));
        assert!(may_drain(2, 1, 0));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_client_is_sent_away_only_when_its_session_is_released() {
        let cluster = Cluster::start(2).await;
        let member = &cluster.members[0];
        let mut device = cluster.connect(0, persistent(Version::V5, "meter-8")).await;
        // This text is in every command, and the next one releases the session.
        member.to_inboxes.doom("\u{1}", Fate::Late);
        member.node.conditions.set(Condition::Drained, true);
        send_clients_away(&member.node).await;
        until("the session is being released", || member.to_inboxes.has_come()).await;
        assert_eq!(device.answer().now_or_never(), None);
        member.to_inboxes.release().await;
        assert!(matches!(device.answer().await, Some(Packet::Disconnect(_))));
    }

    #[tokio::test]
    async fn a_client_that_was_logging_in_when_the_drain_began_is_sent_away_too() {
        const CLIENT: &str = "meter-7";
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        member.to_inboxes.doom(CLIENT, Fate::Late);
        let mut device = Device::begin(member.at, persistent(Version::V5, CLIENT)).await;
        until("the client waits for its session", || member.to_inboxes.has_come()).await;
        member.node.conditions.set(Condition::Drained, true);
        send_clients_away(&member.node).await;
        member.to_inboxes.release().await;
        assert!(matches!(device.answer().await, Some(Packet::ConnAck(_))));
        let emptied = tokio::spawn(keep_empty(Arc::clone(&member.node)));
        let left = device.answer().await;
        let is_sent_away = |packet: &Packet| matches!(packet, Packet::Disconnect(it) if it.reason_code == ReasonCode::UseAnotherServer);
        assert!(left.as_ref().is_some_and(is_sent_away), "{left:?}");
        emptied.abort();
    }
}
