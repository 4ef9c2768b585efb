//! Drains this node for maintenance: hands its Raft leaderships over to other nodes, then disconnects its clients in
//! steps.

use crate::cluster::{Membership, Status};
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::Node;
use crate::services::peers::{self, node_id};
use base_kv::Host;
use base_types::NodeId;
use futures_util::future::{join, join_all};
use inbox_api::{DEFERRED_SECS, WillFate};
use management::Condition;
use management::model::Health;
use management::{AskError, ask};
use mqtt_codec::ReasonCode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::info;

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

/// Maintenance of this node.
pub(crate) struct Drain {
    node: Arc<Node>,
    host: Arc<Host>,
    membership: Option<Arc<Membership>>,
    permitted: Mutex<Permissions>,
    /// Notified when this node is drained and has handed over its Raft leaderships, so that its clients can leave.
    handed_over: Arc<Notify>,
}

impl Drain {
    pub(crate) fn new(node: Arc<Node>, host: Arc<Host>, membership: Option<Arc<Membership>>) -> Self {
        Self { node, host, membership, permitted: Mutex::default(), handed_over: Arc::default() }
    }

    /// Returns the task that keeps this node without clients during its maintenance, until `stop`.
    pub(crate) fn run(&self, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        keep_empty(Arc::clone(&self.node), Arc::clone(&self.handed_over), stop)
    }

    /// Starts or ends the maintenance of this node. During the maintenance, [`keep_empty`] disconnects the clients.
    ///
    /// # Errors
    /// Returns an error when the node runs alone, when no other node accepts clients, or when a store would lose its
    /// Raft majority without this node.
    pub(crate) async fn set(&self, is_drained: bool) -> Result<(), String> {
        let Some(membership) = &self.membership else {
            return Err("this node runs alone, so its clients have no other node to connect to".to_owned());
        };
        if is_drained && !self.node.conditions.has(Condition::Drained) {
            let broken = membership.would_break();
            if !broken.is_empty() {
                let broken = broken.join("; ");
                return Err(format!("without this node, some data could not be stored: {broken}"));
            }
            if !membership.others_stay() {
                return Err(LAST_ONE.to_owned());
            }
            refusal_without(self.node.run.node, &self.node, &membership.status).map_or(Ok(()), Err)?;
            self.ask_to_drain(membership).await?;
        }
        self.node.conditions.set(Condition::Drained, is_drained);
        membership.set_draining(is_drained);
        if is_drained {
            join(self.host.hand_over(), until_known_everywhere(membership)).await;
            self.handed_over.notify_one();
        }
        Ok(())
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
    node.tenants.groups.load().lack_node_without(stopped).or_else(|| status.lacks_lease_without(stopped))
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

/// Keeps this node without clients during its maintenance, until `stop`. `handed_over` is notified when the maintenance
/// has begun and other nodes have the Raft leaderships.
async fn keep_empty(node: Arc<Node>, handed_over: Arc<Notify>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = handed_over.notified() => {}
            () = tokio::time::sleep(LOOK_AGAIN), if node.conditions.has(Condition::Drained) => {}
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = send_clients_away(&node) => {}
        }
    }
}

/// Disconnects all clients of this node for its maintenance.
async fn send_clients_away(node: &Node) {
    disconnect_in_steps(node, Condition::Drained, DEFERRED_SECS, "for its maintenance").await;
}

/// Disconnects all clients of this node in steps, so that they connect to other nodes, as long as `condition` holds.
/// Their wills wait for `secs`.
pub(super) async fn disconnect_in_steps(node: &Node, condition: Condition, secs: u32, cause: &str) {
    let clients = node.directory.sessions();
    if clients.is_empty() {
        return;
    }
    for some in clients.chunks(clients.len().div_ceil(STEPS).max(1)) {
        if !node.conditions.has(condition) {
            return;
        }
        disconnect(node, some, secs);
        tokio::time::sleep(STEP).await;
    }
    info!(clients = clients.len(), "disconnected all clients of this node {cause}");
}

/// Tells clients to use another server. Their wills wait for `secs`.
pub(super) fn disconnect(node: &Node, sessions: &[SessionRef], secs: u32) {
    let (reason, will) = (ReasonCode::UseAnotherServer, WillFate::Defer { secs });
    for &session in sessions {
        if let Some(shard) = node.shards.get(usize::from(session.shard)) {
            shard.send(ShardCommand::Kick { session, reason, will, done: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, Device, Fate, persistent, until};
    use futures_util::FutureExt;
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
        let stop = CancellationToken::new();
        let emptied = tokio::spawn(keep_empty(Arc::clone(&member.node), Arc::default(), stop.clone()));
        let left = device.answer().await;
        let is_sent_away = |packet: &Packet| matches!(packet, Packet::Disconnect(it) if it.reason_code == ReasonCode::UseAnotherServer);
        assert!(left.as_ref().is_some_and(is_sent_away), "{left:?}");
        stop.cancel();
        emptied.await.unwrap();
    }
}
