//! Gives clients time to reconnect before their wills are published or their sessions expire: after a promotion, a
//! restore, or a restart of their only node.

use super::{State, Timer};
use crate::corrupt;
use crate::reply;
use crate::schema::inbox::{Holder, Pause};
use crate::schema::will;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::{NodeRun, TenantId, WallMs};
use bytes::Bytes;
use inbox_api::{SessionVersion, WillFate};

impl State {
    /// Marks sessions as disconnected that were connected to any other process than `current`, and defers their wills
    /// and all waiting wills by `secs`. Begins with the session number `from`, and changes at most `max` sessions and
    /// `max` wills. Notifies the connections on this node: a CONNECT from before a promotion may have taken its session
    /// in the promoted range. Without `current`, only defers the waiting wills.
    pub(super) fn resume(
        &mut self,
        cx: &ApplyCx,
        current: Option<NodeRun>,
        secs: u32,
        (from, max): (u64, u64),
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let max = usize::try_from(max).unwrap_or(usize::MAX).max(1);
        let is_stale = |holder| matches!(holder, Holder::Attached(run) if current.is_some_and(|it| it != run));
        let stale = self.inboxes.range(from..).filter(|(_, inbox)| is_stale(inbox.record.holder));
        let stale: Vec<u64> = stale.map(|(&incarnation, _)| incarnation).take(max).collect();
        let first = SessionVersion { incarnation: from, attach: 0 };
        let waiting: Vec<SessionVersion> = self.wills.range(first..).map(|(&version, _)| version).take(max).collect();
        // Both lists are complete up to this number.
        let last_stale = stale.last().copied().filter(|_| stale.len() == max);
        let last_waiting = waiting.last().map(|version| version.incarnation).filter(|_| waiting.len() == max);
        let last = last_stale.into_iter().chain(last_waiting).min();

        let mut count = 0;
        for incarnation in stale.into_iter().filter(|&incarnation| last.is_none_or(|last| incarnation <= last)) {
            self.interrupt(incarnation);
            self.leave(cx, incarnation, WillFate::Defer { secs }, space)?;
            count += 1;
        }
        let until = Self::after_delay(cx, secs);
        let last = last.unwrap_or(u64::MAX);
        let waiting = self.wills.range(first..=SessionVersion { incarnation: last, attach: u64::MAX });
        let early: Vec<_> = waiting.filter(|(_, will)| will.due < until).map(|(&version, _)| version).collect();
        for version in early {
            self.defer_will(version, until, space)?;
        }
        Ok(reply::detached_runs(count, last.checked_add(1)))
    }

    /// Keeps an existing session from expiring, unless it is paused already or ends with its connection.
    pub(super) fn pause_expiry(&mut self, incarnation: u64, pause: Pause, space: &mut dyn KvSpace) {
        let Some(inbox) = self.inboxes.get_mut(&incarnation).filter(|it| it.record.expiry_secs > 0) else { return };
        if let Some(at) = inbox.record.expires_at() {
            self.timers.remove(&(at, Timer::Expire(incarnation)));
        }
        inbox.record.pause.get_or_insert(pause);
        inbox.save_record(space);
    }

    /// Lets up to `max` sessions expire again that the restore in a tenant's slot has paused, or a full restore. Each
    /// gets the time that it had left. Begins with the session number `from`.
    pub(super) fn resume_expiry(
        &mut self,
        cx: &ApplyCx,
        partial: Option<(&TenantId, u8)>,
        (from, max): (u64, u64),
        space: &mut dyn KvSpace,
    ) -> Bytes {
        let paused = self.inboxes.range_mut(from..).filter(|(_, inbox)| {
            inbox.record.pause.is_some_and(|pause| pause.slot.map(|slot| (&inbox.id.tenant, slot)) == partial)
        });
        let mut resumed = Vec::new();
        for (&incarnation, inbox) in paused.take(usize::try_from(max).unwrap_or(usize::MAX)) {
            if let (Some(pause), Holder::DetachedAt(at)) = (inbox.record.pause.take(), &mut inbox.record.holder) {
                *at = WallMs(cx.stamped.0.saturating_sub(pause.since.since(*at)));
            }
            inbox.save_record(space);
            self.journal.record(&inbox.id);
            resumed.push((incarnation, inbox.record.expires_at()));
        }
        for &(incarnation, expires_at) in &resumed {
            if let Some(at) = expires_at {
                self.set_timer(at, Timer::Expire(incarnation));
            }
        }
        reply::detached_runs(resumed.len() as u64, resumed.last().map(|(last, _)| last + 1))
    }

    /// Makes a waiting will due at a later time. If its client connects before that, the will is cancelled, as after
    /// [`WillFate::Defer`].
    pub(super) fn defer_will(
        &mut self,
        version: SessionVersion,
        due: WallMs,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let Some(waiting) = self.wills.get_mut(&version) else { return Ok(()) };
        self.timers.remove(&(waiting.tell_at, Timer::Will(version)));
        (waiting.due, waiting.tell_at) = (due, due);
        self.set_timer(due, Timer::Will(version));
        if let Some(value) = space.get(&will::key(version))? {
            let record = will::decode(value).map_err(corrupt("read a will"))?;
            space.put(&will::key(version), &will::encode(&record.id, &record.will.owner, Some(due), &record.will));
        }
        if let Some(inbox) = self.inboxes.get_mut(&version.incarnation).filter(|inbox| inbox.version() == version) {
            inbox.record.will_delay = None;
            inbox.save_record(space);
        }
        Ok(())
    }
}
