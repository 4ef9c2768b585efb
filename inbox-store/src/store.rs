//! Service of persistent sessions on a node. The sessions are in one range, or spread over several ones.

mod forget;
mod holds;
pub(crate) mod insert;
mod order;
pub(crate) mod ranges;

pub use self::ranges::{Division, RANGES};
pub use crate::split::mover::MovePhase;
pub use crate::transfer::calls::SessionSnapshot;

use self::insert::Spreader;
use self::ranges::{Place, Ranges};
use crate::command::{GIVING_FORMAT, GROUPS_FORMAT};
use crate::coproc::InboxHandle;
use crate::ledger::TenantUsage;
use crate::limits::TenantLimits;
use crate::range::SessionRange;
use crate::split::dispatch::Split;
use base_kv_api::{MutateError, RangeClient, RangeId};
use base_types::TopicName;
use base_types::{
    ClientId, ClientKey, Clock, NodeRun, PacketId, SubscriptionFilter, SubscriptionOptions, TenantId, WallMs,
};
use bytes::{Buf, Bytes};
use bytestring::ByteString;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use inbox_api::QueueFill;
use inbox_api::{
    Attach, AttachError, Attached, Commit, Detach, DropCause, Entry, Giver, InboxError, InboxFuture, InboxListener,
    InboxStats, InboxSummary, InboxView, Insert, InsertOutcome, LeftBehind, Origin, Ownership, SessionVersion,
    SubscriptionPage, Surplus,
};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Time for which a starting node waits for further ranges when one of them is ready.
const OTHERS_WAIT: Duration = Duration::from_secs(10);

/// Service of persistent sessions on a node. Dropping it stops its tasks.
pub struct InboxStore {
    /// Single range with all sessions; empty if the sessions are always spread.
    pub(crate) whole: Ranges,
    /// Ranges over which the sessions can be spread. `None` if there is always a single one.
    pub(crate) spread: Option<Spread>,
    /// Division of the sessions.
    pub(crate) place: Arc<Place>,
    /// Move from the single range to the others; `None` if the store has only one kind.
    pub(crate) split: Option<Split>,
    /// Present generation of each name whose tenant was deleted, as far as this node knows.
    pub(crate) generations: parking_lot::Mutex<Arc<HashMap<TenantId, u32>>>,
}

/// Access of a node to a range of the sessions: the client of the range, and the state of the node's replica.
pub type RangeParts = (Arc<dyn RangeClient>, InboxHandle);

/// Several ranges with a part of the sessions each.
pub(crate) struct Spread {
    pub(crate) ranges: Ranges,
    pub(crate) spreader: Arc<Spreader>,
    /// Task that forgets messages from ended sessions in other ranges.
    forgetting: AbortHandle,
}

impl Spread {
    fn start(ranges: impl IntoIterator<Item = RangeParts>, clock: &Arc<dyn Clock>) -> Self {
        let start = |(number, (range, handle))| SessionRange::start(range, handle, Arc::clone(clock), Some(number));
        let ranges = Ranges::new((0..).zip(ranges).map(start));
        let forgetting = base_task::critical("cleanup after ended sessions")
            .long_lived()
            .spawn(forget::run(ranges.clone()))
            .abort_handle();
        let spreader = Spreader {
            ranges: ranges.clone(),
            publishers: Arc::default(),
            givers: Arc::default(),
            holds: Arc::default(),
            runtime: Handle::current(),
        };
        Self { ranges, spreader: Arc::new(spreader), forgetting }
    }
}

impl Drop for Spread {
    fn drop(&mut self) {
        self.forgetting.abort();
    }
}

impl InboxStore {
    fn new(whole: Ranges, spread: Option<Spread>, division: Option<Division>) -> Arc<Self> {
        let place = Place::new(division);
        let split = Split::start(&whole, spread.as_ref(), &place);
        Arc::new(Self { whole, spread, place, split, generations: Default::default() })
    }

    /// Starts the service and its timer task on the current tokio runtime. Set the listener afterwards with
    /// [`InboxHandle::listen`] or [`InboxStore::listen`].
    #[must_use]
    pub fn start(range: Arc<dyn RangeClient>, handle: InboxHandle, clock: Arc<dyn Clock>) -> Arc<Self> {
        Self::new(Ranges::new([SessionRange::start(range, handle, clock, None)]), None, Some(Division::Whole))
    }

    /// Starts the service for sessions that are spread over several ranges. Each range has its own Raft group and its
    /// own state machine. The order of the ranges must always be the same.
    #[must_use]
    pub fn spread(ranges: [RangeParts; RANGES], clock: &Arc<dyn Clock>) -> Arc<Self> {
        Self::new(Ranges::new([]), Some(Spread::start(ranges, clock)), Some(Division::Spread))
    }

    /// Starts the service on a node that does not know yet whether the sessions are in the single range `whole`, or
    /// spread over `ranges`, the ranges of [`Division::Spread`] in their order. Call [`InboxStore::divide`] as soon as
    /// the node knows it. Until then, [`InboxStore::ready`] waits, and the node must accept no clients.
    #[must_use]
    pub fn undecided(
        (whole, handle): RangeParts,
        ranges: impl IntoIterator<Item = RangeParts>,
        clock: &Arc<dyn Clock>,
    ) -> Arc<Self> {
        let whole = Ranges::new([SessionRange::start(whole, handle, Arc::clone(clock), None)]);
        Self::new(whole, Some(Spread::start(ranges, clock)), None)
    }

    /// Tells the service how the sessions of the cluster are divided into ranges. If the division differs from the one
    /// before, this node has joined another cluster, and the connections lose their old sessions.
    pub fn divide(&self, division: Division) {
        let before = self.division();
        if before == Some(division) {
            return;
        }
        let old = before.map(|_| self.ranges().clone());
        self.split.iter().for_each(Split::forget);
        self.place.set(division);
        old.iter().flat_map(Ranges::all).for_each(|range| range.shared().interrupt_all());
    }

    /// Returns how the sessions of the cluster are divided into ranges; `None` while this node does not know it.
    pub fn division(&self) -> Option<Division> {
        self.place.division()
    }

    /// Waits until this node knows how the sessions of the cluster are divided into ranges.
    pub async fn until_divided(&self) {
        // Waiting can't fail, because the sender exists as long as `self`.
        let _ = self.place.divisions().wait_for(Option::is_some).await;
    }

    /// Returns whether the sessions are spread over several ranges, as far as this node knows. Cheap.
    pub fn is_spread(&self) -> bool {
        self.spread_now().is_some()
    }

    pub(crate) fn spread_now(&self) -> Option<&Spread> {
        self.spread.as_ref().filter(|_| self.place.is_spread())
    }

    pub(crate) fn ranges(&self) -> &Ranges {
        self.spread_now().map_or(&self.whole, |spread| &spread.ranges)
    }

    /// Sets the listener for events of persistent sessions, see [`InboxHandle::listen`].
    pub fn listen(&self, listener: Arc<dyn InboxListener>) {
        self.all_ranges().for_each(|range| range.listen(Arc::clone(&listener)));
    }

    /// Sets the current queue limits of the tenants. They apply to the messages that this node queues from now on, in
    /// existing sessions too, as far as [`QueueLimits::updated`](inbox_api::QueueLimits::updated) allows.
    pub fn set_limits(&self, limits: TenantLimits) {
        let limits = Arc::new(limits);
        self.all_ranges().for_each(|range| *range.limits.write() = Some(Arc::clone(&limits)));
    }

    /// Returns the ranges of both divisions.
    fn all_ranges(&self) -> impl Iterator<Item = &Arc<SessionRange>> {
        self.whole.all().iter().chain(self.spread.iter().flat_map(|spread| spread.ranges.all()))
    }

    /// Makes the timer task of the sessions check at once whether a task is due. Call this after the clock was moved.
    pub fn wake(&self) {
        self.ranges().all().iter().for_each(|range| range.wake());
    }

    pub(crate) fn range_of(&self, inbox: &ClientKey) -> &SessionRange {
        self.ranges().of(&inbox.client)
    }

    /// Returns the single range, or the ranges that this node leads if there are several. So a sum over all nodes
    /// counts each session once.
    fn counted(&self) -> impl Iterator<Item = &Arc<SessionRange>> {
        let is_only = self.ranges().only().is_some();
        self.ranges().all().iter().filter(move |range| is_only || range.leads())
    }
}

impl InboxStore {
    /// Connects a client to its persistent session, or creates the session. If the client has none, and the new session
    /// has neither a will nor an expiry interval, nothing is stored. Even then, the call waits until this node knows
    /// all sessions that were created on any node before.
    ///
    /// If the outcome of this call stays unknown, the call is undone as soon as possible: its will is not published,
    /// and a session that it created is removed. The caller may repeat the call at once.
    ///
    /// # Errors
    /// When another user owns the session, or the Raft group refuses the change or does not answer. Without a leader,
    /// the call fails with [`InboxError::Unavailable`] after a few seconds.
    pub async fn attach(&self, attach: Attach) -> Result<Attached, AttachError> {
        let inbox = attach.inbox.clone();
        // Read before any wait or repetition, during which the client may give up and connect to another node.
        let seen = self.ownership(&inbox).map(|known| known.version);
        let attached = self.dispatch(attach, |attach| self.range_of(&inbox).attach(attach, seen)).await?;
        if let Some(spread) = self.spread_now() {
            spread.spreader.publishers.begin_anew(&inbox);
        }
        Ok(attached)
    }

    /// Ends a connection's ownership of its persistent session. A session without an expiry interval is removed.
    ///
    /// # Errors
    /// When another connection owns the session, or the Raft group refuses the change or does not answer.
    pub async fn detach(&self, detach: Detach) -> Result<(), InboxError> {
        self.dispatch(detach, |detach| self.detach_once(detach)).await
    }

    async fn detach_once(&self, detach: Detach) -> Result<(), InboxError> {
        // The will must not overtake the client's messages, in this range or another.
        self.hurry(&detach.inbox);
        if let Some(spread) = self.spread_now() {
            spread.spreader.publishers.all_arrived(&detach.inbox).await;
        }
        self.range_of(&detach.inbox).detach(detach).await
    }

    /// Replaces the record of which ACL rules apply to the will of an open connection, see
    /// [`PendingWill::message`](inbox_api::PendingWill::message). Returns false and does nothing while a node runs
    /// release 0.3.0.
    ///
    /// # Errors
    /// When the connection no longer owns the session, or the Raft group refuses the change or does not answer.
    pub async fn set_will_rules(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        rules: WallMs,
    ) -> Result<bool, InboxError> {
        self.dispatch((), |()| self.range_of(inbox).set_will_rules(version, rules)).await
    }

    /// Discards the will that [`Self::detach`] has deferred, if it is still pending. The call may be repeated.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn discard_will(&self, inbox: &ClientKey, version: SessionVersion) -> Result<(), InboxError> {
        self.dispatch((), |()| self.range_of(inbox).discard_will(&inbox.tenant, version)).await
    }

    /// Adds or replaces subscriptions of a persistent session. Returns for each whether it existed before.
    ///
    /// # Errors
    /// When another connection owns the session, or the Raft group refuses the change or does not answer.
    pub async fn subscribe(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
    ) -> Result<Vec<bool>, InboxError> {
        self.subscribe_with_retained(inbox, version, subscriptions, false).await.map(|(existed, _)| existed)
    }

    /// Adds subscriptions like [`Self::subscribe`]. With `marks_due`, the session also stores which of them get
    /// retained messages, until [`Self::retained_queued`]. Its next connection finds them in
    /// [`Attached::retained_due`].
    ///
    /// Also returns the number that the next queued message gets, or 0 while a node runs release 0.3.0.
    ///
    /// # Errors
    /// As [`Self::subscribe`].
    pub async fn subscribe_with_retained(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
        marks_due: bool,
    ) -> Result<(Vec<bool>, u64), InboxError> {
        self.dispatch(subscriptions, |all| self.range_of(inbox).subscribe(version, all, marks_due)).await
    }

    /// Stores that the retained messages for a new subscription are queued up to the topic `upto`, or all of them.
    ///
    /// # Errors
    /// When another connection owns the session, or the Raft group refuses the change or does not answer.
    pub async fn retained_queued(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        filter: &SubscriptionFilter,
        upto: Option<TopicName>,
    ) -> Result<(), InboxError> {
        self.dispatch(upto, |upto| self.range_of(inbox).retained_queued(version, filter, upto.map(Some))).await
    }

    /// Queues retained messages and does [`Self::retained_queued`] in one command, which is sent before the function
    /// returns. With `is_retry`, nothing changes if that progress is stored already. Returns `None` and does nothing
    /// while a node runs release 0.3.0, or if the page is too large.
    pub fn queue_retained(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        (filter, upto): (&SubscriptionFilter, Option<TopicName>),
        page: &[Insert],
        is_retry: bool,
    ) -> Option<InboxFuture<()>> {
        self.range_of(inbox).queue_retained(version, (filter, &upto.map(Some)), page, is_retry)
    }

    /// Records that the routes of these subscriptions are about to be removed, see [`Attached::may_lack_routes`]. If
    /// this `is_withdrawal`, messages for normal subscriptions are refused from now on, as after [`Self::withdraw`].
    /// Returns `false` and does nothing while a node runs release 0.3.0.
    ///
    /// # Errors
    /// As [`Self::unsubscribe`].
    pub async fn begin_unsubscribe(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        filters: &[SubscriptionFilter],
        is_withdrawal: bool,
    ) -> Result<bool, InboxError> {
        self.dispatch(filters, |filters| self.range_of(inbox).begin_unsubscribe(version, filters, is_withdrawal)).await
    }

    /// Removes subscriptions of a persistent session. Returns for each whether it existed before.
    ///
    /// # Errors
    /// When another connection owns the session, or the Raft group refuses the change or does not answer.
    pub async fn unsubscribe(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        filters: Vec<SubscriptionFilter>,
    ) -> Result<Vec<bool>, InboxError> {
        self.dispatch(filters, |filters| self.range_of(inbox).unsubscribe(version, filters, false)).await
    }

    /// Like [`Self::unsubscribe`], for subscriptions that are denied. Their messages that are still in flight are
    /// refused or returned, unless a node runs release 0.3.0.
    ///
    /// # Errors
    /// As [`Self::unsubscribe`].
    pub async fn withdraw(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        filters: Vec<SubscriptionFilter>,
    ) -> Result<Vec<bool>, InboxError> {
        self.dispatch(filters, |filters| self.range_of(inbox).unsubscribe(version, filters, true)).await
    }

    /// Removes from queued messages, by their numbers, what only withdrawn subscriptions have called for, which may be
    /// all. Other members of the shared ones get these messages. Does nothing while a node runs release 0.3.0.
    ///
    /// # Errors
    /// As [`Self::unsubscribe`].
    pub async fn trim(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        messages: &[(u64, Surplus)],
    ) -> Result<(), InboxError> {
        self.dispatch((), |()| self.range_of(inbox).trim(version, messages)).await
    }

    /// Returns whether the store records [`InboxReceiver::groups`](inbox_api::InboxReceiver::groups), and keeps the
    /// messages that a chosen member can't take. It doesn't while a node runs release 0.3.0.
    #[must_use]
    pub fn records_groups(&self) -> bool {
        self.may_write(GROUPS_FORMAT)
    }

    fn may_write(&self, format: u32) -> bool {
        self.ranges().all().iter().all(|range| range.range.may_write(format))
    }

    /// Queues a message for persistent sessions. Returns an outcome for each receiver, in any order. Without receivers,
    /// the result is empty, or a single [`InsertOutcome::Repeated`] if the message was processed before.
    ///
    /// This function does not repeat a failed insert, because a later message of the same publisher might overtake it.
    /// After [`InboxError::Unknown`] the message may be queued, for all receivers or for some. A QoS 1 publisher then
    /// gets no PUBACK and sends the message again, so that its receivers may get it twice, which QoS 1 allows (5.0
    /// §4.3.2). A QoS 2 publisher with a persistent session sends the same packet id again, by which
    /// [`Origin::Inbound`] recognizes the repetition.
    pub fn insert(&self, mut insert: Insert) -> InboxFuture<Vec<InsertOutcome>> {
        if !self.records_groups() {
            insert.forget_groups();
        }
        if matches!(insert.origin, Origin::Left { giver: Giver::Connected(_), .. }) && !self.may_write(GIVING_FORMAT) {
            insert.origin = Origin::None;
        }
        self.dispatch_insert(insert)
    }

    /// Stops pacing the messages that a client has published to many sessions. Call this when the client connects to
    /// another node, because its next messages would otherwise overtake them. Cheap.
    pub fn hurry(&self, publisher: &ClientKey) {
        self.ranges().all().iter().for_each(|range| range.pacer.hurry(&publisher.tenant, &publisher.client));
    }

    /// Returns the queued messages (entries) of a session from number `from_seq` on: at most `max` entries and about
    /// `max_bytes` bytes, but at least one entry if there is any. Leaves out entries that are acknowledged, and QoS 2
    /// entries for which the client has sent PUBREC. Expired entries that were certainly not sent yet are left out too,
    /// and then removed and counted.
    ///
    /// The call itself never waits, so a thread that serves many clients may make it. The result is there at once if
    /// the entries are in memory. Otherwise other threads read them from disk, a few queues at a time, in the order of
    /// the calls. [`InboxListener::queued`] reports the next message that is queued after the read, but not the
    /// messages after it. Reads only this node's replica. If the node has none, asks the leader.
    ///
    /// When another node takes over the session, the old owner can still fetch and send until the replica on its node
    /// has applied the takeover. That takes as long as replication lags, or as long as the node is cut off. The old
    /// owner can't commit anything any more, so the new owner sends all these messages again.
    ///
    /// The result is an error when another connection owns the session, or the storage engine fails.
    pub fn fetch(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        from_seq: u64,
        max: usize,
        max_bytes: usize,
    ) -> InboxFuture<Vec<Entry>> {
        self.range_of(inbox).fetch(inbox, version, from_seq, max, max_bytes)
    }

    /// Stores the progress of a connection: which queued messages were sent to the client, which of them the client has
    /// acknowledged, and for which of its own QoS 2 messages the client has sent PUBREL.
    pub fn commit(&self, inbox: &ClientKey, version: SessionVersion, commit: Commit) -> InboxFuture<()> {
        self.dispatch_commit(inbox, version, commit)
    }

    /// Returns whether this node still has to publish a will that [`InboxListener::will_due`] has reported. The will
    /// may have been cancelled meanwhile, or published by another node that now leads the Raft group.
    pub fn has_due_will(&self, inbox: &ClientKey, version: SessionVersion) -> bool {
        self.range_of(inbox).has_due_will(version)
    }

    /// Waits until all wills of earlier connections of this client are published or cancelled, as far as this node
    /// knows. So messages that the client publishes next come after its old wills.
    pub async fn wills_are_out(&self, inbox: &ClientKey) {
        loop {
            let mut divisions = self.place.divisions();
            tokio::select! {
                () = self.range_of(inbox).wills_are_out(inbox) => return,
                // The wills are in other ranges now.
                _ = divisions.changed() => {}
            }
        }
    }

    /// Returns the number of the client's present persistent session ([`SessionVersion::incarnation`]), or `None` if
    /// the client has no persistent session. The replica on this node may lag.
    pub fn incarnation(&self, inbox: &ClientKey) -> Option<u64> {
        self.range_of(inbox).incarnation(inbox)
    }

    /// Returns the node process that holds the connection of a session, as far as this node knows, or `None` if the
    /// session is not connected. Reads only local memory.
    pub fn holder(&self, inbox: &ClientKey) -> Option<NodeRun> {
        self.range_of(inbox).holder(inbox)
    }

    /// Returns the user who owns a session; empty for anonymous. `None` if this node does not know the session. Reads
    /// only local memory.
    pub fn owner(&self, inbox: &ClientKey) -> Option<ByteString> {
        self.ownership(inbox).map(|ownership| ownership.owner)
    }

    /// Returns whether no node can run release 0.3.0 any more.
    pub fn is_upgraded(&self) -> bool {
        self.ranges().all().iter().all(|range| range.range.may_write(crate::command::STAMPED_FORMAT))
    }

    /// Returns the latest connection of a session that this node knows. Reads only local memory.
    pub fn ownership(&self, inbox: &ClientKey) -> Option<Ownership> {
        self.range_of(inbox).ownership(inbox)
    }

    /// Returns whether a persistent session may still exist, so that routes to it must be kept. `incarnation` is the
    /// number of the session ([`SessionVersion::incarnation`]). Never returns false for an existing session, even if
    /// the session is too new to be in this node's replica.
    pub fn may_live(&self, inbox: &ClientKey, incarnation: u64) -> bool {
        self.range_of(inbox).may_live(inbox, incarnation)
    }

    /// Returns whether the connection with this version owns its session, as far as this node knows. A connection calls
    /// this once, as soon as it can receive [`InboxListener::fenced`], because it may have missed an earlier report.
    /// Cheap.
    pub fn owns(&self, inbox: &ClientKey, version: SessionVersion) -> bool {
        self.range_of(inbox).owns(inbox, version)
    }

    /// Marks all sessions as disconnected that were connected to `run`, a node process that has crashed or was
    /// restarted, or to earlier processes of the same node. Returns how many sessions there were. The delays of their
    /// wills and their session expiry intervals begin now. Any node may call this, also repeatedly: the process may
    /// have sent a command that connects a client, and the command may be committed after this call. So check
    /// [`InboxStore::holders`], and repeat the call if the process is still listed. If the process is alive after
    /// all, it is notified of each lost session by [`InboxListener::fenced`]. If there are several ranges, changes only
    /// those that this node leads.
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer. Sessions that were changed before the error stay
    /// disconnected.
    pub async fn detach_node(&self, run: NodeRun) -> Result<u64, InboxError> {
        sum(join_all(self.counted().map(|range| range.detach_node(run, None))).await)
    }

    /// Like [`InboxStore::detach_node`], but a will is published only if its client does not connect again within
    /// `secs`. Call this only if all nodes can read log format 4.
    ///
    /// # Errors
    /// As [`InboxStore::detach_node`].
    pub async fn detach_node_deferring(&self, run: NodeRun, secs: u32) -> Result<u64, InboxError> {
        sum(join_all(self.counted().map(|range| range.detach_node(run, Some(secs)))).await)
    }

    /// Gives the clients of a node without a cluster time to connect again after a restart. `current` is the process of
    /// the node since the restart. All sessions that were connected to earlier processes are marked as disconnected,
    /// and no will is published in the next [`DEFERRED_SECS`](inbox_api::DEFERRED_SECS). Clients that connect again in
    /// this time cancel their wills. Call this before clients can connect, and before the [`InboxListener`] is set.
    /// Returns how many sessions were marked.
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer.
    pub async fn resume(&self, current: NodeRun) -> Result<u64, InboxError> {
        sum(join_all(self.ranges().all().iter().map(|range| range.resume(current, inbox_api::DEFERRED_SECS))).await)
    }

    /// Defers the waiting wills in the ranges that this node leads until at least `secs` from now. Does nothing before
    /// log format 5.
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer.
    pub async fn defer_wills(&self, secs: u32) -> Result<(), InboxError> {
        let led = self.ranges().all().iter().filter(|range| range.leads());
        join_all(led.map(|range| range.defer_wills(secs))).await.into_iter().collect()
    }

    /// Gives clients time to return after a full restore. Each session that it has paused gets the time that it had
    /// left. Waiting wills are deferred until at least `will_secs` from now, and clients that connect
    /// in this time cancel them. Does nothing before log format 5.
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer.
    pub async fn end_restore(&self, will_secs: u32) -> Result<(), InboxError> {
        let end = |()| {
            let ended = join_all(self.ranges().all().iter().map(|range| range.end_restore(will_secs)));
            async { ended.await.into_iter().collect::<Result<(), InboxError>>() }
        };
        self.dispatch((), end).await
    }

    /// Like [`Self::end_restore`], after a partial restore, which adds no wills. See [`crate::Pause::slot`].
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer.
    pub async fn end_partial_restore(&self, tenant: &TenantId, slot: u8) -> Result<(), InboxError> {
        let end = |()| {
            let ended = join_all(self.ranges().all().iter().map(|range| range.resume_expiry(Some((tenant, slot)))));
            async { ended.await.into_iter().collect::<Result<(), InboxError>>() }
        };
        self.dispatch((), end).await
    }

    /// Returns the node processes to which persistent sessions are connected, in order, each with the number of its
    /// sessions. Reads only local memory. If there are several ranges, counts only the sessions in those that this node
    /// leads.
    pub fn holders(&self) -> Vec<(NodeRun, u64)> {
        let mut holders = BTreeMap::new();
        for (run, count) in self.counted().flat_map(|range| range.holders()) {
            *holders.entry(run).or_default() += count;
        }
        holders.into_iter().collect()
    }

    /// Confirms that no subscription routes lead to these ended sessions any more, after [`InboxListener::ended`]
    /// reported them. The sessions are not reported again.
    pub fn settle_ended(&self, ended: &[(ClientKey, u64)]) -> InboxFuture<()> {
        let mut settling = Vec::new();
        for (index, range) in self.ranges().all().iter().enumerate() {
            let of_range = ended.iter().filter(|(inbox, _)| self.ranges().index_of(&inbox.client) == index);
            let incarnations: Vec<u64> = of_range.map(|(_, incarnation)| *incarnation).collect();
            if !incarnations.is_empty() {
                settling.push(range.settle_ended(&incarnations));
            }
        }
        Box::pin(async move { join_all(settling).await.into_iter().collect() })
    }

    /// Returns whether this node leads the Raft group of the persistent sessions, or one of them. Only the leader
    /// reports due wills, and removes expired sessions.
    pub fn leads(&self) -> bool {
        self.ranges().all().iter().any(|range| range.leads())
    }

    /// Returns the numbers of the ranges that other nodes lead; empty if there is a single range.
    pub fn led_elsewhere(&self) -> Vec<u64> {
        let ranges = self.numbers().zip(self.ranges().all()).filter(|_| self.is_spread());
        ranges.filter(|(_, range)| !range.leads()).map(|(number, _)| number).collect()
    }

    /// Returns whether this node leads the Raft group with the session of this client.
    pub fn leads_session(&self, inbox: &ClientKey) -> bool {
        self.range_of(inbox).leads()
    }

    /// Returns counters of the persistent sessions, for metrics. If there are several ranges, the sessions in those
    /// that other nodes lead are not counted, except for the connections of this node.
    pub fn stats(&self) -> InboxStats {
        // The ranges in which the sessions were before have counted events too.
        let unused = if self.is_spread() { Some(&self.whole) } else { self.spread.as_ref().map(|it| &it.ranges) };
        let mut all = InboxStats::default();
        unused.iter().flat_map(|ranges| ranges.all()).for_each(|range| all += range.stats().counts());
        if let Some(only) = self.ranges().only() {
            all += only.stats();
            return all;
        }
        for stats in self.ranges().all().iter().map(|range| range.stats()) {
            let InboxStats { attached_here, cached_bytes, .. } = stats;
            all += if stats.leads { stats } else { InboxStats { attached_here, cached_bytes, ..stats.counts() } };
        }
        all
    }

    /// Returns the number of queued messages in the replicas on this node.
    pub fn stored_messages(&self) -> u64 {
        self.ranges().all().iter().map(|range| range.stored_messages()).sum()
    }

    /// Returns how many stored sessions a tenant has, as far as this node knows. Cheap.
    pub fn count_of(&self, tenant: &TenantId) -> u64 {
        self.ranges().all().iter().map(|range| range.count_of(tenant)).sum()
    }

    /// Like [`Self::count_of`], but without the sessions that end with their connection, such as those that only hold a
    /// will.
    pub fn persistent_count_of(&self, tenant: &TenantId) -> u64 {
        let count = |range: &Arc<SessionRange>| {
            let known = range.shared().known();
            known.count_of(tenant).saturating_sub(known.will_only().count_of(tenant))
        };
        self.ranges().all().iter().map(count).sum()
    }

    /// Returns whether a client has a session that outlasts its connection, as far as this node knows.
    pub fn is_persistent(&self, inbox: &ClientKey) -> bool {
        let range = self.range_of(inbox);
        let known = range.shared().known();
        known.incarnation(inbox).is_some_and(|incarnation| !known.will_only().has(&inbox.tenant, incarnation))
    }

    /// Returns at most `max` persistent sessions of a tenant for operators, ordered by client id, beginning after the
    /// client `after`. If there are several ranges, returns only sessions in those that this node leads.
    pub fn list(&self, tenant: &TenantId, after: Option<&ClientId>, max: usize) -> Vec<InboxSummary> {
        let mut found: Vec<_> = self.counted().flat_map(|range| range.list(tenant, after, max)).collect();
        if self.ranges().only().is_none() {
            found.sort_by(|a, b| a.inbox.client.cmp(&b.inbox.client));
            found.truncate(max);
        }
        found
    }

    /// Returns the queues in the ranges that this node leads which are filled to `millionths` of their limits, or wait
    /// for an absent member of a shared subscription. Pauses after every 1,024 sessions, so that no client waits.
    pub async fn queues(&self, millionths: u64) -> Vec<QueueFill> {
        let mut found = Vec::new();
        for range in self.ranges().all().iter().filter(|range| range.leads() && range.stored_messages() > 0) {
            let mut next = Some(0);
            while let Some(from) = next {
                next = range.shared().state.lock().queues(
                    from,
                    1024,
                    millionths,
                    |tenant| range.limits_of(tenant),
                    &mut found,
                );
                tokio::task::yield_now().await;
            }
        }
        found
    }

    /// Starts to remove a tenant's expired messages from the queues in the ranges that this node leads. Reads all of
    /// its unsent messages.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub async fn discard_expired(&self, tenant: &TenantId) -> Result<(), InboxError> {
        for range in self.ranges().all().iter().filter(|range| range.leads()) {
            range.discard_expired(tenant).await?;
        }
        Ok(())
    }

    /// Returns the tenants that have persistent sessions. If there are several ranges, returns only those with sessions
    /// in the ranges that this node leads.
    pub fn tenants(&self) -> BTreeSet<TenantId> {
        self.counted().flat_map(|range| range.tenants()).collect()
    }

    /// Returns the tenants in the ranges that this node leads, each with the number of its sessions and their usage.
    /// A tenant comes once for each of these ranges, and once more for each of its streams there. The first value has a
    /// bit for each eighth of the sessions that the range has.
    pub fn usage(&self) -> impl Iterator<Item = (u8, (TenantId, u64, TenantUsage))> {
        self.usage_where(SessionRange::leads)
    }

    /// Like [`Self::usage`], for the replicas on this node that don't lead. They may lag.
    pub fn followed_usage(&self) -> impl Iterator<Item = (u8, (TenantId, u64, TenantUsage))> {
        self.usage_where(|range| !range.leads() && !range.is_remote())
    }

    fn usage_where(
        &self,
        is_meant: fn(&SessionRange) -> bool,
    ) -> impl Iterator<Item = (u8, (TenantId, u64, TenantUsage))> {
        let ranges = self.ranges();
        let eighths = move |index: usize| if ranges.only().is_some() { u8::MAX } else { 1 << index };
        let meant = ranges.all().iter().enumerate().filter(move |(_, range)| is_meant(range));
        meant.flat_map(move |(index, range)| range.usage().into_iter().map(move |usage| (eighths(index), usage)))
    }

    /// Returns all that is stored about one session, with at most `max` queued messages from number `from_seq` on. The
    /// replica on this node may lag.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub fn view(&self, inbox: &ClientKey, from_seq: u64, max: usize) -> Result<Option<InboxView>, InboxError> {
        self.range_of(inbox).view(inbox, from_seq, max)
    }

    /// Returns whether the replica on this node has the message with this number in the queue of a session. Reads only
    /// local memory.
    pub fn is_queued(&self, inbox: &ClientKey, seq: u64) -> bool {
        self.range_of(inbox).is_queued(inbox, seq)
    }

    /// Returns how many messages each session has lost since the last call, by cause. Only the leader of the Raft group
    /// counts them.
    pub fn take_losses(&self) -> Vec<(ClientKey, DropCause, u64)> {
        self.ranges().all().iter().flat_map(|range| range.take_losses()).collect()
    }

    /// Returns one page of the subscriptions of all persistent sessions, after the position `after`. The broker uses it
    /// to make sure that each subscription has its route. The replica on this node may lag, so some subscriptions may
    /// be gone already.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub async fn subscriptions(&self, after: Option<Bytes>, max: usize) -> Result<SubscriptionPage, InboxError> {
        if let Some(only) = self.ranges().only() {
            return only.subscriptions(after, max).await;
        }
        // The position begins with the index of the range. Alone, it means the beginning of the range.
        let mut after = after.unwrap_or(Bytes::from_static(&[0]));
        let index = if after.has_remaining() { after.get_u8() } else { 0 };
        let Some(range) = self.ranges().all().get(usize::from(index)) else { return Ok(SubscriptionPage::default()) };
        let page = range.subscriptions(Some(after).filter(|after| !after.is_empty()), max).await?;
        let is_last = usize::from(index) + 1 == self.ranges().all().len();
        let next = match page.next {
            Some(next) => Some([&[index], &next[..]].concat().into()),
            None => (!is_last).then(|| Bytes::copy_from_slice(&[index + 1])),
        };
        Ok(SubscriptionPage { next, ..page })
    }

    /// Returns one page of the subscriptions in the range with this number, as [`InboxStore::subscriptions`] does for
    /// all ranges.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub async fn subscriptions_in(
        &self,
        range: u64,
        after: Option<Bytes>,
        max: usize,
    ) -> Result<SubscriptionPage, InboxError> {
        match self.numbered(range) {
            Some(range) => range.subscriptions(after, max).await,
            None => Ok(SubscriptionPage::default()),
        }
    }

    /// Returns the subscriptions of a persistent session, as far as this node knows. A node without a replica asks the
    /// leader, and waits while there is none.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub async fn subscriptions_of(
        &self,
        inbox: &ClientKey,
        incarnation: u64,
    ) -> Result<Vec<(SubscriptionFilter, SubscriptionOptions)>, InboxError> {
        self.range_of(inbox).subscriptions_of(incarnation).await
    }

    /// Returns whether a persistent session has a subscription, as far as this node knows.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub async fn has_subscription(
        &self,
        inbox: &ClientKey,
        incarnation: u64,
        filter: &SubscriptionFilter,
    ) -> Result<bool, InboxError> {
        self.range_of(inbox).has_subscription(incarnation, filter).await
    }

    /// Returns when a QoS 2 message came first that a client with a persistent session has sent again. Returns `None`
    /// if the client has released the packet id of the message, or if a node of an older release received the message.
    ///
    /// # Errors
    /// When this node has no replica of the session, and the leader does not answer.
    pub async fn received_at(&self, inbox: &ClientKey, packet_id: PacketId) -> Result<Option<WallMs>, InboxError> {
        self.range_of(inbox).received_at(inbox, packet_id).await
    }

    /// Returns the messages that were still queued when a session ended, from number `from_seq` on, if the session had
    /// a shared subscription. The broker gives messages of that subscription to other members of its group
    /// ([`Origin::Left`]). The messages are kept from [`InboxListener::ended`] until
    /// [`InboxStore::settle_ended`].
    ///
    /// # Errors
    /// When the storage engine fails, or the range has no leader.
    pub async fn left_behind(
        &self,
        inbox: &ClientKey,
        incarnation: u64,
        from_seq: u64,
    ) -> Result<LeftBehind, InboxError> {
        self.range_of(inbox).left_behind(incarnation, from_seq).await
    }

    /// Returns a value that changes whenever a message moves to a queue in another range ([`Origin::Left`]). Snapshots
    /// of several ranges can all lack such a message, unless this value is the same before and after them. It is empty
    /// with a single range, and while a node runs release 0.3.0.
    ///
    /// # Errors
    /// When a range has no leader.
    pub async fn handovers(&self) -> Result<Vec<u64>, InboxError> {
        if !self.is_spread() || !self.records_groups() {
            return Ok(Vec::new());
        }
        join_all(self.ranges().all().iter().map(|range| range.given_at())).await.into_iter().collect()
    }

    /// Waits until this node knows everything about the sessions that was committed before the call.
    ///
    /// # Errors
    /// When a leader can't be reached, or this node gets or loses a replica just now.
    pub async fn linearize(&self) -> Result<(), MutateError> {
        loop {
            let mut divisions = self.place.divisions();
            divisions.mark_unchanged();
            let all = join_all(self.ranges().all().iter().map(|range| range.linearize()));
            tokio::select! {
                known = all => known.into_iter().collect::<Result<(), _>>()?,
                // The ranges of the earlier division may not exist, so that they never answer.
                _ = divisions.changed() => continue,
            }
            if !self.ask_is_division_outdated().await? {
                return Ok(());
            }
            // Waiting can't fail, because the sender exists as long as `self`.
            let _ = divisions.changed().await;
        }
    }

    /// Waits until this node knows everything about the sessions in the range with this number that was committed
    /// before the call.
    ///
    /// # Errors
    /// When the leader can't be reached, or this node gets or loses a replica just now.
    pub async fn linearize_range(&self, range: u64) -> Result<(), MutateError> {
        match self.numbered(range) {
            Some(range) => range.linearize().await,
            None => Err(MutateError::NoLeader),
        }
    }

    /// Returns the ids of the Raft groups whose sessions this node knows, see [`RangeClient::lineage`].
    pub fn lineages(&self) -> Vec<RangeId> {
        self.ranges().all().iter().filter_map(|range| range.lineage()).collect()
    }

    /// Returns the id of the Raft group with the session of this client.
    pub fn lineage_of(&self, inbox: &ClientKey) -> Option<RangeId> {
        self.range_of(inbox).lineage()
    }

    /// Returns the time of the last recovery of a client's range, unless no recovery can have lost a write.
    pub fn rolled_back_at(&self, inbox: &ClientKey) -> Option<WallMs> {
        self.range_of(inbox).lineage()?.rolled_back_at()
    }

    /// Returns the number of each range, and a number that its future sessions get at least.
    pub fn next_incarnations(&self) -> BTreeMap<u64, u64> {
        // Both come from one read, because the sessions may move to eight ranges at any moment.
        let ranges = self.ranges();
        let division = if ranges.only().is_some() { Division::Whole } else { Division::Spread };
        division.ranges().zip(ranges.all().iter().map(|range| range.shared().known().next_incarnation())).collect()
    }

    /// Returns the number of the range with the session of this client.
    pub fn number_of(&self, inbox: &ClientKey) -> u64 {
        if self.is_spread() { Division::Spread } else { Division::Whole }.range_of(inbox.client.as_str())
    }

    /// Returns the numbers of all ranges, in the order of [`Ranges::all`].
    pub(crate) fn numbers(&self) -> RangeInclusive<u64> {
        if self.is_spread() { Division::Spread.ranges() } else { Division::Whole.ranges() }
    }

    /// Returns the range with this number.
    fn numbered(&self, number: u64) -> Option<&Arc<SessionRange>> {
        let at = number.checked_sub(*self.numbers().start())?;
        self.ranges().all().get(usize::try_from(at).ok()?)
    }

    /// Returns whether this node serves clients with persistent sessions without having a replica of the sessions, or
    /// of a part of them.
    ///
    /// # Errors
    /// When the node has no replica and can't serve these clients at the moment. The text is the reason.
    pub fn serves_without_replica(&self) -> Result<bool, &'static str> {
        let mut served = self.without_replica().into_iter();
        served.try_fold(false, |any, (_, served)| Ok(any | served?))
    }

    /// Returns for each range of the sessions its number, and whether this node uses the range without a replica. The
    /// result is an error if the node needs the leader of the range, but gets no answer. The text is the reason.
    pub fn without_replica(&self) -> Vec<(u64, Result<bool, &'static str>)> {
        let ranges = self.numbers().zip(self.ranges().all());
        ranges.map(|(number, range)| (number, range.serves_without_replica())).collect()
    }

    /// Waits until this node can serve clients with persistent sessions: it has a replica that is up to date, or the
    /// leader has listed all sessions. If there are several ranges, waits for each of them, but not for long once one
    /// of them is ready: the others may have lost their majority, and this must stop only their own clients.
    pub async fn ready(&self) {
        let mut divisions = self.place.divisions();
        loop {
            // Waiting can't fail, because the sender exists as long as `self`.
            let _ = divisions.wait_for(Option::is_some).await;
            tokio::select! {
                () = self.ranges_are_ready() => {}
                _ = divisions.changed() => continue,
            }
            if !self.is_division_outdated() {
                return;
            }
            let _ = divisions.changed().await;
        }
    }

    async fn ranges_are_ready(&self) {
        let mut waiting: FuturesUnordered<_> = self.ranges().all().iter().map(|range| range.ready()).collect();
        waiting.next().await;
        let others = async { while waiting.next().await.is_some() {} };
        let _ = timeout(OTHERS_WAIT, others).await;
    }
}

/// Returns the sum over all ranges, or the first error.
fn sum(counts: Vec<Result<u64, InboxError>>) -> Result<u64, InboxError> {
    counts.into_iter().sum()
}

#[cfg(test)]
impl InboxStore {
    /// Returns the state of the single range.
    fn shared(&self) -> &Arc<crate::coproc::Shared> {
        self.ranges().all()[0].shared()
    }
}

#[cfg(test)]
mod cluster_test;
#[cfg(test)]
mod insert_test;
#[cfg(test)]
mod rollback_test;
#[cfg(test)]
mod spread_test;
#[cfg(test)]
pub(crate) mod store_test;
#[cfg(test)]
mod view_test;
