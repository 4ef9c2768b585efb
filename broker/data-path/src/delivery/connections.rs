//! Ensures that each client id has a single connection in the whole cluster (promise P4 in docs/promises.md).
//!
//! A node announces each new connection of a client to all other nodes. A node that has an older connection of this
//! client ends that connection. A node that has a newer connection keeps it and announces it in return, and the node
//! that sent the first announcement then ends its connection. If the user names differ, other rules apply ([`stays`]).
//!
//! Each connection has a number that shows which of two connections is newer. A new number exceeds all numbers that its
//! node has assigned or received, and CONNACK waits until the other nodes of the region have received the number. So a
//! client's next connection is newer, whatever the clocks say. They decide only at nodes that did not answer in time,
//! and if the next connection is authenticated while the first one still [waits](super::waiting) to be announced.
//!
//! A node confirms an announcement when its older connections have released their sessions. Otherwise the new
//! connection could reach the session store before the old one's DISCONNECT, and publish its will. The
//! confirmation names the connections whose client id another user has, so that they create no session.
//!
//! After a partition, two nodes may have a connection of the same client. So a node that joins or returns, or that did
//! not confirm an announcement, gets the complete list of connections from each other node. A node first catches up on
//! users and bans, so that a revoked client doesn't displace another user ([`Node::end_revoked`]).
//!
//! A connection that has come and gone meanwhile has replaced the older one too, and its number can make the older
//! one's messages count as late. The store ends the older connection only if that has a stored session. So the complete
//! list is followed by the connections that the node has accepted last, even if they have ended ([`List::Accepted`]).

mod wire;

use self::wire::{List, decode, decode_refused, encode, encode_all, encode_refused};
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::Node;
use crate::delivery::waiting::Waiting;
use base_rpc::{CallError, Handler, Lane, Mesh, Reply, Service};
use base_types::{ClientKey, NodeId, NodeRun, TenantId, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use futures_util::FutureExt;
use futures_util::future::join_all;
use inbox_api::WillFate;
use mqtt_codec::ReasonCode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::debug;

/// Maximum number of connections in [`List::Accepted`].
const ACCEPTED_MAX: usize = 32 * 1024;
/// Maximum number of clients' connections that wait to be announced to other nodes. If there are more, all other nodes
/// get the complete list of connections instead.
const QUEUE_MAX: usize = 256 * 1024;
/// Time within which a node has to confirm an announcement of clients' connections.
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum time for which CONNACK waits for these confirmations, so that a node that hangs keeps no client out.
const CONNACK_WAITS: Duration = if cfg!(test) { DEADLINE } else { Duration::from_millis(50) };
/// Time after which a node that did not confirm an announcement gets the complete list of clients' connections.
const SEND_AGAIN: Duration = Duration::from_secs(1);

/// Number of a client's connection. On all nodes, the newer of two connections has the larger number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionNumber(pub(crate) u64);

/// Connection of a client to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientConnection {
    pub(crate) id: ClientKey,
    /// Verified user name; empty for an anonymous client.
    pub(crate) user: ByteString,
    pub(crate) stamp: ConnectionNumber,
    /// Whether the user may not replace an anonymous client. Never set while a node may run release 0.3.0.
    pub(crate) spares_anonymous: bool,
}

/// Announces to the other nodes which clients are connected to this node. Ends a connection to this node if a
/// connection to another node with the same client id stays instead ([`stays`]).
pub struct ClientConnections {
    mesh: Arc<dyn Mesh>,
    /// Largest connection number that this node has assigned or received.
    newest: AtomicU64,
    pub(crate) waiting: Waiting,
    queue: Mutex<Queue>,
    queued: Notify,
    /// Connections for [`List::Accepted`], the oldest first.
    accepted: Mutex<VecDeque<ClientConnection>>,
    /// Nodes in other regions, which are too far away for CONNACK to wait for them.
    distant: Mutex<BTreeSet<NodeId>>,
    /// Nodes that an upgrade has left out. They accept outdated passwords, so their logins end no connection here.
    left_out: Mutex<BTreeSet<NodeId>>,
    node: OnceLock<Weak<Node>>,
}

/// Announcements of clients' connections that wait to be sent to other nodes.
#[derive(Default)]
struct Queue {
    connections: Vec<ClientConnection>,
    /// Nodes that get the complete list of connections.
    all_to: BTreeSet<NodeId>,
    /// Whether all nodes get the complete list of connections, because the queue was full.
    all_to_all: bool,
    announcement: Announcement,
}

/// Announcement of connections on its way to the other nodes.
#[derive(Clone, Default)]
pub(crate) struct Announcement(Arc<Replies>);

#[derive(Default)]
struct Replies {
    are_complete: CancellationToken,
    refused: Mutex<BTreeSet<ConnectionNumber>>,
}

impl Announcement {
    /// Waits until the reachable nodes of this region have the announcement, for at most [`CONNACK_WAITS`].
    pub(crate) async fn arrived(&self) {
        drop(tokio::time::timeout(CONNACK_WAITS, self.0.are_complete.cancelled()).await);
    }

    /// Waits until these nodes have replied, or their time for that is over.
    pub(crate) async fn completed(&self) {
        self.0.are_complete.cancelled().await;
    }

    /// Returns whether a node has replied that another user has the client id of this connection.
    pub(crate) fn is_refused(&self, connection: ConnectionNumber) -> bool {
        self.0.refused.lock().contains(&connection)
    }
}

impl Node {
    /// Returns whether a connection of the user `owner` replaces one of the user `earlier` with the same client id,
    /// because both are the same user, if only under another name.
    pub fn is_same_user(&self, tenant: &TenantId, owner: &str, earlier: &str) -> bool {
        owner == earlier || self.is_renamed_user(tenant, owner, earlier)
    }

    /// Waits until this node has ended the connections whose access is revoked by now. Gives up without a quorum.
    async fn end_revoked(&self) {
        if self.confirm_routes().await.is_ok() && self.refresh_access() {
            self.shards_have_delivered().await;
        }
    }
}

impl ClientConnections {
    /// Creates the object that sends and receives announcements of clients' connections. It ignores received
    /// announcements until [`ClientConnections::connect`] was called.
    pub(crate) fn new(mesh: Arc<dyn Mesh>) -> Arc<Self> {
        let claims = Arc::new(Self {
            mesh,
            newest: AtomicU64::new(0),
            waiting: Waiting::default(),
            queue: Mutex::default(),
            queued: Notify::new(),
            accepted: Mutex::default(),
            distant: Mutex::default(),
            left_out: Mutex::default(),
            node: OnceLock::new(),
        });
        claims.mesh.serve(Service::CLAIMS, Arc::new(Receiver(Arc::downgrade(&claims))));
        claims
    }

    /// Begins to compare the clients that are connected to this node (`node`) with those that other nodes announce.
    pub(crate) fn connect(&self, node: &Arc<Node>) {
        // Only the first call, at the start of the node, has an effect.
        drop(self.node.set(Arc::downgrade(node)));
    }

    /// Returns a number for a new connection. It exceeds all numbers that this node has assigned or received.
    pub(crate) fn stamp(&self, wall: WallMs) -> ConnectionNumber {
        let newer = |newest: u64| Some(wall.0.max(newest + 1));
        let before = self.newest.try_update(Ordering::AcqRel, Ordering::Acquire, newer).unwrap_or_default();
        ConnectionNumber(wall.0.max(before + 1))
    }

    /// Queues the announcement of a connection to all other nodes.
    pub(crate) fn tell(&self, connection: ClientConnection) -> Announcement {
        let mut queue = self.queue.lock();
        if queue.connections.len() < QUEUE_MAX {
            queue.connections.push(connection);
        } else {
            queue.all_to_all = true;
        }
        let announcement = queue.announcement.clone();
        drop(queue);
        self.queued.notify_one();
        announcement
    }

    /// Waits until the connections of a client that have ended on other nodes have released its session, as long as
    /// CONNACK would. Ends no connection: it announces one without a number or a user, which never stays ([`stays`]).
    pub(crate) async fn until_released(&self, id: &ClientKey) {
        let (user, stamp) = Default::default();
        self.tell(ClientConnection { id: id.clone(), user, stamp, spares_anonymous: false }).arrived().await;
    }

    /// Records that a connection is accepted, for nodes that have missed its announcement.
    pub(crate) fn record_accepted(&self, connection: ClientConnection) {
        // The name may share the buffer of its CONNECT.
        let connection = ClientConnection { user: ByteString::from(&*connection.user), ..connection };
        let mut accepted = self.accepted.lock();
        if accepted.len() == ACCEPTED_MAX {
            accepted.pop_front();
        }
        accepted.push_back(connection);
    }

    /// Makes the next announcement arrive before its connection waits for it, as if that thread were preempted.
    #[cfg(test)]
    pub(crate) fn confirm_in_advance(&self) {
        self.queue.lock().announcement.0.are_complete.cancel();
    }

    /// Sets which nodes are in other regions.
    pub fn set_distant(&self, nodes: BTreeSet<NodeId>) {
        *self.distant.lock() = nodes;
    }

    /// Sets which nodes an upgrade has left out. Name only certain ones, because a refused list is not sent again.
    pub fn set_left_out(&self, nodes: BTreeSet<NodeId>) {
        *self.left_out.lock() = nodes;
    }

    /// Queues the complete list of connections for a node that has joined or returned.
    pub fn meet(&self, peer: NodeId) {
        self.queue.lock().all_to.insert(peer);
        self.queued.notify_one();
    }

    /// Sends the queued announcements until `stop`.
    pub(crate) async fn run(self: Arc<Self>, node: Arc<Node>, stop: CancellationToken) {
        let mut sending = JoinSet::new();
        // Nodes that did not confirm an announcement, each with the time at which it gets the complete list of
        // connections. Otherwise two connections of a client could both remain if its session is not persistent.
        let mut missed: BTreeMap<NodeId, Instant> = BTreeMap::new();
        loop {
            let next = missed.values().min().copied();
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.queued.notified() => {}
                () = async { sleep_until(next.unwrap_or_else(Instant::now)).await }, if next.is_some() => {}
                Some(sent) = sending.join_next() => {
                    if let Ok((peer, false)) = sent {
                        missed.entry(peer).or_insert_with(|| Instant::now() + SEND_AGAIN);
                    }
                    continue;
                }
            }
            let Queue { connections, all_to, all_to_all, announcement } = std::mem::take(&mut *self.queue.lock());
            // The announcement has arrived when the last task has dropped its guard.
            let in_flight = Arc::new(announcement.0.are_complete.clone().drop_guard());
            let bodies = encode_all(List::Open, &connections);
            let (peers, now) = (node.other_nodes.peers(), Instant::now());
            // A dead node gets the complete list of connections when it returns.
            missed.retain(|peer, _| peers.contains(peer));
            let is_due = |peer: &NodeId| missed.get(peer).is_some_and(|at| *at <= now);
            let wants_all = |peer: &NodeId| all_to_all || all_to.contains(peer) || is_due(peer);
            let all_to: Vec<_> = peers.iter().copied().filter(wants_all).collect();
            for peer in peers.into_iter().filter(|peer| !bodies.is_empty() && !missed.contains_key(peer)) {
                let guard = (!self.distant.lock().contains(&peer)).then(|| Arc::clone(&in_flight));
                let sent =
                    send(Arc::clone(&self.mesh), peer, bodies.clone(), announcement.clone()).inspect(|_| drop(guard));
                base_task::critical("connection announcement").spawn_in(&mut sending, sent);
            }
            for peer in all_to {
                missed.remove(&peer);
                base_task::critical("connection announcement")
                    .spawn_in(&mut sending, send_all(Arc::clone(&self.mesh), Arc::clone(&node), peer));
            }
        }
    }

    /// Ends duplicate connections of clients. `connections` are clients that are connected to node `from`. If such a
    /// client is also connected to this node, [`stays`] decides which of its two connections stays. If the connection
    /// to this node stays, announces it again, so that node `from` ends its own connection. Otherwise ends the
    /// connection to this node.
    fn compare(&self, node: &Node, from: NodeId, connections: Vec<ClientConnection>) -> Compared {
        let (mut releases, mut refused, mut defended) = (Vec::new(), Vec::new(), Vec::new());
        for other in connections {
            self.newest.fetch_max(other.stamp.0, Ordering::AcqRel);
            self.waiting.note(&other);
            node.inbox.hurry(&other.id);
            let Some(found) = node.registry.find(&other.id) else { continue };
            let Some((session, own)) = node.registry.find_claim(&other.id) else {
                // This connection has ended already.
                releases.push(end(node, found, false));
                continue;
            };
            let (ours, theirs) = ((&own, node.run.node), (&other, from));
            // The other node may not know the rename. So it can only make this connection yield: if it let this one
            // stay, both nodes could keep theirs.
            if own.stamp < other.stamp && node.is_renamed_user(&own.id.tenant, &own.user, &other.user) {
                releases.push(end(node, session, false));
            } else if stays(ours, theirs) {
                if own.stamp < other.stamp {
                    command(node, session, ShardCommand::Outlived(session, other.stamp.0));
                }
                if own.user == other.user {
                    self.tell(own);
                } else {
                    refused.push(other.stamp);
                    defended.push(own);
                }
            } else {
                // A connection without a user name can belong to the same client as one with a user name.
                let is_stranger = own.user != other.user && !own.user.is_empty();
                releases.push(end(node, session, is_stranger));
            }
        }
        Compared { releases, refused, defended }
    }

    /// Announces connections again that stay instead of another user's, unless they turn out to be revoked.
    async fn defend(self: Arc<Self>, node: Arc<Node>, connections: Vec<ClientConnection>) {
        node.end_revoked().await;
        for own in connections {
            if node.registry.find_claim(&own.id).is_some_and(|(_, current)| current == own) {
                self.tell(own);
            }
        }
    }

    /// Compares the connections to this node with newer ones that node `from` has accepted. These may have ended, so an
    /// older one decides nothing, and none gets an answer.
    fn compare_accepted(&self, node: &Node, from: NodeId, connections: Vec<ClientConnection>) {
        for other in connections {
            self.newest.fetch_max(other.stamp.0, Ordering::AcqRel);
            self.waiting.note(&other);
            let older = node.registry.find_claim(&other.id).filter(|(_, own)| own.stamp < other.stamp);
            let Some((session, own)) = older else { continue };
            let (ours, theirs) = ((&own, node.run.node), (&other, from));
            if stays(ours, theirs) && !node.is_renamed_user(&own.id.tenant, &own.user, &other.user) {
                command(node, session, ShardCommand::Outlived(session, other.stamp.0));
            } else {
                command(node, session, ShardCommand::Replaced(session));
            }
        }
    }
}

/// Outcome of [`ClientConnections::compare`].
struct Compared {
    /// Channel for each ended connection to this node, which closes when its session is released.
    releases: Vec<oneshot::Receiver<()>>,
    /// Connections to the other node whose client id belongs to another user.
    refused: Vec<ConnectionNumber>,
    /// Connections to this node that stay instead of these.
    defended: Vec<ClientConnection>,
}

/// Decides which of two connections with the same client id stays. Returns true for the connection to this node
/// (`own`), and false for the connection to another node (`other`). Both nodes decide alike.
///
/// - Both connections have the same user name: the newer connection stays.
/// - The user names differ: the older connection stays, so that nobody can disconnect a stranger by using the same
///   client id.
/// - Only one connection has a user name: this connection stays. The connection without a user name may belong to the
///   same client, and come from a time when the broker required no passwords. But a user who
///   [spares anonymous clients](ClientConnection::spares_anonymous) is a stranger to them.
fn stays((own, here): (&ClientConnection, NodeId), (other, there): (&ClientConnection, NodeId)) -> bool {
    if other.stamp == ConnectionNumber::default() {
        return true;
    }
    if own.user.is_empty() != other.user.is_empty() && !own.spares_anonymous && !other.spares_anonymous {
        return !own.user.is_empty();
    }
    let own_is_newer = (own.stamp, here) > (other.stamp, there);
    own_is_newer == (own.user == other.user)
}

/// Ends a connection to this node. `is_stranger` says whether the other connection with its client id belongs to
/// another user.
fn end(node: &Node, session: SessionRef, is_stranger: bool) -> oneshot::Receiver<()> {
    let (done, released) = oneshot::channel();
    let reason = if is_stranger { ReasonCode::ClientIdentifierNotValid } else { ReasonCode::SessionTakenOver };
    command(node, session, ShardCommand::Kick { session, reason, will: WillFate::Publish, done: Some(done) });
    released
}

/// Sends a command to the shard that serves a connection.
fn command(node: &Node, session: SessionRef, command: ShardCommand) {
    if let Some(shard) = node.shards.get(usize::from(session.shard)) {
        shard.send(command);
    }
}

/// Sends encoded lists of connections to another node. Returns that node, and whether it has received all lists.
/// Records its replies in `announcement`.
async fn send(mesh: Arc<dyn Mesh>, to: NodeId, bodies: Arc<[Bytes]>, announcement: Announcement) -> (NodeId, bool) {
    for body in &*bodies {
        match mesh.call(to, Lane::Data, Service::CLAIMS, body.clone(), DEADLINE).await {
            Ok(reply) => announcement.0.refused.lock().extend(decode_refused(&reply)),
            // A node refuses the call while it has no clients yet.
            Err(CallError::Refused { .. }) => {}
            Err(error) => {
                debug!(
                    %to,
                    %error,
                    "node {to} did not confirm which clients have connected to this node, so this node sends it the \
                     complete list in {} s",
                    SEND_AGAIN.as_secs()
                );
                return (to, false);
            }
        }
    }
    (to, true)
}

/// Sends the complete list of connections to another node.
async fn send_all(mesh: Arc<dyn Mesh>, node: Arc<Node>, to: NodeId) -> (NodeId, bool) {
    // An empty list goes first, because listing all connections would be wasted work if the node can't be reached.
    if !send(Arc::clone(&mesh), to, Arc::new([encode(List::Open, &[])]), Announcement::default()).await.1 {
        return (to, false);
    }
    node.end_revoked().await;
    let open = encode_all(List::Open, &node.registry.claims());
    let accepted = encode_all(List::Accepted, node.client_connections.accepted.lock().make_contiguous());
    send(mesh, to, open.iter().chain(accepted.iter()).cloned().collect(), Announcement::default()).await
}

/// Receives announcements of clients' connections from other nodes.
struct Receiver(Weak<ClientConnections>);

impl Handler for Receiver {
    fn handle(&self, from: NodeRun, body: Bytes, reply: Reply) {
        let Some(claims) = self.0.upgrade() else { return };
        let Some(node) = claims.node.get().and_then(Weak::upgrade) else { return };
        if claims.left_out.lock().contains(&from.node) {
            return;
        }
        match decode(body) {
            Ok((List::Accepted, connections)) => {
                claims.compare_accepted(&node, from.node, connections);
                reply.send(Bytes::new());
            }
            Ok((List::Open, connections)) => {
                let Compared { releases, refused, defended } = claims.compare(&node, from.node, connections);
                if !defended.is_empty() {
                    base_task::critical("connection announcement").spawn(claims.defend(node, defended));
                }
                let refused = encode_refused(&refused);
                if releases.is_empty() {
                    return reply.send(refused);
                }
                base_task::critical("connection announcement").spawn(async move {
                    drop(tokio::time::timeout(CONNACK_WAITS.min(DEADLINE / 2), join_all(releases)).await);
                    reply.send(refused);
                });
            }
            Err(error) => debug!(
                from = %from.node,
                %error,
                "the list of clients of node {} can't be read, so a client may stay connected to two nodes; check that \
                 all nodes run compatible releases",
                from.node
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, clean, persistent};
    use base_rpc::MemHub;
    use base_types::{ClientId, Incarnation};
    use mqtt_codec::{Packet, Version};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_reconnect_wins_although_the_first_node_is_ahead_and_its_link_is_slow() {
        let cluster = Cluster::start(2).await;
        let [first, second] = [0, 1].map(|at| &cluster.members[at].node.client_connections);
        let receiver = Arc::downgrade(second);
        let slow_link = move |from: NodeRun, body: Bytes, reply: Reply| {
            std::thread::sleep(Duration::from_millis(30));
            Receiver(receiver.clone()).handle(from, body, reply);
        };
        second.mesh.serve(Service::CLAIMS, Arc::new(slow_link));
        for connect in [persistent(Version::V5, "stored"), clean(Version::V5, "clean")] {
            let now = first.stamp(cluster.members[0].node.clock.wall());
            first.stamp(WallMs(now.0).plus_secs(3600));
            let mut old = cluster.connect(0, connect.clone()).await;
            let mut new = cluster.connect(1, connect).await;
            tokio::select! {
                end = old.answer() => assert!(matches!(end, Some(Packet::Disconnect(_))), "{end:?}"),
                end = new.answer() => panic!("the new connection ended with {end:?}"),
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_login_at_a_node_that_an_upgrade_has_left_out_ends_no_connection() {
        let cluster = Cluster::start(2).await;
        let (node, left_out) = (&cluster.members[0].node, cluster.members[1].node.run);
        node.client_connections.set_left_out([left_out.node].into());
        let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
        let own = node.registry.claims().remove(0);
        let newer = ClientConnection { stamp: ConnectionNumber(own.stamp.0 + 1), ..own };
        Receiver(Arc::downgrade(&node.client_connections)).handle(
            left_out,
            encode(List::Open, &[newer]),
            Reply::nobody(),
        );
        node.shards_have_delivered().await;
        device.send(Packet::PingReq).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp));
    }

    #[test]
    fn both_nodes_agree_which_connection_stays() {
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
        let connection = |(user, spares_anonymous): (&'static str, bool), number| ClientConnection {
            id: id.clone(),
            user: user.into(),
            stamp: ConnectionNumber(number),
            spares_anonymous,
        };
        let (ann, bob, guarded, anonymous) = (("ann", false), ("bob", false), ("ann", true), ("", false));
        for (older, newer, older_stays) in [
            (ann, ann, false),
            (ann, guarded, false),
            (anonymous, anonymous, false),
            (ann, bob, true),
            (ann, anonymous, true),
            (guarded, anonymous, true),
            (anonymous, ann, false),
            (anonymous, guarded, true),
        ] {
            // With equal numbers, the connection to the node with the higher id counts as newer.
            for number in [5, 6] {
                let (a, b) = ((&connection(older, 5), NodeId(1)), (&connection(newer, number), NodeId(2)));
                assert_eq!((stays(a, b), stays(b, a)), (older_stays, !older_stays), "{older:?} {newer:?}");
            }
            assert!(stays((&connection(older, 5), NodeId(1)), (&connection(anonymous, 0), NodeId(2))));
        }
    }

    #[tokio::test]
    async fn a_new_number_exceeds_all_earlier_ones_whatever_the_clock_says() {
        let node = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let claims = ClientConnections::new(Arc::new(MemHub::default().enter(node)));
        let first = claims.stamp(WallMs(1_000));
        claims.newest.fetch_max(5_000, Ordering::AcqRel);
        let second = claims.stamp(WallMs(1_001));
        let third = claims.stamp(WallMs(9_000));
        assert!(first < second && ConnectionNumber(5_000) < second && second < third);
        assert_eq!(third, ConnectionNumber(9_000));
    }
}
