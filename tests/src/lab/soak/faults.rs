//! Faults of a run. Each strikes one node, and ends by itself.

use super::site::Site;
use crate::random::Random;
use std::time::Duration;
use std::{fmt, io};

/// Fault that a step of a run has drawn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    /// Time from the step to the fault.
    pub(super) after: Duration,
    pub(super) lasts: Duration,
    /// Whether the fault strikes a leader of the persistent sessions, instead of any node.
    pub(super) strikes_leader: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    Kill,
    PowerCut,
    Hang,
    /// The node reaches no other node. Clients still reach it.
    Isolation,
    /// The node and one other node don't reach each other.
    CutLink,
    FullDisk,
    NearlyFullDisk,
    /// Writes to the disk stall most of the time.
    SlowDisk,
}

impl Fault {
    /// Draws a fault of up to `longest` seconds. Short ones are more frequent.
    pub(super) fn draw(random: &mut Random, longest: u64) -> Self {
        use FaultKind::{CutLink, FullDisk, Hang, Isolation, Kill, NearlyFullDisk, PowerCut, SlowDisk};
        let kind = *random.pick(&[Kill, PowerCut, Hang, Hang, Isolation, CutLink, FullDisk, NearlyFullDisk, SlowDisk]);
        let longest = longest.min(*random.pick(&[5, 25, 25, 60]));
        Self {
            kind,
            after: Duration::from_millis(random.below(10_000)),
            lasts: Duration::from_secs(1 + random.below(longest)),
            strikes_leader: random.below(2) == 0,
        }
    }
}

impl FaultKind {
    pub(super) fn begin(self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        let others: Vec<usize> = site.members.iter().copied().filter(|other| *other != node).collect();
        match self {
            Self::Kill => site.cluster.kill(node)?,
            Self::PowerCut => site.cluster.power_cut(&[node], || site.load.play(Duration::from_millis(100)))?,
            Self::Hang => site.cluster.stop(node)?,
            Self::Isolation => site.cluster.net().cut(&[node], &others),
            Self::CutLink => site.cluster.net().cut(&[node], &others[..others.len().min(1)]),
            Self::FullDisk => site.cluster.disk(node)?.fill(100)?,
            Self::NearlyFullDisk => site.cluster.disk(node)?.fill(93)?,
            Self::SlowDisk => {}
        }
        Ok(())
    }

    /// Runs the clients for a moment while the fault lasts.
    pub(super) fn go_on(self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        match self {
            Self::SlowDisk => site.cluster.disk(node)?.stall(|| site.load.play(Duration::from_millis(400))),
            _ => Ok(()),
        }
    }

    pub(super) fn end(self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        match self {
            Self::Kill | Self::PowerCut => site.launch(node)?,
            Self::Hang => site.cluster.resume(node)?,
            Self::Isolation | Self::CutLink => site.cluster.net().heal(),
            Self::FullDisk | Self::NearlyFullDisk => site.cluster.disk(node)?.free()?,
            Self::SlowDisk => {}
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let victim = if self.strikes_leader { "a leader of the sessions" } else { "any node" };
        write!(f, "{:?} of {victim} in {:.1?}, for {:?}", self.kind, self.after, self.lasts)
    }
}
