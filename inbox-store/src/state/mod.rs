//! Replicated state of the persistent sessions, with one module for each group of commands.

mod adopt;
mod assign;
mod attach;
mod changes;
mod commit;
mod copy;
mod housekeeping;
mod inbound;
mod insert;
mod journal;
mod load;
mod read;
mod remote_nodes;
mod reset;
mod resume;
mod returned;
mod rollback;
mod sources;
mod spreading;
mod subscribe;
mod withdrawal;

#[cfg(test)]
mod state_test;

pub(crate) use attach::subscriptions;
pub(crate) use changes::ChangedKeys;
pub(crate) use copy::{Home, shared_body};
pub(crate) use journal::Changed;
pub(crate) use load::each;
pub(crate) use read::later;

use crate::InboxConfig;
use crate::command::Command;
use crate::inbox::Inbox;
use crate::ledger::{Ledger, TenantUsage};
use crate::reply;
use crate::schema::ended::RemainingQueue;
use crate::schema::inbox::Holder;
use crate::schema::lossless::Lossless;
use crate::schema::source::SourceKind;
use crate::schema::spreading::Spreading;
use crate::streams::StreamsState;
use crate::will_only::WillOnly;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::{ClientKey, NodeRun, SubscriptionFilter, TenantId, WallMs};
use bytes::Bytes;
use changes::Changes;
use inbox_api::{PendingWill, SessionVersion};
use journal::Journal;
use remote_nodes::RemoteNodes;
use sources::Seen;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// State of all persistent sessions in a replica. It is derived from the stored keys, and each command changes the
/// state and the keys together.
#[derive(Debug)]
pub(crate) struct State {
    config: InboxConfig,
    next_incarnation: u64,
    /// Sessions by their number ([`SessionVersion::incarnation`]). The map is ordered, so that every replica visits
    /// them in the same order.
    inboxes: BTreeMap<u64, Box<Inbox>>,
    names: BTreeMap<Arc<ClientKey>, u64>,
    /// Number of persistent sessions of each tenant.
    counts: BTreeMap<TenantId, u64>,
    will_only: WillOnly,
    /// Wills whose connection has ended.
    wills: BTreeMap<SessionVersion, WaitingWill>,
    /// Versions of the wills in `wills`, by client.
    wills_of: BTreeMap<Arc<ClientKey>, BTreeSet<SessionVersion>>,
    /// Whether a will was published or cancelled since the last [`State::take_will_gone`].
    will_gone: bool,
    /// Number of persistent sessions that are connected to each node process.
    holders: BTreeMap<NodeRun, u64>,
    /// Ended sessions to which subscription routes may still exist, and queues of [`returned`] messages.
    ended: BTreeMap<u64, EndedInbox>,
    /// Those of `ended` that have left a queue, by client and [`RemainingQueue::group`].
    left_queues: BTreeSet<(Arc<ClientKey>, Option<inbox_api::GroupId>, u64)>,
    /// Index of the last log entry in which a session gave a message to another range, or 0 if none has since the state
    /// was loaded.
    given_at: u64,
    /// Queues of ended sessions that are being removed, with the number of the next message to remove.
    doomed: BTreeMap<u64, u64>,
    /// Messages that are queued here and come from sessions in other ranges, by the number of the other session.
    sources: BTreeMap<(u64, SourceKind), Seen>,
    /// Whether sessions were imported from another cluster that was joined to this one. Their routes may be missing.
    adopted: bool,
    /// Tasks of the leader for persistent sessions, by the time at which they are due.
    timers: BTreeSet<(WallMs, Timer)>,
    ledger: Ledger,
    pub(crate) streams: StreamsState,
    /// Clients whose sessions or wills have changed lately.
    journal: Journal,
    /// Nodes without a replica that ask this node for news.
    remote_nodes: RemoteNodes,
    /// Progress of this range in the move of the sessions to new ranges; `None` if there is no such move.
    spreading: Option<Spreading>,
    /// Period since the last possible loss; `None` if no recovery has recorded one.
    lossless: Option<Lossless>,
    /// Sessions that are copied to this new range, loaded before it serves them, so that their clients need not wait
    /// for that.
    arriving: Option<Box<State>>,
    /// Record of the changes while this node copies the sessions to new ranges.
    changes: Option<Changes>,
    /// Sessions that have queued messages in memory, or had some. If memory gets short, the next session after
    /// `evicted` gives up some of them.
    cached: BTreeSet<u64>,
    evicted: u64,
    /// Sessions connected to this node that got new messages since the last [`State::take_notices`].
    dirty: Vec<u64>,
    notices: Vec<Notice>,
    /// Whether a task was added that is due before all others, so that the timer task has to wake up.
    woken: bool,
    /// Whether the replica was removed from its range, so that no command changes this state any more.
    is_removed: bool,
    scratch: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct WaitingWill {
    id: Arc<ClientKey>,
    due: WallMs,
    /// Time at which the listener is notified next. Only the leader uses it.
    tell_at: WallMs,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct EndedInbox {
    id: Arc<ClientKey>,
    subscriptions: u64,
    /// Queue of the session, if its messages are kept for other members of its shared groups.
    left: Option<RemainingQueue>,
    /// Time at which the listener is notified next. Only the leader uses it.
    tell_at: WallMs,
}

/// Task of the leader for a persistent session, due at a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    Will(SessionVersion),
    Expire(u64),
    Sweep(u64),
    Ended(u64),
}

/// Event of a persistent session for the listener on this node.
#[derive(Clone, Debug)]
pub(crate) enum Notice {
    Fenced(Arc<ClientKey>, SessionVersion),
    Interrupted(Arc<ClientKey>, SessionVersion),
    Ended(Arc<ClientKey>, u64, Vec<SubscriptionFilter>),
    EndedWithQueue(Arc<ClientKey>, u64),
    WillDue(Arc<ClientKey>, SessionVersion, PendingWill),
    Queued(Arc<ClientKey>, SessionVersion),
    Adopted,
}

impl State {
    pub(crate) fn new(config: InboxConfig) -> Self {
        Self {
            config,
            next_incarnation: 1,
            inboxes: BTreeMap::new(),
            names: BTreeMap::new(),
            counts: BTreeMap::new(),
            will_only: WillOnly::default(),
            wills: BTreeMap::new(),
            wills_of: BTreeMap::new(),
            will_gone: false,
            holders: BTreeMap::new(),
            ended: BTreeMap::new(),
            left_queues: BTreeSet::new(),
            given_at: 0,
            doomed: BTreeMap::new(),
            sources: BTreeMap::new(),
            adopted: false,
            timers: BTreeSet::new(),
            ledger: Ledger::default(),
            streams: StreamsState::default(),
            journal: Journal::default(),
            remote_nodes: RemoteNodes::default(),
            spreading: None,
            lossless: None,
            arriving: None,
            changes: None,
            cached: BTreeSet::new(),
            evicted: 0,
            dirty: Vec::new(),
            notices: Vec::new(),
            woken: false,
            is_removed: false,
            scratch: Vec::new(),
        }
    }

    pub(crate) fn config(&self) -> &InboxConfig {
        &self.config
    }

    pub(crate) fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        self.journal.begin(cx.index, self.inboxes.len());
        self.ledger.counts = cx.counts;
        let command = match Command::decode(command.clone()) {
            Ok(command) => command,
            Err(error) => {
                tracing::error!(%error, index = cx.index, "skipped a Raft log entry that changes persistent sessions, because it can't be decoded: {error}");
                return Ok(reply::not_understood());
            }
        };
        if !self.accepts(&command) {
            return Ok(reply::moving());
        }
        let Some(mut changes) = self.changes.take() else { return self.apply(cx, command, space) };
        let reply = self.apply(cx, command, &mut changes.recording(space));
        self.changes = Some(changes).filter(|changes| !changes.are_too_many());
        reply
    }

    fn apply(&mut self, cx: &ApplyCx, command: Command, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        match command {
            Command::Insert(insert) | Command::InsertDuring { insert, .. } => self.insert(cx, &insert, space),
            Command::Commit { version, mark, commit } => self.commit(version, mark, &commit, space),
            Command::Attach { attach, token, form, range, hands_on, recovered_at } => {
                self.attach(cx, &attach, token, (form, range, hands_on, recovered_at), space)
            }
            Command::Detach { version, expiry_secs, will } => self.detach(cx, version, expiry_secs, will, space),
            Command::WillRules { version, rules } => self.set_will_rules(version, rules, space),
            Command::Subscribe { version, subscriptions, marks_due, reports_next } => {
                self.subscribe(version, &subscriptions, marks_due, reports_next, space)
            }
            Command::RetainedQueued { version, filter, due } => self.retained_queued(version, &filter, &due, space),
            Command::RetainedPage { version, filter, is_retry, inserts, due } => {
                self.retained_page(cx, version, (&filter, &due), is_retry, &inserts, space)
            }
            Command::BeginUnsubscribe { version, filters, is_withdrawal } => {
                self.begin_unsubscribe(version, &filters, is_withdrawal.then_some(cx.stamped), space)
            }
            Command::Unsubscribe { version, filters, is_withdrawal } => {
                self.unsubscribe(version, &filters, is_withdrawal.then_some(cx.stamped), space)
            }
            Command::DetachRuns { current, from, max, defer_secs } => {
                let fate = defer_secs.map_or(inbox_api::WillFate::Publish, |secs| inbox_api::WillFate::Defer { secs });
                self.detach_runs(cx, current, (from, max), fate, space)
            }
            Command::Resume { current, secs, from, max } => self.resume(cx, current, secs, (from, max), space),
            Command::ResumeExpiry { partial, from, max } => {
                Ok(self.resume_expiry(cx, partial.as_ref().map(|(tenant, slot)| (tenant, *slot)), (from, max), space))
            }
            Command::Expire { incarnations } => self.expire(cx, &incarnations, space),
            Command::Discard { version, seqs } => self.discard(cx, version, &seqs, space),
            Command::Trim { version, messages } => self.trim(cx, version, &messages, space),
            Command::Abandon { inbox, run, token, ends } => self.abandon(cx, &inbox, run, token, ends, space),
            Command::Adopt { lineage, incarnation, part, options } => {
                self.adopt(cx, (lineage, incarnation), &part, options, space)
            }
            Command::SettleEnded { incarnations } => self.settle_ended(&incarnations, space),
            Command::Sweep { incarnation, max } => self.sweep(incarnation, max, space),
            Command::Number(command) => self.number(cx, &command, space),
            Command::ChooseForWill { version, members } => self.choose_for_will(version, &members, space),
            Command::Assign { giver, seq, gone, receiver, is_numbered } => {
                self.assign(cx, (giver, seq), receiver, gone, is_numbered, space)
            }
            Command::Forget { sources } => Ok(self.forget(&sources, space)),
            Command::Lossless(period) => Ok(self.note_lossless(period, space)),
            Command::Step { attempt, step, value } => self.step(cx, attempt, step, value, space),
            Command::Copy { attempt, number, copies } => self.copy(attempt, number, &copies, space),
            Command::Stream(command) => self.streams.apply(cx, command, &mut self.ledger, space).map(reply::stream),
        }
    }

    /// Returns the session if the connection with this version owns it. So a connection can change nothing after
    /// another one has taken over its session.
    fn owned(&mut self, version: SessionVersion) -> Option<&mut Inbox> {
        let inbox = self.inboxes.get_mut(&version.incarnation)?;
        (inbox.record.version == version && inbox.record.is_attached()).then_some(&mut **inbox)
    }

    /// Records that all commands of the current log entry are applied.
    pub(crate) fn settle(&mut self) {
        self.journal.settle();
        self.streams.settle();
        self.changes.iter_mut().for_each(Changes::settle);
    }

    /// Returns the events of persistent sessions for the listener. Called when readers can see the writes that caused
    /// them.
    pub(crate) fn take_notices(&mut self) -> Vec<Notice> {
        for incarnation in std::mem::take(&mut self.dirty) {
            if let Some(inbox) = self.inboxes.get_mut(&incarnation)
                && let Holder::Attached(run) = inbox.record.holder
                && !std::mem::replace(&mut inbox.notified, true)
            {
                let queued = (inbox.id.clone(), inbox.version());
                self.notify(run.node, queued);
            }
        }
        std::mem::take(&mut self.notices)
    }

    /// Returns whether a will was published or cancelled since the last call.
    pub(crate) fn take_will_gone(&mut self) -> bool {
        std::mem::take(&mut self.will_gone)
    }

    fn add_will(&mut self, version: SessionVersion, will: WaitingWill) {
        self.journal.record(&will.id);
        self.wills_of.entry(will.id.clone()).or_default().insert(version);
        self.wills.insert(version, will);
        self.ledger.stats.wills = self.wills.len() as u64;
    }

    fn remove_will(&mut self, version: SessionVersion) {
        let Some(will) = self.wills.remove(&version) else { return };
        self.journal.record(&will.id);
        self.timers.remove(&(will.tell_at, Timer::Will(version)));
        if let Some(versions) = self.wills_of.get_mut(&will.id) {
            versions.remove(&version);
            if versions.is_empty() {
                self.wills_of.remove(&will.id);
            }
        }
        self.ledger.stats.wills = self.wills.len() as u64;
        self.will_gone = true;
    }

    /// Returns whether the timer task has to wake up, because its next task or the leadership has changed since the
    /// last call.
    pub(crate) fn take_woken(&mut self) -> bool {
        std::mem::take(&mut self.woken)
    }

    pub(crate) fn set_leads(&mut self, leads: bool) {
        self.ledger.leads = leads;
        if !leads {
            self.dismiss_remote_nodes();
        }
        // Report all due wills and ended sessions again, because reports of the previous leader may have been lost.
        for (&version, will) in &mut self.wills {
            self.timers.remove(&(will.tell_at, Timer::Will(version)));
            will.tell_at = will.due;
            self.timers.insert((will.due, Timer::Will(version)));
        }
        for (&incarnation, ended) in &mut self.ended {
            self.timers.remove(&(ended.tell_at, Timer::Ended(incarnation)));
            ended.tell_at = WallMs(0);
            self.timers.insert((WallMs(0), Timer::Ended(incarnation)));
        }
        self.notices.extend(self.adopted_notice());
        self.woken = true;
    }

    /// Returns the notice that makes a new leader search for the missing routes of imported sessions.
    pub(crate) fn adopted_notice(&self) -> Option<Notice> {
        (self.leads() && self.adopted).then_some(Notice::Adopted)
    }

    pub(crate) fn leads(&self) -> bool {
        self.ledger.leads
    }

    /// Adds a connected session to the count of its node process.
    fn hold(&mut self, run: NodeRun) {
        *self.holders.entry(run).or_default() += 1;
        self.ledger.stats.attached += 1;
        self.ledger.stats.attached_here += u64::from(run.node == self.config.node);
    }

    /// Removes a disconnected session from the count of its node process.
    fn let_go(&mut self, holder: Holder) {
        let Holder::Attached(run) = holder else { return };
        self.ledger.stats.attached -= 1;
        self.ledger.stats.attached_here -= u64::from(run.node == self.config.node);
        if let Some(count) = self.holders.get_mut(&run) {
            *count -= 1;
            if *count == 0 {
                self.holders.remove(&run);
            }
        }
    }

    fn name(&mut self, id: Arc<ClientKey>, incarnation: u64) {
        self.journal.record(&id);
        let tenant = id.tenant.clone();
        if self.names.insert(id, incarnation).is_none() {
            *self.counts.entry(tenant).or_default() += 1;
        }
    }

    fn unname(&mut self, id: &Arc<ClientKey>) {
        self.journal.record(id);
        if self.names.remove(id).is_some()
            && let Some(count) = self.counts.get_mut(&id.tenant)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&id.tenant);
            }
        }
    }

    /// Removes a session from the state and its counters, but not from the disk.
    fn forget_inbox(&mut self, incarnation: u64) -> Option<Box<Inbox>> {
        let mut inbox = self.inboxes.remove(&incarnation)?;
        // The client may have a newer session.
        if self.names.get(&inbox.id) == Some(&incarnation) {
            self.unname(&inbox.id);
        }
        self.will_only.set(&inbox.id.tenant, incarnation, false);
        self.let_go(inbox.record.holder);
        self.cached.remove(&incarnation);
        inbox.drop_tail(&mut self.ledger);
        if let Some(at) = inbox.record.expires_at() {
            self.timers.remove(&(at, Timer::Expire(incarnation)));
        }
        self.ledger.change_usage(&inbox.id.tenant, inbox.usage(), TenantUsage::NOTHING);
        let stats = &mut self.ledger.stats;
        stats.inboxes -= 1;
        stats.subscriptions -= inbox.subscriptions;
        stats.queued_messages = stats.queued_messages.saturating_sub(inbox.queue.messages);
        stats.queued_bytes = stats.queued_bytes.saturating_sub(inbox.queue.bytes);
        Some(inbox)
    }

    fn set_timer(&mut self, at: WallMs, timer: Timer) {
        self.woken |= self.timers.first().is_none_or(|first| (at, timer) < *first);
        self.timers.insert((at, timer));
    }
}
