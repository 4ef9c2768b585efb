//! Reads of the session state in memory. For a connection that reads its message queue, they tell which messages are in
//! memory and which only on disk.

use super::{Changed, State, Timer};
use crate::fetched::Account;
use crate::inbox::Inbox;
use crate::index::KnownSessions;
use crate::ledger::Ledger;
use crate::ledger::TenantUsage;
use crate::limits;
use crate::schema::ended::RemainingQueue;
use crate::schema::inbox::Holder;
use crate::tail::Page;
use crate::will_only::WillOnly;
use base_types::{ClientId, ClientKey, NodeRun, PacketId, TenantId, WallMs};
use inbox_api::{DropCause, InboxStats, InboxSummary, InboxView, Ownership, QueueFill, QueueLimits, SessionVersion};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;

/// Plan for reading a message queue: the messages to read from disk, and those that are in memory.
pub(crate) struct FetchPlan {
    /// Numbers of the queued messages that are only on disk, and are read before those in `cached`. May be empty.
    pub(crate) disk: Range<u64>,
    /// Number of the first message that was never sent. From this number on, expired messages are left out.
    pub(crate) sent_upto: u64,
    /// Queued messages that are in memory.
    pub(crate) cached: Page,
    /// Numbers of the queued messages in memory that have expired.
    pub(crate) expired: Vec<u64>,
}

pub(crate) fn later(at: WallMs, by: Duration) -> WallMs {
    WallMs(at.0.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX)))
}

impl State {
    /// Returns whether a queue has messages from the number `from_seq` on that are only on disk.
    pub(crate) fn is_on_disk(&mut self, version: SessionVersion, from_seq: u64) -> bool {
        self.owned(version).is_some_and(|inbox| {
            let in_memory = inbox.tail.as_deref().map_or(inbox.seqs.next(), |tail| tail.from());
            inbox.seqs.lowest_from(from_seq).is_some_and(|first| first < in_memory)
        })
    }

    /// Plans how a connection reads its message queue. Returns `None` if another connection owns the session.
    pub(crate) fn plan_fetch(
        &mut self,
        version: SessionVersion,
        from_seq: u64,
        page: Page,
        now: WallMs,
    ) -> Option<FetchPlan> {
        let inbox = self.owned(version)?;
        // Reset the flag before anything is read, so that every later entry is reported.
        inbox.notified = false;
        inbox.tail.iter_mut().for_each(|tail| tail.fetched.begin());
        let start = inbox.seqs.lowest_from(from_seq).unwrap_or(inbox.seqs.next());
        let tail = inbox.tail.as_deref();
        let disk_end = tail.map_or(inbox.seqs.next(), |tail| tail.from()).max(start);
        let mut plan =
            FetchPlan { disk: start..disk_end, sent_upto: inbox.queue.sent_upto, cached: page, expired: Vec::new() };
        if let Some(tail) = tail {
            tail.read(disk_end, inbox.queue.sent_upto, now, &mut plan.cached, &mut plan.expired);
        }
        Some(plan)
    }

    /// Returns whether a read of the message queue up to the number `end` is complete, so that no queued message lies
    /// between `last`, the last number that was read, and `end`. A message that was queued a moment ago may not be
    /// visible on disk yet. Returns `None` if another connection owns the session.
    pub(crate) fn is_read_upto(&mut self, version: SessionVersion, last: u64, end: u64) -> Option<bool> {
        let inbox = self.owned(version)?;
        Some(inbox.seqs.lowest_from(last + 1).is_none_or(|next| next >= end))
    }

    /// Records the sizes of the queued messages that a connection has read from disk, for their removal.
    pub(crate) fn record_fetched(&mut self, version: SessionVersion, accounts: &[Account]) {
        if let Some(Inbox { tail: Some(tail), seqs, .. }) = self.owned(version) {
            tail.fetched.extend(accounts.iter().copied().filter(|account| seqs.contains(account.seq)));
        }
    }

    /// Returns whether this node leads the Raft group, and this will still waits to be published.
    pub(crate) fn has_due_will(&self, version: SessionVersion) -> bool {
        self.leads() && self.wills.contains_key(&version)
    }

    /// Returns whether the connection of a will has ended, and the will still waits to be published.
    pub(crate) fn has_will(&self, version: SessionVersion) -> bool {
        self.wills.contains_key(&version)
    }

    /// Returns the last log entry that is completely applied; `None` if none was applied since the state was loaded.
    pub(crate) fn applied_upto(&self) -> Option<u64> {
        self.journal.upto()
    }

    /// Returns about `max` clients whose sessions or wills have changed after a log entry. Returns `None` if that is
    /// not known any more.
    pub(crate) fn changed_after(&self, since: u64, max: usize) -> Option<Changed> {
        self.journal.after(since, max)
    }

    /// Returns when the QoS 2 message with this packet id came first from a client, unless the client has released it.
    pub(crate) fn received_at(&self, inbox: &ClientKey, id: PacketId) -> Option<WallMs> {
        self.inboxes.get(self.names.get(inbox)?)?.inbound.get(&id)?.since
    }

    /// Returns the client of the session with this number.
    pub(crate) fn id(&self, incarnation: u64) -> Option<ClientKey> {
        self.inboxes.get(&incarnation).map(|inbox| (*inbox.id).clone())
    }

    pub(crate) fn holders(&self) -> Vec<(NodeRun, u64)> {
        self.holders.iter().map(|(&run, &count)| (run, count)).collect()
    }

    pub(crate) fn stats(&self) -> InboxStats {
        let Ledger { leads, cached_bytes, stats, .. } = &self.ledger;
        let (ended, cached_bytes) = (self.ended.len() as u64, *cached_bytes as u64);
        let mut stats = InboxStats { leads: *leads, ended, cached_bytes, ..*stats };
        for (_, messages, bytes) in self.streams.usage() {
            stats.stream_messages += messages;
            stats.stream_bytes += bytes;
        }
        stats
    }

    pub(crate) fn list(&self, tenant: &TenantId, after: Option<&ClientId>, max: usize) -> Vec<InboxSummary> {
        self.names_from(tenant, after)
            .take_while(|(id, _)| id.tenant == *tenant)
            .filter_map(|(_, incarnation)| self.inboxes.get(incarnation))
            .take(max)
            .map(|inbox| inbox.summary())
            .collect()
    }

    /// Examines `max` of a tenant's sessions after the client `after`. Returns the last client, and for each queue with
    /// unsent messages its session number and their numbers.
    pub(crate) fn unsent(
        &self,
        tenant: &TenantId,
        after: Option<&ClientId>,
        max: usize,
    ) -> (Option<ClientId>, Vec<(u64, Range<u64>)>) {
        let (mut last, mut unsent) = (None, Vec::new());
        for (id, incarnation) in self.names_from(tenant, after).take_while(|(id, _)| id.tenant == *tenant).take(max) {
            last = Some(&id.client);
            let Some(Inbox { seqs, queue, .. }) = self.inboxes.get(incarnation).map(|inbox| &**inbox) else { continue };
            unsent.extend(seqs.lowest_from(queue.sent_upto).map(|first| (*incarnation, first..seqs.next())));
        }
        (last.cloned(), unsent)
    }

    /// Examines `max` sessions from the number `from` on, and adds the queues that are filled to `millionths`, or wait
    /// for an absent member of a shared subscription. Returns the number of the next session.
    pub(crate) fn queues(
        &self,
        from: u64,
        max: usize,
        millionths: u64,
        limits_of: impl Fn(&TenantId) -> Option<QueueLimits>,
        into: &mut Vec<QueueFill>,
    ) -> Option<u64> {
        let mut sessions = self.inboxes.range(from..);
        for (_, inbox) in sessions.by_ref().take(max).filter(|(_, inbox)| inbox.queue.messages > 0) {
            let limits = limits::effective(&inbox.id, inbox.record.limits, limits_of(&inbox.id.tenant));
            let part = |used: u64, of: u64| used.saturating_mul(1_000_000) / of.max(1);
            let used = part(inbox.queue.messages, limits.messages).max(part(inbox.queue.bytes, limits.bytes));
            let is_member = inbox.subscriptions.shared > 0;
            if used >= millionths || is_member && matches!(inbox.record.holder, Holder::DetachedAt(_)) {
                into.push(QueueFill { session: inbox.summary(), millionths: used, is_member });
            }
        }
        sessions.next().map(|(number, _)| *number)
    }

    /// Returns the sessions in the order of their keys, beginning after the client `after` of the tenant, or with the
    /// tenant's first session. The sessions of later tenants follow.
    pub(crate) fn names_from(
        &self,
        tenant: &TenantId,
        after: Option<&ClientId>,
    ) -> impl Iterator<Item = (&Arc<ClientKey>, &u64)> {
        let key = |client| ClientKey { tenant: tenant.clone(), client };
        let start = match after {
            Some(after) => Bound::Excluded(key(after.clone())),
            None => Bound::Included(key(ClientId::smallest())),
        };
        self.names.range::<ClientKey, _>((start, Bound::Unbounded))
    }

    /// Returns the tenants that have sessions.
    pub(crate) fn tenants(&self) -> Vec<TenantId> {
        let first = self.names.first_key_value().map(|(id, _)| id.tenant.clone());
        let next = |tenant: &TenantId| {
            let mut behind = self.names.range::<ClientKey, _>(ClientKey::end_of(tenant)..);
            behind.next().map(|(id, _)| id.tenant.clone())
        };
        std::iter::successors(first, next).collect()
    }

    /// Returns each tenant that has sessions, with the number of persistent ones and their usage.
    pub(crate) fn usage(&self) -> Vec<(TenantId, u64, TenantUsage)> {
        // Both maps have the same order, and only a tenant with sessions has a usage.
        let mut used = self.ledger.tenants.iter().peekable();
        let each = self.counts.iter().map(|(tenant, sessions)| {
            while used.next_if(|(other, _)| *other < tenant).is_some() {}
            let usage = used.next_if(|(other, _)| *other == tenant).map(|(_, usage)| *usage);
            (tenant.clone(), sessions.saturating_sub(self.will_only.count_of(tenant)), usage.unwrap_or_default())
        });
        each.collect()
    }

    pub(crate) fn queued_bytes_of(&self, tenant: &TenantId) -> u64 {
        self.ledger.tenants.get(tenant).map_or(0, |usage| usage.bytes)
    }

    /// Returns how many messages each session lost since the last call, see [`Ledger::take_losses`].
    pub(crate) fn take_losses(&mut self) -> Vec<(ClientKey, DropCause, u64)> {
        self.ledger.take_losses()
    }

    /// Returns the parts of a session that are in memory. Subscriptions, will and queued messages are only on disk, and
    /// left empty.
    pub(crate) fn outline(&self, inbox: &ClientKey) -> Option<InboxView> {
        let inbox = self.inboxes.get(self.names.get(inbox)?)?;
        Some(InboxView {
            summary: inbox.summary(),
            expiry_secs: inbox.record.expiry_secs,
            limits: inbox.record.limits,
            subscriptions: Vec::new(),
            will: None,
            entries: Vec::new(),
            sent_upto: inbox.queue.sent_upto,
            first: inbox.seqs.lowest_from(0),
            expired_upto: 0,
        })
    }

    pub(crate) fn is_queued(&self, inbox: &ClientKey, seq: u64) -> bool {
        self.names.get(inbox).and_then(|it| self.inboxes.get(it)).is_some_and(|inbox| inbox.seqs.contains(seq))
    }

    /// Sets the time of the next report of an ended session. Returns `None` if the broker has already confirmed that
    /// its routes are gone.
    pub(crate) fn told_ended(&mut self, incarnation: u64, at: WallMs) -> Option<Arc<ClientKey>> {
        let ended = self.ended.get_mut(&incarnation)?;
        self.timers.remove(&(ended.tell_at, Timer::Ended(incarnation)));
        ended.tell_at = at;
        self.timers.insert((at, Timer::Ended(incarnation)));
        Some(ended.id.clone())
    }

    /// Returns the queue that an ended session left for other members of its shared groups.
    pub(crate) fn left(&self, incarnation: u64) -> Option<RemainingQueue> {
        self.ended.get(&incarnation)?.left
    }

    /// Returns at most `max` tasks for persistent sessions that are due at `now`, in order.
    pub(crate) fn due(&self, now: WallMs, max: usize) -> Vec<Timer> {
        self.timers.iter().take_while(|(at, _)| *at <= now).map(|&(_, timer)| timer).take(max).collect()
    }

    pub(crate) fn next_due(&self) -> Option<WallMs> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// Sets the time of the next report of a due will. Returns `None` if the will is published or cancelled already.
    pub(crate) fn told(&mut self, version: SessionVersion, at: WallMs) -> Option<Arc<ClientKey>> {
        let waiting = self.wills.get_mut(&version)?;
        self.timers.remove(&(waiting.tell_at, Timer::Will(version)));
        waiting.tell_at = at;
        let id = waiting.id.clone();
        self.timers.insert((at, Timer::Will(version)));
        Some(id)
    }
}

impl KnownSessions for State {
    fn incarnation(&self, inbox: &ClientKey) -> Option<u64> {
        self.names.get(inbox).copied()
    }

    fn has_will(&self, inbox: &ClientKey) -> bool {
        self.wills_of.contains_key(inbox)
    }

    fn next_incarnation(&self) -> u64 {
        self.next_incarnation
    }

    fn may_live(&self, inbox: &ClientKey, incarnation: u64) -> bool {
        // Session numbers are assigned in ascending order, and an ended session never comes back. So a session with an
        // unknown number has either ended, or is yet to be created. It may also live in another range by now.
        self.spreading.is_some_and(|spreading| spreading.stage.is_given())
            || incarnation >= self.next_incarnation
            || self.incarnation(inbox) == Some(incarnation)
    }

    fn owns(&self, _: &ClientKey, version: SessionVersion) -> bool {
        let inbox = self.inboxes.get(&version.incarnation);
        inbox.is_some_and(|inbox| inbox.record.version == version && inbox.record.is_attached())
    }

    fn holder(&self, inbox: &ClientKey) -> Option<NodeRun> {
        let inbox = self.inboxes.get(self.names.get(inbox)?)?;
        match inbox.record.holder {
            Holder::Attached(run) => Some(run),
            Holder::DetachedAt(_) => None,
        }
    }

    fn ownership(&self, inbox: &ClientKey) -> Option<Ownership> {
        let record = &self.inboxes.get(self.names.get(inbox)?)?.record;
        Some(Ownership { version: record.version, owner: record.owner.clone(), rules: record.rules })
    }

    fn count_of(&self, tenant: &TenantId) -> u64 {
        self.counts.get(tenant).copied().unwrap_or(0)
    }

    fn will_only(&self) -> &WillOnly {
        &self.will_only
    }
}

#[cfg(test)]
impl State {
    /// Returns a text with all session state that is derived from the stored keys. Tests compare the texts of two
    /// replicas.
    pub(crate) fn digest(&self) -> String {
        let inboxes: Vec<_> = self
            .inboxes
            .values()
            .map(|i| {
                let queue = (&i.seqs, i.queue, i.saved_next);
                (&i.id, i.tag, &i.record, queue, &i.released, &i.inbound, &i.leaving, i.subscriptions)
            })
            .collect();
        let wills: Vec<_> = self.wills.iter().map(|(version, will)| (version, &will.id, will.due)).collect();
        let timers: Vec<_> =
            self.timers.iter().filter(|(_, timer)| !matches!(timer, Timer::Will(_) | Timer::Ended(_))).collect();
        let ended: Vec<_> =
            self.ended.iter().map(|(i, ended)| (i, &ended.id, ended.subscriptions, ended.left)).collect();
        let s = self.ledger.stats;
        let sessions = (s.inboxes, s.attached, s.attached_here, s.subscriptions);
        let stats = (sessions, s.queued_messages, s.queued_bytes, s.wills);
        format!(
            "{:#?}",
            (
                self.next_incarnation,
                &self.names,
                (&self.counts, &self.will_only, &self.ledger.tenants),
                inboxes,
                wills,
                &self.holders,
                ended,
                (&self.doomed, &self.sources, &self.spreading, self.streams.digest()),
                timers,
                stats
            )
        )
    }
}
