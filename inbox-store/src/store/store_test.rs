//! Tests of persistent sessions on a single node, over a Raft group that is simulated in memory.

use crate::testing::{NODE, RUN, START, attach, inbox, insert, message, to, will};
use crate::{InboxConfig, InboxCoproc, InboxStore};
use async_trait::async_trait;
use base_kv_api::testing::MemRange;
use base_kv_api::{KvError, KvRead, MutateError, MutateFuture, RangeClient, RangeId};
use base_types::{
    Chain, ClientKey, Clock, Incarnation, ManualClock, NodeRun, PacketId, SubscriptionFilter, SubscriptionOptions,
    TenantId,
};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{
    Adopts, Attach, AttachError, Commit, Detach, DropCause, Entry, FullPolicy, InboxError, InboxListener, Insert,
    InsertOutcome, Origin, PendingWill, SessionVersion, WillFate,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TestAnswer {
    Queued(ClientKey, SessionVersion),
    Will(ClientKey, SessionVersion),
    Ended(ClientKey, u64, Vec<SubscriptionFilter>),
    EndedWithQueue(u64),
    Fenced(ClientKey, SessionVersion),
    Interrupted(ClientKey, SessionVersion),
}

#[derive(Default)]
pub(super) struct Listener(pub(super) Mutex<Vec<TestAnswer>>);

impl InboxListener for Listener {
    fn queued(&self, inbox: &ClientKey, version: SessionVersion) {
        self.0.lock().push(TestAnswer::Queued(inbox.clone(), version));
    }

    fn will_due(&self, inbox: &ClientKey, version: SessionVersion, will: PendingWill) {
        assert_eq!(&will.message.payload[..], b"will");
        assert_eq!(will.owner, "ann", "the will belongs to the user who attached");
        self.0.lock().push(TestAnswer::Will(inbox.clone(), version));
    }

    fn ended(&self, inbox: &ClientKey, incarnation: u64, subscriptions: Vec<SubscriptionFilter>) {
        self.0.lock().push(TestAnswer::Ended(inbox.clone(), incarnation, subscriptions));
    }

    fn ended_with_queue(&self, _: &ClientKey, incarnation: u64) {
        self.0.lock().push(TestAnswer::EndedWithQueue(incarnation));
    }

    fn fenced(&self, inbox: &ClientKey, version: SessionVersion) {
        self.0.lock().push(TestAnswer::Fenced(inbox.clone(), version));
    }

    fn interrupted(&self, inbox: &ClientKey, version: SessionVersion) {
        self.0.lock().push(TestAnswer::Interrupted(inbox.clone(), version));
    }
}

pub(crate) struct Node {
    range: MemRange,
    pub(crate) store: Arc<InboxStore>,
    clock: Arc<ManualClock>,
    listener: Arc<Listener>,
}

impl Node {
    pub(crate) fn new() -> Self {
        Self::with(InboxConfig::new(NODE))
    }

    fn with(config: InboxConfig) -> Self {
        let clock = Arc::new(ManualClock::new(START));
        let (coproc, handle) = InboxCoproc::new(config);
        let range = MemRange::new(coproc, clock.clone()).unwrap();
        let store = InboxStore::start(Arc::new(range.clone()), handle, clock.clone());
        Self::listening(range, store, clock)
    }

    /// Returns a node, and the access of its store to the Raft group, which a test can restrict.
    pub(crate) fn restricted(log_format: u32) -> (Self, Arc<Restricted>) {
        let mut node = Self::new();
        let (coproc, handle) = InboxCoproc::new(InboxConfig::new(NODE));
        let range = MemRange::new(coproc, node.clock.clone()).unwrap();
        let range = Arc::new(Restricted {
            range,
            log_format: log_format.into(),
            lost: AtomicU64::new(0),
            id: Mutex::default(),
            sizes: Mutex::default(),
        });
        node.store = InboxStore::start(range.clone(), handle, node.clock.clone());
        node.store.listen(node.listener.clone());
        (node, range)
    }

    fn listening(range: MemRange, store: Arc<InboxStore>, clock: Arc<ManualClock>) -> Self {
        let listener = Arc::new(Listener::default());
        store.listen(listener.clone());
        Self { range, store, clock, listener }
    }

    /// Restarts the node as after a crash, so that only the data on disk is left.
    pub(crate) fn restarted(self) -> Self {
        let (coproc, handle) = InboxCoproc::new(InboxConfig::new(NODE));
        let range = MemRange::over(self.range.space(), coproc, self.clock.clone()).unwrap();
        let store = InboxStore::start(Arc::new(range.clone()), handle, self.clock.clone());
        Self::listening(range, store, self.clock)
    }

    pub(crate) async fn attach(&self, attach: Attach) -> SessionVersion {
        self.store.attach(attach).await.unwrap().version.unwrap()
    }

    pub(crate) async fn detach(&self, name: &str, version: SessionVersion, will: WillFate) {
        let detach = Detach { inbox: inbox(name), version, expiry_secs: None, will };
        self.store.detach(detach).await.unwrap();
    }

    pub(super) async fn queue(&self, name: &str, version: SessionVersion, payload: &[u8]) {
        let outcomes = self.store.insert(insert(payload, vec![to(name, version.incarnation)])).await;
        assert_eq!(outcomes, Ok(vec![InsertOutcome::Stored]));
    }

    async fn fetch(&self, name: &str, version: SessionVersion, from_seq: u64) -> Vec<Entry> {
        self.store.fetch(&inbox(name), version, from_seq, 1000, 1 << 20).await.unwrap()
    }

    pub(super) async fn commit(&self, name: &str, version: SessionVersion, commit: Commit) {
        self.store.commit(&inbox(name), version, commit).await.unwrap();
    }

    pub(super) fn told(&self) -> Vec<TestAnswer> {
        std::mem::take(&mut *self.listener.0.lock())
    }

    pub(crate) fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.store.wake();
    }

    /// Waits for the next event, and returns it.
    async fn next_told(&self) -> TestAnswer {
        eventually(|| {
            let mut told = self.listener.0.lock();
            (!told.is_empty()).then(|| told.remove(0))
        })
        .await
    }
}

pub(crate) async fn eventually<T>(mut condition: impl FnMut() -> Option<T>) -> T {
    let wait = async {
        loop {
            if let Some(met) = condition() {
                return met;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(300), wait).await.expect("the condition was not met")
}

/// Gives the timer task time to find that nothing more is due.
pub(crate) async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

pub(crate) fn payloads(entries: &[Entry]) -> Vec<Vec<u8>> {
    entries.iter().map(|entry| entry.message.payload.to_vec()).collect()
}

fn done(seqs: impl IntoIterator<Item = u64>) -> Commit {
    Commit { done: seqs.into_iter().collect(), ..Commit::default() }
}

pub(crate) fn filter(text: &str) -> SubscriptionFilter {
    SubscriptionFilter::parse(&ByteString::from(text)).unwrap()
}

pub(crate) fn with_will(attach: Attach, delay_secs: u32) -> Attach {
    Attach { will: Some(will(delay_secs)), ..attach }
}

#[tokio::test]
async fn a_session_that_keeps_nothing_commits_nothing() {
    let node = Node::new();
    let attached = node.store.attach(attach("c", 0)).await.unwrap();
    assert_eq!((attached.version, attached.session_present), (None, false));
    assert!(node.range.space().is_empty());
}

#[tokio::test]
async fn what_was_queued_is_fetched_in_order_after_a_crash_too() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    for n in 0..10u8 {
        node.queue("c", version, &[n]).await;
    }
    let want: Vec<_> = (0..10u8).map(|n| vec![n]).collect();
    assert_eq!(payloads(&node.fetch("c", version, 1).await), want);
    assert!(node.store.stats().cached_bytes > 0);

    let node = node.restarted();
    let entries = node.fetch("c", version, 1).await;
    assert_eq!(payloads(&entries), want);
    assert_eq!(entries.iter().map(|entry| entry.seq).collect::<Vec<_>>(), (1..=10).collect::<Vec<_>>());
    // New entries are in memory, earlier ones are on disk.
    node.queue("c", version, &[10]).await;
    assert_eq!(payloads(&node.fetch("c", version, 9).await), [[8], [9], [10]]);
    assert_eq!(payloads(&node.store.fetch(&inbox("c"), version, 8, 2, 1000).await.unwrap()), [[7], [8]]);
    // Each message counts as two bytes, and at least one is always returned.
    assert_eq!(payloads(&node.store.fetch(&inbox("c"), version, 8, 10, 6).await.unwrap()), [[7], [8], [9]]);
    assert_eq!(payloads(&node.store.fetch(&inbox("c"), version, 8, 10, 1).await.unwrap()), [[7]]);
}

#[tokio::test]
async fn a_replica_that_has_read_a_queue_removes_its_messages_like_one_that_has_not() {
    let mut stored = Vec::new();
    for reads in [true, false] {
        let node = Node::new();
        let (first, other) = (node.attach(attach("c", 100)).await, node.attach(attach("d", 100)).await);
        let sent: Vec<Vec<u8>> = (0..20).map(|number| vec![number; 1 + usize::from(number)]).collect();
        for (number, payload) in sent.iter().enumerate() {
            let shares = (!number.is_multiple_of(7)).then(|| to("d", other.incarnation));
            let receivers = [to("c", first.incarnation)].into_iter().chain(shares).collect();
            node.store.insert(insert(payload, receivers)).await.unwrap();
        }
        node.commit("d", other, done(1..=9)).await;
        // The new connection has no messages in memory.
        let node = node.restarted();
        let version = node.attach(attach("c", 100)).await;
        if reads {
            assert_eq!(payloads(&node.fetch("c", version, 1).await), sent);
        }
        for seqs in [5..=5, 1..=4, 8..=17, 6..=7] {
            node.commit("c", version, done(seqs)).await;
        }
        assert_eq!(payloads(&node.fetch("c", version, 1).await), sent[17..]);
        stored.push(node.range.space().pairs().map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>());
    }
    assert_eq!(stored[0], stored[1]);
}

#[tokio::test]
async fn an_attached_session_is_told_once_until_it_fetches() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    node.queue("c", version, b"1").await;
    node.queue("c", version, b"2").await;
    assert_eq!(node.told(), [TestAnswer::Queued(inbox("c"), version)]);
    assert_eq!(node.fetch("c", version, 1).await.len(), 2);
    node.queue("c", version, b"3").await;
    assert_eq!(node.told(), [TestAnswer::Queued(inbox("c"), version)]);
    node.detach("c", version, WillFate::Discard).await;
    node.queue("c", version, b"4").await;
    assert_eq!(node.told(), []);
}

#[tokio::test]
async fn a_connection_that_a_recovery_has_lost_cannot_change_the_session() {
    let node = Node::new();
    let first = node.attach(attach("c", 100)).await;
    node.detach("c", first, WillFate::Discard).await;
    let survivor = Node { clock: node.clock.clone(), range: node.range.clone(), ..Node::new() }.restarted();
    let lost = node.attach(attach("c", 100)).await;

    survivor.pass(Duration::from_secs(1));
    let new = survivor.attach(attach("c", 100)).await;
    let detach = Detach { inbox: inbox("c"), version: lost, expiry_secs: None, will: WillFate::Publish };
    assert_eq!(survivor.store.detach(detach).await, Err(InboxError::Fenced));
    assert!(survivor.store.owns(&inbox("c"), new) && new > lost);
}

#[tokio::test]
async fn connections_are_counted_while_a_node_runs_an_older_release() {
    let (node, _) = Node::restricted(4);
    let versions = [node.attach(attach("c", 100)).await, node.attach(attach("c", 100)).await];
    assert_eq!(versions.map(|version| version.attach), [1, 2]);
}

#[tokio::test]
async fn a_takeover_fences_the_older_connection() {
    let node = Node::new();
    let old = node.attach(attach("c", 100)).await;
    node.queue("c", old, b"1").await;
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    let new = attached.version.unwrap();
    assert!(attached.session_present);
    assert_eq!((new.incarnation, new.attach % 256), (old.incarnation, old.attach + 1));
    assert!(new.attach >= START.0);
    assert_eq!(node.told(), [TestAnswer::Queued(inbox("c"), old), TestAnswer::Fenced(inbox("c"), old)]);

    assert_eq!(node.store.fetch(&inbox("c"), old, 1, 10, 100).await, Err(InboxError::Fenced));
    assert_eq!(node.store.commit(&inbox("c"), old, done([1])).await, Err(InboxError::Fenced));
    let detach = Detach { inbox: inbox("c"), version: old, expiry_secs: None, will: WillFate::Publish };
    assert_eq!(node.store.detach(detach).await, Err(InboxError::Fenced));
    let subscriptions = vec![(filter("a"), Default::default())];
    assert_eq!(node.store.subscribe(&inbox("c"), old, subscriptions).await, Err(InboxError::Fenced));
    assert_eq!(payloads(&node.fetch("c", new, 1).await), [b"1"]);
}

#[tokio::test]
async fn another_user_cannot_take_a_session_over_nor_end_it() {
    let node = Node::new();
    let version = node.attach(Attach { owner: "ann".into(), ..attach("c", 100) }).await;
    for clean_start in [false, true] {
        let other = Attach { owner: "bob".into(), clean_start, ..attach("c", 100) };
        assert_eq!(node.store.attach(other).await, Err(AttachError::NotOwner));
    }
    assert_eq!(node.told(), []);
    assert_eq!(node.store.incarnation(&inbox("c")), Some(version.incarnation));
    assert_eq!(node.fetch("c", version, 1).await, []);
}

#[tokio::test]
async fn a_session_made_without_a_user_goes_to_the_first_user_and_stays_there() {
    let node = Node::new();
    let anonymous = || Attach { owner: "".into(), ..attach("c", 100) };
    let old = node.attach(anonymous()).await;
    node.queue("c", old, b"1").await;
    let as_user = |owner: &'static str| Attach { owner: owner.into(), adopts: Adopts::Anonymous, ..attach("c", 100) };
    let attached = node.store.attach(as_user("ann")).await.unwrap();
    assert!(attached.session_present);
    assert_eq!(payloads(&node.fetch("c", attached.version.unwrap(), 1).await), [b"1"]);
    for other in [as_user("bob"), anonymous()] {
        assert_eq!(node.store.attach(other).await, Err(AttachError::NotOwner));
    }
    // A broker without users lets any client take over any session.
    let open = Attach { adopts: Adopts::Anybodys, ..anonymous() };
    assert!(node.store.attach(open).await.unwrap().session_present);
}

#[tokio::test]
async fn an_attach_is_refused_if_the_session_has_changed_since_its_caller_saw_it() {
    let node = Node::new();
    let seen = node.attach(attach("c", 100)).await;
    node.detach("c", seen, WillFate::Discard).await;
    let end = |version| Attach { clean_start: true, expected: Some(version), ..attach("c", 0) };
    let newer = node.attach(attach("c", 100)).await;
    for _ in 0..2 {
        assert_eq!(node.store.attach(end(seen)).await, Err(AttachError::Superseded));
        node.detach("c", newer, WillFate::Discard).await;
    }
    assert_eq!(node.store.incarnation(&inbox("c")), Some(seen.incarnation));
    node.store.attach(end(newer)).await.unwrap();
    assert_eq!(node.store.incarnation(&inbox("c")), None);
}

#[tokio::test]
async fn an_attach_that_expects_a_session_does_not_create_one() {
    let node = Node::new();
    let seen = node.attach(attach("c", 5)).await;
    node.detach("c", seen, WillFate::Discard).await;
    // The session has expired. The store removes it only when its timer task wakes up.
    node.clock.advance(Duration::from_secs(5));
    let expecting = |expiry_secs| Attach { expected: Some(seen), ..attach("c", expiry_secs) };
    assert_eq!(node.store.attach(expecting(5)).await, Err(AttachError::Superseded));
    node.store.wake();
    eventually(|| node.store.incarnation(&inbox("c")).is_none().then_some(())).await;
    for expiry_secs in [0, 5] {
        assert_eq!(node.store.attach(expecting(expiry_secs)).await, Err(AttachError::Superseded));
    }
    assert_eq!(node.store.incarnation(&inbox("c")), None);
}

/// Access to a Raft group that has nodes of an older release, or loses commands.
pub(crate) struct Restricted {
    range: MemRange,
    pub(crate) log_format: AtomicU32,
    /// Next commands that don't reach the Raft group. Each command takes one bit, the lowest one first.
    pub(crate) lost: AtomicU64,
    pub(crate) id: Mutex<Option<RangeId>>,
    /// Sizes of all commands so far.
    pub(super) sizes: Mutex<Vec<usize>>,
}

#[async_trait]
impl RangeClient for Restricted {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        self.sizes.lock().push(command.len());
        let lost = self.lost.load(Ordering::Relaxed);
        self.lost.store(lost >> 1, Ordering::Relaxed);
        if lost & 1 != 0 {
            return Box::pin(std::future::ready(Err(MutateError::Unknown)));
        }
        self.range.mutate(command)
    }

    fn mutate_in_chain(&self, command: Bytes, chain: Chain) -> MutateFuture {
        if chain.is_broken() {
            return Box::pin(std::future::ready(Err(MutateError::ChainBroken)));
        }
        if self.lost.load(Ordering::Relaxed) & 1 != 0 {
            chain.mark_broken();
        }
        self.mutate(command)
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        self.range.read(with)
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        self.range.linearize().await
    }

    async fn ready(&self) {
        self.range.ready().await;
    }

    fn may_write(&self, log_format: u32) -> bool {
        log_format <= self.log_format.load(Ordering::Relaxed)
    }

    fn lineage(&self) -> Option<RangeId> {
        *self.id.lock()
    }
}

#[tokio::test]
async fn a_clean_start_ends_the_old_life_with_all_it_had() {
    let node = Node::new();
    let old = node.attach(attach("c", 100)).await;
    let subscriptions = vec![(filter("a/#"), Default::default()), (filter("$share/g/b"), Default::default())];
    assert_eq!(node.store.subscribe(&inbox("c"), old, subscriptions).await, Ok(vec![false, false]));
    let again = vec![(filter("a/#"), Default::default())];
    assert_eq!(node.store.subscribe(&inbox("c"), old, again).await, Ok(vec![true]));
    node.queue("c", old, b"1").await;
    node.detach("c", old, WillFate::Discard).await;
    node.told();

    let attached = node.store.attach(Attach { clean_start: true, ..attach("c", 100) }).await.unwrap();
    let new = attached.version.unwrap();
    assert!(!attached.session_present && attached.subscriptions.is_empty());
    assert_ne!(new.incarnation, old.incarnation);
    let ended = TestAnswer::Ended(inbox("c"), old.incarnation, vec![filter("a/#"), filter("$share/g/b")]);
    assert_eq!(node.next_told().await, ended);
    assert_eq!(node.fetch("c", new, 1).await, []);
    let outcomes = node.store.insert(insert(b"2", vec![to("c", old.incarnation)])).await;
    assert_eq!(outcomes, Ok(vec![InsertOutcome::NoInbox]));
}

#[tokio::test]
async fn what_waits_for_a_shared_group_outlives_its_member_until_others_have_it() {
    let mut node = Node::new();
    let other = node.attach(attach("d", 100)).await;
    for (round, restarts) in [false, true].into_iter().enumerate() {
        let member = node.attach(attach("c", 100)).await;
        let subscriptions = vec![(filter("$share/g/t"), Default::default())];
        node.store.subscribe(&inbox("c"), member, subscriptions).await.unwrap();
        for payload in [b"1", b"2", b"3"] {
            // In the first round the member is the only receiver. In the second round the queue of another session
            // shares the stored message.
            let receivers = [to("c", member.incarnation), to("d", other.incarnation)][..=round].to_vec();
            node.store.insert(insert(payload, receivers)).await.unwrap();
        }
        node.detach("c", member, WillFate::Discard).await;
        node.pass(Duration::from_secs(100));
        eventually(|| node.store.incarnation(&inbox("c")).is_none().then_some(())).await;
        if restarts {
            node = node.restarted();
        }
        let left = async || node.store.left_behind(&inbox("c"), member.incarnation, 0).await.unwrap().entries;
        assert_eq!(payloads(&left().await), [b"1", b"2", b"3"]);
        let backup_must_wait = || {
            let mut has_left = false;
            let mut check =
                |sessions: &crate::SessionSnapshot<'_>| sessions.has_left_messages().map(|it| has_left = it);
            node.store.snapshot(crate::RangeChoice::All, &mut check).unwrap();
            has_left
        };
        assert!(backup_must_wait());

        let take = |seq, receiver: u64| {
            let origin = Origin::Left { inbox: inbox("c"), giver: inbox_api::Giver::Ended(member.incarnation), seq };
            node.store.insert(Insert { origin, ..insert(b"taken", vec![to("d", receiver)]) })
        };
        let first = left().await[0].seq;
        assert_eq!(take(first, 999).await, Ok(vec![InsertOutcome::NoInbox]));
        assert_eq!(left().await.len(), 3, "the entry stays until a receiver exists");
        assert_eq!(take(first, other.incarnation).await, Ok(vec![InsertOutcome::Stored]));
        assert_eq!(take(first, other.incarnation).await, Ok(vec![InsertOutcome::Repeated]));
        assert_eq!(payloads(&left().await), [b"2", b"3"]);
        node.store.settle_ended(&[(inbox("c"), member.incarnation)]).await.unwrap();
        assert_eq!(left().await, []);
        assert!(!backup_must_wait());
    }
    assert_eq!(payloads(&node.fetch("d", other, 1).await), [&b"taken"[..], b"1", b"2", b"3", b"taken"]);
}

#[tokio::test]
async fn a_returned_job_waits_only_for_earlier_ones_of_its_own_group() {
    let node = Node::new();
    let member = node.attach(attach("c", 100)).await;
    node.attach(Attach { clean_start: true, ..attach("c", 100) }).await;
    for (payload, count) in [(b"1", 1), (b"2", 2)] {
        let receiver =
            inbox_api::InboxReceiver { groups: crate::testing::groups(count), ..to("c", member.incarnation) };
        node.store.insert(insert(payload, vec![receiver])).await.unwrap();
    }
    let next_queue = async || {
        let is_queue = |told: &TestAnswer| matches!(told, TestAnswer::EndedWithQueue(_));
        let told = eventually(|| node.listener.0.lock().extract_if(.., |told| is_queue(told)).next()).await;
        let TestAnswer::EndedWithQueue(number) = told else { panic!("no queue") };
        let left = node.store.left_behind(&inbox("c"), number, 0).await.unwrap().entries;
        (number, left.iter().map(|it| (it.message.payload[0], it.groups.ids().to_vec())).collect::<Vec<_>>())
    };
    let groups = crate::testing::groups(2).ids().to_vec();
    let (first, queue) = next_queue().await;
    assert_eq!(queue, [(b'1', vec![groups[0]])]);
    assert_eq!(next_queue().await.1, [(b'2', vec![groups[1]])]);
    node.store.settle_ended(&[(inbox("c"), first)]).await.unwrap();
    assert_eq!(next_queue().await.1, [(b'2', vec![groups[0]])]);
}

#[tokio::test]
async fn a_session_without_expiry_leaves_nothing_behind() {
    let node = Node::new();
    let version = node.attach(with_will(attach("c", 0), 0)).await;
    node.queue("c", version, b"1").await;
    node.detach("c", version, WillFate::Discard).await;
    // Only the next incarnation number is left.
    assert_eq!(node.range.space().len(), 1);
    assert_eq!(node.store.incarnation(&inbox("c")), None);
    assert_eq!(node.store.stats().inboxes, 0);
}

#[tokio::test]
async fn a_will_without_delay_is_told_before_the_detach_is_answered() {
    let node = Node::new();
    for expiry_secs in [0, 100] {
        let version = node.attach(with_will(attach("c", expiry_secs), 0)).await;
        node.detach("c", version, WillFate::Publish).await;
        let told = node.told();
        assert!(told.contains(&TestAnswer::Will(inbox("c"), version)), "{told:?}");
    }
}

#[tokio::test]
async fn a_delayed_will_is_never_early_and_told_until_it_is_settled_and_then_never_again() {
    let node = Node::new();
    let version = node.attach(with_will(attach("c", 100), 10)).await;
    node.detach("c", version, WillFate::Publish).await;
    node.pass(Duration::from_millis(10_000));
    settle().await;
    assert_eq!(node.told(), []);
    node.pass(Duration::from_millis(1));
    assert_eq!(node.next_told().await, TestAnswer::Will(inbox("c"), version));
    node.pass(Duration::from_secs(5));
    assert_eq!(node.next_told().await, TestAnswer::Will(inbox("c"), version));

    let receiver = node.attach(attach("r", 100)).await;
    let mut fire = insert(b"will", vec![to("r", receiver.incarnation)]);
    fire.origin = Origin::Will { inbox: inbox("c"), version, members: None };
    assert_eq!(node.store.stats().wills, 1);
    assert_eq!(node.store.insert(fire.clone()).await, Ok(vec![InsertOutcome::Stored]));
    assert_eq!(node.store.insert(fire).await, Ok(vec![InsertOutcome::Repeated]));
    assert_eq!((node.store.stats().wills, node.store.stats().queued_messages), (0, 1));
    node.told();
    node.pass(Duration::from_secs(60));
    settle().await;
    assert_eq!(node.told(), []);
}

#[tokio::test]
async fn a_will_fires_at_the_end_of_the_session_when_that_comes_before_its_delay() {
    let node = Node::new();
    let version = node.attach(with_will(attach("c", 3), 60)).await;
    node.detach("c", version, WillFate::Publish).await;
    node.pass(Duration::from_secs(3));
    let mut told = vec![node.next_told().await, node.next_told().await];
    told.sort_by_key(|told| matches!(told, TestAnswer::Will(..)));
    assert_eq!(
        told,
        [TestAnswer::Ended(inbox("c"), version.incarnation, vec![]), TestAnswer::Will(inbox("c"), version)]
    );
}

#[tokio::test]
async fn a_connection_to_the_same_session_cancels_a_delayed_will_and_a_clean_start_fires_it() {
    let node = Node::new();
    let first = node.attach(with_will(attach("c", 100), 10)).await;
    node.detach("c", first, WillFate::Publish).await;
    let second = node.attach(with_will(attach("c", 100), 10)).await;
    node.pass(Duration::from_secs(11));
    settle().await;
    assert_eq!(node.told(), []);

    node.detach("c", second, WillFate::Publish).await;
    node.attach(Attach { clean_start: true, ..attach("c", 100) }).await;
    let told = node.told();
    assert!(told.contains(&TestAnswer::Will(inbox("c"), second)), "{told:?}");
}

#[tokio::test]
async fn a_takeover_fires_a_will_without_delay_and_cancels_one_with_delay() {
    for (delay, fires) in [(0, true), (10, false)] {
        let node = Node::new();
        let first = node.attach(with_will(attach("c", 100), delay)).await;
        node.attach(attach("c", 100)).await;
        node.pass(Duration::from_secs(11));
        settle().await;
        assert_eq!(node.told().contains(&TestAnswer::Will(inbox("c"), first)), fires, "delay {delay}");
    }
}

#[tokio::test]
async fn wills_and_expiry_survive_a_restart() {
    let node = Node::new();
    let a = node.attach(with_will(attach("a", 100), 10)).await;
    let b = node.attach(attach("b", 20)).await;
    node.detach("a", a, WillFate::Publish).await;
    node.detach("b", b, WillFate::Discard).await;
    let node = node.restarted();
    node.pass(Duration::from_millis(10_001));
    assert_eq!(node.next_told().await, TestAnswer::Will(inbox("a"), a));
    node.pass(Duration::from_secs(10));
    loop {
        match node.next_told().await {
            TestAnswer::Will(..) => {}
            told => break assert_eq!(told, TestAnswer::Ended(inbox("b"), b.incarnation, vec![])),
        }
    }
    assert_eq!(node.store.incarnation(&inbox("b")), None);
}

#[tokio::test]
async fn a_crash_of_a_node_detaches_what_its_earlier_runs_held_and_nothing_else() {
    let node = Node::new();
    let earlier = NodeRun { incarnation: Incarnation(RUN.incarnation.0 - 1), ..RUN };
    let old = node.attach(Attach { node: earlier, ..with_will(attach("old", 5), 0) }).await;
    let now = node.attach(attach("now", 5)).await;
    assert_eq!(node.store.detach_node(earlier).await, Ok(1));
    assert_eq!(node.told(), [TestAnswer::Interrupted(inbox("old"), old), TestAnswer::Will(inbox("old"), old)]);
    assert_eq!(node.store.fetch(&inbox("old"), old, 1, 1, 1).await, Err(InboxError::Fenced));
    assert_eq!(node.fetch("now", now, 1).await, []);
    node.pass(Duration::from_secs(5));
    eventually(|| node.store.incarnation(&inbox("old")).is_none().then_some(())).await;
    assert_eq!(node.store.stats().attached, 1);
}

/// The only node of these clients was killed, or stopped for longer than their wills wait. Every second client connects
/// again after the restart.
#[tokio::test]
async fn clients_have_time_to_return_after_a_restart_of_their_only_node() {
    let node = Node::new();
    let earlier = NodeRun { incarnation: Incarnation(RUN.incarnation.0 - 1), ..RUN };
    let connect = |name: &str, expiry, delay| Attach { node: earlier, ..with_will(attach(name, expiry), delay) };
    let mut left = Vec::new();
    for (kind, expiry, delay, stops) in [
        ("killed", 100, 0, None),
        ("killed, without a session", 0, 0, None),
        ("stopped", 100, 0, Some(WillFate::Defer { secs: 20 })),
        ("stopped, without a session", 0, 0, Some(WillFate::Defer { secs: 20 })),
        ("lost before the stop", 100, 21, Some(WillFate::Publish)),
    ] {
        for returns in [false, true] {
            let name = format!("{kind}, returns: {returns}");
            let version = node.attach(connect(&name, expiry, delay)).await;
            if let Some(fate) = stops {
                node.detach(&name, version, fate).await;
            }
            left.push((name, version, expiry, returns));
        }
    }
    node.pass(Duration::from_secs(20));
    assert_eq!(node.store.resume(RUN).await, Ok(4));
    node.told();
    node.pass(Duration::from_secs(19));
    for (name, _, expiry, _) in left.iter().filter(|(.., returns)| *returns) {
        node.store.attach(attach(name, *expiry)).await.unwrap();
    }
    settle().await;
    assert_eq!(node.told(), []);
    node.pass(Duration::from_millis(1_001));
    let gone = left.iter().filter(|(.., returns)| !returns);
    let mut expected: Vec<_> = gone.map(|(name, version, ..)| TestAnswer::Will(inbox(name), *version)).collect();
    while !expected.is_empty() {
        let told = node.next_told().await;
        assert!(expected.contains(&told), "{told:?}");
        expected.retain(|will| *will != told);
    }
    assert_eq!(node.store.stats().wills, 5);
}

#[tokio::test]
async fn a_client_cancels_an_overdue_will_that_was_deferred_and_others_stay_connected() {
    let node = Node::new();
    node.attach(attach("connected", 100)).await;
    let version = node.attach(with_will(attach("c", 100), 0)).await;
    node.detach("c", version, WillFate::Publish).await;
    node.store.end_restore(600).await.unwrap();
    let stats = node.store.stats();
    assert_eq!((stats.attached, stats.wills), (1, 1));
    node.pass(Duration::from_secs(599));
    node.attach(attach("c", 100)).await;
    assert_eq!(node.store.stats().wills, 0);
}

#[tokio::test]
async fn a_deferred_will_stays_if_an_operator_ends_its_session() {
    let node = Node::new();
    let version = node.attach(with_will(attach("c", 100), 0)).await;
    node.detach("c", version, WillFate::Defer { secs: 20 }).await;
    node.store.attach(Attach { clean_start: true, adopts: Adopts::Anybodys, ..attach("c", 0) }).await.unwrap();
    assert_eq!((node.store.count_of(&attach("c", 0).inbox.tenant), node.store.stats().wills), (0, 1));
}

#[tokio::test]
async fn acknowledgements_out_of_order_leave_what_was_not_acknowledged() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    for n in 1..=5u8 {
        node.queue("c", version, &[n]).await;
    }
    node.commit("c", version, Commit { sent_upto: Some(6), ..done([2, 5, 3]) }).await;
    let node = node.restarted();
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    assert_eq!((attached.first_seq, attached.sent_upto), (1, 6));
    let version = attached.version.unwrap();
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [[1], [4]]);
    node.commit("c", version, done([1, 4])).await;
    // An empty queue keeps its position, so that its packet ids continue.
    let node = node.restarted();
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    assert_eq!(attached.first_seq, 6);
    node.queue("c", attached.version.unwrap(), b"6").await;
    assert_eq!(node.fetch("c", attached.version.unwrap(), 1).await[0].seq, 6);
}

#[tokio::test]
async fn qos_2_survives_a_crash_in_every_phase() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    for n in 1..=3u8 {
        node.queue("c", version, &[n]).await;
    }
    let id = PacketId::new(9).unwrap();
    let publish = || Insert {
        origin: Origin::Inbound {
            inbox: inbox("c"),
            version,
            packet_id: id,
            has_other_receivers: false,
            members: None,
        },
        ..insert(b"own", vec![to("c", version.incarnation)])
    };
    assert_eq!(node.store.insert(publish()).await, Ok(vec![InsertOutcome::Stored]));
    let received = Commit { received: vec![3, 1], sent_upto: Some(4), ..Commit::default() };
    node.commit("c", version, received).await;

    node.pass(Duration::from_secs(5));
    let node = node.restarted();
    // The same connection sends the PUBLISH again: it is recognized as a repetition, and not queued twice.
    assert_eq!(node.store.insert(publish()).await, Ok(vec![InsertOutcome::Repeated]));
    assert_eq!(node.store.received_at(&inbox("c"), id).await, Ok(Some(START)));
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    assert_eq!((attached.inbound, attached.released, attached.first_seq), (vec![id], vec![3, 1], 1));
    assert_eq!(node.store.insert(publish()).await, Err(InboxError::Fenced));
    let version = attached.version.unwrap();
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [b"\x02".to_vec(), b"own".to_vec()]);
    node.commit("c", version, Commit { released_inbound: vec![id], ..done([1, 3]) }).await;
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    assert_eq!((attached.inbound, attached.released, attached.first_seq), (vec![], vec![], 2));
}

#[tokio::test]
async fn a_full_queue_gives_way_as_it_was_told_and_counts_it() {
    let cases = [
        (FullPolicy::DropOldest, DropCause::QueueFullOldest, vec![1, 3]),
        (FullPolicy::DropNewest, DropCause::QueueFullNewest, vec![1, 2]),
        (FullPolicy::Reject, DropCause::QueueFullRejected, vec![1, 2]),
    ];
    for (when_full, cause, left) in cases {
        let node = Node::new();
        let mut attach = attach("c", 100);
        (attach.limits.messages, attach.limits.when_full) = (2, when_full);
        let version = node.attach(attach).await;
        node.queue("c", version, b"1").await;
        node.queue("c", version, b"2").await;
        // The first entry may be in flight, so it stays.
        node.commit("c", version, Commit { sent_upto: Some(2), ..Commit::default() }).await;
        let outcomes = node.store.insert(insert(b"3", vec![to("c", version.incarnation)])).await;
        assert_eq!(outcomes, Ok(vec![InsertOutcome::Dropped(cause)]));
        assert_eq!(node.fetch("c", version, 1).await.iter().map(|entry| entry.seq).collect::<Vec<_>>(), left);
        let stats = node.store.stats();
        assert_eq!(stats.dropped_oldest + stats.dropped_newest + stats.rejected, 1);
        assert_eq!(stats.queued_messages, 2);
    }
}

#[tokio::test]
async fn a_message_that_is_larger_than_the_queue_does_not_push_others_out() {
    let node = Node::new();
    let mut attach = attach("c", 100);
    attach.limits.bytes = 100;
    let version = node.attach(attach).await;
    node.queue("c", version, b"1").await;
    node.queue("c", version, b"2").await;
    // The first entry may be in flight, so it stays.
    node.commit("c", version, Commit { sent_upto: Some(2), ..Commit::default() }).await;
    let large = insert(&[b'x'; 101], vec![to("c", version.incarnation)]);
    assert_eq!(node.store.insert(large).await, Ok(vec![InsertOutcome::Dropped(DropCause::QueueFullNewest)]));
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [b"1", b"2"]);
}

#[tokio::test]
async fn a_publish_that_all_refuse_keeps_its_packet_id_only_for_other_receivers() {
    let node = Node::new();
    let publisher = node.attach(attach("p", 100)).await;
    let mut full = attach("c", 100);
    (full.limits.messages, full.limits.when_full) = (1, FullPolicy::Reject);
    let version = node.attach(full).await;
    let publish = |payload: &[u8], id, has_other_receivers| {
        let packet_id = PacketId::new(id).unwrap();
        let origin =
            Origin::Inbound { inbox: inbox("p"), version: publisher, packet_id, has_other_receivers, members: None };
        node.store.insert(Insert { origin, ..insert(payload, vec![to("c", version.incarnation)]) })
    };
    node.queue("c", version, b"1").await;
    let refused = Ok(vec![InsertOutcome::Dropped(DropCause::QueueFullRejected)]);
    assert_eq!(publish(b"2", 1, false).await, refused);
    assert_eq!(publish(b"2", 2, true).await, refused);
    node.commit("c", version, done([1])).await;
    // The other receivers have the message, so its repetition must be recognized.
    assert_eq!(publish(b"2", 2, true).await, Ok(vec![InsertOutcome::Repeated]));
    // The PUBREC with an error ended the exchange, so the same packet id now belongs to another message.
    assert_eq!(publish(b"3", 1, false).await, Ok(vec![InsertOutcome::Stored]));
    assert_eq!(publish(b"3", 1, false).await, Ok(vec![InsertOutcome::Repeated]));
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [b"3"]);
}

#[tokio::test]
async fn a_route_reaches_neither_another_client_nor_another_tenant_by_its_incarnation() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    let another_client = insert(b"1", vec![to("d", version.incarnation)]);
    let mut another_tenant = insert(b"1", vec![to("c", version.incarnation)]);
    another_tenant.tenant = TenantId::new("another").unwrap();
    for stray in [another_client, another_tenant] {
        assert_eq!(node.store.insert(stray).await, Ok(vec![InsertOutcome::NoInbox]));
    }
}

#[tokio::test]
async fn what_a_connection_marked_ahead_and_never_queued_was_not_sent() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    node.commit("c", version, Commit { sent_upto: Some(50), ..Commit::default() }).await;
    node.queue("c", version, b"1").await;
    node.detach("c", version, WillFate::Discard).await;
    node.queue("c", version, b"2").await;
    let attached = node.restarted().store.attach(attach("c", 100)).await.unwrap();
    assert_eq!((attached.first_seq, attached.sent_upto), (1, 2));
}

#[tokio::test]
async fn a_session_that_keeps_nothing_waits_for_the_attach_before_it() {
    let node = Node::new();
    node.range.hold();
    let (first, second) = (node.store.clone(), node.store.clone());
    let first = tokio::spawn(async move { first.attach(attach("c", 100)).await });
    eventually(|| (node.range.waiting() == 1).then_some(())).await;
    let second = tokio::spawn(async move { second.attach(Attach { clean_start: true, ..attach("c", 0) }).await });
    eventually(|| (node.range.waiting() == 2).then_some(())).await;
    node.range.release();
    assert!(first.await.unwrap().unwrap().version.is_some());
    assert_eq!(second.await.unwrap().unwrap().version, None);
    assert_eq!(node.store.incarnation(&inbox("c")), None);
}

#[tokio::test]
async fn an_attach_that_nobody_learned_of_is_undone_and_fires_no_will() {
    let node = Node::new();
    node.range.hold();
    let store = node.store.clone();
    let attaching = tokio::spawn(async move { store.attach(with_will(attach("c", 5), 0)).await });
    eventually(|| (node.range.waiting() == 1).then_some(())).await;
    attaching.abort();
    assert!(attaching.await.is_err());
    node.range.release();
    eventually(|| (node.store.stats().attached == 0).then_some(())).await;
    node.pass(Duration::from_secs(5));
    let TestAnswer::Ended(ended, ..) = node.next_told().await else { panic!("expected an ended session") };
    assert_eq!(ended, inbox("c"));

    // A later connection of the same client is not undone.
    node.range.refuse_next(MutateError::Unknown);
    assert_eq!(node.store.attach(attach("c", 5)).await, Err(InboxError::Unknown.into()));
    let version = node.attach(attach("c", 5)).await;
    settle().await;
    assert_eq!(node.fetch("c", version, 1).await, []);
}

#[tokio::test]
async fn a_search_removes_the_expired_messages_that_were_not_sent() {
    let node = Node::new();
    for name in ["a", "b", "connected"] {
        let version = node.attach(attach(name, 100)).await;
        for lives in [5, 100, 5, 5, 100] {
            let message = Arc::new(base_types::Message { expires_at: Some(START.plus_secs(lives)), ..message(b"x") });
            node.store.insert(Insert { message, ..insert(b"", vec![to(name, version.incarnation)]) }).await.unwrap();
        }
        let sent_first = Commit { sent_upto: Some(2), ..Commit::default() };
        node.store.commit(&inbox(name), version, sent_first).await.unwrap();
        if name != "connected" {
            node.detach(name, version, WillFate::Discard).await;
        }
    }
    node.pass(Duration::from_secs(6));
    node.store.discard_expired(&TenantId::default()).await.unwrap();
    eventually(|| (node.store.stats().expired == 6).then_some(())).await;
    assert_eq!(node.store.stats().queued_messages, 9);
}

#[tokio::test]
async fn what_expired_in_the_queue_is_left_out_removed_and_counted() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    for (payload, lives) in [(b"1", 100), (b"2", 5), (b"3", 100), (b"4", 5)] {
        let mut message = message(payload);
        message.expires_at = Some(START.plus_secs(lives));
        let insert = Insert { message: Arc::new(message), ..insert(b"", vec![to("c", version.incarnation)]) };
        node.store.insert(insert).await.unwrap();
    }
    node.pass(Duration::from_secs(6));
    // There is no leader when the node wants to remove them.
    node.range.refuse_next(MutateError::NoLeader);
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [b"1", b"3"]);
    settle().await;
    // Before the expired entries are removed, the session continues, and sets `sent_upto` far beyond them.
    let ahead = Commit { sent_upto: Some(100), ..Commit::default() };
    node.store.commit(&inbox("c"), version, ahead).await.unwrap();
    eventually(|| (node.store.stats().expired == 2).then_some(())).await;
    assert_eq!(node.store.stats().queued_messages, 2);
    let node = node.restarted();
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [b"1", b"3"]);
}

#[tokio::test]
async fn a_message_for_many_is_stored_once_and_goes_with_the_last_of_them() {
    const MANY: usize = 1000;
    let node = Node::new();
    let mut versions = Vec::new();
    for n in 0..MANY {
        versions.push(node.attach(attach(&format!("client-{n}"), 100)).await);
    }
    let size = |node: &Node| node.range.space().pairs().map(|(k, v)| k.len() + v.len()).sum::<usize>();
    let before = size(&node);
    let payload = vec![7; 10_000];
    let receivers = versions.iter().enumerate().map(|(n, v)| to(&format!("client-{n}"), v.incarnation)).collect();
    let outcomes = node.store.insert(insert(&payload, receivers)).await.unwrap();
    assert!(outcomes.iter().all(|outcome| *outcome == InsertOutcome::Stored));
    let grown = size(&node) - before;
    assert!(grown <= payload.len() + 64 * MANY, "{grown} bytes");

    for (n, version) in versions.iter().enumerate() {
        let name = format!("client-{n}");
        assert_eq!(node.fetch(&name, *version, 1).await[0].message.payload, payload);
        assert!(size(&node) > payload.len());
        node.commit(&name, *version, done([1])).await;
    }
    assert!(size(&node) - before < 32 * MANY);
    assert_eq!(node.store.stats().queued_messages, 0);
}

#[tokio::test]
async fn a_long_shared_queue_of_a_session_that_ended_is_removed_bit_by_bit() {
    let node = Node::new();
    let (a, b) = (node.attach(attach("a", 100)).await, node.attach(attach("b", 100)).await);
    let before = node.range.space().len();
    for n in 0..600u32 {
        let receivers = vec![to("a", a.incarnation), to("b", b.incarnation)];
        node.store.insert(insert(&n.to_be_bytes(), receivers)).await.unwrap();
    }
    let detach = Detach { inbox: inbox("a"), version: a, expiry_secs: Some(0), will: WillFate::Discard };
    node.store.detach(detach).await.unwrap();
    assert_eq!(node.store.stats().queued_messages, 600);
    // The shared messages stay for the other session.
    let want: Vec<_> = (0..600u32).map(|n| n.to_be_bytes().to_vec()).collect();
    assert_eq!(payloads(&node.fetch("b", b, 1).await), want);
    node.commit("b", b, done(1..=600)).await;
    eventually(|| (node.range.space().len() <= before).then_some(())).await;
}

#[tokio::test]
async fn an_insert_is_not_tried_again_and_other_changes_are() {
    let node = Node::new();
    let busy = || node.range.refuse_next(MutateError::Busy { waiting: 1 });
    busy();
    busy();
    let version = node.attach(attach("c", 100)).await;
    busy();
    let refused = node.store.insert(insert(b"1", vec![to("c", version.incarnation)])).await;
    assert!(matches!(refused, Err(InboxError::Unavailable { .. })));
    node.queue("c", version, b"2").await;
    busy();
    node.commit("c", version, done([1])).await;
    assert_eq!(node.store.stats().done, 1);
    node.range.refuse_next(MutateError::Unknown);
    assert_eq!(node.store.commit(&inbox("c"), version, done([1])).await, Err(InboxError::Unknown));
}

#[tokio::test]
async fn a_subscription_is_made_although_its_range_changes_hands_meanwhile() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    let subscribe = async || {
        let subscription = (filter("a"), SubscriptionOptions::default());
        node.store.subscribe(&inbox("c"), version, vec![subscription]).await
    };
    node.range.refuse_next(MutateError::Joining);
    assert_eq!(subscribe().await, Ok(vec![false]));
    assert_eq!(subscribe().await, Ok(vec![true]));
    node.range.refuse_next(MutateError::Unknown);
    assert_eq!(subscribe().await, Ok(vec![false]), "the first attempt may have made it");
    node.range.refuse_next(MutateError::Unknown);
    node.range.refuse_next(MutateError::TooLarge { size: 2, limit: 1 });
    assert_eq!(subscribe().await, Err(InboxError::Unknown), "the first attempt may have made it");
    node.range.refuse_next(MutateError::Unknown);
    assert_eq!(node.store.unsubscribe(&inbox("c"), version, vec![filter("a")]).await, Ok(vec![true]));
}

#[tokio::test]
async fn a_stopped_replica_is_logged_even_if_an_earlier_attempt_has_an_unknown_outcome() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    let stopped = || MutateError::Stopped { cause: "no such disk".to_owned() };
    let subscribe = async || node.store.subscribe(&inbox("c"), version, vec![(filter("a"), Default::default())]).await;
    // `tracing` decides at the first use of a log line whether anybody wants it, and again for each new subscriber. If
    // the first use came later, in the thread of another test, the line would stay disabled.
    node.range.refuse_next(stopped());
    subscribe().await.unwrap_err();
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    node.range.refuse_next(MutateError::Unknown);
    node.range.refuse_next(stopped());
    assert_eq!(subscribe().await, Err(InboxError::Unknown));
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(log.contains("no such disk"), "{log}");
}

#[tokio::test]
async fn inserts_stand_in_the_order_of_the_calls_however_they_are_awaited() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    node.range.hold();
    let mut inserts: Vec<_> =
        (0..5u8).map(|n| node.store.insert(insert(&[n], vec![to("c", version.incarnation)]))).collect();
    inserts.reverse();
    node.range.release();
    for insert in inserts {
        assert_eq!(insert.await, Ok(vec![InsertOutcome::Stored]));
    }
    assert_eq!(payloads(&node.fetch("c", version, 1).await), [[0], [1], [2], [3], [4]]);
    assert_eq!(node.told(), [TestAnswer::Queued(inbox("c"), version)]);
}

/// Fetches while another task queues messages, with very little memory for them. Checks that each entry comes once and
/// in order, whether it is read from memory or from disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_beside_inserts_skips_nothing() {
    const MESSAGES: u64 = 3000;
    let config = InboxConfig { cache_bytes: 1000, cache_bytes_per_inbox: 600, ..InboxConfig::new(NODE) };
    let node = Node::with(config);
    let mut attach = attach("c", 100);
    attach.limits.messages = u64::MAX;
    let version = node.attach(attach).await;
    let (store, range) = (node.store.clone(), node.range.clone());
    let publisher = tokio::spawn(async move {
        for n in 0..MESSAGES {
            if n % 7 == 0 {
                range.hold();
            }
            drop(store.insert(insert(&n.to_be_bytes(), vec![to("c", version.incarnation)])));
            if n % 7 == 6 {
                range.release();
                tokio::task::yield_now().await;
            }
        }
        range.release();
    });
    let mut next = 1;
    while next <= MESSAGES {
        let entries = node.store.fetch(&inbox("c"), version, next, 16, 1 << 20).await.unwrap();
        for entry in &entries {
            assert_eq!(entry.seq, next, "an entry was skipped or repeated");
            assert_eq!(&entry.message.payload[..], (next - 1).to_be_bytes());
            next += 1;
        }
        if entries.is_empty() {
            tokio::task::yield_now().await;
        }
    }
    publisher.await.unwrap();
    assert!(node.store.stats().cached_bytes <= 1000);
    assert!(node.clock.wall() == START);
    node.range.ready().await;
}

/// A thread that serves clients makes the call, so it must not wait while a command changes the sessions.
#[tokio::test]
async fn a_fetch_returns_at_once_while_a_command_changes_the_sessions() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    node.queue("c", version, b"1").await;
    let mut entries = {
        let _changing = node.store.shared().state.lock();
        let mut entries = node.store.fetch(&inbox("c"), version, 1, 10, 1000);
        assert!(entries.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        entries
    };
    assert_eq!(payloads(&entries.as_mut().await.unwrap()), [b"1"]);
}

/// With more readers than threads, the queues are read in the order of the calls.
#[tokio::test]
async fn queues_on_disk_are_read_in_turns() {
    let node = Node::with(InboxConfig { cache_bytes_per_inbox: 0, readers: 1, ..InboxConfig::new(NODE) });
    let names: Vec<String> = (0..20).map(|n| format!("c{n}")).collect();
    let mut reads = Vec::new();
    for name in &names {
        let version = node.attach(attach(name, 100)).await;
        node.queue(name, version, name.as_bytes()).await;
        reads.push(node.store.fetch(&inbox(name), version, 1, 10, 1000));
    }
    {
        // A thread that reads a queue needs the state of the sessions first.
        let _changing = node.store.shared().state.lock();
        let mut cx = Context::from_waker(Waker::noop());
        let is_read = reads.iter_mut().any(|read| read.as_mut().poll(&mut cx).is_ready());
        assert!(!is_read, "the thread of the caller read a message from disk");
    }
    for (name, read) in names.iter().zip(&mut reads) {
        assert_eq!(payloads(&read.await.unwrap()), [name.as_bytes()]);
    }
}
