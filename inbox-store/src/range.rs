//! Sessions of one range on a node: proposes changes to their Raft group, and reads the node's own replica.

mod expired;
mod insert;
mod pacer;
mod pending_attach;
mod read_disk;
pub(crate) mod reader;
mod retained;
pub(crate) mod retry;
mod view;

pub(crate) use self::insert::{USUAL_RECEIVERS, fitting};
#[cfg(test)]
pub(crate) use self::read_disk::EXPIRED_PER_READ;

use self::pacer::Pacer;
use self::pending_attach::{Attaching, PendingAttach};
use self::reader::{QueueReader, Request};
use self::retry::{attempts, refused, repeat};
use crate::command::{self, KnownSource};
use crate::coproc::InboxHandle;
use crate::ledger::TenantUsage;
use crate::limits::TenantLimits;
use crate::remote::follow::{Follower, fetch_from_leader};
use crate::reply;
use crate::schema::subscription::Due;
use crate::schema::will::PEER_FORMAT;
pub(crate) use crate::split::copy::{Copied, Pass, RecordedChanges};
use crate::timer::{Abandoned, ExpiredEntries, TimerTask};
pub use crate::transfer::import::{DueWill, ImportedSession, ImportedState};
use base_kv_api::{Answerer, MutateError, RangeClient};
use base_types::{
    ClientId, ClientKey, Clock, Incarnation, NodeRun, SubscriptionFilter, SubscriptionOptions, TenantId, WallMs,
};
use bytes::Bytes;
use inbox_api::{
    Attach, AttachError, Attached, Commit, Detach, DropCause, Entry, InboxError, InboxFuture, InboxListener,
    InboxStats, InboxSummary, InboxView, Ownership, SessionVersion, WillSender,
};
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Maximum number of sessions that one command marks as disconnected.
const DETACHED_AT_ONCE: u64 = 256;
/// Maximum number of sessions that one command marks as disconnected after a restart of a node without a cluster, whose
/// clients have to wait for this command.
const RESUMED_AT_ONCE: u64 = if cfg!(test) { 2 } else { 4096 };

/// Sessions of one range on a node. Its functions do for one range what those of [`crate::InboxStore`] with the same
/// names do for all sessions. Dropping it stops its tasks.
pub(crate) struct SessionRange {
    pub(crate) range: Arc<dyn RangeClient>,
    pub(crate) handle: InboxHandle,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) deadline: Duration,
    /// Number of the range, which the numbers of new sessions contain. `None` if all sessions are in one range.
    pub(crate) number: Option<u8>,
    pub(crate) queues: Arc<QueueReader>,
    /// Number of the copies that queries have made of the streams.
    pub(crate) stream_copies: AtomicU64,
    /// Current queue limits of the tenants; `None` until the broker sets them.
    pub(crate) limits: RwLock<Option<Arc<TenantLimits>>>,
    pub(crate) pacer: Arc<Pacer>,
    attaching: Attaching,
    pub(crate) abandoned: Arc<Abandoned>,
    /// Number of the next call of `attach` or `commit`. The numbers order these calls.
    pub(crate) calls: AtomicU64,
    /// Number of the attempt to spread the sessions during which messages for this range are valid; 0 means always.
    pub(crate) attempt: AtomicU64,
    /// Follows the leader while this node has no replica.
    pub(crate) follower: Arc<Follower>,
    tasks: [AbortHandle; 2],
}

impl SessionRange {
    /// Starts the service and its tasks on the current tokio runtime.
    pub(crate) fn start(
        range: Arc<dyn RangeClient>,
        handle: InboxHandle,
        clock: Arc<dyn Clock>,
        number: Option<u8>,
    ) -> Arc<Self> {
        let expired = Arc::new(Mutex::new(ExpiredEntries::default()));
        let task = TimerTask {
            shared: handle.shared.clone(),
            range: range.clone(),
            clock: clock.clone(),
            expired: expired.clone(),
            abandoned: Arc::default(),
        };
        let abandoned = task.abandoned.clone();
        let (deadline, readers, node) = {
            let state = handle.shared.state.lock();
            (state.config().deadline, state.config().readers, state.config().node)
        };
        let follower = Follower::new(range.clone(), handle.shared.clone(), node);
        let tasks = [
            base_task::critical("session timers").long_lived().spawn(task.run()).abort_handle(),
            base_task::critical("session index").long_lived().spawn(follower.clone().run()).abort_handle(),
        ];
        let queues = Arc::new(QueueReader {
            range: range.clone(),
            shared: handle.shared.clone(),
            clock: clock.clone(),
            expired,
            threads: (readers > 0).then(|| (Handle::current(), Semaphore::new(readers))),
        });
        let sessions = Arc::new(Self {
            pacer: Pacer::new(Arc::clone(&range)),
            range,
            handle,
            clock,
            deadline,
            number,
            queues,
            stream_copies: AtomicU64::new(0),
            limits: RwLock::default(),
            attaching: Attaching::default(),
            abandoned,
            calls: AtomicU64::new(1),
            attempt: AtomicU64::new(0),
            follower,
            tasks,
        });
        let answerer = Arc::downgrade(&sessions);
        sessions.range.answer_with(answerer as Weak<dyn Answerer>);
        sessions
    }

    pub(crate) fn listen(&self, listener: Arc<dyn InboxListener>) {
        self.handle.listen(listener);
    }

    pub(crate) fn wake(&self) {
        self.handle.shared.wake.notify_one();
    }

    /// Sends a command that marks sessions as disconnected, again and again, until it has examined all sessions. The
    /// argument of `command` is the number of the session with which the next step begins. Returns how many sessions
    /// were marked.
    async fn in_steps(&self, command: impl Fn(u64) -> Bytes) -> Result<u64, InboxError> {
        let (mut detached, mut from) = (0, Some(0));
        while let Some(start) = from {
            let (count, next) = reply::read_detached_runs(self.change(command(start)).await?)?;
            detached += count;
            from = next;
        }
        Ok(detached)
    }
}

impl Drop for SessionRange {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl SessionRange {
    /// Connects a client to its session. `seen` is the version that this node knew before any wait.
    pub(crate) async fn attach(
        &self,
        mut attach: Attach,
        seen: Option<SessionVersion>,
    ) -> Result<Attached, AttachError> {
        let needs_none = attach.expiry_secs == 0 && attach.will.is_none() && attach.expected.is_none();
        if needs_none && self.seems_absent(&attach.inbox) {
            // The client may have connected to another node a moment ago.
            self.fresh().await?;
            if self.is_moving().await? {
                // The session may have been created in another range since.
                return Err(InboxError::Moving.into());
            }
            if self.seems_absent(&attach.inbox) {
                return Ok(Attached {
                    version: None,
                    session_present: false,
                    subscriptions: Vec::new(),
                    inbound: Vec::new(),
                    released: Vec::new(),
                    first_seq: 1,
                    sent_upto: 0,
                    retained_due: Vec::new(),
                    may_lack_routes: false,
                    unfreed: 0..0,
                    forgotten_upto: 0,
                    ended_subscriptions: 0,
                    leaving: Vec::new(),
                });
            }
        }
        if let Some(will) = attach.will.as_mut().filter(|_| !self.range.may_write(PEER_FORMAT)) {
            will.sender = WillSender::default();
        }
        let is_stamped = self.range.may_write(command::STAMPED_FORMAT);
        if !is_stamped && self.is_remote() {
            // The Raft log records no recoveries yet, so this command must name the latest one.
            self.fresh().await?;
        }
        let mut pending = PendingAttach::begin(self, &attach);
        let form = if is_stamped { command::AttachForm::Stamped { seen } } else { command::AttachForm::Timed };
        let command = command::attach(&attach, pending.token, self.number, form);
        let recovery = || self.last_recovery().filter(|_| self.range.may_write(command::RESUMING_FORMAT));
        let mut named = None;
        let attempt = || {
            named = recovery();
            let command = named.map_or_else(|| command.clone(), |at| command::after_recovery(&command, at));
            self.range.mutate_from_reserve(command)
        };
        let reply = repeat(Instant::now() + self.deadline, false, attempt).await;
        let result = reply.map_err(AttachError::from).and_then(|(reply, _)| reply::read_attached(reply));
        // A node without a replica must know the session before its connection can own it.
        let is_known = result.is_err() || !self.is_remote() || self.fresh().await.is_ok();
        // A command from before a recovery does not learn which packet ids the client has to free. A node without a
        // replica knows of the recovery only after it has caught up.
        let result = if is_known && recovery() <= named { result } else { Err(InboxError::Unknown.into()) };
        pending.is_settled = result != Err(InboxError::Unknown.into());
        result
    }

    /// Returns when the range was last promoted or recovered as far as this node knows, unless it has never lost a
    /// write. Commands name this time, for the recoveries that the Raft log does not record.
    pub(crate) fn last_recovery(&self) -> Option<WallMs> {
        self.lineage()?.rolled_back_at()
    }

    /// Returns when the range was last promoted, or recovered with a possible loss. Needs a replica on this node.
    pub(crate) fn last_loss(&self) -> Option<WallMs> {
        let named = self.last_recovery();
        self.handle.shared.state.lock().last_loss(named)
    }

    pub(crate) async fn detach(&self, detach: Detach) -> Result<(), InboxError> {
        reply::read_done(self.change(command::detach(&detach, self.range.may_write(command::DEFERRING_FORMAT))).await?)
    }

    pub(crate) async fn set_will_rules(&self, version: SessionVersion, rules: WallMs) -> Result<bool, InboxError> {
        if !self.range.may_write(command::WILL_RULES_FORMAT) {
            return Ok(false);
        }
        // An attempt with an unknown outcome is not repeated, because it could be applied after a later change.
        reply::read_done(self.change(command::will_rules(version, rules)).await?).map(|()| true)
    }

    pub(crate) async fn discard_will(&self, tenant: &TenantId, version: SessionVersion) -> Result<(), InboxError> {
        reply::read_outcomes(self.change(command::discard_will(tenant, version)).await?, 0).map(drop)
    }

    pub(crate) async fn subscribe(
        &self,
        version: SessionVersion,
        subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
        marks_due: bool,
    ) -> Result<(Vec<bool>, u64), InboxError> {
        let marks_due = marks_due && self.range.may_write(command::RESUMING_FORMAT);
        let command = self.extended(command::subscribe(version, &subscriptions, marks_due));
        let first = match self.range.mutate(command.clone()).await {
            // A subscription that would queue more messages must not use the disk space that is reserved for changes
            // that remove data. But many clients repeat their subscriptions before they read their queues.
            Err(full @ MutateError::NoSpace { .. }) => {
                for (filter, _) in subscriptions.iter().filter(|(filter, _)| filter.stream().is_none()) {
                    if !self.has_subscription(version.incarnation, filter).await? {
                        return Err(refused(full));
                    }
                }
                self.range.mutate_from_reserve(command.clone())
            }
            first => Box::pin(std::future::ready(first)),
        };
        let (reply, is_repeated) = self.change_surely(command, first).await?;
        let (existed, next_seq) = reply::read_subscribed(reply, subscriptions.len())?;
        // After a repetition it is unknown whether the subscriptions existed before the first attempt. Report them as
        // new, so that the client gets retained messages twice rather than never.
        Ok((existed.into_iter().map(|existed| existed && !is_repeated).collect(), next_seq))
    }

    /// Applies [`command::extended`] if all nodes can read the result.
    fn extended(&self, plain: Bytes) -> Bytes {
        if self.range.may_write(command::EXTENDED_FORMAT) { command::extended(&plain) } else { plain }
    }

    pub(crate) async fn retained_queued(
        &self,
        version: SessionVersion,
        filter: &SubscriptionFilter,
        due: Due,
    ) -> Result<(), InboxError> {
        if !self.range.may_write(command::RESUMING_FORMAT) {
            return Ok(());
        }
        reply::read_done(self.change(command::retained_queued(version, filter, &due)).await?)
    }

    pub(crate) async fn begin_unsubscribe(
        &self,
        version: SessionVersion,
        filters: &[SubscriptionFilter],
        is_withdrawal: bool,
    ) -> Result<bool, InboxError> {
        if !self.range.may_write(command::UNSUBSCRIBING_FORMAT) {
            return Ok(false);
        }
        let command = command::begin_unsubscribe(version, filters);
        let command = if is_withdrawal { command::extended(&command) } else { command };
        let first = self.range.mutate_from_reserve(command.clone());
        reply::read_done(self.change_surely(command, first).await?.0).map(|()| true)
    }

    pub(crate) async fn unsubscribe(
        &self,
        version: SessionVersion,
        filters: Vec<SubscriptionFilter>,
        is_withdrawal: bool,
    ) -> Result<Vec<bool>, InboxError> {
        let mut command = command::unsubscribe(version, &filters);
        if is_withdrawal && self.range.may_write(command::EXTENDED_FORMAT) {
            command = command::extended(&command);
        }
        let first = self.range.mutate_from_reserve(command.clone());
        let (reply, is_repeated) = self.change_surely(command, first).await?;
        Ok(reply::read_flags(reply)?.into_iter().map(|existed| existed || is_repeated).collect())
    }

    pub(crate) fn fetch(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        from_seq: u64,
        max: usize,
        max_bytes: usize,
    ) -> InboxFuture<Vec<Entry>> {
        let request = Request { inbox: inbox.clone(), version, from_seq, max, max_bytes };
        if self.range.is_remote() {
            return Box::pin(fetch_from_leader(Arc::clone(&self.range), request));
        }
        self.queues.fetch(request)
    }

    pub(crate) fn commit(&self, version: SessionVersion, commit: &Commit) -> InboxFuture<()> {
        self.commit_marked(version, self.next_call(), commit)
    }

    /// Returns the number of a new call. The numbers order these calls.
    pub(crate) fn next_call(&self) -> u64 {
        self.calls.fetch_add(1, Ordering::Relaxed)
    }

    /// Stores the progress of a connection with the number `mark`, see [`Self::next_call`].
    pub(crate) fn commit_marked(&self, version: SessionVersion, mark: u64, commit: &Commit) -> InboxFuture<()> {
        if (commit.freeing.is_some() || !commit.unfreed.is_empty()) && !self.range.may_write(command::FREEING_FORMAT) {
            return self.commit_marked(version, mark, &Commit { freeing: None, unfreed: 0..0, ..commit.clone() });
        }
        if commit.is_empty() {
            return Box::pin(std::future::ready(Ok(())));
        }
        let command = command::commit(version, mark, commit);
        let first = self.range.mutate_from_reserve(command.clone());
        let (attempts, until) = (attempts(&self.range, command, first), Instant::now() + self.deadline);
        Box::pin(async move { reply::read_done(repeat(until, false, attempts).await?.0) })
    }

    pub(crate) fn has_due_will(&self, version: SessionVersion) -> bool {
        self.handle.shared.state.lock().has_due_will(version)
    }

    pub(crate) async fn wills_are_out(&self, inbox: &ClientKey) {
        let shared = &self.handle.shared;
        loop {
            let mut gone = std::pin::pin!(shared.will_gone.notified());
            gone.as_mut().enable();
            if !shared.known().has_will(inbox) {
                return;
            }
            gone.await;
        }
    }

    pub(crate) fn incarnation(&self, inbox: &ClientKey) -> Option<u64> {
        self.handle.shared.known().incarnation(inbox)
    }

    pub(crate) fn holder(&self, inbox: &ClientKey) -> Option<NodeRun> {
        self.handle.shared.known().holder(inbox)
    }

    pub(crate) fn ownership(&self, inbox: &ClientKey) -> Option<Ownership> {
        self.handle.shared.known().ownership(inbox)
    }

    pub(crate) fn may_live(&self, inbox: &ClientKey, incarnation: u64) -> bool {
        self.handle.shared.known().may_live(inbox, incarnation)
    }

    pub(crate) fn owns(&self, inbox: &ClientKey, version: SessionVersion) -> bool {
        self.handle.shared.known().owns(inbox, version)
    }

    pub(crate) async fn detach_node(&self, run: NodeRun, defer_secs: Option<u32>) -> Result<u64, InboxError> {
        let next = Incarnation(run.incarnation.0.saturating_add(1));
        let current = NodeRun { incarnation: next, ..run };
        self.in_steps(|from| command::detach_runs(current, from, DETACHED_AT_ONCE, defer_secs)).await
    }

    pub(crate) async fn resume(&self, current: NodeRun, secs: u32) -> Result<u64, InboxError> {
        self.in_steps(|from| command::resume(current, secs, from, RESUMED_AT_ONCE)).await
    }

    pub(crate) async fn defer_wills(&self, secs: u32) -> Result<(), InboxError> {
        if self.range.may_write(command::RESTORE_END_FORMAT) {
            self.in_steps(|from| command::defer_wills(secs, from, RESUMED_AT_ONCE)).await?;
        }
        Ok(())
    }

    pub(crate) async fn end_restore(&self, will_secs: u32) -> Result<(), InboxError> {
        self.defer_wills(will_secs).await?;
        self.resume_expiry(None).await
    }

    pub(crate) async fn resume_expiry(&self, partial: Option<(&TenantId, u8)>) -> Result<(), InboxError> {
        if self.range.may_write(command::RESTORE_END_FORMAT) {
            self.in_steps(|from| command::resume_expiry(partial, from, RESUMED_AT_ONCE)).await?;
        }
        Ok(())
    }

    pub(crate) fn holders(&self) -> Vec<(NodeRun, u64)> {
        self.handle.shared.state.lock().holders()
    }

    pub(crate) fn settle_ended(&self, incarnations: &[u64]) -> InboxFuture<()> {
        // Not repeated after an error: the ended sessions are reported to the broker again, which then repeats this
        // call.
        let reply = self.range.mutate_from_reserve(command::settle_ended(incarnations));
        Box::pin(async move { reply::read_done(reply.await.map_err(refused)?) })
    }

    pub(crate) fn leads(&self) -> bool {
        self.handle.shared.state.lock().leads()
    }

    pub(crate) fn stats(&self) -> InboxStats {
        self.handle.shared.stats()
    }

    pub(crate) fn stored_messages(&self) -> u64 {
        if self.is_remote() { 0 } else { self.handle.shared.state.lock().stats().queued_messages }
    }

    pub(crate) fn count_of(&self, tenant: &TenantId) -> u64 {
        self.handle.shared.known().count_of(tenant)
    }

    pub(crate) fn list(&self, tenant: &TenantId, after: Option<&ClientId>, max: usize) -> Vec<InboxSummary> {
        self.handle.shared.state.lock().list(tenant, after, max)
    }

    pub(crate) fn usage(&self) -> Vec<(TenantId, u64, TenantUsage)> {
        let state = self.handle.shared.state.lock();
        let of_streams =
            state.streams.usage().map(|(tenant, _, bytes)| (tenant.clone(), 0, TenantUsage::of_bytes(bytes)));
        state.usage().into_iter().chain(of_streams).collect()
    }

    pub(crate) fn tenants(&self) -> Vec<TenantId> {
        self.handle.shared.state.lock().tenants()
    }

    pub(crate) fn view(&self, inbox: &ClientKey, from_seq: u64, max: usize) -> Result<Option<InboxView>, InboxError> {
        view::view(self, inbox, from_seq, max).map_err(|error| InboxError::Unavailable { cause: error.to_string() })
    }

    pub(crate) fn is_queued(&self, inbox: &ClientKey, seq: u64) -> bool {
        self.handle.shared.state.lock().is_queued(inbox, seq)
    }

    /// Returns the version of the earliest will of a session that still waits to be published, as far as this node
    /// knows.
    pub(crate) fn first_will(&self, incarnation: u64) -> Option<SessionVersion> {
        self.handle.shared.state.lock().first_will(incarnation)
    }

    /// Returns from which sessions in other ranges messages are known here.
    pub(crate) fn sources(&self) -> Vec<KnownSource> {
        self.handle.shared.state.lock().sources()
    }

    pub(crate) fn take_losses(&self) -> Vec<(ClientKey, DropCause, u64)> {
        self.handle.shared.state.lock().take_losses()
    }
}
