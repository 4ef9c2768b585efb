//! Orders the ranges of a balancer, so that a range whose commands are refused does not hold up the others.

use crate::backoff::Backoff;
use base_kv_api::RangeId;
use base_kv_api::balance::Command;
use std::time::Duration;

/// The order in which a balancer checks its ranges. A balancer offers only one command, and the controller delays a
/// command that was refused. So ranges whose last command was refused come last, in the order in which their pauses
/// end.
#[derive(Debug, Default)]
pub(crate) struct RangeOrder(Backoff<RangeId>);

impl RangeOrder {
    /// Records the outcome of a command.
    pub(crate) fn settled(&mut self, now: Duration, command: &Command, outcome: Result<(), &str>) {
        let range = match command {
            Command::AddLearner { range, .. }
            | Command::ChangeVoters { range, .. }
            | Command::RemoveLearners { range, .. }
            | Command::TransferLeader { range, .. }
            | Command::GiveBack { range, .. } => *range,
            Command::Recover(order) => order.range,
            Command::Bootstrap { .. } | Command::CreateRanges { .. } => return,
        };
        match outcome {
            Ok(()) => self.0.accepted(&range),
            Err(_) => self.0.refused(now, range),
        }
    }

    /// Returns the sort key of a range, lower first.
    pub(crate) fn rank(&self, range: RangeId) -> Duration {
        self.0.until(&range).unwrap_or_default()
    }
}
