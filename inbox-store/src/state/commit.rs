//! Stores which queued messages the connection of a session has sent, and which ones the client has acknowledged.

use super::State;
use crate::inbox::{Inbox, Released};
use crate::reply;
use crate::schema::{inbound, released};
use base_kv_api::{KvError, KvSpace};
use bytes::Bytes;
use inbox_api::{Commit, SessionVersion, spanning};

impl State {
    pub(super) fn commit(
        &mut self,
        version: SessionVersion,
        mark: u64,
        commit: &Commit,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if !commit.set_aside.is_empty() {
            self.set_aside(version, &commit.set_aside, space)?;
        }
        let owned = |inbox: &&mut Box<Inbox>| inbox.record.version == version && inbox.record.is_attached();
        let Some(inbox) = self.inboxes.get_mut(&version.incarnation).filter(owned) else { return Ok(reply::fenced()) };
        let ledger = &mut self.ledger;
        let (removed, others) = inbox.remove_runs(&commit.done, ledger, space)?;
        ledger.count(|stats| stats.done += removed);
        let mut moved = removed > 0;
        for &seq in others.iter() {
            if inbox.remove(seq, ledger, space)? {
                ledger.count(|stats| stats.done += 1);
                moved = true;
            } else if let Some(at) = inbox.released.iter().position(|released| released.seq == seq) {
                inbox.released.remove(at);
                space.delete(&released::key(version.incarnation, seq));
            }
        }
        for &seq in &commit.received {
            if inbox.remove(seq, ledger, space)? {
                ledger.count(|stats| stats.done += 1);
                let order = inbox.released.back().map_or(0, |last| last.order + 1);
                inbox.released.push_back(Released { order, seq });
                space.put_new(&released::key(version.incarnation, seq), &released::encode(order));
                moved = true;
            }
        }
        if let Some(upto) = commit.sent_upto
            && mark > inbox.queue.mark
        {
            (inbox.queue.sent_upto, inbox.queue.mark) = (upto, mark);
            moved = true;
        }
        for &id in &commit.released_inbound {
            if inbox.inbound.remove(&id).is_some() {
                space.delete(&inbound::key(version.incarnation, id));
            }
        }
        if commit.freeing.is_some_and(|freeing| inbox.note_freeing(freeing)) {
            inbox.save_record(space);
        }
        if !commit.unfreed.is_empty() {
            let rollback = inbox.record.rollback.get_or_insert_default();
            rollback.unfreed = spanning(&rollback.unfreed, &commit.unfreed);
            inbox.save_record(space);
        }
        if moved {
            inbox.save_cursor(space);
        }
        Ok(reply::done())
    }
}
