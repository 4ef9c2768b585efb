//! Orders the ranges of a balancer, so that a range whose commands have to wait does not hold up the others.

use base_kv_api::RangeId;
use base_kv_api::balance::Command;
use std::collections::VecDeque;

/// Maximum number of ranges that are remembered. Beyond it, the first one is forgotten.
const RANGES_MAX: usize = 1024;

/// The order in which a balancer checks its ranges. A balancer offers only one command at a time, so a range whose
/// command was refused or postponed goes to the end, until one of its commands is carried out.
#[derive(Debug, Default)]
pub(crate) struct RangeOrder(VecDeque<RangeId>);

impl RangeOrder {
    /// Records the outcome of a command.
    pub(crate) fn settled(&mut self, command: &Command, outcome: Result<(), &str>) {
        match outcome {
            Ok(()) => self.0.retain(|range| Some(*range) != range_of(command)),
            Err(_) => self.put_last(command),
        }
    }

    /// Moves the range of a command to the end.
    pub(crate) fn put_last(&mut self, command: &Command) {
        let Some(range) = range_of(command) else { return };
        self.0.retain(|other| *other != range);
        if self.0.len() == RANGES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(range);
    }

    /// Returns the sort key of a range, lower first.
    pub(crate) fn rank(&self, range: RangeId) -> Option<usize> {
        self.0.iter().position(|other| *other == range)
    }
}

fn range_of(command: &Command) -> Option<RangeId> {
    match command {
        Command::AddLearner { range, .. }
        | Command::ChangeVoters { range, .. }
        | Command::RemoveLearners { range, .. }
        | Command::TransferLeader { range, .. }
        | Command::GiveBack { range, .. } => Some(*range),
        Command::Recover(order) => Some(order.range),
        Command::Bootstrap { .. } | Command::CreateRanges { .. } => None,
    }
}
