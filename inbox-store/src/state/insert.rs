//! Queueing of messages for persistent sessions, within the limits of their queues, and for partitions of streams.

use super::withdrawal::{Accepts, remove_surplus};
use super::{Notice, State};
use crate::command::{CommandOrigin, InsertCommand, Receiver};
use crate::inbox::{Inbox, NewEntry};
use crate::ledger::Ledger;
use crate::limits;
use crate::reply;
use crate::schema::assigned;
use crate::schema::body::{self, BodyId};
use crate::schema::entry::{EntryBody, EntryHead};
use crate::schema::inbound::Progress;
use crate::schema::inbox::Holder;
use crate::schema::source::SourceKind;
use crate::tail::Recent;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::{ClientKey, Message, QoS, WallMs};
use bytes::Bytes;
use inbox_api::{DropCause, Entry, FullPolicy, InsertOutcome};
use std::sync::Arc;
use stream_api::StreamId;

/// Maximum number of expired messages that are removed from a queue to make room for a new one.
const EXPIRED_AT_ONCE: usize = 16;

impl State {
    pub(super) fn insert(
        &mut self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.lacks_partition(insert) {
            return Ok(reply::no_partition());
        }
        match insert.origin {
            CommandOrigin::Nothing => {}
            CommandOrigin::Inbound(from) => return self.insert_inbound(cx, insert, &from, space),
            CommandOrigin::Elsewhere(source, span) => {
                return self.insert_from_elsewhere(cx, insert, &source, span, space);
            }
            CommandOrigin::Will(version, span) => return self.insert_will(cx, insert, version, span, space),
            CommandOrigin::Left { giver, .. } if self.is_fenced(giver) => return Ok(reply::fenced()),
            CommandOrigin::Left { giver, seq } => {
                let mut is_there = insert.receivers.is_empty();
                for receiver in &insert.receivers {
                    if let Some(inbox) = self.inboxes.get(&receiver.incarnation) {
                        is_there |= inbox.accepts(cx, insert, receiver, space)? != Accepts::Nothing;
                    }
                }
                if !is_there {
                    // None of the receivers exists, so keep the entry for another receiver.
                    return Ok(reply::outcomes(&vec![InsertOutcome::NoInbox; insert.receivers.len()]));
                }
                if insert.receivers.is_empty() && space.get(&assigned::key(giver.incarnation(), seq))?.is_some() {
                    self.given_at = cx.index;
                }
                if !self.take_left(giver, seq, space)? {
                    return Ok(reply::all_repeated());
                }
            }
        }
        Ok(reply::outcomes(&self.queue(cx, insert, None, space)?))
    }

    /// Returns whether a command must be refused as a whole, so that its publisher repeats it: a recovery has emptied
    /// this range, or a stream was replaced. Commands without limits are older than this rule. A will is exempt,
    /// because it would be repeated for ever with the same receivers.
    fn lacks_partition(&self, insert: &InsertCommand) -> bool {
        let is_will = || match insert.origin {
            CommandOrigin::Elsewhere(source, _) => source.kind == SourceKind::Will,
            origin => matches!(origin, CommandOrigin::Will(..)),
        };
        let mut partitions = insert.receivers.iter().filter_map(|receiver| StreamId::split(receiver.incarnation));
        partitions.any(|(id, _)| self.streams.lacks(id)) && insert.context.limits.is_some() && !is_will()
    }

    /// Queues a message for the receivers of a command. Leaves out those that have it already according to `progress`.
    pub(super) fn queue(
        &mut self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        progress: Option<Progress>,
        space: &mut dyn KvSpace,
    ) -> Result<Vec<InsertOutcome>, KvError> {
        let mut sessions = insert.receivers.iter().filter(|receiver| StreamId::split(receiver.incarnation).is_none());
        let single = sessions.nth(1).is_none();
        let mut body: Option<SharedBody> = None;
        let (mut message, mut returned) = (None, Vec::new());
        let mut outcomes = Vec::with_capacity(insert.receivers.len());
        for (at, receiver) in insert.receivers.iter().enumerate() {
            if let Some(progress) = progress.filter(|progress| receiver.incarnation <= progress.upto) {
                let rejected = InsertOutcome::Dropped(DropCause::QueueFullRejected);
                outcomes.push(if progress.is_accepted { InsertOutcome::Stored } else { rejected });
                continue;
            }
            if let Some(partition) = StreamId::split(receiver.incarnation) {
                let exists = self.streams.append(partition, &insert.tenant, cx.stamped, &insert.body, space);
                if !exists && self.streams.lacks(partition.0) {
                    self.ledger.count(|stats| stats.missed_streams += 1);
                }
                outcomes.push(if exists { InsertOutcome::Stored } else { InsertOutcome::NoInbox });
                continue;
            }
            let recovered_at = self.last_loss(insert.context.recovered_at).filter(|_| receiver.qos == QoS::ExactlyOnce);
            let found = self.inboxes.get_mut(&receiver.incarnation);
            let found = found.filter(|inbox| inbox.tag == receiver.tag && inbox.id.tenant == insert.tenant);
            let accepts = found.as_ref().map_or(Ok(Accepts::Nothing), |it| it.accepts(cx, insert, receiver, space))?;
            let Some(inbox) = found.filter(|_| accepts != Accepts::Nothing) else {
                match receiver.returns_as {
                    Some(_) => {
                        returned.push((receiver, receiver.groups.clone()));
                        outcomes.push(InsertOutcome::Stored);
                    }
                    None => outcomes.push(InsertOutcome::NoInbox),
                }
                continue;
            };
            let mut head = head_of(insert, receiver);
            if let Accepts::Without(surplus) = &accepts {
                returned.push((receiver, remove_surplus(&mut head, surplus)));
            }
            // Do this before the new message gets a number that a lost message may have had.
            if recovered_at.is_some_and(|at| inbox.note_rollback(at.0)) {
                inbox.save_record(space);
                // A connection from before the recovery would send the message at once. The next one would then free
                // its packet id, and the client would accept the message twice.
                if matches!(inbox.record.holder, Holder::Attached(run) if run.node == self.config.node) {
                    self.notices.push(Notice::Interrupted(inbox.id.clone(), inbox.version()));
                }
            }
            let outcome = make_room(inbox, insert, receiver.spares, cx.stamped, &mut self.ledger, space)?;
            outcomes.push(outcome);
            if !matches!(outcome, InsertOutcome::Stored | InsertOutcome::Dropped(DropCause::QueueFullOldest)) {
                continue;
            }
            let shared = if single {
                None
            } else {
                // Count a reference for each receiver that is left. If the same session is listed twice and drops the
                // first copy at once, the message must not be deleted.
                let left = (insert.receivers.len() - at) as u64;
                let id = BodyId { incarnation: receiver.incarnation, seq: inbox.seqs.next() };
                let body = body.get_or_insert_with(|| {
                    space.put_new(&body::key(id), &insert.body);
                    self.ledger.begin_refs(id, left, space);
                    SharedBody { id, unused: left }
                });
                body.unused -= 1;
                Some(body.id)
            };
            let new = NewEntry {
                head,
                body: shared.map_or_else(|| EntryBody::Inline(insert.body.clone()), EntryBody::Shared),
            };
            let seq = inbox.push(&new, &mut self.ledger, &mut self.scratch, space);
            // Only the node with the connection reads the entry for sending, so the other nodes don't keep it in
            // memory. If that node has no replica, it reads the entry from the leader.
            if let Holder::Attached(run) = inbox.record.holder
                && (run.node == self.config.node || self.remote_nodes.contains(run.node))
            {
                if !inbox.notified {
                    self.dirty.push(receiver.incarnation);
                }
                // Copy the message once for all receivers. A slice of the command would keep the whole log entry in
                // memory.
                let message = message
                    .get_or_insert_with(|| Message::decode(Bytes::copy_from_slice(&insert.body)).ok().map(Arc::new));
                let recent = message.as_ref().map(|message| recent(seq, new.head, message.clone(), shared));
                self.remember(receiver.incarnation, seq, recent);
            }
        }
        if let Some(body) = body.filter(|body| body.unused > 0) {
            self.ledger.release(body.id, body.unused, insert.cost, space)?;
        }
        for (receiver, groups) in returned {
            let Some(client) = receiver.returns_as.as_ref().filter(|_| !groups.is_empty()) else { continue };
            let id = Arc::new(ClientKey { tenant: insert.tenant.clone(), client: client.detached() });
            let head = EntryHead { groups, ..head_of(insert, receiver) };
            self.keep_returned(cx, (&id, receiver.incarnation), &head, &EntryBody::Inline(insert.body.clone()), space)?;
        }
        Ok(outcomes)
    }

    /// Keeps a queued message in memory for the connection that will send it, and removes older messages from memory if
    /// the limits are exceeded. `recent` is `None` if the message can't be kept. Then all messages of this session are
    /// removed from memory, because the messages there must have no gap.
    pub(super) fn remember(&mut self, incarnation: u64, seq: u64, recent: Option<Recent>) {
        let Some(tail) = self.inboxes.get_mut(&incarnation).and_then(|inbox| inbox.tail.as_mut()) else { return };
        let Some(recent) = recent else {
            self.ledger.cached_bytes -= tail.clear(seq + 1);
            return;
        };
        if tail.is_empty() {
            self.cached.insert(incarnation);
        }
        self.ledger.cached_bytes += recent.weight();
        tail.push(recent);
        let mut weight = tail.weight();
        while weight > self.config.cache_bytes_per_inbox {
            let Some(oldest) = tail.pop_oldest() else { break };
            weight = tail.weight();
            self.ledger.cached_bytes -= oldest.weight();
        }
        // Sessions take turns in giving up half of their messages in memory. Sessions whose connections read their
        // queues in time have few of them.
        while self.ledger.cached_bytes > self.config.cache_bytes {
            let next = self.cached.range(self.evicted + 1..).next().or_else(|| self.cached.first()).copied();
            let Some(victim) = next else { break };
            self.evicted = victim;
            let freed = match self.inboxes.get_mut(&victim).and_then(|inbox| inbox.tail.as_mut()) {
                Some(tail) => tail.evict_half(),
                None => 0,
            };
            self.ledger.cached_bytes -= freed;
            if freed == 0 {
                self.cached.remove(&victim);
            }
        }
    }
}

struct SharedBody {
    id: BodyId,
    /// Number of references to the shared message that were counted in advance, and have no queue entry yet.
    unused: u64,
}

fn head_of(insert: &InsertCommand, receiver: &Receiver) -> EntryHead {
    EntryHead {
        qos: receiver.qos,
        retain: receiver.retain,
        subscription_identifiers: receiver.subscription_identifiers.clone(),
        groups: receiver.groups.clone(),
        cost: insert.cost,
        expires_at: insert.expires_at,
    }
}

fn recent(seq: u64, head: EntryHead, message: Arc<Message>, body: Option<BodyId>) -> Recent {
    let EntryHead { qos, retain, subscription_identifiers, groups, cost, .. } = head;
    Recent { entry: Entry { seq, message, qos, retain, subscription_identifiers, groups }, cost, body }
}

/// Makes room for a new message in a queue, as the limits of the queue demand. Returns the outcome for the new message.
/// `spares` is false if the command is of an older release, see [`Receiver::spares`].
fn make_room(
    inbox: &mut Inbox,
    insert: &InsertCommand,
    spares: bool,
    now: WallMs,
    ledger: &mut Ledger,
    space: &mut dyn KvSpace,
) -> Result<InsertOutcome, KvError> {
    let cost = insert.cost;
    // An import can exceed the limits, and one new message must not drop that surplus. Older releases drop it.
    let (held, held_bytes) =
        if insert.context.limits.is_some() { (inbox.queue.messages, inbox.queue.bytes) } else { (0, 0) };
    let full = |inbox: &Inbox| {
        let (messages, limits) = (inbox.queue.messages, inbox.record.limits);
        let (max, bytes_max) = (limits.messages.max(held), limits.bytes.max(held_bytes));
        // A message that is larger than the limit still fits into an empty queue.
        messages >= max || (messages > 0 && inbox.queue.bytes.saturating_add(cost) > bytes_max)
    };
    if !full(inbox) {
        return Ok(InsertOutcome::Stored);
    }
    let limits = limits::effective(&inbox.id, inbox.record.limits, insert.context.limits);
    if std::mem::replace(&mut inbox.record.limits, limits) != limits {
        inbox.save_record(space);
    }
    let removed = expired_make_room(inbox, full, now, ledger, space)?;
    let mut dropped = 0;
    // Entries that may be in flight stay, because their packet ids are in use. So a message that is larger than the
    // queue does not fit, whatever else is dropped.
    let has_sent = |inbox: &Inbox| inbox.seqs.lowest_from(0).is_some_and(|first| first < inbox.queue.sent_upto);
    let can_fit = limits.messages > 0 && !(spares && cost > limits.bytes && has_sent(inbox));
    if can_fit && limits.when_full == FullPolicy::DropOldest {
        while full(inbox) {
            let Some(oldest) = inbox.seqs.lowest_from(inbox.queue.sent_upto) else { break };
            inbox.remove(oldest, ledger, space)?;
            dropped += 1;
        }
        ledger.lose(&inbox.id, DropCause::QueueFullOldest, dropped);
    }
    if removed || dropped > 0 {
        inbox.save_cursor(space);
    }
    Ok(match limits.when_full {
        _ if !full(inbox) && dropped > 0 => InsertOutcome::Dropped(DropCause::QueueFullOldest),
        _ if !full(inbox) => InsertOutcome::Stored,
        FullPolicy::Reject => {
            ledger.lose(&inbox.id, DropCause::QueueFullRejected, 1);
            InsertOutcome::Dropped(DropCause::QueueFullRejected)
        }
        FullPolicy::DropOldest | FullPolicy::DropNewest => {
            ledger.lose(&inbox.id, DropCause::QueueFullNewest, 1);
            InsertOutcome::Dropped(DropCause::QueueFullNewest)
        }
    })
}

/// Removes expired messages from a full queue, before the queue's policy for new messages ([`FullPolicy`]) applies.
/// Returns whether any messages were removed.
fn expired_make_room(
    inbox: &mut Inbox,
    full: impl Fn(&Inbox) -> bool,
    now: WallMs,
    ledger: &mut Ledger,
    space: &mut dyn KvSpace,
) -> Result<bool, KvError> {
    let mut removed = false;
    for _ in 0..EXPIRED_AT_ONCE {
        if !full(inbox) {
            break;
        }
        let Some(oldest) = inbox.seqs.lowest_from(inbox.queue.sent_upto) else { break };
        if inbox.old_entry(oldest, space)?.and_then(|entry| entry.expires_at).is_none_or(|at| at > now) {
            break;
        }
        inbox.remove(oldest, ledger, space)?;
        ledger.lose(&inbox.id, DropCause::Expired, 1);
        removed = true;
    }
    Ok(removed)
}
