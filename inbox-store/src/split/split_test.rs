//! Tests of sessions that move from a single range to eight new ones, while their clients use them, and while nodes
//! die.

use crate::command::{self, Change, Copies, Step, client_tag};
use crate::range::{Pass, SessionRange};
use crate::schema::KeyKind;
use crate::schema::lossless::Lossless;
use crate::store::store_test::{eventually, filter, payloads, settle, with_will};
use crate::store::{Division, InboxStore, RANGES, RangeParts};
use crate::testing::{START, attach, client, inbox, insert, message, to};
use crate::{InboxConfig, InboxCoproc, InboxHandle, RangeChoice};
use async_trait::async_trait;
use base_kv_api::testing::{MemGroup, MemReplica};
use base_kv_api::{Answerer, KvError, KvRead, MutateError, MutateFuture, RangeClient, RangeId, Visit};
use base_types::{Clock, Incarnation, ManualClock, Message, NodeId, NodeRun, PacketId, QoS};
use bytes::Bytes;
use futures_util::FutureExt;
use inbox_api::{
    Attach, Commit, Detach, InboxError, InboxReceiver, Insert, InsertOutcome, Origin, SessionVersion, WillFate,
};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

const NODES: usize = 2;
/// Number of the new ranges, and one that no ranges have.
const CREATION: u64 = 0x100;
const UNUSED: u64 = 0x200;

/// Cluster of two nodes with a single range that has the sessions, and eight new ones. The first node leads all of
/// them.
struct Cluster {
    /// The single range, and the new ones.
    groups: Vec<MemGroup>,
    /// States of the ranges on each node.
    handles: Vec<Vec<InboxHandle>>,
    stores: Vec<Arc<InboxStore>>,
    /// Number of commands that the first node sends before it dies.
    life: Arc<AtomicI64>,
    /// Whether the next command of the first node gets lost.
    loses_next: Arc<AtomicBool>,
    /// Time that the first node waits for each reply.
    latency_millis: Arc<AtomicU64>,
    /// Ids of the ranges, as the first node knows them.
    ids: Vec<Arc<Mutex<Option<RangeId>>>>,
}

/// Access of the first node to a range.
struct Mortal {
    replica: MemReplica,
    life: Arc<AtomicI64>,
    loses_next: Arc<AtomicBool>,
    latency_millis: Arc<AtomicU64>,
    id: Arc<Mutex<Option<RangeId>>>,
}

#[async_trait]
impl RangeClient for Mortal {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        if self.life.fetch_sub(1, Ordering::Relaxed) <= 0 {
            return Box::pin(std::future::ready(Err(MutateError::Stopped { cause: "the node is dead".into() })));
        }
        if self.loses_next.swap(false, Ordering::Relaxed) {
            return Box::pin(std::future::ready(Err(MutateError::Unknown)));
        }
        let reply = self.replica.mutate(command);
        match self.latency_millis.load(Ordering::Relaxed) {
            0 => reply,
            millis => Box::pin(tokio::time::sleep(Duration::from_millis(millis)).then(|()| reply)),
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
        *self.id.lock()
    }

    fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        self.replica.answer_with(answerer);
    }
}

fn run(node: usize) -> NodeRun {
    NodeRun { node: NodeId(node as u64 + 1), incarnation: Incarnation(5) }
}

/// Returns a client id whose session moves to this new range.
fn name_in(range: usize) -> String {
    (0..).map(|number| format!("c{number}")).find(|name| client_tag(name) as usize % RANGES == range).unwrap()
}

impl Cluster {
    fn new() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::new(START));
        let (life, loses_next, latency_millis) = (Arc::new(AtomicI64::new(i64::MAX)), Arc::default(), Arc::default());
        let (mut groups, mut handles) = (Vec::new(), vec![Vec::new(); NODES]);
        for _ in 0..=RANGES {
            let replicas = (0..NODES).map(|node| InboxCoproc::new(InboxConfig::new(run(node).node)));
            let (coprocs, of_nodes): (Vec<_>, Vec<_>) = replicas.unzip();
            groups.push(MemGroup::new(coprocs, clock.clone()).unwrap());
            handles.iter_mut().zip(of_nodes).for_each(|(handles, handle)| handles.push(handle));
        }
        let ids: Vec<Arc<Mutex<Option<RangeId>>>> = groups.iter().map(|_| Arc::default()).collect();
        let start = |(node, handles): (usize, &Vec<InboxHandle>)| {
            let part = |(range, (group, handle)): (usize, (&MemGroup, &InboxHandle))| -> RangeParts {
                let (life, loses_next) = (Arc::clone(&life), Arc::clone(&loses_next));
                let latency_millis = Arc::clone(&latency_millis);
                let mortal = Arc::new(Mortal {
                    replica: group.on(node),
                    life,
                    loses_next,
                    latency_millis,
                    id: Arc::clone(&ids[range]),
                });
                let client: Arc<dyn RangeClient> = if node == 0 { mortal } else { Arc::new(group.on(node)) };
                (client, handle.clone())
            };
            let mut parts = groups.iter().zip(handles).enumerate().map(part);
            let single = parts.next().unwrap();
            let store = InboxStore::undecided(single, parts, &clock);
            store.divide(Division::Whole);
            store.expect_spreading();
            store
        };
        let stores = handles.iter().enumerate().map(start).collect();
        Self { groups, handles, stores, life, loses_next, latency_millis, ids }
    }

    async fn attach(&self, node: usize, attach: Attach) -> SessionVersion {
        self.stores[node].attach(Attach { node: run(node), ..attach }).await.unwrap().version.unwrap()
    }

    async fn queue(&self, node: usize, name: &str, version: SessionVersion) -> Vec<Vec<u8>> {
        let (mut queue, mut from) = (Vec::new(), 1);
        loop {
            let page = self.stores[node].fetch(&inbox(name), version, from, 1000, 1 << 20).await.unwrap();
            let Some(last) = page.last() else { return queue };
            from = last.seq + 1;
            queue.extend(payloads(&page));
        }
    }

    /// Lets a node choose the new ranges, and all nodes use them.
    async fn choose(&self, node: usize) -> Result<(), InboxError> {
        self.stores.iter().for_each(|store| store.use_chosen_ranges(CREATION));
        let attempt = self.stores[node].choose_ranges(CREATION).await?;
        self.stores[node].close_new_ranges(attempt, CREATION).await
    }

    async fn spread(&self, node: usize) -> Result<(), InboxError> {
        self.stores[node].spread_sessions(UNUSED, async {}, std::future::pending()).await
    }

    fn new_ranges(&self) -> &[Arc<SessionRange>] {
        self.stores[0].spread.as_ref().unwrap().ranges.all()
    }

    async fn until_spread(&self, node: usize) {
        let spread = async {
            while !self.stores[node].has_moved() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        spread.await;
    }

    /// Returns the number of keys of a kind in the new ranges.
    fn count_keys(&self, kind: KeyKind) -> usize {
        let (mut count, keys) = (0, kind.all());
        for group in &self.groups[1..] {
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
                assert_eq!(rebuilt.digest(), state.digest(), "range {range} on node {node} differs from its keys");
            }
        }
    }
}

/// Message of a client to some sessions.
fn from(publisher: &str, payload: &[u8], receivers: &[InboxReceiver]) -> Insert {
    let message = Arc::new(Message { publisher: Some(client(publisher)), ..message(payload) });
    Insert { message, ..insert(payload, receivers.to_vec()) }
}

const ID: PacketId = PacketId::new(9).unwrap();

fn exactly_once(name: &str, version: SessionVersion, receivers: &[InboxReceiver]) -> Insert {
    let origin =
        Origin::Inbound { inbox: inbox(name), version, packet_id: ID, has_other_receivers: false, members: None };
    Insert { origin, ..from(name, b"once", receivers) }
}

/// Gives sessions to the new ranges, and checks that each of them goes on as if nothing had happened. The first node
/// dies after `life` commands. Returns how many commands it has left.
async fn move_all(life: i64) -> i64 {
    let cluster = Cluster::new();
    let names: Vec<String> = (0..RANGES).map(name_in).collect();
    let mut sessions = Vec::new();
    for name in &names {
        let version = cluster.attach(1, with_will(attach(name, 100), 0)).await;
        let subscribed = vec![(filter("a/b"), Default::default()), (filter("$share/g/t"), Default::default())];
        cluster.stores[1].subscribe(&inbox(name), version, subscribed).await.unwrap();
        sessions.push((to(name, version.incarnation), version));
    }
    let receivers: Vec<_> = sessions.iter().map(|(receiver, _)| receiver.clone()).collect();
    let store = &cluster.stores[1];
    for payload in [b"1", b"2", b"3"] {
        store.insert(from("p", payload, &receivers)).await.unwrap();
    }
    store.insert(from("p", b"alone", &receivers[..1])).await.unwrap();
    store.insert(exactly_once(&names[0], sessions[0].1, &receivers)).await.unwrap();
    // The first message is done, and of the second one only PUBCOMP is missing.
    let progress = Commit { done: vec![1], received: vec![2], sent_upto: Some(4), ..Commit::default() };
    store.commit(&inbox(&names[3]), sessions[3].1, progress).await.unwrap();
    // One session has ended, and its messages wait for other members of its group. The will of another one waits too.
    let ended = Attach { clean_start: true, node: run(1), ..attach(&names[4], 0) };
    store.attach(ended).await.unwrap();
    let detach = Detach { inbox: inbox(&names[5]), version: sessions[5].1, expiry_secs: None, will: WillFate::Publish };
    store.detach(detach).await.unwrap();

    cluster.life.store(life, Ordering::Relaxed);
    let moved = async { cluster.choose(0).await.and(cluster.spread(0).await) }.await;
    let left = cluster.life.swap(i64::MAX, Ordering::Relaxed);
    assert!(moved.is_ok() || left < 0, "{life}: {moved:?}");
    cluster.groups.iter().for_each(|group| group.lead(Some(1)));
    if moved.is_err() {
        // The sessions may have been given away with the last command of the first node.
        drop(store.give_up_move(UNUSED).await);
        drop(cluster.choose(1).await.and(cluster.spread(1).await));
    }
    cluster.until_spread(1).await;

    let (number, queue) = (store.number_of(&inbox(&names[3])), cluster.queue(1, &names[3], sessions[3].1).await);
    assert_eq!((number, queue), (11, vec![b"3".to_vec(), b"once".to_vec()]), "{life}");
    for at in [0, 1, 2, 6, 7] {
        let mut want = vec![b"1".to_vec(), b"2".to_vec(), b"3".to_vec()];
        want.extend((at == 0).then(|| b"alone".to_vec()));
        want.push(b"once".to_vec());
        assert_eq!(cluster.queue(1, &names[at], sessions[at].1).await, want, "{life}: session {at}");
    }
    // The client sends its QoS 2 message again.
    let again = store.insert(exactly_once(&names[0], sessions[0].1, &receivers)).await.unwrap();
    assert!(again.iter().all(|outcome| *outcome == InsertOutcome::Repeated), "{life}: {again:?}");
    let attached = store.attach(Attach { node: run(1), ..attach(&names[3], 100) }).await.unwrap();
    let (old, version) = (sessions[3].1, attached.version.unwrap());
    assert!(version.incarnation == old.incarnation && version > old, "{life}: {old:?}, {version:?}");
    assert_eq!((attached.session_present, attached.released), (true, vec![2]));
    assert_eq!((attached.subscriptions.len(), attached.sent_upto), (2, 4));
    let left_behind = store.left_behind(&inbox(&names[4]), sessions[4].1.incarnation, 0).await.unwrap();
    assert_eq!(payloads(&left_behind.entries).len(), 4, "{life}");
    // The wills of the ended session and of the disconnected one, and later that of the connection that was taken over.
    assert_eq!(store.stats().wills, 3, "{life}");
    // A new session gets another number than all that have moved.
    let new = cluster.attach(1, attach("new", 100)).await;
    assert!(sessions.iter().all(|(_, version)| version.incarnation < new.incarnation));

    // When all queues are empty, no shared message is left.
    for (at, name) in names.iter().enumerate().filter(|(at, _)| ![4, 5].contains(at)) {
        let version = if at == 3 { version } else { sessions[at].1 };
        store.commit(&inbox(name), version, Commit { done: (1..=5).collect(), ..Commit::default() }).await.unwrap();
    }
    let clean = Attach { clean_start: true, node: run(1), ..attach(&names[5], 0) };
    store.attach(clean).await.unwrap();
    let ended = [4, 5].map(|at| (inbox(&names[at]), sessions[at].1.incarnation));
    store.settle_ended(&ended).await.unwrap();
    let count = || [KeyKind::Body, KeyKind::BodyRefs, KeyKind::Entry].map(|kind| cluster.count_keys(kind));
    eventually(|| (count() == [0; 3]).then_some(())).await;
    cluster.check();
    left
}

#[tokio::test]
async fn each_session_goes_on_in_its_new_range_whenever_the_node_dies_that_moves_it() {
    const ENOUGH: i64 = 1 << 20;
    let commands = ENOUGH - move_all(ENOUGH).await;
    assert!(commands > 20, "{commands}");
    for life in 0..commands {
        move_all(life).await;
    }
}

#[tokio::test]
async fn a_will_that_some_sessions_have_before_the_move_reaches_only_the_others_after_it() {
    let cluster = Cluster::new();
    let mut sessions = Vec::new();
    for name in (0..crate::range::USUAL_RECEIVERS + 50).map(|number| format!("s{number}")) {
        let version = cluster.attach(1, attach(&name, 100)).await;
        sessions.push((to(&name, version.incarnation), version));
    }
    let version = cluster.attach(1, with_will(attach("host", 100), 0)).await;
    let detach = Detach { inbox: inbox("host"), version, expiry_secs: None, will: WillFate::Publish };
    cluster.stores[1].detach(detach).await.unwrap();
    let receivers: Vec<_> = sessions.iter().map(|(receiver, _)| receiver.clone()).collect();
    let will = Insert {
        origin: Origin::Will { inbox: inbox("host"), version, members: None },
        ..from("host", b"will", &receivers)
    };
    cluster.life.store(1, Ordering::Relaxed);
    assert!(cluster.stores[0].insert(will.clone()).await.is_err());
    cluster.life.store(i64::MAX, Ordering::Relaxed);

    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    cluster.until_spread(1).await;
    cluster.stores[1].insert(will).await.unwrap();
    for (receiver, version) in &sessions {
        assert_eq!(cluster.queue(1, receiver.client.as_str(), *version).await, [b"will"], "{receiver:?}");
    }
    assert_eq!(cluster.stores[0].stats().wills, 0);
    cluster.check();
}

/// Publishes numbered messages through a node while the sessions move, and afterwards, several at a time. Returns their
/// number. On a slow machine, waits until the sessions have moved: they can't if they change all the time.
async fn publish(store: Arc<InboxStore>, publisher: String, receivers: Vec<InboxReceiver>) -> usize {
    let (mut count, mut after) = (0_usize, 0);
    while after < 20 {
        if count > 1000 {
            let _ = store.place.divisions().wait_for(|division| *division == Some(Division::Spread)).await;
        }
        after += usize::from(store.is_spread());
        let next = (count..count + 5).map(|number| {
            let payload = format!("{publisher} {number}");
            store.insert(from(&publisher, payload.as_bytes(), &receivers))
        });
        let sent: Vec<_> = next.collect();
        count += sent.len();
        for answer in sent {
            let outcomes = answer.await.unwrap();
            assert_eq!(outcomes, vec![InsertOutcome::Stored; receivers.len()]);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn all_messages_arrive_once_and_in_order_while_the_sessions_move() {
    let cluster = Cluster::new();
    let mut sessions = Vec::new();
    for name in (0..RANGES).map(name_in) {
        let limits = inbox_api::QueueLimits { messages: 1 << 20, bytes: 1 << 40, ..attach(&name, 100).limits };
        let version = cluster.attach(sessions.len() % NODES, Attach { limits, ..attach(&name, 100) }).await;
        sessions.push((to(&name, version.incarnation), version));
    }
    let receivers: Vec<_> = sessions.iter().map(|(receiver, _)| receiver.clone()).collect();
    let publishing = |number: usize| {
        // Some publishers send to all sessions, and others to a few ones.
        let receivers = receivers[number..].to_vec();
        let publisher = format!("p{number}");
        (publisher.clone(), tokio::spawn(publish(Arc::clone(&cluster.stores[number % NODES]), publisher, receivers)))
    };
    let publishers: Vec<_> = (0..6).map(publishing).collect();
    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    let mut counts = Vec::new();
    for (publisher, publishing) in publishers {
        counts.push((publisher, publishing.await.unwrap()));
    }
    for (at, (receiver, version)) in sessions.iter().enumerate() {
        let queue = cluster.queue(at % NODES, receiver.client.as_str(), *version).await;
        for (publisher, count) in counts.iter().take(at + 1) {
            let start = format!("{publisher} ");
            let got: Vec<_> = queue.iter().filter(|payload| payload.starts_with(start.as_bytes())).cloned().collect();
            let want: Vec<_> = (0..*count).map(|number| format!("{publisher} {number}").into_bytes()).collect();
            assert!(got == want, "session {at}: {} of {} messages of {publisher}", got.len(), want.len());
        }
    }
    cluster.check();
}

#[tokio::test]
async fn messages_keep_their_order_although_the_sessions_stay_after_all() {
    let cluster = Cluster::new();
    let version = cluster.attach(1, attach("c", 100)).await;
    let receivers = [to("c", version.incarnation)];
    let (store, leader) = (&cluster.stores[1], &cluster.stores[0]);
    cluster.choose(0).await.unwrap();
    let single = leader.whole.only().unwrap();
    let attempt = single.next_attempt(0, Step::Begin, CREATION).await.unwrap();
    settle().await;
    let first = store.insert(from("p", b"1", &receivers));
    single.step(attempt, Step::Freeze, 0).await.unwrap();
    // This node has not heard of the next attempt when it sends these messages.
    cluster.groups[0].hold(1);
    let late: Vec<_> = [b"2", b"3"].map(|payload| store.insert(from("p", payload, &receivers))).into();
    let progress = Commit { sent_upto: Some(2), ..Commit::default() };
    let committed = store.commit(&inbox("c"), version, progress);
    assert_eq!(leader.give_up_move(UNUSED).await, Ok(true));
    let later = store.insert(from("p", b"4", &receivers));
    cluster.groups[0].release(1);
    for answer in [first].into_iter().chain(late).chain([later]) {
        assert_eq!(answer.await, Ok(vec![InsertOutcome::Stored]));
    }
    committed.await.unwrap();
    assert_eq!(cluster.queue(1, "c", version).await, [b"1", b"2", b"3", b"4"]);
    cluster.check();
}

#[tokio::test]
async fn a_node_serves_the_clients_of_a_new_range_whose_replica_it_lost_before_the_sessions_arrived() {
    let cluster = Cluster::new();
    cluster.choose(0).await.unwrap();
    cluster.groups[1].set_remote(1, true);
    cluster.spread(0).await.unwrap();
    cluster.until_spread(1).await;
    let without_session = Attach { node: run(1), ..attach(&name_in(0), 0) };
    assert_eq!(cluster.stores[1].attach(without_session).await.map(|attached| attached.version), Ok(None));
}

#[tokio::test]
async fn a_recovered_single_range_learns_again_that_its_sessions_have_moved() {
    let cluster = Cluster::new();
    let leader = &cluster.stores[0];
    // The new ranges serve, but the single range knows nothing of that any more.
    for range in cluster.new_ranges() {
        assert_eq!(range.fill(7, CREATION).await, Ok(false));
        range.step(7, Step::Seal, 0).await.unwrap();
        range.step(7, Step::Serve, CREATION).await.unwrap();
    }
    while leader.newly_chosen_ranges().await != Some(CREATION) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    leader.use_chosen_ranges(CREATION);
    cluster.until_spread(0).await;
    let single = leader.whole.only().unwrap();
    let is_given = || single.follow_spreading().borrow().is_some_and(|spreading| spreading.stage.is_given());
    settle().await;
    assert!(!is_given(), "this node has no replica of the single range, so it may be joining another cluster");
    *cluster.ids[0].lock() = Some(RangeId { id: 0, lineage: 1, epoch: 1 });
    // This makes the node look at its ranges again.
    leader.use_chosen_ranges(CREATION);
    eventually(|| is_given().then_some(())).await;
    assert_eq!(single.has_given().await, Ok(true));
}

#[tokio::test]
async fn clients_that_return_after_a_recovery_and_the_move_lose_no_message_to_an_old_packet_id() {
    let cluster = Cluster::new();
    let (store, publisher, subscriber) = (&cluster.stores[0], name_in(0), name_in(1));
    let connecting = |name: &str, since| Attach { node: run(0), since, ..attach(name, 100) };
    let receiving = cluster.attach(0, connecting(&subscriber, START.0)).await;
    let receivers = [InboxReceiver { qos: QoS::ExactlyOnce, ..to(&subscriber, receiving.incarnation) }];
    let version = cluster.attach(0, connecting(&publisher, START.0)).await;
    let pulse = |version| {
        let message = Arc::new(Message { qos: QoS::ExactlyOnce, ..message(b"pulse") });
        Insert { message, ..exactly_once(&publisher, version, &receivers) }
    };
    store.insert(pulse(version)).await.unwrap();
    let commit = Commit { sent_upto: Some(100), ..Commit::default() };
    store.commit(&inbox(&subscriber), receiving, commit).await.unwrap();

    let recovered = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(START.plus_secs(1), 0, 1);
    let later = recovered.recovered_at().unwrap().0 + 1;
    *cluster.ids[0].lock() = Some(recovered);
    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    cluster.until_spread(0).await;

    let version = cluster.attach(0, connecting(&publisher, later)).await;
    assert_eq!(store.insert(pulse(version)).await, Ok(vec![InsertOutcome::Stored]));
    let attached = store.attach(connecting(&subscriber, later)).await.unwrap();
    let queue = store.fetch(&inbox(&subscriber), attached.version.unwrap(), 1, 10, 1 << 20).await.unwrap();
    assert!(attached.unfreed.contains(&queue[1].seq), "{:?} lacks {}", attached.unfreed, queue[1].seq);
}

#[tokio::test]
async fn the_new_ranges_inherit_no_loss_from_a_lossless_recovery_that_follows_a_lossy_one() {
    let cluster = Cluster::new();
    let (store, name) = (&cluster.stores[0], name_in(0));
    let connecting = |since| Attach { node: run(0), since, ..attach(&name, 100) };
    let period = Lossless { after: START.plus_secs(1), upto: START.plus_secs(2) };
    let lossy = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(period.after, 0, 1);
    *cluster.ids[0].lock() = Some(lossy);
    cluster.attach(0, connecting(period.after.0 + 1)).await;

    store.whole.only().unwrap().range.mutate(command::lossless(period)).await.unwrap();
    *cluster.ids[0].lock() = Some(lossy.recovered_without_loss(period.upto, 0, 1));
    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    cluster.until_spread(0).await;

    let attached = store.attach(connecting(period.upto.0 + 1)).await.unwrap();
    assert!(attached.session_present && attached.unfreed.is_empty(), "{:?}", attached.unfreed);
}

#[tokio::test]
async fn a_promotion_takes_the_sessions_back_to_the_single_range_although_a_replica_replays_the_handover() {
    let cluster = Cluster::new();
    let (name, single) = (name_in(3), base_region::Division::Single);
    let receivers = [to(&name, cluster.attach(1, attach(&name, 100)).await.incarnation)];
    cluster.stores[1].insert(from("p", b"before", &receivers)).await.unwrap();
    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    cluster.until_spread(1).await;

    // The second node has entered the new term, and its replica has not applied the end of the move yet.
    let (source, other) = (&cluster.stores[0], &cluster.stores[1]);
    source.follow_promotion(true, Some(CREATION));
    other.follow_promotion(true, Some(CREATION));
    settle().await;
    other.enter_term(single);
    for group in &cluster.groups[1..] {
        // The replica is archived, and no other node has one to use instead.
        group.remove(1);
        group.set_remote(1, false);
    }
    other.follow_promotion(false, Some(CREATION));
    settle().await;
    assert!(!other.is_spread() && !other.is_division_outdated());

    for _ in 0..2 {
        source.take_over(0, single, UNUSED, 600).await.unwrap();
    }
    other.insert(from("p", b"after", &receivers)).await.unwrap();
    let version = cluster.attach(1, attach(&name, 100)).await;
    assert_eq!(cluster.queue(1, &name, version).await, [b"before".to_vec(), b"after".to_vec()]);
}

#[tokio::test]
async fn a_backup_can_read_a_new_range_before_its_node_uses_it() {
    let (cluster, mut read) = (Cluster::new(), Vec::new());
    let taken = cluster.stores[0].snapshot(RangeChoice::Numbered(&[9]), &mut |sessions| {
        read = sessions.ranges();
        Ok(())
    });
    taken.unwrap();
    assert_eq!(read, [1]);
}

#[tokio::test]
async fn a_serving_range_of_another_cluster_does_not_end_the_move() {
    let cluster = Cluster::new();
    *cluster.ids[0].lock() = Some(RangeId { id: 0, lineage: 1 << 32, epoch: 1 });
    *cluster.ids[1].lock() = Some(RangeId { id: 8, lineage: 2 << 32, epoch: 1 });
    let (store, foreign) = (&cluster.stores[0], &cluster.new_ranges()[0]);
    foreign.fill(1, CREATION).await.unwrap();
    foreign.step(1, Step::Seal, 0).await.unwrap();
    foreign.step(1, Step::Serve, CREATION).await.unwrap();
    assert!(foreign.serving().is_some());
    // This makes the node look at its ranges again.
    store.use_chosen_ranges(UNUSED);
    settle().await;
    assert_eq!(store.newly_chosen_ranges().await, None);
}

#[tokio::test]
async fn a_will_that_was_queued_before_the_move_is_not_queued_again() {
    let cluster = Cluster::new();
    let (watcher, dead) = (name_in(0), name_in(1));
    let watching = cluster.attach(1, attach(&watcher, 100)).await;
    let version = cluster.attach(1, with_will(attach(&dead, 100), 0)).await;
    let store = &cluster.stores[1];
    let detach = Detach { inbox: inbox(&dead), version, expiry_secs: None, will: WillFate::Publish };
    store.detach(detach).await.unwrap();
    let origin = Origin::Will { inbox: inbox(&dead), version, members: None };
    let will = Insert { origin, ..from(&dead, b"will", &[to(&watcher, watching.incarnation)]) };
    assert_eq!(store.insert(will.clone()).await, Ok(vec![InsertOutcome::Stored]));
    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    cluster.until_spread(1).await;
    // The node did not get the first answer.
    assert_eq!(store.insert(will).await, Ok(vec![InsertOutcome::Repeated]));
    assert_eq!(cluster.queue(1, &watcher, watching).await, [b"will"]);
}

#[tokio::test]
async fn a_deposed_leader_can_neither_choose_other_ranges_nor_give_the_chosen_ones_up() {
    let cluster = Cluster::new();
    cluster.choose(0).await.unwrap();
    let single = cluster.stores[0].whole.only().unwrap();
    for step in [Step::Choose, Step::GiveUp, Step::Begin] {
        assert_eq!(single.next_attempt(0, step, UNUSED).await, Err(InboxError::Fenced), "{step:?}");
    }
    assert_eq!(single.step(0, Step::Confirm, UNUSED).await, Err(InboxError::Fenced));
    assert_eq!(cluster.new_ranges()[0].step(1, Step::Serve, UNUSED).await, Err(InboxError::Fenced));
}

#[tokio::test]
async fn a_node_sends_nothing_to_new_ranges_until_it_has_discarded_those_of_other_attempts() {
    let cluster = Cluster::new();
    cluster.choose(0).await.unwrap();
    cluster.stores[1].use_chosen_ranges(UNUSED);
    cluster.spread(0).await.unwrap();
    cluster.until_spread(0).await;
    settle().await;
    assert!(!cluster.stores[1].is_spread());
    assert_eq!(cluster.stores[1].newly_chosen_ranges().await, Some(CREATION));
    cluster.stores[1].use_chosen_ranges(CREATION);
    cluster.until_spread(1).await;
}

#[tokio::test]
async fn copies_that_follow_a_lost_one_are_sent_again_in_order() {
    let cluster = Cluster::new();
    let (range, key) = (&cluster.new_ranges()[0], Bytes::from_static(&[KeyKind::Record as u8]));
    let put = |value: u8| Change::Put { key: key.clone(), value: vec![value].into() };
    let copies = [1, 2, 3].map(|value| Copies { changes: vec![put(value)], ..Copies::default() });
    range.fill(7, CREATION).await.unwrap();
    cluster.loses_next.store(true, Ordering::Relaxed);
    range.copy(7, 0, &copies.each_ref()).await.unwrap();
    assert_eq!(cluster.groups[1].space(1).get(&key).unwrap().unwrap(), [3][..]);
    assert_eq!(range.spreading().unwrap().progress, 3);
}

#[tokio::test]
async fn a_range_that_was_recovered_with_half_of_its_copies_serves_and_has_no_sessions() {
    let cluster = Cluster::new();
    let (name, range) = (name_in(0), &cluster.new_ranges()[0]);
    cluster.attach(1, attach(&name, 100)).await;
    let (copied, _) = cluster.stores[0].whole.only().unwrap().read_keys(Pass::Store, &[], 0).unwrap();
    let copies = Copies { changes: copied.into_iter().map(|it| it.change).collect(), ..Copies::default() };
    range.fill(7, CREATION).await.unwrap();
    range.copy(7, 0, &[&copies]).await.unwrap();
    assert_eq!(cluster.count_keys(KeyKind::Inbox), 1);
    range.step(7, Step::Serve, CREATION).await.unwrap();
    assert!(!range.is_closed());
    assert_eq!(cluster.count_keys(KeyKind::Inbox), 0);
    cluster.check();
}

#[tokio::test]
async fn only_a_range_that_serves_without_a_seal_has_lost_its_copies() {
    let cluster = Cluster::new();
    let ranges = &cluster.new_ranges()[..2];
    for range in ranges {
        range.fill(7, CREATION).await.unwrap();
    }
    ranges[0].step(7, Step::Seal, 0).await.unwrap();
    let (given, store) = (ranges[0].spreading().unwrap(), &cluster.stores[0]);
    assert_eq!([store.replica_lacks_copies(8), store.replica_lacks_copies(9)], [false, true]);
    for range in ranges.iter().chain(ranges) {
        range.serve(given).await;
    }
    assert_eq!([store.has_lost_copies(8).await, store.has_lost_copies(9).await], [Ok(false), Ok(true)]);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_a_stream_waits_longer_for_a_range_than_a_list_does() {
    let cluster = Cluster::new();
    cluster.groups[0].hold(1);
    cluster.stores[0].streams().define(&crate::streams::streams_test::stream()).await.unwrap();
    let streams = cluster.stores[1].streams();
    assert_eq!(streams.catalog_for_change().await.silent.len(), 1, "the wait is bounded");
    let release = async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        cluster.groups[0].release(1);
    };
    let (list, change, ()) = tokio::join!(streams.catalog(None, true), streams.catalog_for_change(), release);
    assert_eq!((list.silent.len(), change.silent.len(), change.streams.len()), (1, 0, 1));
}

#[tokio::test]
async fn partitions_move_with_their_messages_and_groups() {
    use crate::streams::streams_test::{advance, join, stream, take, write};
    let cluster = Cluster::new();
    let (store, streams) = (&cluster.stores[1], cluster.stores[1].streams());
    streams.define(&stream()).await.unwrap();
    join(streams, 1).await;
    for partition in 0..8 {
        write(store, partition, b"read").await;
        advance(streams, 1, take(streams, 1, partition).await.1, false).await;
        write(store, partition, b"before").await;
    }
    cluster.choose(0).await.unwrap();
    cluster.spread(0).await.unwrap();
    cluster.until_spread(1).await;
    for partition in 0..8 {
        write(store, partition, b"after").await;
        assert_eq!(take(streams, 1, partition).await.0, [&b"before"[..], b"after"]);
    }
    assert!(cluster.new_ranges().iter().all(|range| range.shared().state.lock().stats().stream_messages == 3));

    // One range may have most of the stream, and loses nothing until the whole stream is full.
    for (written, kept) in [(50, 50_000..64_000), (30, 56_000..64_001)] {
        for _ in 0..written {
            write(store, 0, &[0; 960]).await;
        }
        cluster.stores[0].streams().trim(&crate::Catalog::default()).await.unwrap();
        let view = streams.catalog(None, true).await.streams.into_values().next().unwrap();
        assert!(kept.contains(&view.bytes), "{view:?}");
    }
    cluster.check();
}

#[tokio::test(start_paused = true)]
async fn a_move_shows_99_percent_only_near_its_end() {
    // First the sessions take most of the time, and then a queue that grows while it is copied.
    for (sessions, queued, written) in [(100, 0, 0), (1, 300, 1)] {
        let cluster = Cluster::new();
        let (store, mut receivers) = (&cluster.stores[1], Vec::new());
        for name in (0..sessions).map(|number| format!("c{number}")) {
            let limits = inbox_api::QueueLimits { messages: 1 << 20, bytes: 1 << 40, ..attach(&name, 100).limits };
            receivers = vec![to(&name, cluster.attach(1, Attach { limits, ..attach(&name, 100) }).await.incarnation)];
        }
        let write = async |count| {
            for _ in 0..count {
                store.insert(insert(&[0; 100], receivers.clone())).await.unwrap();
            }
        };
        write(queued).await;
        cluster.choose(0).await.unwrap();
        cluster.latency_millis.store(1000, Ordering::Relaxed);
        let mut shown = Vec::new();
        let watch = async {
            loop {
                shown.extend(store.spreading_percent());
                if store.whole.only().is_some_and(|it| !it.is_closed()) {
                    write(written).await;
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        };
        tokio::select! {
            moved = cluster.spread(0) => moved.unwrap(),
            () = watch => {}
        }
        let at_99 = shown.iter().filter(|percent| **percent == 99).count();
        assert!(shown.is_sorted() && 5 * at_99 < shown.len(), "{shown:?}");
    }
}
