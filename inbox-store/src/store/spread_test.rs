//! Tests of sessions that are spread over eight ranges. Commands get lost between any two of them, as if the node that
//! sends them dies.

use super::forget::Forgetting;
use super::store_test::{filter, payloads, settle, with_will};
use crate::command::{Source, client_tag};
use crate::schema::KeyKind;
use crate::testing::{LIMITS, START, attach, client, inbox, insert, message, to};
use crate::{
    Division, ImportedSession, ImportedState, InboxConfig, InboxCoproc, InboxHandle, InboxStore, RANGES, RangeParts,
};
use async_trait::async_trait;
use base_kv_api::testing::{MemGroup, MemReplica};
use base_kv_api::{Answerer, KvError, KvRead, MutateError, MutateFuture, RangeClient, RangeId, Visit};
use base_types::{Clock, Incarnation, ManualClock, Message, NodeId, NodeRun, PacketId, QoS, TenantId, WallMs};
use bytes::Bytes;
use futures_util::FutureExt;
use inbox_api::{
    Attach, ChosenMembers, Commit, Detach, DropCause, FullPolicy, Giver, InboxError, InboxReceiver, Insert,
    InsertOutcome, Origin, QueueLimits, SessionVersion, WillFate,
};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

const NODES: usize = 2;
const ID: PacketId = PacketId::new(9).unwrap();

/// Cluster of two nodes with eight ranges, all led by the second node.
struct Cluster {
    groups: Vec<MemGroup>,
    /// States of the ranges on each node.
    handles: Vec<Vec<InboxHandle>>,
    stores: Vec<Arc<InboxStore>>,
    /// Fates of the next commands of the first node, see [`Unreliable`].
    fates: Arc<AtomicU64>,
    /// ID of all ranges, as the first node knows it.
    lineage: Arc<OnceLock<RangeId>>,
}

/// Access to a range that may lose commands or replies.
struct Unreliable {
    replica: MemReplica,
    /// Number in base 3 with one digit for each command, the lowest one first: 0 if the command arrives, 1 if it is
    /// lost, and 2 if its reply is lost.
    fates: Arc<AtomicU64>,
    lineage: Arc<OnceLock<RangeId>>,
}

#[async_trait]
impl RangeClient for Unreliable {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        let fates = self.fates.load(Ordering::Relaxed);
        self.fates.store(fates / 3, Ordering::Relaxed);
        let lost = || -> MutateFuture { Box::pin(std::future::ready(Err(MutateError::Unknown))) };
        match fates % 3 {
            0 => self.replica.mutate(command),
            1 => lost(),
            _ => {
                drop(self.replica.mutate(command));
                lost()
            }
        }
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        self.replica.read(with)
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        self.replica.linearize().await
    }

    async fn ready(&self) {}

    fn lineage(&self) -> Option<RangeId> {
        self.lineage.get().copied()
    }

    fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        self.replica.answer_with(answerer);
    }
}

fn run(node: usize) -> NodeRun {
    NodeRun { node: NodeId(node as u64 + 1), incarnation: Incarnation(5) }
}

/// Returns the n-th client id whose session is in a range.
fn name_in(range: usize, n: usize) -> String {
    let names = (0..).map(|number| format!("c{number}"));
    names.filter(|name| client_tag(name) as usize % RANGES == range).nth(n).unwrap()
}

/// Session with its connection to the second node.
type Connected = (InboxReceiver, SessionVersion);

fn receivers(sessions: &[Connected]) -> Vec<InboxReceiver> {
    sessions.iter().map(|(receiver, _)| receiver.clone()).collect()
}

impl Cluster {
    fn new() -> Self {
        Self::with_clock(Arc::new(ManualClock::new(START)))
    }

    fn with_clock(clock: Arc<ManualClock>) -> Self {
        let clock: Arc<dyn Clock> = clock;
        let (fates, lineage) = (Arc::new(AtomicU64::new(0)), Arc::new(OnceLock::new()));
        let (mut groups, mut handles) = (Vec::new(), vec![Vec::new(); NODES]);
        for _ in 0..RANGES {
            let replicas = (0..NODES).map(|node| InboxCoproc::new(InboxConfig::new(run(node).node)));
            let (coprocs, of_nodes): (Vec<_>, Vec<_>) = replicas.unzip();
            let group = MemGroup::new(coprocs, clock.clone()).unwrap();
            group.lead(Some(1));
            groups.push(group);
            handles.iter_mut().zip(of_nodes).for_each(|(handles, handle)| handles.push(handle));
        }
        let start = |(node, handles): (usize, &Vec<InboxHandle>)| {
            let ranges = std::array::from_fn(|range| {
                let replica = groups[range].on(node);
                let (fates, lineage) = (Arc::clone(&fates), Arc::clone(&lineage));
                let unreliable = Arc::new(Unreliable { replica: replica.clone(), fates, lineage });
                let client: Arc<dyn RangeClient> = if node == 0 { unreliable } else { Arc::new(replica) };
                (client, handles[range].clone())
            });
            InboxStore::spread(ranges, &clock)
        };
        let stores = handles.iter().enumerate().map(start).collect();
        Self { groups, handles, stores, fates, lineage }
    }

    async fn attach(&self, node: usize, attach: Attach) -> SessionVersion {
        self.stores[node].attach(Attach { node: run(node), ..attach }).await.unwrap().version.unwrap()
    }

    /// Creates a session in each of these ranges.
    async fn sessions(&self, ranges: &[usize], limits: Option<QueueLimits>) -> Vec<Connected> {
        let mut sessions = Vec::new();
        for (n, range) in ranges.iter().enumerate() {
            let name = name_in(*range, n + 1);
            let plain = attach(&name, 100);
            let limits = limits.unwrap_or(plain.limits);
            let version = self.attach(1, Attach { limits, ..plain }).await;
            sessions.push((to(&name, version.incarnation), version));
        }
        sessions
    }

    /// Returns the payloads in the message queue of each session.
    async fn queues(&self, sessions: &[Connected]) -> Vec<Vec<Vec<u8>>> {
        let mut queues = Vec::new();
        for (receiver, version) in sessions {
            let entries = self.stores[1].fetch(&inbox(receiver.client.as_str()), *version, 1, 100, 1 << 20).await;
            queues.push(payloads(&entries.unwrap()));
        }
        queues
    }

    fn count_keys(&self, kind: KeyKind) -> usize {
        let (mut count, keys) = (0, kind.all());
        for group in &self.groups {
            let mut visit = |_: &[u8], _: &[u8]| {
                count += 1;
                Visit::More
            };
            group.space(1).scan(&keys.start..&keys.end, &mut visit).unwrap();
        }
        count
    }

    /// Checks that all replicas have the same keys, and that each state equals one that is rebuilt from these keys.
    fn check(&self) {
        for (range, group) in self.groups.iter().enumerate() {
            for (node, handles) in self.handles.iter().enumerate() {
                assert_eq!(group.space(node), group.space(0), "node {node} has other keys than node 0");
                let state = handles[range].shared.state.lock();
                let mut rebuilt = crate::state::State::new(state.config().clone());
                rebuilt.reset(&group.space(node)).unwrap();
                assert_eq!(rebuilt.digest(), state.digest(), "node {node} has another state than its keys");
            }
        }
    }
}

fn from(name: &str, payload: &[u8]) -> Arc<Message> {
    Arc::new(Message { publisher: Some(client(name)), ..message(payload) })
}

/// Returns a QoS 2 message of a client with a persistent session.
fn exactly_once(name: &str, version: SessionVersion, payload: &[u8], sessions: &[Connected]) -> Insert {
    let origin =
        Origin::Inbound { inbox: inbox(name), version, packet_id: ID, has_other_receivers: false, members: None };
    Insert { origin, message: from(name, payload), ..insert(payload, receivers(sessions)) }
}

#[tokio::test]
async fn a_qos_2_message_reaches_each_session_once_whatever_is_lost() {
    // There is one command for the number of the message, and one for each of three ranges.
    for fates in 0..3_u64.pow(4) {
        let cluster = Cluster::new();
        let name = name_in(0, 0);
        let before = cluster.attach(0, attach(&name, 100)).await;
        let sessions = cluster.sessions(&[0, 1, 1, 5], None).await;
        cluster.fates.store(fates, Ordering::Relaxed);
        let first = cluster.stores[0].insert(exactly_once(&name, before, b"1", &sessions)).await;
        assert_eq!(first.is_ok(), fates == 0, "{fates}: {first:?}");

        // The client connects to the other node, and sends the message again.
        let version = cluster.attach(1, attach(&name, 100)).await;
        let repeated = || exactly_once(&name, version, b"1", &sessions);
        let outcomes = cluster.stores[1].insert(repeated()).await.unwrap();
        let is_new = outcomes.iter().all(|outcome| *outcome == InsertOutcome::Stored);
        assert!(is_new || outcomes == [InsertOutcome::Repeated; 4], "{fates}: {outcomes:?}");
        assert_eq!(cluster.stores[1].insert(repeated()).await, Ok(vec![InsertOutcome::Repeated; 4]));
        assert_eq!(cluster.queues(&sessions).await, vec![vec![b"1".to_vec()]; 4], "{fates}");

        // After PUBREL, the same packet id and content mean a new message.
        let released = Commit { released_inbound: vec![ID], ..Commit::default() };
        cluster.stores[1].commit(&inbox(&name), version, released).await.unwrap();
        assert_eq!(cluster.stores[1].insert(repeated()).await, Ok(vec![InsertOutcome::Stored; 4]));
        assert_eq!(cluster.queues(&sessions).await, vec![vec![b"1".to_vec(); 2]; 4], "{fates}");
        cluster.check();
    }
}

/// Returns a QoS 2 message for a `subscriber`, and for the member that a shared subscription has chosen. `None` means a
/// connected client without a persistent session.
fn shared(name: &str, version: SessionVersion, subscriber: &Connected, member: Option<&Connected>) -> Insert {
    let sessions: Vec<_> = [subscriber].into_iter().chain(member).cloned().collect();
    let mut insert = exactly_once(name, version, b"1", &sessions);
    let sessions = member.iter().map(|(member, _)| member.incarnation).collect();
    if let Origin::Inbound { members, .. } = &mut insert.origin {
        *members = Some(ChosenMembers { sessions, has_direct: member.is_none() });
    }
    insert
}

#[tokio::test]
async fn a_shared_subscription_gets_a_qos_2_message_once_whoever_is_chosen_for_its_repetition() {
    // The second member is in the range of the subscriber, which may have the message. The third is in the publisher's.
    for (fates, second) in (0..3_u64.pow(3)).flat_map(|fates| [Some(2), Some(3), None].map(|second| (fates, second))) {
        let cluster = Cluster::new();
        let name = name_in(0, 0);
        let before = cluster.attach(0, attach(&name, 100)).await;
        let sessions = cluster.sessions(&[1, 5, 1, 0], None).await;
        cluster.fates.store(fates, Ordering::Relaxed);
        let first = cluster.stores[0].insert(shared(&name, before, &sessions[0], Some(&sessions[1]))).await;
        assert_eq!(first.is_ok(), fates == 0, "{fates}: {first:?}");

        let version = cluster.attach(1, attach(&name, 100)).await;
        let repeated = shared(&name, version, &sessions[0], second.map(|member| &sessions[member]));
        let outcomes = cluster.stores[1].insert(repeated).await.unwrap();
        let copies: Vec<usize> = cluster.queues(&sessions).await.iter().map(Vec::len).collect();
        let directly = usize::from(second.is_none() && !outcomes.contains(&InsertOutcome::Repeated));
        assert_eq!((copies[0], copies[1..].iter().sum::<usize>() + directly), (1, 1), "{fates}, {second:?}");
        cluster.check();
    }
}

#[tokio::test]
async fn a_qos_2_message_for_a_member_that_has_ended_is_returned_once_whatever_is_lost() {
    // The member may also be a subscriber, and may share its range with one.
    let cases = [(5, false), (1, false), (5, true)];
    for (fates, (range, subscribes)) in (0..3_u64.pow(3)).flat_map(|fates| cases.map(|case| (fates, case))) {
        let cluster = Cluster::new();
        let name = name_in(0, 0);
        let before = cluster.attach(0, attach(&name, 100)).await;
        let mut sessions = cluster.sessions(&[1, range, 3], None).await;
        sessions[1..].iter_mut().for_each(|(member, _)| member.groups = crate::testing::groups(1));
        let end = Attach { clean_start: true, node: run(1), ..attach(sessions[1].0.client.as_str(), 0) };
        cluster.stores[1].attach(end).await.unwrap();
        let mut first = shared(&name, before, &sessions[0], Some(&sessions[1]));
        if let (true, Origin::Inbound { members, .. }) = (subscribes, &mut first.origin) {
            *members = Some(ChosenMembers::default());
        }
        cluster.fates.store(fates, Ordering::Relaxed);
        drop(cluster.stores[0].insert(first).await);

        let version = cluster.attach(1, attach(&name, 100)).await;
        for _ in 0..2 {
            cluster.stores[1].insert(shared(&name, version, &sessions[0], Some(&sessions[2]))).await.unwrap();
        }
        // The second member gets the message if the first choice was not stored.
        let (returned, direct) = (cluster.count_keys(KeyKind::Ended), cluster.queues(&sessions[2..]).await[0].len());
        assert_eq!((returned + direct, cluster.count_keys(KeyKind::Entry)), (1, 2), "{fates}, {range}, {subscribes}");
        cluster.check();
    }
}

#[tokio::test]
async fn a_job_for_a_member_that_was_withdrawn_long_ago_is_returned() {
    let clock = Arc::new(ManualClock::new(START));
    let cluster = Cluster::with_clock(Arc::clone(&clock));
    let mut sessions = cluster.sessions(&[1], None).await;
    let (member, version) = &mut sessions[0];
    let filters = vec![base_types::SubscriptionFilter::parse(&"$share/0/t".into()).unwrap()];
    cluster.stores[1].withdraw(&inbox(member.client.as_str()), *version, filters).await.unwrap();
    clock.advance(Duration::from_secs(3_600));
    member.groups = crate::testing::groups(1);
    cluster.stores[1].insert(insert(b"job", receivers(&sessions))).await.unwrap();
    assert_eq!((cluster.queues(&sessions).await[0].len(), cluster.count_keys(KeyKind::Ended)), (0, 1));
}

#[tokio::test]
async fn a_returned_queue_that_may_have_been_reported_does_not_grow() {
    let cluster = Cluster::new();
    let mut sessions = cluster.sessions(&[1], None).await;
    sessions[0].0.groups = crate::testing::groups(1);
    let (store, (member, version)) = (&cluster.stores[1], &sessions[0]);
    let send = async || store.insert(insert(b"job", receivers(&sessions))).await.unwrap();
    send().await;
    let filters = vec![base_types::SubscriptionFilter::parse(&"$share/0/t".into()).unwrap()];
    store.withdraw(&inbox(member.client.as_str()), *version, filters).await.unwrap();
    send().await;
    // The queue of the session now precedes the returned one.
    store.attach(Attach { clean_start: true, node: run(1), ..attach(member.client.as_str(), 0) }).await.unwrap();
    for _ in 0..3 {
        send().await;
    }
    assert_eq!((cluster.count_keys(KeyKind::Ended), cluster.count_keys(KeyKind::Entry)), (3, 5));
    cluster.check();
}

#[tokio::test]
async fn a_qos_2_message_whose_members_are_stored_does_not_fail_as_if_nothing_had_changed() {
    let cluster = Cluster::new();
    let name = name_in(0, 0);
    let version = cluster.attach(0, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[1], None).await;
    cluster.groups[1].lead(None);
    let first = cluster.stores[0].insert(shared(&name, version, &sessions[0], None)).await;
    assert_eq!(first, Err(InboxError::Unknown));
}

#[tokio::test]
async fn a_node_that_has_just_started_does_not_wait_for_a_single_range_that_does_not_exist() {
    let (cluster, clock) = (Cluster::new(), Arc::new(ManualClock::new(START)) as Arc<dyn Clock>);
    let (coprocs, handles): (Vec<_>, Vec<_>) =
        (0..NODES).map(|node| InboxCoproc::new(InboxConfig::new(run(node).node))).unzip();
    let silent = MemGroup::new(coprocs, Arc::clone(&clock)).unwrap();
    silent.lead(Some(1));
    silent.hold(0);
    silent.on(1).mutate(crate::command::forget(&[])).await.unwrap();
    let part = |(group, handle): (&MemGroup, &InboxHandle)| -> RangeParts { (Arc::new(group.on(0)), handle.clone()) };
    let ranges = cluster.groups.iter().zip(&cluster.handles[0]).map(part);
    let store = InboxStore::undecided(part((&silent, &handles[0])), ranges, &clock);

    let mut known = std::pin::pin!(store.linearize());
    assert!(known.as_mut().now_or_never().is_none());
    store.divide(Division::Spread);
    assert_eq!(known.now_or_never(), Some(Ok(())));
}

#[tokio::test]
async fn a_failed_message_stops_the_later_ones_of_its_connection_but_not_those_of_the_next() {
    let cluster = Cluster::new();
    let name = name_in(0, 0);
    let before = cluster.attach(0, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[1, 5], None).await;
    let (near, slow) = sessions.split_at(1);
    let later = |to: &[Connected]| Insert { message: from(&name, b"2"), ..insert(b"2", receivers(to)) };
    // An earlier message is on its way for long.
    cluster.groups[5].hold(0);
    let waiting = cluster.stores[0].insert(later(slow));
    cluster.fates.store(1, Ordering::Relaxed);
    assert!(cluster.stores[0].insert(exactly_once(&name, before, b"1", near)).await.is_err());
    assert!(cluster.stores[0].insert(later(near)).await.is_err());

    let version = cluster.attach(0, attach(&name, 100)).await;
    let again = cluster.stores[0].insert(exactly_once(&name, version, b"1", near)).await;
    assert_eq!(again, Ok(vec![InsertOutcome::Stored]));
    assert_eq!(cluster.stores[0].insert(later(near)).await, Ok(vec![InsertOutcome::Stored]));
    cluster.groups[5].release(0);
    assert_eq!(waiting.await, Ok(vec![InsertOutcome::Stored]));
    assert_eq!(cluster.queues(&sessions).await, [vec![b"1".to_vec(), b"2".to_vec()], vec![b"2".to_vec()]]);
}

#[tokio::test]
async fn after_a_recovery_a_reused_packet_id_stands_for_a_new_message_in_all_ranges() {
    let (cluster, name) = (Cluster::new(), name_in(0, 0));
    let version = cluster.attach(0, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[1, 5], None).await;
    let publish = async || {
        let insert = exactly_once(&name, version, b"1", &sessions);
        let message = Arc::new(Message { qos: QoS::ExactlyOnce, ..Message::clone(&insert.message) });
        cluster.stores[0].insert(Insert { message, ..insert }).await.unwrap()
    };
    assert_eq!(publish().await, [InsertOutcome::Stored; 2]);
    cluster.lineage.set(RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(WallMs(1_800_000_000_000), 0, 1)).unwrap();
    assert_eq!(publish().await, [InsertOutcome::Stored; 2]);
    assert_eq!(publish().await, [InsertOutcome::Repeated; 2]);
}

#[tokio::test]
async fn a_qos_2_message_keeps_its_number_when_its_receivers_change() {
    let cluster = Cluster::new();
    let name = name_in(0, 0);
    let version = cluster.attach(1, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[0, 1], None).await;
    let all = exactly_once(&name, version, b"1", &sessions);
    cluster.stores[1].insert(all.clone()).await.unwrap();
    // The session in the other range has unsubscribed.
    let near = exactly_once(&name, version, b"1", &sessions[..1]);
    assert_eq!(cluster.stores[1].insert(near.clone()).await, Ok(vec![InsertOutcome::Repeated]));
    let released = Commit { released_inbound: vec![ID], ..Commit::default() };
    cluster.stores[1].commit(&inbox(&name), version, released).await.unwrap();
    assert_eq!(cluster.stores[1].insert(near).await, Ok(vec![InsertOutcome::Stored]));
    // It subscribes again, but the publisher may have got PUBREC already.
    assert_eq!(cluster.stores[1].insert(all).await, Ok(vec![InsertOutcome::Repeated; 2]));
    assert_eq!(cluster.queues(&sessions).await, [vec![b"1".to_vec(); 2], vec![b"1".to_vec()]]);
    cluster.check();
}

#[tokio::test]
async fn a_refused_qos_2_message_leaves_its_packet_id_free() {
    let cluster = Cluster::new();
    let name = name_in(0, 0);
    let version = cluster.attach(1, attach(&name, 100)).await;
    let full = QueueLimits { messages: 0, bytes: 1, when_full: FullPolicy::Reject };
    let sessions = cluster.sessions(&[0, 1], Some(full)).await;
    let refused = Ok(vec![InsertOutcome::Dropped(DropCause::QueueFullRejected); 2]);
    for _ in 0..2 {
        assert_eq!(cluster.stores[1].insert(exactly_once(&name, version, b"1", &sessions)).await, refused);
    }
    let again = cluster.stores[1].attach(Attach { node: run(1), ..attach(&name, 100) }).await.unwrap();
    assert_eq!(again.inbound, []);
    cluster.check();
}

#[tokio::test]
async fn later_messages_of_a_publisher_do_not_overtake_one_that_waits_for_its_number() {
    let cluster = Cluster::new();
    let name = name_in(0, 0);
    let version = cluster.attach(1, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[0, 1, 1, 5], None).await;
    let store = &cluster.stores[1];
    // The range of the publisher answers late.
    cluster.groups[0].hold(1);
    let first = store.insert(exactly_once(&name, version, b"1", &sessions));
    let second = store.insert(Insert { message: from(&name, b"2"), ..insert(b"2", receivers(&sessions)) });
    let third = store.insert(Insert { message: from(&name, b"3"), ..insert(b"3", receivers(&sessions[..1])) });
    settle().await;
    cluster.groups[0].release(1);
    // The connection ends. Its will must not overtake the messages either.
    let detach = Detach { inbox: inbox(&name), version, expiry_secs: None, will: WillFate::Publish };
    let (first, second, third, detached) = tokio::join!(first, second, third, async {
        let detached = store.detach(detach).await;
        (detached, cluster.queues(&sessions).await)
    });
    assert!(first.is_ok() && second.is_ok() && third.is_ok());
    let [one, two, three] = [b"1", b"2", b"3"].map(|payload| payload.to_vec());
    let others = vec![one.clone(), two.clone()];
    assert_eq!(detached, (Ok(()), vec![vec![one, two, three], others.clone(), others.clone(), others]));
    cluster.check();
}

#[tokio::test]
async fn a_message_that_has_waited_does_not_overtake_an_earlier_one_that_its_range_failed_to_queue() {
    let cluster = Cluster::new();
    let name = name_in(0, 0);
    let version = cluster.attach(0, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[1], None).await;
    let publish = || {
        let chain = Some(base_types::Chain::default());
        let first = Insert { chain: chain.clone(), ..exactly_once(&name, version, b"1", &sessions) };
        let first = cluster.stores[0].insert(first);
        let second = Insert { chain, message: from(&name, b"2"), ..insert(b"2", receivers(&sessions)) };
        futures_util::future::join(first, cluster.stores[0].insert(second))
    };
    // The first message gets its number, and is lost on its way to the receiver.
    cluster.fates.store(3, Ordering::Relaxed);
    let (first, second) = publish().await;
    assert!(first.is_err() && second.is_err(), "{first:?}, {second:?}");
    let (first, second) = publish().await;
    assert!(first.is_ok() && second.is_ok(), "{first:?}, {second:?}");
    assert_eq!(cluster.queues(&sessions).await, [[b"1".to_vec(), b"2".to_vec()]]);
}

#[tokio::test]
async fn a_failure_in_one_range_stops_the_later_messages_of_the_connection_only_there() {
    let cluster = Cluster::new();
    let sessions = cluster.sessions(&[1, 2], None).await;
    let chain = Some(base_types::Chain::default());
    let publish = |payload: &[u8], to: &[Connected]| {
        cluster.stores[0].insert(Insert { chain: chain.clone(), ..insert(payload, receivers(to)) })
    };
    cluster.fates.store(1, Ordering::Relaxed);
    assert_eq!(publish(b"lost", &sessions[..1]).await, Err(InboxError::Unknown));
    assert!(matches!(publish(b"later", &sessions[..1]).await, Err(InboxError::Unavailable { .. })));
    publish(b"elsewhere", &sessions[1..]).await.unwrap();
    assert_eq!(cluster.queues(&sessions).await, [vec![], vec![b"elsewhere".to_vec()]]);
}

#[tokio::test]
async fn a_will_reaches_each_session_once_whatever_is_lost() {
    for fates in 0..3_u64.pow(3) {
        let cluster = Cluster::new();
        let name = name_in(2, 0);
        let version = cluster.attach(1, with_will(attach(&name, 100), 0)).await;
        let sessions = cluster.sessions(&[2, 3, 7], None).await;
        let detach = Detach { inbox: inbox(&name), version, expiry_secs: None, will: WillFate::Publish };
        cluster.stores[1].detach(detach).await.unwrap();
        assert_eq!(cluster.stores[1].stats().wills, 1);
        cluster.fates.store(fates, Ordering::Relaxed);
        let origin = Origin::Will { inbox: inbox(&name), version, members: None };
        let will = Insert { origin, ..insert(b"will", receivers(&sessions)) };
        for node in [0, 1, 1] {
            drop(cluster.stores[node].insert(will.clone()).await);
        }
        assert_eq!(cluster.stores[1].stats().wills, 0);
        assert_eq!(cluster.queues(&sessions).await, vec![vec![b"will".to_vec()]; 3], "{fates}");
        cluster.check();
    }
}

#[tokio::test]
async fn a_shared_subscription_gets_a_will_once_whoever_is_chosen_for_its_repetition() {
    // The second member is in the range of the subscriber, of the will, or of neither.
    for (fates, second) in (0..3_u64.pow(4)).flat_map(|fates| [2, 3, 4].map(|second| (fates, second))) {
        let cluster = Cluster::new();
        let name = name_in(0, 0);
        let version = cluster.attach(1, with_will(attach(&name, 100), 0)).await;
        let sessions = cluster.sessions(&[1, 5, 1, 0, 7], None).await;
        let detach = Detach { inbox: inbox(&name), version, expiry_secs: None, will: WillFate::Publish };
        cluster.stores[1].detach(detach).await.unwrap();
        cluster.fates.store(fates, Ordering::Relaxed);
        for (node, (member, _)) in [(0, &sessions[1]), (1, &sessions[second])] {
            let members = Some(ChosenMembers { sessions: vec![member.incarnation], has_direct: false });
            let origin = Origin::Will { inbox: inbox(&name), version, members };
            let will = Insert { origin, ..insert(b"will", vec![sessions[0].0.clone(), member.clone()]) };
            drop(cluster.stores[node].insert(will).await);
        }
        let copies: Vec<usize> = cluster.queues(&sessions).await.iter().map(Vec::len).collect();
        assert_eq!((copies[0], copies[1..].iter().sum::<usize>()), (1, 1), "{fates}, {second}");
        assert_eq!((cluster.stores[1].stats().wills, cluster.count_keys(KeyKind::WillMembers)), (0, 0));
        cluster.check();
    }
}

#[tokio::test]
async fn a_will_may_be_published_after_a_later_one_of_the_same_session() {
    let cluster = Cluster::new();
    let name = name_in(2, 0);
    let sessions = cluster.sessions(&[2, 3], None).await;
    let mut wills = Vec::new();
    for payload in [b"1", b"2"] {
        let version = cluster.attach(1, with_will(attach(&name, 100), 0)).await;
        let detach = Detach { inbox: inbox(&name), version, expiry_secs: None, will: WillFate::Publish };
        cluster.stores[1].detach(detach).await.unwrap();
        let origin = Origin::Will { inbox: inbox(&name), version, members: None };
        wills.push(Insert { origin, ..insert(payload, receivers(&sessions)) });
    }
    for will in [&wills[1], &wills[0], &wills[1]] {
        cluster.stores[1].insert(will.clone()).await.unwrap();
    }
    assert_eq!(cluster.queues(&sessions).await, [[b"2", b"1"], [b"2", b"1"]]);
    cluster.check();
}

/// Gives the message that an ended session has left to one of the members, until somebody has it. The members are
/// chosen in turn.
async fn hand_on(cluster: &Cluster, old: &Connected, seq: u64, members: &[Connected]) {
    let origin = Origin::Left { inbox: inbox(old.0.client.as_str()), giver: Giver::Ended(old.1.incarnation), seq };
    for (attempt, (member, _)) in members.iter().cycle().enumerate() {
        let given = Insert { origin: origin.clone(), ..insert(b"left", vec![member.clone()]) };
        match cluster.stores[usize::from(attempt > 0)].insert(given).await {
            Ok(outcomes) if !outcomes.contains(&InsertOutcome::NoInbox) => return,
            Ok(_) | Err(InboxError::Unknown) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn a_message_that_an_ended_session_left_goes_to_one_other_session_whatever_is_lost() {
    // The first member is in the range of the ended session, or in another one, or its session ends too.
    for (ranges, ends) in [([4, 6], false), ([6, 4], false), ([5, 6], false), ([5, 6], true)] {
        for fates in 0..3_u64.pow(3) {
            let cluster = Cluster::new();
            let name = name_in(4, 0);
            let version = cluster.attach(1, attach(&name, 100)).await;
            let old = (to(&name, version.incarnation), version);
            let shared = vec![(filter("$share/g/t"), Default::default())];
            cluster.stores[1].subscribe(&inbox(&name), version, shared).await.unwrap();
            cluster.stores[1].insert(insert(b"left", vec![old.0.clone()])).await.unwrap();
            let end = |name: &str| Attach { clean_start: true, node: run(1), ..attach(name, 0) };
            cluster.stores[1].attach(end(&name)).await.unwrap();

            let mut members = cluster.sessions(&ranges, None).await;
            if ends {
                cluster.stores[1].attach(end(members[0].0.client.as_str())).await.unwrap();
            }
            cluster.fates.store(fates, Ordering::Relaxed);
            hand_on(&cluster, &old, 1, &members).await;
            if ends {
                members.remove(0);
            }
            let count: usize = cluster.queues(&members).await.iter().map(Vec::len).sum();
            assert_eq!(count, 1, "{ranges:?} {fates}");
            let left = cluster.stores[1].left_behind(&inbox(&name), version.incarnation, 0).await.unwrap();
            assert_eq!(left.entries, [], "{ranges:?} {fates}");
            cluster.stores[1].settle_ended(&[(inbox(&name), version.incarnation)]).await.unwrap();
            cluster.check();
            assert_eq!(cluster.count_keys(KeyKind::Assigned), 0);
        }
    }
}

#[tokio::test]
async fn an_ended_session_gives_new_messages_away_although_a_recovery_has_reused_their_numbers() {
    // Range 4 has two histories: the one that a recovery loses, and the one that continues.
    let clock = Arc::new(ManualClock::new(WallMs(1_800_000_000_000)));
    let [lost, recovered] = std::array::from_fn(|_| Cluster::with_clock(Arc::clone(&clock)));
    let sessions = lost.sessions(&[4, 6], None).await;
    assert_eq!(recovered.sessions(&[4, 6], None).await, sessions);
    let (old, members) = (&sessions[0], &sessions[1..]);
    let queue_and_end = async |cluster: &Cluster| {
        clock.advance(Duration::from_secs(1));
        let chosen = InboxReceiver { groups: crate::testing::groups(1), ..old.0.clone() };
        cluster.stores[1].insert(insert(b"left", vec![chosen])).await.unwrap();
        let end = Attach { clean_start: true, node: run(1), ..attach(old.0.client.as_str(), 0) };
        cluster.stores[1].attach(end).await.unwrap();
        hand_on(cluster, old, 1, members).await;
    };
    queue_and_end(&lost).await;

    // Range 6 loses nothing, so it remembers the message.
    let (incarnation, kind, number) = lost.stores[1].ranges().all()[6].sources()[0];
    let (before, source) = (insert(b"lost", receivers(members)), Source { incarnation, kind, number, settled: 0 });
    recovered.stores[1].ranges().all()[6].insert_from(before, source).await.unwrap();
    queue_and_end(&recovered).await;
    assert_eq!(recovered.queues(members).await, [[b"lost", b"left"]]);
    recovered.check();
}

#[tokio::test]
async fn each_copy_of_a_message_for_two_shared_subscriptions_is_given_away_once() {
    for ranges in [[4, 6], [6, 4]] {
        for fates in 0..3_u64.pow(3) {
            let cluster = Cluster::new();
            let name = name_in(4, 0);
            let version = cluster.attach(1, attach(&name, 100)).await;
            let old = (InboxReceiver { groups: crate::testing::groups(2), ..to(&name, version.incarnation) }, version);
            cluster.stores[1].insert(insert(b"left", vec![old.0.clone()])).await.unwrap();
            cluster.stores[1].attach(Attach { clean_start: true, node: run(1), ..attach(&name, 0) }).await.unwrap();
            let members = cluster.sessions(&ranges, None).await;
            cluster.fates.store(fates, Ordering::Relaxed);
            for copy in [1, 2, 1, 2] {
                hand_on(&cluster, &old, inbox_api::copy_number(1, copy), &members).await;
            }
            let count: usize = cluster.queues(&members).await.iter().map(Vec::len).sum();
            assert_eq!(count, 2, "{ranges:?} {fates}");
            cluster.stores[1].settle_ended(&[(inbox(&name), version.incarnation)]).await.unwrap();
            cluster.check();
            assert_eq!(cluster.count_keys(KeyKind::Assigned), 0);
        }
    }
}

/// Returns the insert by which a connection gives a queued message to a member.
fn given(old: &Connected, seq: u64, member: &Connected) -> Insert {
    let origin = Origin::Left { inbox: inbox(old.0.client.as_str()), giver: Giver::Connected(old.1), seq };
    Insert { origin, ..insert(b"given", vec![member.0.clone()]) }
}

#[tokio::test]
async fn a_message_that_a_connection_gives_away_ends_up_in_one_queue_whatever_is_lost() {
    // After the failure, the client connects again, or its session ends. Either way, another member is chosen.
    for (ranges, ends) in [([4, 6], false), ([6, 4], false), ([5, 6], false), ([5, 6], true), ([4, 6], true)] {
        for fates in 0..3_u64.pow(3) {
            let (cluster, name) = (Cluster::new(), name_in(4, 0));
            let version = cluster.attach(1, attach(&name, 100)).await;
            let old = (InboxReceiver { groups: crate::testing::groups(1), ..to(&name, version.incarnation) }, version);
            cluster.stores[1].insert(insert(b"given", vec![old.0.clone()])).await.unwrap();
            let mut members = cluster.sessions(&ranges, None).await;
            cluster.fates.store(fates, Ordering::Relaxed);
            drop(cluster.stores[0].insert(given(&old, 1, &members[0])).await);
            cluster.fates.store(0, Ordering::Relaxed);
            cluster.check();
            let count = async |sessions: &[Connected]| cluster.queues(sessions).await.concat().len();
            let is_twice = count(&members).await + count(std::slice::from_ref(&old)).await == 2;

            let next = cluster.stores[1].attach(Attach { clean_start: ends, node: run(1), ..attach(&name, 100) });
            let next = next.await.unwrap();
            assert_eq!(cluster.stores[1].insert(given(&old, 1, &members[1])).await, Err(InboxError::Fenced));
            if ends {
                hand_on(&cluster, &old, 1, &members[1..]).await;
                cluster.stores[1].settle_ended(&[(inbox(&name), version.incarnation)]).await.unwrap();
            } else {
                assert!(!is_twice || next.leaving == [1], "{ranges:?} {fates}");
                members.push((old.0, next.version.unwrap()));
                cluster.stores[1].insert(given(&members[2], 1, &members[1])).await.unwrap();
                assert_eq!(count(&members[2..]).await, 0, "{ranges:?} {fates}");
            }
            assert_eq!(count(&members).await, 1, "{ranges:?} {fates}");
            cluster.check();
            assert_eq!(cluster.count_keys(KeyKind::Assigned), 0);
        }
    }
}

#[tokio::test]
async fn a_backup_can_tell_that_a_message_has_moved_to_another_range() {
    let cluster = Cluster::new();
    let sessions = cluster.sessions(&[1, 5], None).await;
    let earlier = cluster.stores[0].handovers().await;
    cluster.stores[1].insert(insert(b"left", receivers(&sessions[..1]))).await.unwrap();
    assert_eq!(cluster.stores[0].handovers().await, earlier);
    cluster.stores[1].insert(given(&sessions[0], 1, &sessions[1])).await.unwrap();
    assert_ne!(cluster.stores[0].handovers().await, earlier);
}

#[tokio::test(start_paused = true)]
async fn a_held_handover_reaches_the_new_queue_but_leaves_the_old_one_later() {
    let cluster = Cluster::new();
    let (store, sessions) = (&cluster.stores[1], cluster.sessions(&[1, 5], None).await);
    store.insert(insert(b"left", receivers(&sessions[..1]))).await.unwrap();
    let earlier = store.handovers().await;
    store.hold_handovers(Duration::from_secs(2));
    let mut handover = store.insert(given(&sessions[0], 1, &sessions[1]));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut handover).await.is_err());
    assert_eq!((cluster.queues(&sessions).await.concat().len(), store.handovers().await), (2, earlier));
    handover.await.unwrap();
    assert_eq!(cluster.queues(&sessions).await.concat().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_message_stays_in_its_old_queue_until_the_standby_regions_have_the_new_one() {
    let cluster = Cluster::new();
    let (store, sessions) = (&cluster.stores[1], cluster.sessions(&[1, 5], None).await);
    store.insert(insert(b"left", receivers(&sessions[..1]))).await.unwrap();
    let caught_up = Arc::new(tokio::sync::Notify::new());
    let standbys = Arc::clone(&caught_up);
    store.await_standbys_with(move || Box::pin(Arc::clone(&standbys).notified_owned()));
    let mut handover = store.insert(given(&sessions[0], 1, &sessions[1]));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut handover).await.is_err());
    assert_eq!(cluster.queues(&sessions).await.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1]);
    caught_up.notify_one();
    handover.await.unwrap();
    assert_eq!(cluster.queues(&sessions).await.iter().map(Vec::len).collect::<Vec<_>>(), [0, 1]);
}

#[tokio::test]
async fn a_connection_gives_messages_away_in_any_order_and_leaves_no_growing_record() {
    let cluster = Cluster::new();
    let [old, member] = <[Connected; 2]>::try_from(cluster.sessions(&[4, 6], None).await).unwrap();
    for _ in 0..6 {
        cluster.stores[1].insert(insert(b"given", vec![old.0.clone()])).await.unwrap();
    }
    // The choice for the first message is stored, and then the message is removed without being given away.
    cluster.fates.store(3, Ordering::Relaxed);
    assert_eq!(cluster.stores[0].insert(given(&old, 1, &member)).await, Err(InboxError::Unknown));
    let done = Commit { done: vec![1], ..Commit::default() };
    cluster.stores[1].commit(&inbox(old.0.client.as_str()), old.1, done).await.unwrap();
    for seq in [6, 2, 5, 3, 4] {
        assert_eq!(cluster.stores[1].insert(given(&old, seq, &member)).await, Ok(vec![InsertOutcome::Stored]));
    }
    assert_eq!(cluster.queues(&[old, member]).await.iter().map(Vec::len).collect::<Vec<_>>(), [0, 5]);
    assert_eq!((cluster.count_keys(KeyKind::Source), cluster.count_keys(KeyKind::Assigned)), (1, 0));
    cluster.check();
}

#[tokio::test]
async fn the_messages_of_an_ended_session_are_forgotten() {
    let cluster = Cluster::new();
    let store = &cluster.stores[1];
    let known = || store.ranges().all().iter().map(|range| range.sources().len()).sum::<usize>();
    let name = name_in(0, 0);
    let version = cluster.attach(1, attach(&name, 100)).await;
    let sessions = cluster.sessions(&[1, 5], None).await;
    store.insert(exactly_once(&name, version, b"1", &sessions)).await.unwrap();
    let mut forgetting = Forgetting::default();
    for _ in 0..3 {
        forgetting.round(store.ranges()).await.unwrap();
        assert_eq!(known(), 2);
    }
    store.attach(Attach { clean_start: true, node: run(1), ..attach(&name, 0) }).await.unwrap();
    forgetting.round(store.ranges()).await.unwrap();
    assert_eq!((known(), cluster.count_keys(KeyKind::Source)), (0, 0));
    assert_eq!(cluster.queues(&sessions).await, [[b"1"], [b"1"]]);
    cluster.check();
}

#[tokio::test]
async fn an_imported_session_gets_the_number_of_its_range() {
    let cluster = Cluster::new();
    let state = ImportedState {
        is_restored: false,
        has_empty_queue: false,
        pause: None,
        will_handling: crate::WillHandling::Schedule,
        owner: "ann".into(),
        expiry_secs: 100,
        limits: LIMITS,
        detached_at: None,
        next_seq: 1,
        sent_upto: 1,
        released: Vec::new(),
        inbound: Vec::new(),
        will: None,
    };
    for (number, range) in (0..).zip([3, 6]) {
        let name = name_in(range, 0);
        let (subscriptions, messages, state) = (Vec::new(), Vec::new(), Some(state.clone()));
        let session = ImportedSession {
            inbox: inbox(&name),
            source: 9,
            number,
            state,
            subscriptions,
            retained_due: Vec::new(),
            messages,
        };
        cluster.stores[1].import(session).await.unwrap();
        let attached = cluster.stores[1].attach(Attach { node: run(1), ..attach(&name, 100) }).await.unwrap();
        assert!(attached.session_present);
        assert_eq!(usize::from(attached.version.unwrap().incarnation as u8), range);
    }
    cluster.check();
}

#[tokio::test]
async fn eight_ranges_look_like_one() {
    let cluster = Cluster::new();
    let store = &cluster.stores[1];
    let mut names: Vec<String> = (0..40).map(|n| format!("device-{n}")).collect();
    names.sort_unstable();
    let mut numbers = Vec::new();
    for name in &names {
        let version = cluster.attach(1, attach(name, 100)).await;
        assert_eq!(usize::from(version.incarnation as u8), client_tag(name) as usize % RANGES);
        store.subscribe(&inbox(name), version, vec![(filter("a"), Default::default())]).await.unwrap();
        numbers.push(version.incarnation);
    }
    let tenant = TenantId::default();
    assert_eq!(cluster.stores.iter().map(|store| store.count_of(&tenant)).collect::<Vec<_>>(), [40, 40]);
    assert_eq!((store.stats().inboxes, store.stats().attached_here, store.holders()), (40, 40, vec![(run(1), 40)]));
    // The sum over all nodes counts each session once.
    assert_eq!((cluster.stores[0].stats().inboxes, cluster.stores[0].holders()), (0, vec![]));

    let (mut listed, mut after) = (Vec::new(), None);
    loop {
        let page = store.list(&tenant, after.as_ref(), 7);
        let Some(last) = page.last() else { break };
        after = Some(last.inbox.client.clone());
        listed.extend(page.into_iter().map(|session| session.inbox.client.to_string()));
    }
    assert_eq!(listed, names);

    let (mut subscribed, mut after) = (Vec::new(), None);
    loop {
        let page = store.subscriptions(after, 3).await.unwrap();
        subscribed.extend(page.subscriptions.into_iter().map(|(_, incarnation, ..)| incarnation));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    subscribed.sort_unstable();
    numbers.sort_unstable();
    assert_eq!(subscribed, numbers);
    assert!(numbers.windows(2).all(|pair| pair[0] != pair[1]), "two sessions have the same number");

    assert_eq!(cluster.stores[0].detach_node(run(1)).await, Ok(0), "this node leads nothing");
    assert_eq!(store.detach_node(run(1)).await, Ok(40));
    assert_eq!(store.holders(), []);
    cluster.check();
}
