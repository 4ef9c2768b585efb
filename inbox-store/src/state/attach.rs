//! Start, takeover and end of persistent sessions in the replicated state, including their wills.

use super::{Notice, State, Timer, WaitingWill};
use crate::command::AttachForm;
use crate::corrupt;
use crate::inbox::Inbox;
use crate::reply;
use crate::schema::ended::RemainingQueue;
use crate::schema::inbox::{Holder, InboxRecord};
use crate::schema::{
    KeyKind, all_below, counter, cursor, doomed, ended, entry, inbound, inbox as inbox_key, released, subscription,
    will,
};
use crate::tail::Tail;
use base_kv_api::{ApplyCx, KvError, KvRead, KvSpace, Visit};
use base_types::{
    ClientKey, INCARNATION_EPOCH, INCARNATIONS_PER_MS, Incarnation, NodeRun, SubscriptionFilter, SubscriptionOptions,
    TopicName, WallMs,
};
use bytes::Bytes;
use inbox_api::{Adopts, Attach, Attached, QueueLimits, SessionRules, SessionVersion, WillFate};
use std::sync::Arc;

/// Returns whether a connecting client may take over a session that belongs to `owner`.
fn may_take(attach: &Attach, owner: &str) -> bool {
    attach.adopts.allows(&attach.owner, owner)
}

/// Returns whether a node takes a session only to end or change it. A client always has access rules.
fn is_without_client(attach: &Attach, form: AttachForm) -> bool {
    form.is_stamped() && attach.adopts == Adopts::Anybodys && attach.rules == SessionRules::Unknown
}

/// Returns the limits of a resumed session. A queue that exceeds the `new` ones keeps its own, because the next message
/// would drop the backlog that the client has come to fetch.
fn limits_on_resume(inbox: &Inbox, new: QueueLimits) -> QueueLimits {
    let fits = inbox.queue.messages <= new.messages && inbox.queue.bytes <= new.bytes;
    if fits || inbox.id.client.is_bridge() { new } else { inbox.record.limits.updated(new) }
}

/// Maximum number of queued messages that are removed together with an ended session. A longer queue is removed by
/// further commands, or as a key range.
pub(super) const REMOVED_AT_ONCE: u64 = if cfg!(test) { 2 } else { 256 };

/// Value of [`InboxRecord::since`] for a restored session whose client has not connected yet.
pub(super) const RESTORED: u64 = 1;

impl State {
    pub(super) fn attach(
        &mut self,
        cx: &ApplyCx,
        attach: &Attach,
        token: u64,
        (form, range, hands_on, recovered_at): (AttachForm, Option<u8>, bool, u64),
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.is_superseded(attach, form) || self.has_changed(cx, attach) {
            return Ok(reply::superseded());
        }
        let recovered_at = self.last_loss(Some(WallMs(recovered_at))).map_or(0, |at| at.0);
        if !is_without_client(attach, form) {
            self.cancel_deferred_wills(cx, attach, space)?;
        }
        let earlier = self.names.get(&attach.inbox).and_then(|incarnation| self.inboxes.get(incarnation));
        // Nodes that send an older form can't read this number in the reply.
        let subscribed = earlier.filter(|_| form.is_stamped()).map_or(0, |inbox| inbox.subscriptions.all);
        let kept = self.settle_earlier_life(cx, attach, space)?;
        let Some(kept) = kept else { return Ok(reply::not_owner()) };
        if kept.is_none() && attach.expiry_secs == 0 && attach.will.is_none() {
            return Ok(reply::attached(&Attached {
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
            }));
        }
        let version = match (kept, form) {
            // A recovery may have lost later connections than `old`, whose nodes still send commands. A counter would
            // assign their numbers again.
            (Some(old), AttachForm::Stamped { .. }) => {
                let next = old.attach + 1;
                SessionVersion { attach: next + cx.stamped.0.saturating_sub(next).next_multiple_of(256), ..old }
            }
            (Some(old), AttachForm::Counted | AttachForm::Timed) => SessionVersion { attach: old.attach + 1, ..old },
            (None, AttachForm::Timed | AttachForm::Stamped { .. }) => self.allot(cx, range, space),
            (None, AttachForm::Counted) => self.allot_from(0, range, space),
        };
        let is_stamped = form.is_stamped();
        if is_stamped && let Some(inbox) = self.inboxes.get_mut(&version.incarnation) {
            inbox.note_rollback(recovered_at);
        }
        let resumed = self.inboxes.get(&version.incarnation);
        let limits =
            resumed.filter(|_| is_stamped).map_or(attach.limits, |inbox| limits_on_resume(inbox, attach.limits));
        let before = resumed.map(|inbox| &inbox.record);
        let record = InboxRecord {
            version,
            token,
            owner: attach.owner.to_string().into(),
            rules: before.filter(|_| attach.expected.is_some()).map_or(attach.rules, |before| before.rules),
            expiry_secs: attach.expiry_secs,
            limits,
            holder: Holder::Attached(attach.node),
            will_delay: attach.will.as_ref().map(|will| will.delay_secs),
            since: attach.since,
            hands_on,
            was_chosen: before.is_some_and(|before| before.was_chosen),
            pause: None,
            rollback: before.and_then(|before| before.rollback.clone()),
            withdrawn_at: before.and_then(|before| before.withdrawn_at),
        };
        let is_recovered = before.is_some_and(|before| (RESTORED..=recovered_at).contains(&before.since));
        let is_rolled_back = is_recovered || before.is_some_and(|before| before.since == RESTORED);
        let holder = before.map(|before| before.holder);
        holder.into_iter().for_each(|holder| self.let_go(holder));
        self.hold(attach.node);
        if let Some(pending) = &attach.will {
            space.put(&will::key(version), &will::encode(&attach.inbox, &attach.owner, None, pending));
        }
        let inbox = match self.inboxes.get_mut(&version.incarnation) {
            Some(inbox) => {
                if let Some(at) = inbox.record.expires_at() {
                    self.timers.remove(&(at, Timer::Expire(version.incarnation)));
                }
                inbox.record = record;
                inbox.cut_sent(space);
                inbox.drop_tail(&mut self.ledger);
                inbox
            }
            None => {
                // Copy the ids. As slices of the command they would keep a whole log entry in memory.
                let id = ClientKey { tenant: attach.inbox.tenant.detached(), client: attach.inbox.client.detached() };
                let id = Arc::new(id);
                self.name(id.clone(), version.incarnation);
                self.ledger.stats.inboxes += 1;
                self.inboxes.entry(version.incarnation).or_insert_with(|| Box::new(Inbox::new(id, record)))
            }
        };
        self.journal.record(&inbox.id);
        self.will_only.set(&inbox.id.tenant, version.incarnation, attach.expiry_secs == 0);
        if attach.node.node == self.config.node || self.remote_nodes.contains(attach.node.node) {
            inbox.tail = Some(Box::new(Tail::new(inbox.seqs.next())));
        }
        if is_stamped && inbox.begin_freeing(recovered_at) && self.ledger.leads {
            let client = &inbox.id.client;
            tracing::warn!(%client, "client {client} does not answer the PUBRELs that free the packet ids of lost or dropped messages, so it may discard new QoS 2 messages as duplicates; reconnect it with Clean Start");
        }
        if is_stamped && is_recovered {
            inbox.forget_inbound_before(WallMs(recovered_at), space);
        }
        inbox.save_record(space);
        let Subscriptions { all: subscriptions, retained_due, may_lack_routes } = if inbox.subscriptions.all == 0 {
            Subscriptions::default()
        } else {
            read_subscriptions(version.incarnation, space)?
        };
        let first_seq = inbox.released.iter().map(|released| released.seq).fold(inbox.seqs.first(), u64::min);
        let unfreed = match &inbox.record.rollback {
            Some(rollback) if is_stamped => rollback.unfreed.clone(),
            // Older forms store nothing, so only the first connection frees packet ids.
            _ if is_rolled_back && !is_stamped => reply::all_ids(first_seq, inbox.queue.sent_upto),
            _ => 0..0,
        };
        let attached = Attached {
            version: Some(version),
            session_present: kept.is_some(),
            subscriptions,
            retained_due,
            may_lack_routes,
            unfreed,
            forgotten_upto: inbox.record.rollback.as_ref().filter(|_| is_stamped).map_or(0, |it| it.forgotten_upto),
            ended_subscriptions: if kept.is_none() { subscribed } else { 0 },
            leaving: inbox.leaving.seqs(),
            inbound: inbox.inbound.keys().copied().collect(),
            released: inbox.released.iter().map(|released| released.seq).collect(),
            first_seq,
            sent_upto: inbox.queue.sent_upto,
        };
        Ok(reply::attached(&attached))
    }

    /// Returns whether a newer connection of the same user, on another node, owns the session. The command of a
    /// connection may be applied seconds after it was sent, when the client has connected to another node already.
    ///
    /// A newer connection that has ended counts only if the command's node did not know of it. Otherwise a node whose
    /// clock is behind would refuse the client until the clock has caught up.
    fn is_superseded(&self, attach: &Attach, form: AttachForm) -> bool {
        let inbox = self.names.get(&attach.inbox).and_then(|incarnation| self.inboxes.get(incarnation));
        attach.since > 0
            && inbox.is_some_and(|inbox| match inbox.record.holder {
                Holder::Attached(run) if run.node != attach.node.node && may_take(attach, &inbox.record.owner) => {
                    (inbox.record.since, run.node) > (attach.since, attach.node.node)
                }
                Holder::Attached(_) => false,
                Holder::DetachedAt(_) => {
                    matches!(form, AttachForm::Stamped { seen } if seen != Some(inbox.version()))
                        && inbox.record.since > attach.since
                        && may_take(attach, &inbox.record.owner)
                }
            })
    }

    /// Returns whether the session has ended, or no longer has the version that the caller expects. The version changes
    /// with each connection, so a client that returned keeps its session even if it has disconnected again.
    fn has_changed(&self, cx: &ApplyCx, attach: &Attach) -> bool {
        let Some(expected) = attach.expected else { return false };
        let inbox = self.names.get(&attach.inbox).and_then(|incarnation| self.inboxes.get(incarnation));
        inbox.is_none_or(|inbox| {
            inbox.version() != expected || inbox.record.expires_at().is_some_and(|at| at <= cx.stamped)
        })
    }

    /// Ends the client's previous session, or takes it over. Returns `None` if it belongs to another user, `Some(None)`
    /// if there is no session to continue, and `Some(Some(version))` if it continues.
    fn settle_earlier_life(
        &mut self,
        cx: &ApplyCx,
        attach: &Attach,
        space: &mut dyn KvSpace,
    ) -> Result<Option<Option<SessionVersion>>, KvError> {
        let Some(&incarnation) = self.names.get(&attach.inbox) else { return Ok(Some(None)) };
        let Some(inbox) = self.inboxes.get(&incarnation) else { return Ok(Some(None)) };
        let (version, attached) = (inbox.version(), inbox.record.is_attached());
        if inbox.record.expires_at().is_some_and(|at| at <= cx.stamped) {
            self.end(cx, incarnation, WillFate::Publish, space)?;
            return Ok(Some(None));
        }
        if !may_take(attach, &inbox.record.owner) {
            return Ok(None);
        }
        // With an expiry interval of 0, the session ended with the connection that is being taken over (MQTT 5.0
        // §3.1.2.11.2).
        let ends = attach.clean_start || (attached && inbox.record.expiry_secs == 0);
        self.fence(incarnation);
        if ends {
            self.end(cx, incarnation, WillFate::Publish, space)?;
            return Ok(Some(None));
        }
        self.settle_will_at_resume(cx, version, attached, space)?;
        Ok(Some(Some(version)))
    }

    /// Notifies the connection that owns the session, if it is on this node, that it has lost the session.
    fn fence(&mut self, incarnation: u64) {
        self.tell_owner(incarnation, Notice::Fenced);
    }

    /// Like [`Self::fence`], if no other connection has taken the session, so that the client should connect again.
    pub(super) fn interrupt(&mut self, incarnation: u64) {
        self.tell_owner(incarnation, Notice::Interrupted);
    }

    fn tell_owner(&mut self, incarnation: u64, notice: fn(Arc<ClientKey>, SessionVersion) -> Notice) {
        if let Some(inbox) = self.inboxes.get(&incarnation)
            && let Holder::Attached(run) = inbox.record.holder
            && run.node == self.config.node
        {
            self.notices.push(notice(inbox.id.clone(), inbox.version()));
        }
    }

    /// Cancels or publishes the will of the previous connection when a new one continues the session. A will whose
    /// delay is not over is cancelled (MQTT 5.0 §3.1.3.2.2). A will without a delay is published now, because the
    /// takeover closes the previous connection (§3.1.4).
    fn settle_will_at_resume(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        attached: bool,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let delay = self.inboxes.get(&version.incarnation).and_then(|inbox| inbox.record.will_delay);
        let due = match self.wills.get(&version) {
            Some(waiting) => waiting.due <= cx.stamped,
            None if attached && delay == Some(0) => {
                return self.schedule_will(cx, version, 0, space);
            }
            None => false,
        };
        if !due && delay.is_some() {
            self.cancel_will(version, space);
        }
        Ok(())
    }

    /// Cancels a client's deferred wills when the client connects again. A will is deferred if its connection ended
    /// because a server was shut down ([`WillFate::Defer`]). Wills that are already due stay. Wills that wait for their
    /// own Will Delay Interval are left to [`State::settle_earlier_life`].
    ///
    /// The store has no mark for deferred wills. Any other will is due at once if its session is gone or has no will
    /// delay. So a will of such a session that is not due yet is a deferred one.
    fn cancel_deferred_wills(&mut self, cx: &ApplyCx, attach: &Attach, space: &mut dyn KvSpace) -> Result<(), KvError> {
        let Some(versions) = self.wills_of.get(&attach.inbox) else { return Ok(()) };
        for version in versions.clone() {
            let is_due = self.wills.get(&version).is_none_or(|will| will.due <= cx.stamped);
            let inbox = self.inboxes.get(&version.incarnation);
            if is_due || inbox.is_some_and(|inbox| inbox.record.will_delay.is_some()) {
                continue;
            }
            let Some(value) = space.get(&will::key(version))? else { continue };
            if may_take(attach, &will::decode(value).map_err(corrupt("read a will"))?.will.owner) {
                self.cancel_will(version, space);
            }
        }
        Ok(())
    }

    /// Assigns the number of a new session, which no other session of this cluster ever had. The high bits of the
    /// number are the time. So it almost certainly differs from the numbers of another cluster that may be joined
    /// later, and from the numbers of sessions that were lost in a recovery without a majority. If the sessions are
    /// spread over several ranges, the low 8 bits name the range, so that no two ranges assign the same number.
    pub(super) fn allot(&mut self, cx: &ApplyCx, range: Option<u8>, space: &mut dyn KvSpace) -> SessionVersion {
        self.allot_from(cx.stamped.0.saturating_sub(INCARNATION_EPOCH.0) << INCARNATIONS_PER_MS, range, space)
    }

    fn allot_from(&mut self, least: u64, range: Option<u8>, space: &mut dyn KvSpace) -> SessionVersion {
        let mut incarnation = self.next_incarnation.max(least);
        if let Some(range) = range {
            incarnation += u64::from(range.wrapping_sub(incarnation as u8));
        }
        self.next_incarnation = incarnation + 1;
        space.put(&counter::KEY, &counter::encode(self.next_incarnation));
        SessionVersion { incarnation, attach: 1 }
    }

    pub(super) fn detach(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        expiry_secs: Option<u32>,
        fate: WillFate,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let Some(inbox) = self.inboxes.get_mut(&version.incarnation).filter(|i| i.record.version == version) else {
            return Ok(reply::fenced());
        };
        // If the session is disconnected already, this is a repeated command whose first reply was lost.
        if inbox.record.is_attached() {
            inbox.record.expiry_secs = expiry_secs.unwrap_or(inbox.record.expiry_secs);
            self.will_only.set(&inbox.id.tenant, version.incarnation, inbox.record.expiry_secs == 0);
            self.leave(cx, version.incarnation, fate, space)?;
        }
        Ok(reply::done())
    }

    /// Records which ACL rules apply to the will of a connection, unless the connection has lost its session.
    pub(super) fn set_will_rules(
        &mut self,
        version: SessionVersion,
        rules: WallMs,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.owned(version).is_none() {
            return Ok(reply::fenced());
        }
        if let Some(value) = space.get(&will::key(version))? {
            let mut record = will::decode(value).map_err(corrupt("read a will"))?;
            Arc::make_mut(&mut record.will.message).expires_at = Some(rules);
            space.put(&will::key(version), &will::encode(&record.id, &record.will.owner, record.due, &record.will));
        }
        Ok(reply::done())
    }

    /// Undoes a command that connected a client to its session, because the caller never learned the outcome. The
    /// connection of the client was not accepted, so its will must not be published. If the command created the
    /// session, the session is removed, because the client does not know of it. Only commands of older versions keep
    /// such a session; `ends` is then false.
    pub(super) fn abandon(
        &mut self,
        cx: &ApplyCx,
        inbox: &ClientKey,
        run: NodeRun,
        token: u64,
        ends: bool,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if let Some(&incarnation) = self.names.get(inbox)
            && let Some(inbox) = self.inboxes.get(&incarnation)
            && inbox.record.holder == Holder::Attached(run)
            && inbox.record.token == token
        {
            if ends && inbox.record.version.attach == 1 {
                self.end(cx, incarnation, WillFate::Discard, space)?;
            } else {
                self.leave(cx, incarnation, WillFate::Discard, space)?;
            }
        }
        Ok(reply::done())
    }

    /// Marks at most `max` sessions as disconnected that were connected to earlier runs of a node. Sessions that
    /// are connected to the process `current` of the node, or to a later one, stay connected. If a connection is on
    /// this node, it is notified, because the node may have been declared dead by mistake.
    pub(super) fn detach_runs(
        &mut self,
        cx: &ApplyCx,
        current: NodeRun,
        (from, max): (u64, u64),
        fate: WillFate,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let stale = |inbox: &Inbox| match inbox.record.holder {
            Holder::Attached(run) => run.node == current.node && run.incarnation < current.incarnation,
            Holder::DetachedAt(_) => false,
        };
        let runs = NodeRun { incarnation: Incarnation(0), ..current }..current;
        if self.holders.range(runs).next().is_none() {
            return Ok(reply::detached_runs(0, None));
        }
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        let found: Vec<u64> =
            self.inboxes.range(from..).filter(|(_, inbox)| stale(inbox)).map(|(&i, _)| i).take(max).collect();
        for &incarnation in &found {
            self.interrupt(incarnation);
            self.leave(cx, incarnation, fate, space)?;
        }
        let next = if found.len() < max { None } else { found.last().map(|last| last + 1) };
        Ok(reply::detached_runs(found.len() as u64, next))
    }

    /// Marks a session as disconnected, because its connection has ended.
    pub(super) fn leave(
        &mut self,
        cx: &ApplyCx,
        incarnation: u64,
        fate: WillFate,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let Some(inbox) = self.inboxes.get_mut(&incarnation) else { return Ok(()) };
        if inbox.record.expiry_secs == 0 {
            return self.end(cx, incarnation, fate, space);
        }
        let (version, delay) = (inbox.version(), inbox.record.will_delay);
        let holder = std::mem::replace(&mut inbox.record.holder, Holder::DetachedAt(cx.stamped));
        self.journal.record(&inbox.id);
        if fate != WillFate::Publish {
            inbox.record.will_delay = None;
        }
        inbox.cut_sent(space);
        inbox.drop_tail(&mut self.ledger);
        inbox.save_record(space);
        let (expiry, expires_at) = (inbox.record.expiry_secs, inbox.record.expires_at());
        self.cached.remove(&incarnation);
        self.let_go(holder);
        if let Some(at) = expires_at {
            self.set_timer(at, Timer::Expire(incarnation));
        }
        match (delay, fate) {
            (Some(delay), WillFate::Publish) => self.schedule_will(cx, version, delay.min(expiry), space),
            (Some(delay), WillFate::Defer { secs }) => self.schedule_will(cx, version, delay.max(secs), space),
            (Some(_), WillFate::Discard) => {
                self.cancel_will(version, space);
                Ok(())
            }
            (None, _) => Ok(()),
        }
    }

    /// Removes an ended session. Some of its data may stay for a while: a will that is to be published, subscriptions
    /// that still have routes, and a queue that is long or has messages for other members of shared groups.
    pub(super) fn end(
        &mut self,
        cx: &ApplyCx,
        incarnation: u64,
        fate: WillFate,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let Some(mut inbox) = self.forget_inbox(incarnation) else { return Ok(()) };
        let was_member = inbox.subscriptions.shared > 0 || inbox.record.was_chosen;
        let hands_on = inbox.record.hands_on && inbox.queue.messages > 0 && was_member;
        if !hands_on {
            self.ledger.count(|stats| stats.discarded += inbox.queue.messages);
            inbox.leaving.forget(incarnation, 0..u64::MAX, space);
        }

        match (inbox.record.will_delay, fate) {
            (Some(_), WillFate::Publish) => self.schedule_will(cx, inbox.version(), 0, space)?,
            (Some(_), WillFate::Defer { secs }) => self.schedule_will(cx, inbox.version(), secs, space)?,
            (Some(_), WillFate::Discard) => self.cancel_will(inbox.version(), space),
            (None, _) => {}
        }

        for released in &inbox.released {
            space.delete(&released::key(incarnation, released.seq));
        }
        for &id in inbox.inbound.keys() {
            space.delete(&inbound::key(incarnation, id));
        }
        space.delete(&cursor::key(incarnation));
        space.delete(&inbox_key::key(&inbox.id));
        if inbox.subscriptions.all > 0 || hands_on {
            // The subscriptions stay until their routes are removed.
            let (first, sent_upto) = (inbox.seqs.first(), inbox.queue.sent_upto);
            let left = hands_on.then_some(RemainingQueue { first, sent_upto, returned: None });
            space.put(&ended::key(incarnation), &ended::encode(&inbox.id, inbox.subscriptions.all, left));
            self.add_ended(incarnation, inbox.id.clone(), inbox.subscriptions.all, left);
        } else if self.ledger.leads {
            self.notices.push(Notice::Ended(inbox.id.clone(), incarnation, Vec::new()));
        }

        if hands_on {
            // The queue stays until other members of the shared groups have its messages. `settle_ended` removes the
            // rest.
            return Ok(());
        }
        let first = inbox.seqs.first();
        if inbox.queue.shared == 0 {
            // Deleting a key range slows down later reads there, so do it only for long queues.
            if inbox.queue.messages <= REMOVED_AT_ONCE {
                let queued =
                    std::iter::successors(inbox.seqs.lowest_from(first), |seq| inbox.seqs.lowest_from(seq + 1));
                queued.for_each(|seq| space.delete(&entry::key(incarnation, seq)));
            } else {
                let keys = all_below(KeyKind::Entry, incarnation);
                space.delete_range(&keys.start..&keys.end);
            }
            space.freed(inbox.queue.bytes);
            return Ok(());
        }
        space.put(&doomed::key(incarnation), &doomed::encode(first));
        self.doomed.insert(incarnation, first);
        self.set_timer(WallMs(0), Timer::Sweep(incarnation));
        if inbox.queue.messages <= REMOVED_AT_ONCE {
            self.sweep(incarnation, REMOVED_AT_ONCE + 1, space)?;
        }
        Ok(())
    }

    /// Schedules the will of a connection that has ended. The will is due in `delay` seconds, unless it is due earlier
    /// already.
    fn schedule_will(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        delay: u32,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        self.will_falls_due(cx, version, Self::after_delay(cx, delay), cx.stamped, space)
    }

    pub(super) fn will_falls_due(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        due: WallMs,
        not_before: WallMs,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        // A missing will was published or cancelled already.
        let Some(value) = space.get(&will::key(version))? else { return Ok(()) };
        let record = will::decode(value).map_err(corrupt("read a will"))?;
        let waiting = self.wills.get(&version);
        if waiting.is_some_and(|waiting| waiting.due <= due) {
            return Ok(());
        }
        if let Some(waiting) = waiting {
            self.timers.remove(&(waiting.tell_at, Timer::Will(version)));
        }
        space.put(&will::key(version), &will::encode(&record.id, &record.will.owner, Some(due), &record.will));
        let id = match self.inboxes.get(&version.incarnation) {
            Some(inbox) => inbox.id.clone(),
            None => Arc::new(record.id),
        };
        let mut tell_at = due.max(not_before);
        if tell_at <= cx.stamped && self.ledger.leads {
            // Report the will together with the change that made it due. The timer repeats the report.
            self.notices.push(Notice::WillDue(id.clone(), version, record.will));
            tell_at = super::later(cx.stamped, self.config.will_retell);
        }
        self.add_will(version, WaitingWill { id, due, tell_at });
        self.set_timer(tell_at, Timer::Will(version));
        Ok(())
    }

    /// Deletes a will because it was published, or must not be published any more.
    pub(super) fn cancel_will(&mut self, version: SessionVersion, space: &mut dyn KvSpace) {
        space.delete(&will::key(version));
        self.forget_will_progress(version, space);
        self.remove_will(version);
    }
}

/// Returns the subscriptions of a persistent session, in the order of their keys.
pub(crate) fn subscriptions(
    incarnation: u64,
    space: &dyn KvRead,
) -> Result<Vec<(SubscriptionFilter, SubscriptionOptions)>, KvError> {
    Ok(read_subscriptions(incarnation, space)?.all)
}

/// Subscriptions of a session, as [`Attached`] describes them.
#[derive(Default)]
struct Subscriptions {
    all: Vec<(SubscriptionFilter, SubscriptionOptions)>,
    retained_due: Vec<(usize, Option<TopicName>)>,
    may_lack_routes: bool,
}

fn read_subscriptions(incarnation: u64, space: &dyn KvRead) -> Result<Subscriptions, KvError> {
    let (mut found, mut failed) = (Subscriptions::default(), None);
    let keys = all_below(KeyKind::Subscription, incarnation);
    space.scan(&keys.start..&keys.end, &mut |key, value| {
        match subscription::decode_key(key).and_then(|filter| Ok((filter, subscription::decode_all(value)?))) {
            Ok((filter, stored)) => {
                found.retained_due.extend(stored.due.map(|after| (found.all.len(), after)));
                found.may_lack_routes |= stored.is_unsubscribing;
                found.all.push((filter, stored.options));
            }
            Err(error) => failed = Some(error),
        }
        if failed.is_some() { Visit::Enough } else { Visit::More }
    })?;
    match failed {
        Some(error) => Err(corrupt("read a subscription")(error)),
        None => Ok(found),
    }
}
