//! Import of persistent sessions from another cluster that was joined to this one, as a change of the replicated state.

use super::attach::subscriptions;
use super::withdrawal::remove_surplus;
use super::{Notice, State, Timer, later};
use crate::command::AdoptOptions;
use crate::corrupt;
use crate::inbox::{Inbox, NewEntry, Released};
use crate::ledger::TenantUsage;
use crate::reply;
use crate::schema::adopted::{self, Adopted};
use crate::schema::cursor::EVERY;
use crate::schema::entry::{EntryBody, EntryHead};
use crate::schema::inbound::{self, Inbound};
use crate::schema::inbox::{Holder, InboxRecord};
use crate::schema::will::{self, WillRecord};
use crate::schema::{released, subscription};
use crate::seqs::Seqs;
use crate::transfer::adoption::{self, Part, RetainedDue, WillHandling};
use crate::transfer::import::Added;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::{ClientKey, Message, SubscriptionFilter, SubscriptionOptions, WallMs};
use bytes::Bytes;
use inbox_api::{DEFERRED_SECS, InboxStats, SessionRules, SessionVersion, Surplus, WillFate};
use std::sync::Arc;
use std::time::Duration;
use topic_trie::TopicTrie;

/// Minimum time between the import of a will and its publication. Its client can still cancel it in this time.
const WILL_WAIT: Duration = Duration::from_secs(5);

fn read_adopted(key: &[u8], space: &dyn KvSpace) -> Result<Option<Adopted>, KvError> {
    space.get(key)?.map(adopted::decode).transpose().map_err(corrupt("read the record of an imported session"))
}

/// Makes a restore skip the messages that a session has or had: all if it is the session `number` of the backup itself,
/// and else those that an earlier restore has covered. Later restores also skip the messages below `next`.
fn without_known(adopted: Adopted, number: u64, next: u64, space: &mut dyn KvSpace) -> Result<Adopted, KvError> {
    if adopted.target == number {
        return Ok(Adopted { next_seq: u64::MAX, ..adopted });
    }
    let key = adopted::key(adopted::ANY_RESTORE, number, 0);
    let earlier = read_adopted(&key, space)?.filter(|earlier| earlier.target == adopted.target);
    let next_seq = earlier.map_or(0, |earlier| earlier.next_seq);
    space.put(&key, &adopted::encode(&Adopted { next_seq: next_seq.max(next), ..adopted }));
    Ok(Adopted { next_seq, ..adopted })
}

/// Records how far the messages of the session `number` are restored, if they come from a backup.
fn note_restored(adopted: Adopted, number: u64, space: &mut dyn KvSpace) -> Result<(), KvError> {
    let key = adopted::key(adopted::ANY_RESTORE, number, 0);
    if read_adopted(&key, space)?.is_some_and(|it| it.target == adopted.target && it.next_seq < adopted.next_seq) {
        space.put(&key, &adopted::encode(&adopted));
    }
    Ok(())
}

/// Returns the messages that no import has added yet, and records them. `session` is the key of the record of
/// their session.
fn take_unknown(
    session: &[u8],
    entries: &[(u64, EntryHead, Bytes)],
    space: &mut dyn KvSpace,
) -> Result<Vec<(u64, EntryHead, Bytes)>, KvError> {
    let mut unknown = Vec::new();
    for block in entries.chunk_by(|a, b| a.0 / adopted::BLOCK == b.0 / adopted::BLOCK) {
        let key = adopted::fingerprints_key(session, block[0].0);
        let mut known: Vec<u8> = space.get(&key)?.map(Vec::from).unwrap_or_default();
        for entry in block {
            let fingerprint = adopted::fingerprint(entry.0, &entry.2);
            if !known.as_chunks::<8>().0.contains(&fingerprint) {
                known.extend_from_slice(&fingerprint);
                unknown.push(entry.clone());
            }
        }
        space.put(&key, &known);
    }
    Ok(unknown)
}

/// Subscriptions of a session, by their topic filters.
type Subscriptions = TopicTrie<Vec<(SubscriptionFilter, SubscriptionOptions)>>;

/// Returns the part of an imported entry that none of the subscriptions calls for.
fn surplus_of(subscriptions: &Subscriptions, head: &EntryHead, message: &Bytes) -> Surplus {
    let mut surplus = Surplus::whole(&head.subscription_identifiers, &head.groups);
    let Ok(message) = Message::decode(message.clone()) else { return surplus };
    subscriptions.for_each_match(message.topic.as_str(), |found| {
        for (filter, options) in found.iter().filter(|(filter, _)| head.groups.fits(filter, &message)) {
            surplus.subtract(filter, *options);
        }
    });
    surplus
}

impl State {
    /// Imports a part of the sessions of another cluster that was joined to this one, unless it was imported before.
    ///
    /// If the client has no session here, its session is imported as a whole. If it has one, that session keeps its
    /// state, and gets the subscriptions and the queue of the other one in addition, so that the client may get some
    /// messages twice. Sessions of different users are not merged.
    pub(super) fn adopt(
        &mut self,
        cx: &ApplyCx,
        (lineage, incarnation): (u64, u64),
        part: &Part,
        options: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let attach = if let Part::Will { attach, .. } = part { *attach } else { 0 };
        let key = adopted::key(lineage, incarnation, attach);
        let known = read_adopted(&key, space)?;
        let size = |stats: &InboxStats| (stats.inboxes, stats.subscriptions.all, stats.queued_messages);
        let before = size(&self.ledger.stats);
        let adopted = match (part, known) {
            (Part::Inbox(inbox), None) => {
                let adopted = self.adopt_inbox(cx, inbox, options, space)?;
                if inbox.is_restored {
                    let covered = inbox.covered.unwrap_or(inbox.next.saturating_sub(EVERY));
                    without_known(adopted, incarnation, covered, space)?
                } else {
                    adopted
                }
            }
            // Another user's session has kept this one out, but not its will.
            (Part::Inbox(inbox), Some(Adopted { target: 0, awaits_will, .. }))
                if options.retries && !inbox.is_restored =>
            {
                let inbox = adoption::Inbox { will: inbox.will.clone().filter(|_| awaits_will), ..(**inbox).clone() };
                self.adopt_inbox(cx, &inbox, options, space)?
            }
            (Part::Inbox(inbox), Some(adopted)) if adopted.awaits_will => {
                match (&inbox.will, inbox.will_handling) {
                    (None, _) | (_, WillHandling::Postpone) => return Ok(reply::added(Added::default())),
                    (Some(_), WillHandling::Discard) => self.count_outdated_will(),
                    (Some(will), WillHandling::Schedule) => self.adopt_postponed(cx, adopted, will, options, space)?,
                }
                Adopted { awaits_will: false, ..adopted }
            }
            // The session may have expired while its restore was interrupted. The first attempt has imported its will.
            (Part::Inbox(inbox), Some(Adopted { target, .. }))
                if inbox.covered.is_some()
                    && !self.inboxes.contains_key(&target)
                    && (target == 0 || inbox.pause.is_none_or(|pause| pause.has_lapsed)) =>
            {
                let inbox = adoption::Inbox { will: None, ..(**inbox).clone() };
                let adopted = self.adopt_inbox(cx, &inbox, options, space)?;
                without_known(adopted, incarnation, inbox.covered.unwrap_or(0), space)?
            }
            // Another restore may have added messages while this one was interrupted.
            (Part::Inbox(inbox), Some(adopted)) if inbox.covered.is_some() => {
                // A restore that began before log format 5 has recorded this number before it stored the messages.
                let announced = inbox.next.saturating_sub(EVERY);
                let any = read_adopted(&adopted::key(adopted::ANY_RESTORE, incarnation, 0), space)?;
                let stored = any.filter(|any| any.target == adopted.target && any.next_seq != announced);
                Adopted { next_seq: adopted.next_seq.max(stored.map_or(0, |it| it.next_seq)), ..adopted }
            }
            (Part::Will { handling: WillHandling::Discard, .. }, None) => {
                self.count_outdated_will();
                Adopted::default()
            }
            (Part::Will { will, .. }, None) => {
                self.adopt_will(cx, will, options, space)?;
                Adopted::default()
            }
            (Part::Subscriptions(subscriptions, due), Some(adopted)) => {
                self.adopt_subscriptions(cx, adopted.target, (subscriptions, due), options, space)?;
                adopted
            }
            (Part::SharedEntries(id, entries), Some(adopted))
                if adopted.target != 0 && !self.inboxes.contains_key(&adopted.target) =>
            {
                self.return_entries(cx, id, adopted, entries, space)?
            }
            (Part::Entries(entries) | Part::SharedEntries(_, entries), Some(adopted)) => {
                let is_queued = |(seq, ..): &(u64, _, _)| adopted.end.is_none_or(|end| *seq < end);
                let (queued, added) = entries.split_at(entries.partition_point(is_queued));
                let adopted = self.adopt_entries(cx, adopted, queued, false, options, space)?;
                note_restored(adopted, incarnation, space)?;
                // The numbers of these messages must not count as restored.
                let added =
                    take_unknown(&adopted::key(adopted::ANY_RESTORE, incarnation, adopted.target), added, space)?;
                self.adopt_entries(cx, adopted, &added, false, options, space)?;
                adopted
            }
            (Part::ArchivedEntries(entries), Some(adopted)) if self.inboxes.contains_key(&adopted.target) => {
                let unknown = take_unknown(&key, entries, space)?;
                let adopted = self.adopt_entries(cx, adopted, &unknown, true, options, space)?;
                note_restored(adopted, incarnation, space)?;
                adopted
            }
            _ => return Ok(reply::added(Added::default())),
        };
        space.put(&key, &adopted::encode(&adopted));
        self.adopted = true;
        let after = size(&self.ledger.stats);
        Ok(reply::added(Added { is_changed: after != before, messages: after.2.saturating_sub(before.2) }))
    }

    fn adopt_inbox(
        &mut self,
        cx: &ApplyCx,
        from: &adoption::Inbox,
        options: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<Adopted, KvError> {
        let end = from.covered.map(|_| from.next);
        if let Some(inbox) = self.names.get(&from.id).and_then(|incarnation| self.inboxes.get(incarnation)) {
            let target = if inbox.record.owner == from.owner { inbox.incarnation() } else { 0 };
            if target == 0 {
                let client = &from.id.client;
                tracing::warn!(%client, "did not import the session of client {client} from the joined cluster: in this cluster, the client id belongs to another user");
            }
            // A full restore keeps the client out.
            if let Some(pause) = from.pause.filter(|pause| pause.slot.is_none()) {
                self.pause_expiry(target, pause, space);
            }
            // Publish a will that was waiting for its delay. A will whose connection was still open is dropped, because
            // the client has a session here.
            let mut adopted = Adopted { target, end, ..Adopted::default() };
            match (&from.will, from.will_handling) {
                (None, _) => {}
                (Some(WillRecord { due: None, .. }), _) | (Some(_), WillHandling::Discard) => {
                    self.count_outdated_will()
                }
                (Some(will), WillHandling::Schedule) => self.adopt_will(cx, will, options, space)?,
                (Some(_), WillHandling::Postpone) => adopted.awaits_will = true,
            }
            return Ok(adopted);
        }
        let version = self.allot(cx, options.range, space);
        let record = InboxRecord {
            version,
            token: 0,
            owner: from.owner.to_string().into(),
            rules: SessionRules::Unknown,
            expiry_secs: from.expiry_secs,
            limits: from.limits,
            holder: Holder::DetachedAt(from.detached_at.unwrap_or(cx.stamped)),
            will_delay: None,
            since: if from.is_restored { super::attach::RESTORED } else { 0 },
            hands_on: options.hands_on,
            was_chosen: false,
            pause: from.pause,
            rollback: None,
            withdrawn_at: None,
        };
        if let Some(at) = record.expires_at() {
            self.set_timer(at, Timer::Expire(version.incarnation));
        }
        let id = ClientKey { tenant: from.id.tenant.detached(), client: from.id.client.detached() };
        let id = Arc::new(id);
        let mut inbox = Inbox::new(id.clone(), record);
        inbox.seqs = Seqs::between(from.next, from.next);
        inbox.queue.sent_upto = from.sent_upto.min(from.next);
        for (order, &seq) in (0..).zip(&from.released) {
            inbox.released.push_back(Released { order, seq });
            space.put(&released::key(version.incarnation, seq), &released::encode(order));
        }
        for &id in &from.inbound {
            let whole = Inbound { content: None, since: None, progress: None, number: None };
            inbox.inbound.insert(id, whole);
            space.put(&inbound::key(version.incarnation, id), &inbound::encode(&whole));
        }
        inbox.save_record(space);
        inbox.save_cursor(space);
        self.will_only.set(&id.tenant, version.incarnation, from.expiry_secs == 0);
        self.name(id, version.incarnation);
        self.ledger.stats.inboxes += 1;
        self.inboxes.insert(version.incarnation, Box::new(inbox));
        let mut adopted = Adopted { target: version.incarnation, whole: true, end, ..Adopted::default() };
        match (&from.will, from.will_handling) {
            (None, _) => {}
            (Some(_), WillHandling::Discard) => self.count_outdated_will(),
            (Some(will), WillHandling::Schedule) => self.adopt_will_of(cx, version, will, options, space)?,
            (Some(_), WillHandling::Postpone) => adopted.awaits_will = true,
        }
        Ok(adopted)
    }

    /// Imports the will of a session that was imported earlier, unless its client has connected since.
    fn adopt_postponed(
        &mut self,
        cx: &ApplyCx,
        adopted: Adopted,
        from: &WillRecord,
        options: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let created = SessionVersion { incarnation: adopted.target, attach: 1 };
        let inbox = self.names.get(&from.id).and_then(|incarnation| self.inboxes.get(incarnation));
        match inbox.filter(|_| adopted.whole) {
            Some(inbox) if inbox.version() == created => self.adopt_will_of(cx, created, from, options, space),
            Some(inbox) if inbox.incarnation() == adopted.target || inbox.record.owner == from.will.owner => {
                self.count_outdated_will();
                Ok(())
            }
            _ => self.adopt_will(cx, from, options, space),
        }
    }

    /// Gives a will to a session that the import has created, and to which no client has connected yet.
    fn adopt_will_of(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        WillRecord { id, due, will }: &WillRecord,
        options: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let Some(inbox) = self.inboxes.get_mut(&version.incarnation) else { return Ok(()) };
        inbox.record.will_delay = Some(will.delay_secs);
        inbox.save_record(space);
        space.put(&will::key(version), &will::encode(id, &will.owner, None, will));
        let delay = will.delay_secs.min(inbox.record.expiry_secs);
        let due = due.unwrap_or_else(|| State::after_delay(cx, delay));
        let earliest = later(cx.stamped, WILL_WAIT);
        self.will_falls_due(cx, version, due, earliest, space)?;
        if options.cancels_wills && due < earliest {
            self.defer_will(version, earliest, space)?;
        }
        Ok(())
    }

    fn count_outdated_will(&mut self) {
        self.ledger.count(|stats| stats.outdated_wills += 1);
    }

    fn adopt_will(
        &mut self,
        cx: &ApplyCx,
        from: &WillRecord,
        AdoptOptions { range, cancels_wills, .. }: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        // The will would follow the messages of the client's newer connection (P11).
        let is_newer =
            |record: &InboxRecord| record.owner == from.will.owner && (record.is_attached() || from.due.is_none());
        let inbox = self.names.get(&from.id).and_then(|incarnation| self.inboxes.get(incarnation));
        if cancels_wills && inbox.is_some_and(|inbox| is_newer(&inbox.record)) {
            self.count_outdated_will();
            return Ok(());
        }
        let version = self.allot(cx, range, space);
        space.put(&will::key(version), &will::encode(&from.id, &from.will.owner, None, &from.will));
        let (due, earliest) = (from.due.unwrap_or(cx.stamped), later(cx.stamped, WILL_WAIT));
        // A client can only cancel a will that is not due yet.
        self.will_falls_due(cx, version, if cancels_wills { due.max(earliest) } else { due }, earliest, space)
    }

    /// Adds the subscriptions that a session lacks. Stored subscriptions are authorized when their client connects, so
    /// a connected client must connect again.
    fn adopt_subscriptions(
        &mut self,
        cx: &ApplyCx,
        target: u64,
        (subscriptions, due): (&[(SubscriptionFilter, SubscriptionOptions)], &RetainedDue),
        AdoptOptions { authorizes, .. }: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let Some(inbox) = self.inboxes.get_mut(&target) else { return Ok(()) };
        let (is_connected, is_persistent) =
            (matches!(inbox.record.holder, Holder::Attached(_)), inbox.record.expiry_secs > 0);
        // Such a session would end with its connection, and lose its queue.
        if authorizes && is_connected && !is_persistent {
            return Ok(());
        }
        let mut has_gained = false;
        for (index, (filter, options)) in subscriptions.iter().enumerate() {
            let key = subscription::key(target, filter);
            if space.get(&key)?.is_none() {
                has_gained = true;
                let due = due.iter().find(|(of, _)| *of == index).map(|(_, after)| after.clone());
                space.put(&key, &subscription::encode_with_due(options, &due));
                inbox.subscriptions.add(filter);
                self.ledger.stats.subscriptions.add(filter);
                self.ledger.change_usage(&inbox.id.tenant, TenantUsage::NOTHING, TenantUsage::of_subscriptions(1));
            }
        }
        if has_gained && is_connected && is_persistent {
            self.interrupt(target);
            if authorizes {
                self.leave(cx, target, WillFate::Defer { secs: DEFERRED_SECS }, space)?;
            }
        }
        if self.ledger.leads {
            self.notices.push(Notice::Adopted);
        }
        Ok(())
    }

    /// Returns the subscriptions of a session, unless it still is as the import has created it.
    fn filters_if_used(&self, adopted: Adopted, space: &dyn KvSpace) -> Result<Option<Subscriptions>, KvError> {
        if self.inboxes.get(&adopted.target).is_none_or(|inbox| adopted.whole && inbox.record.version.attach == 1) {
            return Ok(None);
        }
        let mut filters = TopicTrie::new();
        for (filter, options) in subscriptions(adopted.target, space)? {
            filters.get_or_insert_with(filter.topic_filter(), Vec::new).push((filter.clone(), options));
        }
        Ok(Some(filters))
    }

    /// Queues imported messages. The limits of the queue don't apply, because the other cluster has already
    /// acknowledged these messages to their publishers. With `is_archived`, the caller has left out the repetitions.
    ///
    /// A message is authorized through its subscription, which a session in use may have lost during the import, or
    /// never gained. Such a message is returned to its shared subscriptions, or counts as discarded with its session.
    fn adopt_entries(
        &mut self,
        cx: &ApplyCx,
        mut adopted: Adopted,
        entries: &[(u64, EntryHead, Bytes)],
        is_archived: bool,
        AdoptOptions { authorizes, .. }: AdoptOptions,
        space: &mut dyn KvSpace,
    ) -> Result<Adopted, KvError> {
        let filters = if authorizes { self.filters_if_used(adopted, space)? } else { None };
        let (target, first) = (adopted.target, if is_archived { 0 } else { adopted.next_seq });
        for (seq, head, message) in entries.iter().filter(|(seq, ..)| *seq >= first) {
            let mut new = NewEntry { head: head.clone(), body: EntryBody::Inline(message.clone()) };
            let surplus = filters.as_ref().map(|filters| surplus_of(filters, head, message));
            let groups = surplus.as_ref().map(|it| remove_surplus(&mut new.head, it)).unwrap_or_default();
            let is_returned = !groups.is_empty();
            if let Some(id) = self.inboxes.get(&target).filter(|_| is_returned).map(|inbox| inbox.id.clone()) {
                self.keep_returned(cx, (&id, target), &EntryHead { groups, ..head.clone() }, &new.body, space)?;
            }
            // The client may also have ended the session meanwhile.
            let Some(inbox) = self.inboxes.get_mut(&target).filter(|_| surplus.is_none_or(|it| it.above.is_some()))
            else {
                if target != 0 && !is_returned {
                    self.count_discarded();
                }
                continue;
            };
            // In another archive, the number may belong to a message that waits for its PUBCOMP.
            let is_released = is_archived && inbox.released.iter().any(|released| released.seq == *seq);
            // Entries keep their old numbers only if the client has not connected since the import began: the
            // connection would not look back for numbers that were missing.
            if adopted.whole
                && !adopted.has_diverged
                && !is_released
                && inbox.record.version.attach == 1
                && !inbox.record.is_attached()
                && inbox.seqs.restore(*seq)
            {
                inbox.put_entry(*seq, &new, &mut self.ledger, &mut self.scratch, space);
            } else {
                let seq = inbox.push(&new, &mut self.ledger, &mut self.scratch, space);
                self.remember(target, seq, None);
                adopted.has_diverged |= is_archived;
            }
        }
        if let Some((last, ..)) = entries.last() {
            adopted.next_seq = adopted.next_seq.max(last + 1);
            if let Some(inbox) = self.inboxes.get_mut(&target) {
                inbox.save_cursor(space);
                if let Holder::Attached(run) = inbox.record.holder
                    && (run.node == self.config.node || self.remote_nodes.contains(run.node))
                {
                    self.dirty.push(target);
                }
            }
        }
        Ok(adopted)
    }

    /// Returns imported messages to their shared subscriptions, because their session has ended during the import.
    fn return_entries(
        &mut self,
        cx: &ApplyCx,
        id: &ClientKey,
        mut adopted: Adopted,
        entries: &[(u64, EntryHead, Bytes)],
        space: &mut dyn KvSpace,
    ) -> Result<Adopted, KvError> {
        let id = Arc::new(ClientKey { tenant: id.tenant.detached(), client: id.client.detached() });
        for (seq, head, message) in entries {
            if *seq < adopted.next_seq {
                continue;
            }
            if head.groups.is_empty() {
                self.count_discarded();
            } else {
                self.keep_returned(cx, (&id, adopted.target), head, &EntryBody::Inline(message.clone()), space)?;
            }
            adopted.next_seq = seq + 1;
        }
        Ok(adopted)
    }

    fn count_discarded(&mut self) {
        self.ledger.count(|stats| {
            stats.stored += 1;
            stats.discarded += 1;
        });
    }

    /// Returns when a will with this delay is due. Times are truncated to milliseconds, so a delay gets 1 ms more, and
    /// the will is never published early.
    pub(super) fn after_delay(cx: &ApplyCx, delay: u32) -> WallMs {
        WallMs(cx.stamped.plus_secs(u64::from(delay)).0.saturating_add(u64::from(delay > 0)))
    }
}
