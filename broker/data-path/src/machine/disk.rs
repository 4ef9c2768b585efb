//! Watches how full the disk with the data directory is. First the node raises an alarm. Later it refuses to store new
//! messages, so that clients can free space by reading their queues before the Raft log refuses all writes.

use management::Condition;
use management::model::Alarm;
use rustix::fs::statvfs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;
use telemetry::{Samples, table};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Interval between two measurements of the disk usage.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// An alarm ends only when the disk usage is more than this many percentage points below its threshold. Otherwise it
/// could begin and end again and again.
const HYSTERESIS: u8 = 1;

/// Latest measured usage of the disk with the data directory. The node checks the usage before it stores a message, so
/// reading it takes only one atomic load.
#[derive(Debug)]
pub struct Disk {
    directory: PathBuf,
    alarm_percent: u8,
    refuse_percent: u8,
    stage: AtomicU8,
    used_percent: AtomicU8,
    total_bytes: AtomicU64,
    /// Bytes until the node refuses messages.
    left_bytes: AtomicU64,
}

/// Alarm level of the disk. Its number is the value of the metric `hermod_disk_alarm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Normal = 0,
    Alarm = 1,
    /// The node refuses to store new messages.
    Refusing = 2,
}

impl Disk {
    /// Creates a watch for the disk with `directory`. An alarm begins at `alarm_percent` used space, and from
    /// `refuse_percent` on the node stores no new messages. 100 turns a threshold off.
    pub fn new(directory: PathBuf, alarm_percent: u8, refuse_percent: u8) -> Self {
        let (stage, used_percent, total_bytes, left_bytes) = Default::default();
        Self { directory, alarm_percent, refuse_percent, stage, used_percent, total_bytes, left_bytes }
    }

    /// Returns whether the node refuses to store new messages.
    pub fn refuses(&self) -> bool {
        self.stage() == Stage::Refusing
    }

    /// Returns the size of the disk in bytes if it has an alarm.
    pub fn size_in_alarm(&self) -> Option<u64> {
        (self.stage() >= Stage::Alarm).then(|| self.total_bytes.load(Ordering::Acquire))
    }

    fn stage(&self) -> Stage {
        match self.stage.load(Ordering::Relaxed) {
            0 => Stage::Normal,
            1 => Stage::Alarm,
            _ => Stage::Refusing,
        }
    }

    /// Returns how much of the disk space is used, in percent.
    pub fn used_percent(&self) -> u8 {
        self.used_percent.load(Ordering::Relaxed)
    }

    /// Returns how many more bytes the disk takes until the node refuses messages; `None` before the first measurement.
    pub fn bytes_left(&self) -> Option<u64> {
        let is_measured = self.total_bytes.load(Ordering::Acquire) > 0;
        is_measured.then(|| if self.refuses() { 0 } else { self.left_bytes.load(Ordering::Acquire) })
    }

    /// Returns the alarm about the disk usage for operators, if there is one.
    pub fn warning(&self) -> Option<Alarm> {
        let (condition, effect) = match self.stage() {
            Stage::Normal => return None,
            Stage::Alarm => {
                (Condition::DiskFilling, format!("from {} % on, the node refuses to store new messages", self.refuse_percent))
            }
            Stage::Refusing => (
                Condition::DiskRefusing,
                "the node refuses to store new messages (reason code 0x97), but still delivers stored messages and those \
                 with QoS 0"
                    .to_owned(),
            ),
        };
        let (used, directory) = (self.used_percent(), self.directory.display());
        Some(condition.because(format!("{used} % of the disk with {directory} is used: {effect}")))
    }

    /// Adds the metrics of the disk.
    #[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
    pub fn read(&self, out: &mut Samples) {
        out.add(&table::DISK_TOTAL, &[], self.total_bytes.load(Ordering::Relaxed) as f64);
        out.add(&table::DISK_ALARM, &[], f64::from(self.stage() as u8));
    }

    /// Records the disk usage, and returns the new alarm level if it has changed.
    fn update(&self, used_percent: u8) -> Option<Stage> {
        let before = self.stage();
        let reached = |percent: u8, stage: Stage| {
            percent < 100 && used_percent >= if before >= stage { percent.saturating_sub(HYSTERESIS) } else { percent }
        };
        let stage = if reached(self.refuse_percent, Stage::Refusing) {
            Stage::Refusing
        } else if reached(self.alarm_percent, Stage::Alarm) {
            Stage::Alarm
        } else {
            Stage::Normal
        };
        self.used_percent.store(used_percent, Ordering::Relaxed);
        self.stage.store(stage as u8, Ordering::Relaxed);
        (stage != before).then_some(stage)
    }

    fn measure(&self) {
        let stat = match statvfs(&self.directory) {
            Ok(stat) => stat,
            Err(error) => {
                warn!(
                    directory = %self.directory.display(), %error,
                    "the usage of the disk with the data directory can't be read; the last known value stays in force"
                );
                return;
            }
        };
        // Space that is reserved for root counts neither as used nor as free, as in `df`.
        let used = stat.f_blocks.saturating_sub(stat.f_bfree);
        let allowed = used.saturating_add(stat.f_bavail).saturating_mul(self.refuse_percent.into()) / 100;
        self.left_bytes.store(allowed.saturating_sub(used).saturating_mul(stat.f_frsize), Ordering::Release);
        self.total_bytes.store(stat.f_blocks.saturating_mul(stat.f_frsize), Ordering::Release);
        let percent = (used.saturating_mul(100)).div_ceil((used.saturating_add(stat.f_bavail)).max(1));
        match self.update(u8::try_from(percent).unwrap_or(100)) {
            None => {}
            Some(Stage::Normal) => {
                info!(used_percent = percent, "the disk with the data directory has enough free space again")
            }
            Some(_) => {
                let why = self.warning().map(|reason| reason.why).unwrap_or_default();
                warn!(used_percent = percent, "the disk with the data directory fills up: {why}");
            }
        }
    }
}

/// Measures the disk usage until `stop`.
pub async fn run_disk(disk: Arc<Disk>, stop: CancellationToken) {
    loop {
        let measured = Arc::clone(&disk);
        // The call may block for long if the file system hangs.
        drop(base_task::critical("disk measurement").spawn_blocking(move || measured.measure()).await);
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(MEASURE_EVERY) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_begin_at_their_percent_and_end_below_it() {
        let disk = Disk::new(PathBuf::from("."), 90, 95);
        let stages = [(89, None), (90, Some(Stage::Alarm)), (89, None), (88, Some(Stage::Normal))];
        let later = [(96, Some(Stage::Refusing)), (94, None), (93, Some(Stage::Alarm)), (100, Some(Stage::Refusing))];
        for (used, stage) in stages.into_iter().chain(later).chain([(10, Some(Stage::Normal))]) {
            assert_eq!(disk.update(used), stage, "{used} %");
        }
        assert!(!disk.refuses() && disk.warning().is_none());
    }

    #[test]
    fn a_hundred_percent_turns_a_stage_off() {
        let disk = Disk::new(PathBuf::from("."), 100, 100);
        assert_eq!(disk.update(100), None);
    }
}
