//! Gives a queued message to one other session: stores the receiver if it may be in another range, and takes the
//! message from its old queue.

use super::State;
use crate::corrupt;
use crate::reply::{self, Assigned};
use crate::schema::assigned::{self, Assignment};
use crate::schema::entry;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use bytes::Bytes;
use inbox_api::{Giver, InboxReceiver, SessionVersion, seq_of_copy};

impl State {
    /// Stores the receiver of a message that a session gives away. An earlier choice stays, unless that session is
    /// `gone`: it may have got the message already.
    pub(super) fn assign(
        &mut self,
        cx: &ApplyCx,
        (giver, seq): (Giver, u64),
        receiver: Option<InboxReceiver>,
        gone: u64,
        is_numbered: bool,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.is_fenced(giver) {
            return Ok(reply::fenced());
        }
        let (incarnation, key) = (giver.incarnation(), assigned::key(giver.incarnation(), seq));
        let known = space.get(&key)?.map(assigned::decode).transpose();
        let known = known.map_err(corrupt("read the receiver of a message that a session gives away"))?;
        if matches!(known, Some(None)) || !self.has_entry(giver, seq_of_copy(seq), space)? {
            return Ok(reply::assigned(&Assigned::Gone));
        }
        let chosen = match (known.flatten(), receiver) {
            (Some(known), _) if known.receiver.incarnation != gone => known,
            (_, Some(receiver)) => {
                let number = is_numbered.then(|| self.allot(cx, None, space).incarnation);
                let chosen = Assignment { receiver, number };
                space.put(&key, &assigned::encode(&chosen));
                self.inboxes.get_mut(&incarnation).into_iter().for_each(|inbox| inbox.leaving.insert(seq, number));
                chosen
            }
            (known, None) => {
                if known.is_some() {
                    space.delete(&key);
                    self.inboxes.get_mut(&incarnation).into_iter().for_each(|inbox| inbox.leaving.remove(seq));
                }
                return Ok(reply::assigned(&Assigned::Nobody));
            }
        };
        let settled = self.inboxes.get(&incarnation).and_then(|inbox| inbox.leaving.first_open()).unwrap_or(0);
        Ok(reply::assigned(&Assigned::To { chosen, settled }))
    }

    /// Marks queued messages that have no other receiver yet, see [`inbox_api::Commit::set_aside`].
    pub(super) fn set_aside(
        &mut self,
        version: SessionVersion,
        seqs: &[u64],
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let Some(inbox) = self.owned(version) else { return Ok(()) };
        let queued: Vec<u64> = seqs.iter().copied().filter(|&seq| inbox.seqs.contains(seq)).collect();
        // The entries in memory would lack the mark.
        let last = inbox.seqs.next() - 1;
        self.remember(version.incarnation, last, None);
        for seq in queued {
            let key = entry::key(version.incarnation, seq);
            let value = space.get(&key)?.ok_or_else(crate::inbox::missing)?;
            let (mut head, body) = entry::decode(value).map_err(corrupt("read a queued message"))?;
            head.groups.set_aside();
            self.scratch.clear();
            entry::encode(&head, &body, &mut self.scratch);
            space.put(&key, &self.scratch);
        }
        Ok(())
    }

    /// Returns a number that changes whenever a session gives a message to another range.
    pub(crate) fn given_at(&self) -> u64 {
        self.given_at
    }

    /// Returns whether a connection has lost its session. The next one may be sending the messages.
    pub(super) fn is_fenced(&mut self, giver: Giver) -> bool {
        matches!(giver, Giver::Connected(version) if self.owned(version).is_none())
    }

    fn has_entry(&self, giver: Giver, seq: u64, space: &dyn KvSpace) -> Result<bool, KvError> {
        Ok(match giver {
            Giver::Ended(number) => self.left(number).is_some() && space.get(&entry::key(number, seq))?.is_some(),
            Giver::Connected(version) => self.inboxes.get(&version.incarnation).is_some_and(|it| it.seqs.contains(seq)),
        })
    }

    /// Removes a message from the queue of a session that gives it away, or marks one copy of it as taken. Returns
    /// whether the message or the copy was there.
    pub(super) fn take_left(&mut self, giver: Giver, seq: u64, space: &mut dyn KvSpace) -> Result<bool, KvError> {
        let (incarnation, queued) = (giver.incarnation(), seq_of_copy(seq));
        if !self.has_entry(giver, queued, space)? {
            return Ok(false);
        }
        let (inbox, assigned) = (self.inboxes.get_mut(&incarnation), assigned::key(incarnation, seq));
        if seq != queued {
            let is_there = space.get(&assigned)?.as_deref() != Some(assigned::TAKEN);
            space.put(&assigned, assigned::TAKEN);
            inbox.into_iter().for_each(|inbox| inbox.leaving.insert(seq, None));
            return Ok(is_there);
        }
        if let Some(inbox) = inbox {
            inbox.remove(seq, &mut self.ledger, space)?;
            inbox.save_cursor(space);
            self.ledger.count(|stats| stats.done += 1);
            return Ok(true);
        }
        let key = entry::key(incarnation, seq);
        let value = space.get(&key)?.ok_or_else(crate::inbox::missing)?;
        let (cost, body) = entry::decode_account(&value).map_err(corrupt("read a queued message"))?;
        space.delete(&key);
        if space.get(&assigned)?.is_some() {
            space.delete(&assigned);
        }
        match body {
            Some(body) => self.ledger.release(body, 1, cost, space)?,
            None => space.freed(cost),
        }
        Ok(true)
    }
}
