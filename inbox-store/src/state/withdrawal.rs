//! Keeps the messages of a withdrawn subscription from its session: those that were routed earlier but arrive later,
//! and those that stay queued for another subscription.

use super::State;
use crate::command::{InsertCommand, Receiver};
use crate::inbox::{Inbox, missing};
use crate::schema::entry::{self, EntryHead};
use crate::schema::{KeyKind, all_below, subscription};
use crate::{corrupt, reply};
use base_kv_api::{ApplyCx, KvError, KvRead, KvSpace, Visit};
use base_types::{Message, QoS, WallMs};
use bytes::Bytes;
use inbox_api::{Groups, SessionVersion, Surplus};
use std::collections::BTreeMap;

/// Time after a withdrawal for which each message has to match a subscription of its session. It is far longer than
/// any request between nodes can wait.
const CHECK_SECS: u64 = 300;

/// Part of a new message that a session takes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Accepts {
    All,
    Without(Surplus),
    Nothing,
}

impl Inbox {
    /// Begins or prolongs the checks of [`Self::accepts`], if a command is part of a withdrawal.
    pub(super) fn note_withdrawal(&mut self, at: Option<WallMs>, space: &mut dyn KvSpace) {
        if at.is_some() {
            self.record.withdrawn_at = at;
            self.save_record(space);
        }
    }

    /// Returns what this session takes of a message. Only a session that has had a withdrawal needs a check.
    pub(super) fn accepts(
        &self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        receiver: &Receiver,
        keys: &dyn KvRead,
    ) -> Result<Accepts, KvError> {
        // The choice of a member can be stored, and used by a retry at any later time.
        let is_over = |at: WallMs| at.plus_secs(CHECK_SECS) < cx.stamped && receiver.groups.is_empty();
        if self.record.withdrawn_at.is_none_or(is_over) {
            return Ok(Accepts::All);
        }
        let Ok(message) = Message::decode(insert.body.clone()) else { return Ok(Accepts::All) };
        let all = all_below(KeyKind::Subscription, receiver.incarnation);
        let (mut surplus, mut result) = (Surplus::whole(&receiver.subscription_identifiers, &receiver.groups), Ok(()));
        // A withdrawal that has lost its connection counts no more, because the next one may be allowed again.
        let connection = Some(self.record.version.attach);
        keys.scan(&all.start..&all.end, &mut |key, value| {
            result = subscription::decode_key(key).and_then(|filter| {
                if receiver.groups.fits(&filter, &message) {
                    let stored = subscription::decode_all(value)?;
                    if stored.withdrawn_by != connection {
                        surplus.subtract(&filter, stored.options);
                    }
                }
                Ok(())
            });
            if result.is_err() || surplus.is_nothing(receiver.qos) { Visit::Enough } else { Visit::More }
        })?;
        result.map_err(corrupt("read a subscription"))?;
        // A message that another session gives away is meant only for its shared subscription.
        let is_refused = !surplus.groups.is_empty() && receiver.returns_as.is_none();
        Ok(match surplus {
            _ if is_refused || surplus.is_all(receiver.qos) => Accepts::Nothing,
            surplus => Accepts::Without(surplus),
        })
    }
}

impl State {
    /// Removes a surplus from each of these queued messages, or the message if nothing else is left. Repeating the
    /// command changes nothing.
    pub(super) fn trim(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        messages: &[(u64, Surplus)],
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let Some(inbox) = self.owned(version) else { return Ok(reply::fenced()) };
        let id = inbox.id.clone();
        // A handover that has begun identifies its copies by their position in the groups of the entry.
        let leaving = inbox.leaving.seqs();
        let stays = |seq: u64| inbox.seqs.contains(seq) && leaving.binary_search(&seq).is_err();
        let messages: BTreeMap<_, _> =
            messages.iter().filter(|(seq, _)| stays(*seq)).map(|(seq, it)| (seq, it)).collect();
        // The entries in memory would keep their surplus.
        let last = inbox.seqs.next() - 1;
        self.remember(version.incarnation, last, None);
        for (seq, surplus) in messages {
            let key = entry::key(version.incarnation, *seq);
            let value = space.get(&key)?.ok_or_else(missing)?;
            let (mut head, stored) = entry::decode(value).map_err(corrupt("read a queued message"))?;
            let (leaves, groups) = (surplus.is_all(head.qos), remove_surplus(&mut head, surplus));
            self.keep_returned(cx, (&id, version.incarnation), &EntryHead { groups, ..head.clone() }, &stored, space)?;
            if let Some(inbox) = self.inboxes.get_mut(&version.incarnation).filter(|_| leaves) {
                inbox.remove(*seq, &mut self.ledger, space)?;
                inbox.save_cursor(space);
                self.ledger.count(|stats| stats.done += 1);
            } else {
                self.scratch.clear();
                entry::encode(&head, &stored, &mut self.scratch);
                space.put(&key, &self.scratch);
            }
        }
        Ok(reply::done())
    }
}

/// Returns the shared subscriptions that the entry has lost.
pub(super) fn remove_surplus(head: &mut EntryHead, surplus: &Surplus) -> Groups {
    head.qos = head.qos.min(surplus.above.unwrap_or(QoS::AtMostOnce));
    head.subscription_identifiers.retain(|id| !surplus.subscription_identifiers.contains(id));
    head.groups.extract(|id| surplus.groups.ids().contains(&id))
}
