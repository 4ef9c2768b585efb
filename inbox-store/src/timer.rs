//! Timer task of the persistent sessions. On the leader of their Raft group, it reports due wills and ended sessions.
//! It also proposes to end expired sessions, and to remove data that no client can read any more.

use crate::command;
use crate::coproc::Shared;
use crate::corrupt;
use crate::reply;
use crate::schema::{KeyKind, all_below, ended, subscription, will};
use crate::state::{Notice, Timer, later};
use base_kv_api::{KvError, MutateError, RangeClient, Visit};
use base_types::{ClientKey, Clock, NodeRun, SubscriptionFilter, WallMs};
use inbox_api::{PendingWill, SessionVersion};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of due tasks that are done before the clock is read again.
const AT_ONCE: usize = 256;
/// Maximum number of messages that one command removes from the queue of an ended session.
const SWEPT_AT_ONCE: u64 = 512;
/// Maximum number of expired messages that one command removes from a queue.
const DISCARDED_AT_ONCE: usize = 512;
/// Maximum number of messages in [`ExpiredEntries`], the list of expired messages that still have to be removed from
/// their queues. Further expired messages are not added to the list. They are found again when their queue is read
/// next.
const EXPIRED_MAX: usize = 1 << 20;
/// Maximum pause between two readings of the wall clock, because it may jump.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Pause after a failed change of persistent sessions.
const BACK_OFF: Duration = Duration::from_millis(200);

/// Expired messages that connections found when they read their queues, and that wait for their removal.
#[derive(Debug, Default)]
pub(crate) struct ExpiredEntries {
    by_session: BTreeMap<SessionVersion, Vec<u64>>,
    count: usize,
}

impl ExpiredEntries {
    pub(crate) fn add(&mut self, version: SessionVersion, seqs: &[u64]) {
        if self.count + seqs.len() <= EXPIRED_MAX {
            self.count += seqs.len();
            self.by_session.entry(version).or_default().extend_from_slice(seqs);
        }
    }

    fn take(&mut self) -> Option<(SessionVersion, Vec<u64>)> {
        let (version, mut seqs) = self.by_session.pop_first()?;
        if seqs.len() > DISCARDED_AT_ONCE {
            self.by_session.insert(version, seqs.split_off(DISCARDED_AT_ONCE));
        }
        self.count -= seqs.len();
        Some((version, seqs))
    }
}

/// Calls that connected a client to its session, and whose callers never learned the outcome. They have to be undone,
/// or the sessions would seem connected for ever.
pub(crate) type Abandoned = Mutex<VecDeque<(ClientKey, NodeRun, u64)>>;

/// Maximum number of [`Abandoned`] calls that wait to be undone. If there are more, the sessions of the remaining ones
/// seem connected until the node is restarted.
pub(crate) const ABANDONED_MAX: usize = 1 << 16;

pub(crate) struct TimerTask {
    pub(crate) shared: Arc<Shared>,
    pub(crate) range: Arc<dyn RangeClient>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) expired: Arc<Mutex<ExpiredEntries>>,
    pub(crate) abandoned: Arc<Abandoned>,
}

impl TimerTask {
    pub(crate) async fn run(self) {
        let mut is_failing = false;
        loop {
            let done = self.tick().await;
            // Log only the first of several failures in a row.
            let was_failing = std::mem::replace(&mut is_failing, done.is_err());
            let pause = match done {
                Ok(true) => continue,
                Ok(false) => self.until_next(),
                Err(error) => {
                    if !was_failing {
                        tracing::warn!(%error, "can't publish due wills or end expired sessions: {error}; trying again until it works");
                    }
                    Some(BACK_OFF)
                }
            };
            let woken = self.shared.wake.notified();
            match pause {
                // The pause may end slightly early. Then nothing is due yet, and the task sleeps again. So tasks are
                // never done early, and at most a millisecond late.
                Some(pause) => {
                    let _ = tokio::time::timeout(pause, woken).await;
                }
                None => woken.await,
            }
        }
    }

    fn until_next(&self) -> Option<Duration> {
        let state = self.shared.state.lock();
        if !state.leads() || state.is_closed() {
            return None;
        }
        let at = state.next_due()?;
        let left = Duration::from_millis(at.since(self.clock.wall()));
        // A task that is still due could not be done just now, so pause before the next attempt.
        Some(if left.is_zero() { BACK_OFF } else { left.min(LOOK_AGAIN) })
    }

    async fn undo_abandoned(&self) -> Result<(), MutateError> {
        loop {
            let next = self.abandoned.lock().front().cloned();
            let Some((inbox, run, token)) = next else { return Ok(()) };
            let reply = self.range.mutate_from_reserve(command::abandon(&inbox, run, token)).await?;
            if reply::is_moving(&reply) {
                // The session is moving to another range, which undoes the call then.
                return Ok(());
            }
            self.abandoned.lock().pop_front();
        }
    }

    /// Does the tasks for persistent sessions that are due. Returns whether there may be more.
    async fn tick(&self) -> Result<bool, MutateError> {
        self.undo_abandoned().await?;
        let discarded = self.expired.lock().take();
        if let Some((version, seqs)) = &discarded {
            let done = self.range.mutate_from_reserve(command::discard(*version, seqs)).await;
            if done.is_err() {
                // The connection may wait for this command: a read ends after many expired messages, and the command
                // reports the messages behind them.
                self.expired.lock().add(*version, seqs);
            }
            done?;
        }
        let now = self.clock.wall();
        let due = self.due(now);
        let (mut ended, mut swept) = (Vec::new(), Vec::new());
        for timer in &due {
            match *timer {
                Timer::Will(version) => self.tell_will(version, now),
                Timer::Ended(incarnation) => self.tell_ended(incarnation, now),
                Timer::Expire(incarnation) => ended.push(incarnation),
                Timer::Sweep(incarnation) => swept.push(incarnation),
            }
        }
        if !ended.is_empty() {
            self.range.mutate_from_reserve(command::expire(&ended)).await?;
        }
        for incarnation in swept {
            self.range.mutate_from_reserve(command::sweep(incarnation, SWEPT_AT_ONCE)).await?;
        }
        Ok(discarded.is_some() || self.due(now) != due)
    }

    /// Returns the tasks that are due, if this node leads the Raft group of the sessions.
    fn due(&self, now: WallMs) -> Vec<Timer> {
        let state = self.shared.state.lock();
        if state.leads() && !state.is_closed() { state.due(now, AT_ONCE) } else { Vec::new() }
    }

    fn tell_ended(&self, incarnation: u64, now: WallMs) {
        if !self.is_heard() {
            return;
        }
        let filters = match self.read_filters(incarnation) {
            Ok(filters) => filters,
            Err(error) => {
                tracing::error!(%error, incarnation, "can't remove the routes of an ended session yet, because its subscriptions can't be read: {error}");
                None
            }
        };
        let inbox = {
            let mut state = self.shared.state.lock();
            // Keys that were written a moment ago may not be visible yet. So if none was found, try again soon.
            let pause = if filters.is_none() { BACK_OFF } else { state.config().will_retell };
            state.told_ended(incarnation, later(now, pause)).filter(|_| !state.is_waiting(incarnation))
        };
        if let (Some(inbox), Some(filters)) = (inbox, filters) {
            self.shared.tell(vec![match filters.is_empty() {
                true => Notice::EndedWithQueue(inbox, incarnation),
                false => Notice::Ended(inbox, incarnation, filters),
            }]);
        }
    }

    /// Returns the filters of an ended session, or `None` if nothing of it is visible yet.
    fn read_filters(&self, incarnation: u64) -> Result<Option<Vec<SubscriptionFilter>>, KvError> {
        let (mut filters, mut has_ended) = (Vec::new(), false);
        let keys = all_below(KeyKind::Subscription, incarnation);
        let mut failed = None;
        self.range.read(&mut |space| {
            has_ended = space.get(&ended::key(incarnation))?.is_some();
            space.scan(&keys.start..&keys.end, &mut |key, _| match subscription::decode_key(key) {
                Ok(filter) => {
                    filters.push(filter);
                    Visit::More
                }
                Err(error) => {
                    failed = Some(error);
                    Visit::Enough
                }
            })
        })?;
        let is_visible = has_ended || !filters.is_empty();
        failed.map_or(Ok(is_visible.then_some(filters)), |error| Err(corrupt("read a subscription")(error)))
    }

    /// Returns whether a listener is set. Without one, nobody can handle due wills and ended sessions, so they are
    /// reported later.
    fn is_heard(&self) -> bool {
        self.shared.listener.get().is_some()
    }

    fn tell_will(&self, version: SessionVersion, now: WallMs) {
        if !self.is_heard() {
            return;
        }
        let will = match self.read_will(version) {
            Ok(will) => will,
            Err(error) => {
                tracing::error!(%error, ?version, "can't read a due will, so it is not published: {error}");
                None
            }
        };
        let inbox = {
            let mut state = self.shared.state.lock();
            let again = later(now, state.config().will_retell);
            state.told(version, again)
        };
        if let (Some(inbox), Some(will)) = (inbox, will) {
            self.shared.tell(vec![Notice::WillDue(inbox, version, will)]);
        }
    }

    fn read_will(&self, version: SessionVersion) -> Result<Option<PendingWill>, KvError> {
        let mut value = None;
        let key = will::key(version);
        self.range.read(&mut |keys| {
            value = keys.get(&key)?;
            Ok(())
        })?;
        value.map(|value| Ok(will::decode(value).map_err(corrupt("read a will"))?.will)).transpose()
    }
}
