//! Progress of the copies of a replica's data, for operators.

use base_kv_api::RangeId;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Progress of a copy to a replica on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyProgress {
    /// Name of the store that the range belongs to.
    pub store: &'static str,
    /// Range whose data is copied.
    pub range: RangeId,
    /// Current step of the copy.
    pub step: CopyStep,
    /// Bytes that this step has handled.
    pub done: u64,
    /// Estimate of all bytes of this step. `done` may exceed it.
    pub total: u64,
}

/// Step of a copy of a replica's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyStep {
    /// A snapshot does not fit on the disk. [`CopyProgress::total`] is the missing space.
    WaitsForRoom,
    /// A snapshot arrives from the leader.
    Receives,
    /// The received snapshot is checked for damage.
    Checks,
    /// The received snapshot replaces the data.
    Installs,
    /// A recovery copies the surviving replica.
    Recovers,
}

/// Time from which on a copy is long enough to be shown.
const LONG: Duration = Duration::from_secs(2);
/// Time without a message of the leader after which its snapshot is no longer shown.
const STALE: Duration = Duration::from_secs(10);

/// Latest report about the copy to one replica.
#[derive(Default)]
pub(crate) struct Copying(Mutex<Option<Report>>);

#[derive(Clone, Copy)]
struct Report {
    step: CopyStep,
    done: u64,
    total: u64,
    began: Instant,
    at: Instant,
}

impl Report {
    fn is_current(&self) -> bool {
        !matches!(self.step, CopyStep::WaitsForRoom | CopyStep::Receives) || self.at.elapsed() < STALE
    }
}

impl Copying {
    pub(crate) fn report(&self, step: CopyStep, done: u64, total: u64) {
        let (mut latest, at) = (self.0.lock(), Instant::now());
        let began = latest.filter(Report::is_current).map_or(at, |report| report.began);
        *latest = Some(Report { step, done, total, began, at });
    }

    /// Records that the copy has succeeded or failed.
    pub(crate) fn end(&self) {
        *self.0.lock() = None;
    }

    /// Returns the progress of a long copy.
    pub(crate) fn progress(&self, store: &'static str, range: RangeId) -> Option<CopyProgress> {
        let report = self.0.lock().filter(|report| report.is_current() && report.began.elapsed() >= LONG);
        report.map(|Report { step, done, total, .. }| CopyProgress { store, range, step, done, total })
    }
}
