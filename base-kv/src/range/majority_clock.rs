//! Measures for how long a majority of a replica's Raft group has worked without a break.
//!
//! A recovery replaces a Raft group that seems to have lost its majority. If that majority has in fact worked without a
//! break since before the recovery, the old group continues, and the recovery is undone. For this decision, each
//! replica measures since when the majority has worked.

use crate::raft::BREAK;
use base_kv_api::ReplicaId;
use base_types::WallMs;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Length of a pause of this process after which the other nodes, or an operator, may have concluded that the process
/// will not return, and may have continued the range without it.
const GIVEN_UP: Duration = Duration::from_secs(5);

/// Interval at which a leader without a majority reports to its followers that it has none.
pub(super) const INTERRUPTED_AGAIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct MajorityClock(Mutex<State>);

#[derive(Default)]
struct State {
    period: Option<Period>,
    /// The leader has reported that it has no majority. Until this time, its messages don't count as a sign that a
    /// majority works.
    interrupted: Option<Instant>,
    /// Period in which a majority has worked, as another member reported it. A replica that has just started needs this
    /// report, because it has not seen that period itself.
    told: Option<Period>,
    shown: Option<WallMs>,
    pause: Option<Pause>,
    /// The Raft group can never get a majority again, because too many of its voters no longer exist.
    abandoned: bool,
    /// Time at which each other member last answered a question of this replica.
    answered: BTreeMap<ReplicaId, Instant>,
}

/// Period in which this process was paused. A Raft message that it reads afterwards may be from that period, and its
/// sender may be gone by now.
#[derive(Clone, Copy)]
struct Pause {
    since: Instant,
    ended: Instant,
    ended_at: WallMs,
    /// The other nodes may have continued the range without this process in the meantime.
    given_up: bool,
}

/// Maximum difference between the clocks of two nodes, in milliseconds.
const SKEW: u64 = 1_000;

#[derive(Clone, Copy)]
struct Period {
    since: WallMs,
    until: Instant,
    /// Another member has said since when the majority has worked.
    is_confirmed: bool,
}

impl Period {
    fn lasts(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.until) < BREAK
    }

    fn confirm(&mut self, since: WallMs) {
        (self.since, self.is_confirmed) = (self.since.min(since), true);
    }
}

impl MajorityClock {
    /// Records that a majority of the Raft group works now: this replica leads the group and a majority answers it, or
    /// it has just received a message from the leader.
    pub(crate) fn works(&self, wall: impl FnOnce() -> WallMs) {
        let now = Instant::now();
        let mut state = self.0.lock();
        if state.interrupted.is_some_and(|until| until > now) {
            return;
        }
        let mut period = match state.period.filter(|period| period.lasts(now)) {
            Some(period) => Period { until: now, ..period },
            None => Period { since: wall(), until: now, is_confirmed: false },
        };
        if let Some(told) = state.told.take().filter(|told| told.lasts(now)) {
            period.confirm(told.since);
        }
        (state.period, state.abandoned) = (Some(period), false);
    }

    /// Records whether the Raft group can never get a majority again, according to the answers of its members.
    pub(crate) fn abandon(&self, abandoned: bool) {
        self.0.lock().abandoned = abandoned;
    }

    /// Returns whether the Raft group can never get a majority again.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.0.lock().abandoned
    }

    /// Records that the leader has no majority. The leader repeats this at least every [`INTERRUPTED_AGAIN`] until it
    /// has one.
    pub(crate) fn interrupt(&self) {
        self.0.lock().interrupted = Some(Instant::now() + 2 * INTERRUPTED_AGAIN);
    }

    /// Records the time since which the majority has worked, as another member reported it. The report counts only
    /// after this replica has itself received a message from the leader of that majority.
    pub(crate) fn learn_from_member(&self, since: WallMs) {
        let now = Instant::now();
        let mut state = self.0.lock();
        match state.period.as_mut().filter(|period| period.lasts(now)) {
            Some(period) => period.confirm(since),
            None => state.told = Some(Period { since, until: now, is_confirmed: true }),
        }
    }

    /// Returns whether another member has reported the present period. No member can while the majority waits for this
    /// replica to start.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.0.lock().period.is_some_and(|period| period.is_confirmed)
    }

    /// Returns the time since which the majority has worked without a break. `None` during a break, but not yet during
    /// an interruption that may still end before it counts as one.
    pub(crate) fn since(&self) -> Option<WallMs> {
        let now = Instant::now();
        self.0.lock().period.filter(|period| period.lasts(now)).map(|period| period.since)
    }

    /// Records that this process was paused (for example, suspended) from `since` until now.
    ///
    /// If the pause was long, this process no longer knows whether the majority has worked all the time. Members that
    /// were not paused can report it again, see [`MajorityClock::learn_from_member`].
    pub(crate) fn paused(&self, since: Instant, ended_at: WallMs) {
        let (mut state, ended) = (self.0.lock(), Instant::now());
        let before = state.pause;
        let long = ended.saturating_duration_since(since) >= GIVEN_UP;
        #[cfg(feature = "sim")]
        let long = long && !crate::sim::has(crate::sim::Fault::IgnoreSuspensions);
        if let Some(period) = state.period.as_mut().filter(|_| long) {
            period.since = ended_at;
        }
        state.pause = Some(Pause {
            since: before.map_or(since, |before| before.since.min(since)),
            ended,
            ended_at,
            given_up: long || before.is_some_and(|before| before.given_up),
        });
    }

    /// Checks whether this process has run since its last certain contact with a working majority: it has had such a
    /// contact since it started, and was not paused for long afterwards.
    ///
    /// An operator recovers a range without a node only if that node does not run. So a process that has run all the
    /// time knows that no operator has continued the range elsewhere.
    pub(crate) fn has_run_since_contact(&self) -> bool {
        let state = self.0.lock();
        state.period.is_some() && !state.pause.is_some_and(|pause| pause.given_up)
    }

    /// Checks whether this replica may lack log entries that were acknowledged while this process was paused.
    pub(crate) fn is_behind(&self) -> bool {
        self.0.lock().pause.is_some()
    }

    /// Records that this replica's Raft log has everything that was acknowledged before `stamped`, according to the
    /// clock of a leader.
    pub(crate) fn has_all_before(&self, stamped: WallMs) {
        let mut state = self.0.lock();
        state.pause = state.pause.filter(|pause| stamped.0 <= pause.ended_at.0 + SKEW);
    }

    /// Records that this replica's Raft log has everything that was acknowledged before the moment `before`.
    pub(crate) fn has_all(&self, before: Instant) {
        let mut state = self.0.lock();
        state.pause = state.pause.filter(|pause| before <= pause.ended);
    }

    /// Returns how long ago this replica was last certain to have contact with a working majority. Since then, the
    /// majority may have worked without it. Returns `None` if the replica has seen no majority since it started.
    pub(crate) fn missed(&self) -> Option<Duration> {
        let now = Instant::now();
        let state = self.0.lock();
        let heard = state.period?.until;
        Some(now.saturating_duration_since(state.pause.map_or(heard, |pause| pause.since.min(heard))))
    }

    /// Records that other members have just answered.
    pub(crate) fn heard_from(&self, members: impl Iterator<Item = ReplicaId>) {
        let now = Instant::now();
        self.0.lock().answered.extend(members.map(|member| (member, now)));
    }

    /// Returns for how long a majority may have worked without this replica if the members in `lost` stopped when this
    /// replica last heard from them. Unlike [`Self::missed`], this time no longer grows then. Returns `None` if the
    /// replica has seen no majority since it started.
    pub(crate) fn missed_before_silence(&self, lost: &BTreeSet<ReplicaId>) -> Option<Duration> {
        let state = self.0.lock();
        let heard = state.period?.until;
        // While this process was paused, it could not hear anybody.
        let (since, resumed) = state.pause.map_or((heard, heard), |pause| (pause.since.min(heard), pause.ended));
        let answered = state.answered.iter().filter(|(member, _)| lost.contains(member)).map(|(_, at)| *at);
        let silent = answered.chain([heard, resumed]).max()?;
        Some(silent.saturating_duration_since(since))
    }

    /// Checks whether this replica has seen a working majority less than `time` ago.
    pub(crate) fn within(&self, time: Duration) -> bool {
        let now = Instant::now();
        self.0.lock().period.is_some_and(|period| now.saturating_duration_since(period.until) < time)
    }

    /// Records the time that this node reports to the others as [`ReplicaView::working_since`]. Returns whether it has
    /// changed since the last call.
    ///
    /// [`ReplicaView::working_since`]: base_kv_api::balance::ReplicaView::working_since
    pub(crate) fn has_changed(&self, shown: Option<WallMs>) -> bool {
        std::mem::replace(&mut self.0.lock().shown, shown) != shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_election_is_no_break_and_a_long_silence_is() {
        let clock = MajorityClock::default();
        assert_eq!(clock.since(), None);
        clock.works(|| WallMs(100));
        tokio::time::advance(BREAK / 2).await;
        assert_eq!(clock.since(), Some(WallMs(100)));
        assert!(!clock.within(Duration::from_secs(1)));
        clock.works(|| WallMs(200));
        tokio::time::advance(BREAK / 2).await;
        assert_eq!(clock.since(), Some(WallMs(100)));
        tokio::time::advance(BREAK).await;
        assert_eq!(clock.since(), None);
        clock.works(|| WallMs(300));
        assert_eq!(clock.since(), Some(WallMs(300)));
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_pause_old_messages_prove_nothing() {
        let second = Duration::from_secs(1);
        let clock = MajorityClock::default();
        clock.works(|| WallMs(0));
        assert_eq!(clock.missed(), Some(Duration::ZERO));
        let since = Instant::now();
        tokio::time::advance(3 * second).await;
        clock.paused(since, WallMs(3_000));
        clock.works(|| WallMs(3_000));
        clock.has_all_before(WallMs(2_900));
        clock.has_all(Instant::now());
        assert_eq!((clock.missed(), clock.is_behind()), (Some(3 * second), true));
        let mut fresh = [MajorityClock::default(), MajorityClock::default()];
        fresh.iter_mut().for_each(|clock| {
            clock.works(|| WallMs(3_000));
            clock.paused(since, WallMs(3_000));
        });
        tokio::time::advance(second).await;
        fresh[0].has_all_before(WallMs(4_001));
        fresh[1].has_all(Instant::now());
        assert!(fresh.iter().all(|clock| clock.missed() == Some(second) && !clock.is_behind()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_that_was_missed_ends_when_the_lost_members_fall_silent() {
        let second = Duration::from_secs(1);
        let (lost, other) = (ReplicaId::from(2), ReplicaId::from(3));
        let missed = |clock: &MajorityClock| clock.missed_before_silence(&[lost].into());
        let clock = MajorityClock::default();
        assert_eq!(missed(&clock), None);
        clock.works(|| WallMs(0));
        tokio::time::advance(second).await;
        assert_eq!((missed(&clock), clock.missed()), (Some(Duration::ZERO), Some(second)));
        clock.heard_from([lost, other].into_iter());
        tokio::time::advance(second).await;
        clock.heard_from([other].into_iter());
        assert_eq!(missed(&clock), Some(second), "only the lost member counts");
        let since = Instant::now();
        tokio::time::advance(2 * second).await;
        clock.paused(since, WallMs(4_000));
        tokio::time::advance(second).await;
        assert_eq!(missed(&clock), Some(4 * second), "the lost member may have worked during the pause");
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_that_was_suspended_vouches_neither_for_itself_nor_for_the_majority() {
        let clock = MajorityClock::default();
        assert!(!clock.has_run_since_contact(), "no contact since the start");
        clock.works(|| WallMs(100));
        assert!(clock.has_run_since_contact());
        for (pause, long) in [(GIVEN_UP / 2, false), (GIVEN_UP, true)] {
            let since = Instant::now();
            tokio::time::advance(pause).await;
            clock.paused(since, WallMs(5_000));
            assert_eq!(clock.has_run_since_contact(), !long, "{pause:?}");
            assert_eq!(clock.since(), Some(WallMs(if long { 5_000 } else { 100 })), "{pause:?}");
        }
        // A member that was not paused knows that the majority has worked all the time.
        clock.works(|| WallMs(6_000));
        clock.learn_from_member(WallMs(100));
        tokio::time::advance(GIVEN_UP).await;
        clock.has_all(Instant::now());
        assert!(clock.has_run_since_contact());
        assert_eq!(clock.since(), Some(WallMs(100)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_a_majority_does_not_count() {
        let clock = MajorityClock::default();
        clock.works(|| WallMs(100));
        for _ in 0..21 {
            clock.interrupt();
            tokio::time::advance(INTERRUPTED_AGAIN).await;
            clock.works(|| WallMs(200));
        }
        assert!(!clock.within(BREAK) && clock.since().is_none());
        tokio::time::advance(INTERRUPTED_AGAIN).await;
        clock.works(|| WallMs(300));
        assert_eq!(clock.since(), Some(WallMs(300)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_restarts_goes_by_what_the_others_remember() {
        let clock = MajorityClock::default();
        clock.learn_from_member(WallMs(100));
        assert_eq!(clock.since(), None, "a report alone is no majority");
        clock.works(|| WallMs(300));
        assert_eq!(clock.since(), Some(WallMs(100)));
        clock.learn_from_member(WallMs(50));
        assert_eq!(clock.since(), Some(WallMs(50)));
        let late = MajorityClock::default();
        late.learn_from_member(WallMs(100));
        tokio::time::advance(BREAK).await;
        late.works(|| WallMs(300));
        assert_eq!(late.since(), Some(WallMs(300)));
    }
}
