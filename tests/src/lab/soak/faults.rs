//! Faults of a run. Each strikes one node, and ends by itself.

use super::site::Site;
use std::io;
use std::time::Duration;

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

impl FaultKind {
    pub(super) fn needs_disk(self) -> bool {
        matches!(self, Self::PowerCut | Self::FullDisk | Self::NearlyFullDisk | Self::SlowDisk)
    }

    pub(super) fn begin(self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        let others: Vec<usize> = site.members.iter().copied().filter(|other| *other != node).collect();
        match self {
            Self::Kill => site.cluster.kill(node)?,
            Self::PowerCut => site.cluster.power_cut(&[node], || site.load.play(Duration::from_millis(100)))?,
            Self::Hang => site.cluster.stop(node)?,
            Self::Isolation => {
                site.cluster.net().cut(&[node], &(0..site.names.len()).collect::<Vec<_>>());
                // On a busy machine, the node may be late with acknowledgements for messages from before the cut.
                site.load.play(Duration::from_secs(1))?;
                site.load.isolate(&[node]);
            }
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
            Self::Isolation | Self::CutLink => {
                site.load.isolate(&[]);
                let reachable = (0..site.names.len()).filter(|other| !site.unreachable.contains(other));
                reachable.for_each(|other| site.cluster.net().mend(node, other));
            }
            Self::FullDisk | Self::NearlyFullDisk => site.cluster.disk(node)?.free()?,
            Self::SlowDisk => {}
        }
        Ok(())
    }
}
