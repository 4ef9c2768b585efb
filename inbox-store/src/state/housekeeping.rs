//! Ends expired persistent sessions, and removes the data that remains after a session has ended.

use super::attach::REMOVED_AT_ONCE;
use super::{State, Timer};
use crate::corrupt;
use crate::reply;
use crate::schema::{KeyKind, all_below, doomed, ended, entry};
use base_kv_api::{ApplyCx, KvError, KvSpace, Visit};
use base_types::WallMs;
use bytes::Bytes;
use inbox_api::{DropCause, SessionVersion, WillFate};

impl State {
    /// Ends the given sessions that have expired. A session whose client has connected again continues.
    pub(super) fn expire(
        &mut self,
        cx: &ApplyCx,
        incarnations: &[u64],
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        for &incarnation in incarnations {
            let at = self.inboxes.get(&incarnation).and_then(|inbox| inbox.record.expires_at());
            if at.is_some_and(|at| at <= cx.stamped) {
                self.end(cx, incarnation, WillFate::Publish, space)?;
                self.ledger.count(|stats| stats.expired_sessions += 1);
            }
        }
        Ok(reply::done())
    }

    /// Removes expired messages from the queue of a session. The connection `version` skipped them when it read the
    /// queue, so they were never sent. Their numbers may still be below `sent_upto`, which a connection sets in
    /// advance.
    pub(super) fn discard(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        seqs: &[u64],
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let incarnation = version.incarnation;
        let Some(inbox) = self.inboxes.get_mut(&incarnation) else { return Ok(reply::done()) };
        let unseen = inbox.version() == version && inbox.record.is_attached();
        let mut removed = false;
        for &seq in seqs {
            // An entry that may have been sent must be sent again until it is acknowledged, even if it has expired
            // [MQTT-4.4.0-1].
            if (seq < inbox.queue.sent_upto && !unseen) || !inbox.seqs.contains(seq) {
                continue;
            }
            let Some(value) = space.get(&entry::key(incarnation, seq))? else { continue };
            let (head, _) = entry::decode(value).map_err(corrupt("read a queued message"))?;
            if head.expires_at.is_some_and(|at| at <= cx.stamped) {
                inbox.remove(seq, &mut self.ledger, space)?;
                self.ledger.lose(&inbox.id, DropCause::Expired, 1);
                removed = true;
            }
        }
        if removed {
            inbox.save_cursor(space);
        }
        // Release 0.3.0 stops a read after many expired entries, so notify the session of the entries behind them.
        if inbox.queue.messages > 0 && inbox.record.is_attached() {
            self.dirty.push(incarnation);
        }
        Ok(reply::done())
    }

    /// Removes the subscriptions and the remaining queues of ended sessions, because no subscription route leads to
    /// these sessions any more.
    pub(super) fn settle_ended(&mut self, incarnations: &[u64], space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        for &incarnation in incarnations {
            let Some(ended) = self.remove_ended(incarnation) else { continue };
            space.delete(&ended::key(incarnation));
            if let Some(left) = ended.left {
                space.put(&doomed::key(incarnation), &doomed::encode(left.first));
                self.doomed.insert(incarnation, left.first);
                self.set_timer(WallMs(0), Timer::Sweep(incarnation));
                self.sweep(incarnation, REMOVED_AT_ONCE + 1, space)?;
                delete_below(KeyKind::Assigned, incarnation, space)?;
            }
            if ended.subscriptions > REMOVED_AT_ONCE {
                let below = all_below(KeyKind::Subscription, incarnation);
                space.delete_range(&below.start..&below.end);
            } else {
                delete_below(KeyKind::Subscription, incarnation, space)?;
            }
        }
        Ok(reply::done())
    }

    /// Removes the next messages from the queue of an ended session. Shared messages are kept while other queues
    /// contain them.
    pub(super) fn sweep(&mut self, incarnation: u64, max: u64, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        let Some(&from) = self.doomed.get(&incarnation) else { return Ok(reply::done()) };
        let (start, end) = (entry::key(incarnation, from), all_below(KeyKind::Entry, incarnation).end);
        let max = usize::try_from(max).unwrap_or(usize::MAX).max(1);
        let (mut found, mut failed) = (Vec::new(), None);
        space.scan(&start..&end, &mut |key, value| {
            match (entry::decode_key(key), entry::decode_account(value)) {
                (Some((_, seq)), Ok((cost, body))) => found.push((seq, cost, body)),
                (_, Err(error)) => failed = Some(error),
                (None, _) => {}
            }
            if found.len() >= max || failed.is_some() { Visit::Enough } else { Visit::More }
        })?;
        if let Some(error) = failed {
            return Err(corrupt("read a queued message")(error));
        }
        for &(seq, cost, body) in &found {
            space.delete(&entry::key(incarnation, seq));
            match body {
                Some(body) => self.ledger.release(body, 1, cost, space)?,
                None => space.freed(cost),
            }
        }
        match found.last() {
            Some(&(last, ..)) if found.len() >= max => {
                space.put(&doomed::key(incarnation), &doomed::encode(last + 1));
                self.doomed.insert(incarnation, last + 1);
            }
            _ => {
                space.delete(&doomed::key(incarnation));
                self.doomed.remove(&incarnation);
                self.timers.remove(&(WallMs(0), Timer::Sweep(incarnation)));
            }
        }
        Ok(reply::done())
    }
}

/// Deletes all keys of a kind that belong to one session, one by one. Use it if there are few of them.
fn delete_below(kind: KeyKind, incarnation: u64, space: &mut dyn KvSpace) -> Result<(), KvError> {
    let (below, mut keys) = (all_below(kind, incarnation), Vec::new());
    space.scan(&below.start..&below.end, &mut |key, _| {
        keys.push(key.to_vec());
        Visit::More
    })?;
    keys.iter().for_each(|key| space.delete(key));
    Ok(())
}
