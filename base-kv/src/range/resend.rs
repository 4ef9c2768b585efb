//! Decides when the log entries that this node has proposed to a range are sent to the leader again.

use super::merge::FEW_WAIT;
use super::session::Progress;
use crate::config::KvConfig;
use std::time::Duration;
use tokio::time::Instant;

const BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// If none of the log entries that were sent to a leader on another node gets its outcome for this time, they are sent
/// again. The time is first 200 ms, then twice as long each time, up to 1 s.
const QUIET: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));
/// Number of these times after which a node without a replica sends its entries again.
const DOUBTS_MAX: u32 = 3;

/// Record of which entries were sent to the present leader, and when those without an outcome are sent again.
pub(super) struct Resend {
    series: u64,
    settled: u64,
    /// Sequence number of the last log entry that was sent to the present leader.
    pub(super) cursor: u64,
    /// Time at which that entry was sent.
    sent: Instant,
    /// Time until which nothing is sent, because an entry was refused. Then all entries without an outcome are sent
    /// again.
    pub(super) again: Option<Instant>,
    backoff: Duration,
    /// Whether a replica has just refused an entry, and it is not the first refusal since an entry got its outcome.
    is_refused_again: bool,
    /// Time at which an entry last got its outcome, or all entries were last sent again. If no entry gets its outcome
    /// for `quiet`, the entries are sent again.
    moved: Instant,
    quiet: Duration,
    /// Number of times that `quiet` has passed since an entry got its outcome.
    doubts: u32,
}

impl Resend {
    pub(super) fn new(config: &KvConfig) -> Self {
        let quiet = config.stretch(QUIET.0);
        Self {
            series: 0,
            settled: 0,
            cursor: 0,
            sent: Instant::now(),
            again: None,
            backoff: BACKOFF.0,
            is_refused_again: false,
            moved: Instant::now(),
            quiet,
            doubts: 0,
        }
    }

    /// Records that the entry with this sequence number is sent now.
    pub(super) fn sends(&mut self, seq: u64) {
        (self.cursor, self.sent) = (seq, Instant::now());
    }

    /// Returns whether the last entry was sent so recently that a few commands should wait for the outcome of the
    /// `unsettled` entries. The more there are, the longer is the wait, so that a slow link gets them at even
    /// intervals.
    pub(super) fn has_just_sent(&self, unsettled: usize) -> bool {
        self.sent.elapsed() < FEW_WAIT * unsettled as u32
    }

    /// Records which entries have got their outcome. All entries without an outcome are sent again if the leader has
    /// changed, and after a pause if one of them was refused.
    pub(super) fn follow(&mut self, progress: &Progress, refused: bool, has_new_leader: bool, config: &KvConfig) {
        if progress.settled != self.settled {
            self.settled = progress.settled;
            (self.backoff, self.doubts) = (BACKOFF.0, 0);
            // On a slow connection, log entries take longer to be committed, so they are sent again later.
            self.quiet = (self.moved.elapsed() * 2).clamp(config.stretch(QUIET.0), config.stretch(QUIET.1));
            self.moved = Instant::now();
        }
        if progress.series != self.series {
            (self.series, self.cursor) = (progress.series, 0);
        }
        if progress.gap || refused {
            self.try_again();
        }
        // During a handover, the old and the new leader name each other, so only the first redirect skips the pause.
        let must_pause = std::mem::take(&mut self.is_refused_again);
        if has_new_leader {
            (self.cursor, self.again) = (0, self.again.filter(|_| must_pause));
        }
        if self.again.is_some_and(|at| at <= Instant::now()) {
            (self.cursor, self.again) = (0, None);
        }
    }

    /// Decides whether to send the entries again that were sent to a leader on another node (`is_far`), because none of
    /// them got its outcome for a while. Sending an entry again is harmless, because the range applies each entry only
    /// once.
    pub(super) fn repeats(&mut self, progress: &Progress, is_far: bool, config: &KvConfig) -> bool {
        let repeats = self.is_quiet(progress, is_far, config);
        if repeats {
            self.cursor = 0;
        }
        repeats
    }

    /// Returns whether a leader has been quiet for a while, as [`Resend::repeats`] does, but for a node without a
    /// replica. That node sends its entries again much later, because it then gives up the answers that are on their
    /// way.
    pub(super) fn doubts(&mut self, progress: &Progress, has_leader: bool, config: &KvConfig) -> bool {
        let doubts = self.is_quiet(progress, has_leader, config);
        self.doubts += u32::from(doubts);
        if self.doubts == DOUBTS_MAX {
            (self.cursor, self.doubts) = (0, 0);
        }
        doubts
    }

    fn is_quiet(&mut self, progress: &Progress, is_far: bool, config: &KvConfig) -> bool {
        if progress.unsettled == 0 {
            self.moved = Instant::now();
        }
        let is_quiet = is_far && self.moved.elapsed() >= self.quiet;
        if is_quiet {
            self.moved = Instant::now();
            self.quiet = (self.quiet * 2).min(config.stretch(QUIET.1));
        }
        is_quiet
    }

    /// Records that another node has not accepted an entry. It may have named a different leader.
    pub(super) fn refused_elsewhere(&mut self) {
        self.is_refused_again = self.backoff > BACKOFF.0;
        self.try_again();
    }

    /// Sends all entries without an outcome again after a pause.
    fn try_again(&mut self) {
        if self.again.is_none() {
            self.again = Some(Instant::now() + self.backoff);
            self.backoff = (self.backoff * 2).min(BACKOFF.1);
        }
    }

    /// Waits until the entries may be sent again.
    pub(super) async fn pause(again: Option<Instant>) {
        match again {
            Some(again) => tokio::time::sleep_until(again).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_first_redirect_to_another_leader_skips_the_pause() {
        let (config, progress) = (KvConfig::default(), Progress { series: 0, unsettled: 1, settled: 0, gap: false });
        let mut resend = Resend::new(&config);
        for pauses in [false, true] {
            resend.refused_elsewhere();
            resend.follow(&progress, false, true, &config);
            assert_eq!(resend.again.is_some(), pauses);
        }
        // An election has ended.
        resend.follow(&progress, false, true, &config);
        assert_eq!(resend.again, None);
    }
}
