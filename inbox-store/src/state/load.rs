//! Loads sessions from their stored keys.
//!
//! For each session, this reads its record and the cursor of its message queue (a summary of the queue), but only those
//! queued messages that were added after the cursor was written. So the cost does not depend on how many messages are
//! queued. Only if a cursor lacks the gaps of its queue, because there were too many, the whole queue is read.

use super::{State, Timer, WaitingWill};
use crate::corrupt;
use crate::inbox::{Inbox, Released};
use crate::ledger::TenantUsage;
use crate::schema::inbox::{Holder, InboxRecord};
use crate::schema::{
    KeyKind, all_below, assigned, counter, cursor, doomed, ended, entry, inbound, inbox, incarnation_of, released,
    source, subscription, will,
};
use crate::seqs::Seqs;
use crate::streams::StreamsState;
use crate::tail::Tail;
use base_kv_api::{KvError, KvRead, Visit};
use base_types::wire::WireError;
use base_types::{ClientKey, WallMs};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Sessions that are loaded.
#[derive(Clone, Copy)]
enum Scope {
    All,
    /// The session with this number.
    One(u64),
}

impl Scope {
    /// Returns the range of the keys of a kind that contain the number of a session.
    fn keys(self, kind: KeyKind) -> Range<Vec<u8>> {
        match self {
            Self::All => kind.all().start.to_vec()..kind.all().end.to_vec(),
            Self::One(number) => {
                let below = all_below(kind, number);
                below.start.to_vec()..below.end.to_vec()
            }
        }
    }
}

impl State {
    /// Loads all sessions into this state, which has none yet.
    pub(super) fn load(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        each(keys, Scope::All.keys(KeyKind::Inbox), |key, value| {
            let record = inbox::decode(Bytes::copy_from_slice(value))?;
            self.load_inbox(Arc::new(inbox::decode_key(key)?), record);
            Ok(())
        })?;
        self.load_parts(keys, Scope::All)?;
        each(keys, Scope::All.keys(KeyKind::Doomed), |key, value| {
            let incarnation = incarnation_of(key).ok_or(WireError::Truncated)?;
            self.doomed.insert(incarnation, doomed::decode(Bytes::copy_from_slice(value))?);
            self.timers.insert((WallMs(0), Timer::Sweep(incarnation)));
            Ok(())
        })?;
        self.load_common(keys)?;
        let sessions: Vec<u64> = self.inboxes.keys().copied().collect();
        sessions.into_iter().for_each(|incarnation| self.count_in(incarnation));
        Ok(())
    }

    /// Loads a session again, because its keys have changed without the state. `id` is its client, if it is known.
    pub(super) fn reload(
        &mut self,
        incarnation: u64,
        id: Option<Arc<ClientKey>>,
        keys: &dyn KvRead,
    ) -> Result<(), KvError> {
        let before = self.forget_inbox(incarnation);
        while let Some(will) = self.first_will(incarnation) {
            self.remove_will(will);
        }
        self.remove_ended(incarnation);
        if let Some(id) = id.or(before.map(|inbox| inbox.id))
            && let Some(value) = keys.get(&inbox::key(&id))?
        {
            let record = inbox::decode(value).map_err(corrupt("read a stored session"))?;
            // The client may have another session by now.
            if record.version.incarnation == incarnation {
                self.load_inbox(id, record);
            }
        }
        self.load_parts(keys, Scope::One(incarnation))?;
        self.count_in(incarnation);
        Ok(())
    }

    /// Loads the keys that belong to no single session.
    pub(super) fn load_common(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        self.streams = StreamsState::load(keys)?;
        if let Some(value) = keys.get(&counter::KEY)? {
            self.next_incarnation =
                counter::decode(value).map_err(corrupt("read the number for the next new session"))?;
        }
        each(keys, Scope::All.keys(KeyKind::Source), |key, value| {
            let (id, number) = source::decode_key(key)?;
            let (settled, progress) = source::decode(value)?;
            let seen = self.sources.entry(id).or_default();
            seen.settled = seen.settled.max(settled);
            seen.messages.insert(number, progress);
            Ok(())
        })?;
        each(keys, Scope::All.keys(KeyKind::Adopted), |_, _| {
            self.adopted = true;
            Ok(())
        })
    }

    fn load_inbox(&mut self, id: Arc<ClientKey>, record: InboxRecord) {
        let incarnation = record.version.incarnation;
        if let Some(at) = record.expires_at() {
            self.timers.insert((at, Timer::Expire(incarnation)));
        }
        self.name(id.clone(), incarnation);
        self.will_only.set(&id.tenant, incarnation, record.expiry_secs == 0);
        self.inboxes.insert(incarnation, Box::new(Inbox::new(id, record)));
    }

    /// Loads everything about sessions that is stored below their numbers.
    fn load_parts(&mut self, keys: &dyn KvRead, scope: Scope) -> Result<(), KvError> {
        each(keys, scope.keys(KeyKind::Subscription), |key, _| {
            if let Some(inbox) = self.below(key) {
                inbox.subscriptions.add(&subscription::decode_key(key)?);
            }
            Ok(())
        })?;
        self.load_queues(keys, scope)?;
        self.load_phases(keys, scope)?;
        self.load_wills(keys, scope)?;
        each(keys, scope.keys(KeyKind::Assigned), |key, value| {
            if let Some(inbox) = self.below(key) {
                let (_, copy) = assigned::decode_key(key).ok_or(WireError::Truncated)?;
                inbox.leaving.insert(copy, assigned::decode(Bytes::copy_from_slice(value))?.and_then(|it| it.number));
            }
            Ok(())
        })?;
        each(keys, scope.keys(KeyKind::Ended), |key, value| {
            let incarnation = incarnation_of(key).ok_or(WireError::Truncated)?;
            let (id, subscriptions, left) = ended::decode(Bytes::copy_from_slice(value))?;
            self.add_ended(incarnation, Arc::new(id), subscriptions, left);
            Ok(())
        })
    }

    /// Adds a loaded session to the counters.
    fn count_in(&mut self, incarnation: u64) {
        let Some(inbox) = self.inboxes.get_mut(&incarnation) else { return };
        let stats = &mut self.ledger.stats;
        stats.inboxes += 1;
        stats.subscriptions += inbox.subscriptions;
        stats.queued_messages += inbox.queue.messages;
        stats.queued_bytes += inbox.queue.bytes;
        self.ledger.change_usage(&inbox.id.tenant, TenantUsage::NOTHING, inbox.usage());
        if let Holder::Attached(run) = inbox.record.holder {
            if run.node == self.config.node {
                inbox.tail = Some(Box::new(Tail::new(inbox.seqs.next())));
            }
            self.hold(run);
        }
    }

    fn load_queues(&mut self, keys: &dyn KvRead, scope: Scope) -> Result<(), KvError> {
        // Sessions whose cursor lacks its gaps, with the number of their first queued message. Their queues are read
        // from this number on.
        let mut unknown = BTreeMap::new();
        each(keys, scope.keys(KeyKind::Cursor), |key, value| {
            let cursor = cursor::decode(Bytes::copy_from_slice(value))?;
            let Some(inbox) = self.below(key) else { return Ok(()) };
            inbox.queue = cursor.queue;
            inbox.saved_next = cursor.seqs.next();
            if cursor.gaps_known {
                inbox.seqs = cursor.seqs;
            } else {
                (inbox.queue.messages, inbox.queue.bytes, inbox.queue.shared) = (0, 0, 0);
                unknown.insert(inbox.incarnation(), cursor.seqs.first());
                inbox.seqs = Seqs::between(cursor.seqs.first(), cursor.seqs.first());
            }
            Ok(())
        })?;

        let Range { start: mut at, end } = scope.keys(KeyKind::Entry);
        loop {
            let (mut jump, mut failed) = (None, None);
            keys.scan(&at..&end, &mut |key, value| {
                let Some((incarnation, seq)) = entry::decode_key(key) else { return Visit::More };
                let Some(inbox) = self.inboxes.get_mut(&incarnation) else {
                    jump = incarnation.checked_add(1).map(|next| entry::key(next, 0).to_vec());
                    return Visit::Enough;
                };
                let from = unknown.get(&incarnation).copied().unwrap_or(inbox.saved_next);
                if seq < from {
                    jump = Some(entry::key(incarnation, from).to_vec());
                    return Visit::Enough;
                }
                match entry::decode_account(value) {
                    Ok((cost, body)) => {
                        inbox.seqs.push_at(seq);
                        inbox.account(cost, body.is_some());
                        Visit::More
                    }
                    Err(error) => {
                        failed = Some(error);
                        Visit::Enough
                    }
                }
            })?;
            match (failed, jump) {
                (Some(error), _) => return Err(corrupt("read a queued message")(error)),
                (None, Some(next)) if next < end => at = next,
                (None, _) => break,
            }
        }
        for incarnation in unknown.into_keys() {
            if let Some(inbox) = self.inboxes.get_mut(&incarnation) {
                inbox.seqs.skip_to(inbox.saved_next);
            }
        }
        Ok(())
    }

    fn load_phases(&mut self, keys: &dyn KvRead, scope: Scope) -> Result<(), KvError> {
        let mut order: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        each(keys, scope.keys(KeyKind::Released), |key, value| {
            let (incarnation, seq) = released::decode_key(key).ok_or(WireError::Truncated)?;
            order.insert((incarnation, released::decode(value)?), seq);
            Ok(())
        })?;
        for ((incarnation, order), seq) in order {
            if let Some(inbox) = self.inboxes.get_mut(&incarnation) {
                inbox.released.push_back(Released { order, seq });
            }
        }
        each(keys, scope.keys(KeyKind::Inbound), |key, value| {
            let (incarnation, id) = inbound::decode_key(key).ok_or(WireError::Truncated)?;
            if let Some(inbox) = self.inboxes.get_mut(&incarnation) {
                inbox.inbound.insert(id, inbound::decode(value)?);
            }
            Ok(())
        })
    }

    fn load_wills(&mut self, keys: &dyn KvRead, scope: Scope) -> Result<(), KvError> {
        each(keys, scope.keys(KeyKind::Will), |key, value| {
            let version = will::decode_key(key).ok_or(WireError::Truncated)?;
            let record = will::decode(Bytes::copy_from_slice(value))?;
            if let Some(due) = record.due {
                let known = self.inboxes.get(&version.incarnation).map(|inbox| inbox.id.clone());
                let id = known.unwrap_or_else(|| Arc::new(record.id));
                self.timers.insert((due, Timer::Will(version)));
                self.add_will(version, WaitingWill { id, due, tell_at: due });
            }
            Ok(())
        })
    }

    fn below(&mut self, key: &[u8]) -> Option<&mut Inbox> {
        let incarnation = incarnation_of(key)?;
        self.inboxes.get_mut(&incarnation).map(|inbox| &mut **inbox)
    }
}

/// Calls `visit` for each stored key in a range.
pub(crate) fn each(
    keys: &dyn KvRead,
    range: Range<Vec<u8>>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), WireError>,
) -> Result<(), KvError> {
    let mut failed = None;
    keys.scan(&range.start..&range.end, &mut |key, value| match visit(key, value) {
        Ok(()) => Visit::More,
        Err(error) => {
            failed = Some(error);
            Visit::Enough
        }
    })?;
    failed.map_or(Ok(()), |error| Err(corrupt("read the stored sessions")(error)))
}
