//! Clock for the expiry of sessions, queued messages and retained messages.
//!
//! The clock advances evenly while the node runs, even if somebody changes the wall clock of the machine. For example,
//! a board without a clock chip learns the right date minutes after its start, and an expiry of one hour must still
//! take one hour. The wall clock affects this clock only at the start, to add the time for which the node was off.

use base_types::{Clock, WallMs};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Interval between two readings of the wall clock.
const READ_EVERY: Duration = Duration::from_secs(5);
/// Interval between two writes of the file from which the clock continues after a restart. The file is also written
/// when somebody has changed the wall clock.
const SAVE_EVERY: Duration = Duration::from_secs(600);
/// Time after which a wall clock that went backwards while the node was off counts as right, in milliseconds.
const TRUSTED_AFTER: i64 = 24 * 3_600_000;
/// Smallest jump of the wall clock that counts as a change by somebody, in milliseconds.
const STEP: i64 = 1_000;

/// Clock that advances evenly, even if somebody changes the wall clock of the machine.
pub struct RunningClock {
    own: Arc<dyn Clock>,
    /// Time at which the node started, by the monotonic clock of this machine.
    start: Instant,
    /// Time of this clock when the node started, in milliseconds since 1970.
    epoch: AtomicI64,
    /// Least time that the wall clock can have had when the node started, in milliseconds since 1970: what it had when
    /// the file was written.
    least_wall: i64,
    /// Time that the wall clock has added since the file was written, in milliseconds.
    downtime: i64,
    /// Whether somebody has set the wall clock since the node started.
    is_set: AtomicBool,
    /// Time that the wall clocks of most nodes had when this node started, in milliseconds since 1970; [`UNKNOWN`] if
    /// too few nodes answer.
    common_wall: AtomicI64,
    /// Last time that the [`Calendar`] has returned, in milliseconds since 1970.
    last_date: AtomicI64,
    /// File from which this clock continues after a restart.
    file: PathBuf,
}

/// Value of [`RunningClock::common_wall`] if too few nodes answer.
const UNKNOWN: i64 = i64::MIN;

/// Date and time as people and other programs have it: the wall clock of this machine, or that of most nodes. Times
/// that a node stores are not by this clock, because it jumps when somebody corrects the date.
///
/// After a correction of up to a second into the past, it waits until the time has caught up. The estimate of the other
/// nodes' clocks varies with each round trip, and events are sorted by this time.
pub struct Calendar(pub Arc<RunningClock>);

impl Clock for Calendar {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall(&self) -> WallMs {
        let millis = self.0.common_wall().map_or_else(|| self.0.own_wall(), |common| common + self.0.running());
        let next = |last: i64| (!(millis..=millis + STEP).contains(&last)).then_some(millis);
        let held = self.0.last_date.try_update(Ordering::Relaxed, Ordering::Relaxed, next).err();
        WallMs(u64::try_from(held.unwrap_or(millis)).unwrap_or(0))
    }
}

impl Clock for RunningClock {
    fn now(&self) -> Instant {
        self.own.now()
    }

    fn wall(&self) -> WallMs {
        self.wall_at(self.own.now())
    }

    fn wall_at(&self, now: Instant) -> WallMs {
        WallMs(u64::try_from(self.epoch() + self.running_at(now)).unwrap_or(0))
    }
}

impl RunningClock {
    /// Continues from the time in the file that the previous process wrote. Adds the time that has passed on the wall
    /// clock since the file was written. Without a file, begins with the time of the wall clock.
    pub fn open(own: Arc<dyn Clock>, data_dir: &Path) -> Arc<Self> {
        let file = data_dir.join("clock");
        let wall = millis(own.wall());
        let (time, downtime, least_wall) = match std::fs::read_to_string(&file).ok().as_deref().and_then(parse) {
            // A wall clock that went backwards can't say how much time has passed.
            Some((time, then)) => (time, (wall - then).max(0), wall.max(then)),
            None => (wall, 0, wall),
        };
        let (start, epoch, is_set) = (own.now(), AtomicI64::new(time + downtime), AtomicBool::new(false));
        let (common_wall, last_date) = (AtomicI64::new(UNKNOWN), AtomicI64::new(UNKNOWN));
        Arc::new(Self { own, start, epoch, least_wall, downtime, is_set, common_wall, last_date, file })
    }

    /// Returns the milliseconds by which this clock was advanced at the start, trusting the machine's wall clock.
    pub fn downtime(&self) -> i64 {
        self.downtime
    }

    /// Returns the milliseconds since the start of this node.
    pub fn running(&self) -> i64 {
        self.running_at(self.own.now())
    }

    fn running_at(&self, now: Instant) -> i64 {
        i64::try_from(now.saturating_duration_since(self.start).as_millis()).unwrap_or(i64::MAX)
    }

    /// Returns the time of this clock at the start of this node, in milliseconds since 1970.
    pub fn epoch(&self) -> i64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Corrects the clock by changing the time that it had at the start of this node, in milliseconds since 1970.
    pub fn set_epoch(&self, epoch: i64) {
        self.epoch.store(epoch, Ordering::Relaxed);
    }

    /// Sets the time that the wall clocks of most nodes had when this node started, in milliseconds since 1970. With
    /// `None`, the wall clock of this machine counts.
    pub fn set_common_wall(&self, wall: Option<i64>) {
        self.common_wall.store(wall.unwrap_or(UNKNOWN), Ordering::Relaxed);
    }

    /// Returns the value of [`Self::set_common_wall`].
    pub fn common_wall(&self) -> Option<i64> {
        Some(self.common_wall.load(Ordering::Relaxed)).filter(|wall| *wall != UNKNOWN)
    }

    /// Returns the wall clock of this machine, in milliseconds since 1970.
    pub fn own_wall(&self) -> i64 {
        millis(self.own.wall())
    }

    /// Returns by how many milliseconds the wall clock of this machine is ahead of this clock.
    fn ahead(&self) -> i64 {
        self.own_wall() - millis(self.wall())
    }

    /// Saves the time of this clock to its file until `stop`: regularly, and whenever somebody has changed the wall
    /// clock.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut saved: Option<(Instant, i64)> = None;
        loop {
            let ahead = self.ahead();
            let set_by = saved.map_or(0, |(_, before)| ahead - before);
            if set_by.abs() >= STEP {
                self.is_set.store(true, Ordering::Relaxed);
                info!(
                    seconds = set_by / 1000,
                    "the wall clock of this machine was changed; the remaining lifetimes of sessions and messages do not change"
                );
            }
            if saved.is_none_or(|(at, _)| at.elapsed() >= SAVE_EVERY) || set_by.abs() >= STEP {
                self.save().await;
                saved = Some((Instant::now(), ahead));
            }
            tokio::select! {
                () = stop.cancelled() => return self.save().await,
                () = tokio::time::sleep(READ_EVERY) => {}
            }
        }
    }

    async fn save(self: &Arc<Self>) {
        let clock = Arc::clone(self);
        let saved =
            base_task::critical("clock").spawn_blocking(move || clock.write()).await.unwrap_or_else(|e| Err(e.into()));
        if let Err(error) = saved {
            warn!(file = %self.file.display(), %error, "the time can't be saved to this file; if the wall clock is wrong at the next start, sessions and messages expire too early or too late");
        }
    }

    /// Returns the time of the wall clock for the file. A board without a clock chip starts in the past, and learns the
    /// date minutes later. If the node restarted in between, the file would otherwise say that years have passed, and
    /// all sessions and messages would expire.
    fn wall_for_file(&self) -> i64 {
        let (own, running) = (self.own_wall(), self.running());
        let is_trusted = self.is_set.load(Ordering::Relaxed) || running >= TRUSTED_AFTER;
        if is_trusted { own } else { own.max(self.least_wall + running) }
    }

    fn write(&self) -> io::Result<()> {
        let text = format!("{MAGIC}\ntime {}\nwall {}\n", millis(self.wall()), self.wall_for_file());
        base_files::replace(&self.file, text.as_bytes())
    }
}

const MAGIC: &str = "hermod-clock 1";

/// Parses the file from which the clock continues after a restart. Returns the time of this clock and that of the wall
/// clock when the file was written.
fn parse(text: &str) -> Option<(i64, i64)> {
    let mut lines = text.strip_prefix(MAGIC)?.lines().skip(1);
    let mut value = |name| lines.next()?.strip_prefix(name)?.trim().parse().ok();
    Some((value("time")?, value("wall")?))
}

fn millis(wall: WallMs) -> i64 {
    i64::try_from(wall.0).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TRUTH, Wrong};

    const HOUR: i64 = 3_600_000;

    /// Returns by how many minutes a clock is ahead of the right time. Only whole minutes count, so that the short time
    /// for which the test runs does not change the result.
    fn off(clock: &dyn Clock) -> i64 {
        (millis(clock.wall()) - TRUTH) / 60_000
    }

    #[test]
    fn an_hour_stays_an_hour_when_the_clock_is_set_and_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let own = Wrong::by(Instant::now(), 0);
        let open = || RunningClock::open(Arc::clone(&own) as Arc<dyn Clock>, dir.path());
        let clock = open();
        // The date comes by network, minutes after the start.
        own.1.store(1000 * HOUR, Ordering::Relaxed);
        assert_eq!((off(&*clock), off(&Calendar(Arc::clone(&clock)))), (0, 60_000));
        clock.write().unwrap();
        assert_eq!(off(&*open()), 0);
        // The node is off for two hours.
        own.1.store(1002 * HOUR, Ordering::Relaxed);
        let clock = open();
        assert_eq!(off(&*clock), 120);
        clock.write().unwrap();
        // The board starts again in 1970.
        own.1.store(-TRUTH, Ordering::Relaxed);
        assert_eq!(off(&*open()), 120);
    }

    #[test]
    fn a_board_that_restarts_before_it_knows_the_date_does_not_lose_years() {
        let dir = tempfile::tempdir().unwrap();
        let own = Wrong::by(Instant::now(), 0);
        let open = || RunningClock::open(Arc::clone(&own) as Arc<dyn Clock>, dir.path());
        open().write().unwrap();
        own.1.store(-TRUTH, Ordering::Relaxed);
        open().write().unwrap();
        // The date has come by network while the node was off.
        own.1.store(HOUR, Ordering::Relaxed);
        let clock = open();
        assert_eq!(off(&*clock), 60);
        // Somebody corrects the wall clock, and it counts again.
        own.1.store(0, Ordering::Relaxed);
        clock.is_set.store(true, Ordering::Relaxed);
        clock.write().unwrap();
        own.1.store(HOUR, Ordering::Relaxed);
        assert_eq!(off(&*open()), 120);
    }

    #[test]
    fn the_date_goes_back_only_for_a_large_correction() {
        let dir = tempfile::tempdir().unwrap();
        let clock = RunningClock::open(Wrong::by(Instant::now(), 0), dir.path());
        let calendar = Calendar(Arc::clone(&clock));
        clock.set_common_wall(Some(TRUTH + 200));
        let connected = calendar.wall();
        // The next answers of the other nodes take another time to arrive.
        clock.set_common_wall(Some(TRUTH));
        assert!(calendar.wall() >= connected);
        clock.set_common_wall(Some(TRUTH - HOUR - 59_000));
        assert_eq!(off(&calendar), -60);
    }

    #[test]
    fn a_file_that_is_not_whole_counts_as_none() {
        assert_eq!(parse("hermod-clock 1\ntime 5\nwall 7\n"), Some((5, 7)));
        for broken in ["", "hermod-clock 1", "hermod-clock 1\ntime 5\n", "hermod-clock 2\ntime 5\nwall 7\n"] {
            assert_eq!(parse(broken), None, "{broken:?}");
        }
    }
}
