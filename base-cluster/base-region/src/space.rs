//! Checks that a region has the disk space for a promotion, which copies each range and keeps the original.

use crate::copy::{CompleteCopy, Layout};
use crate::machine::Reports;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The disk space of a node, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Size of each replica, by its number.
    pub replicas: BTreeMap<u64, u64>,
    /// Free space above the node's reserve; `None` if it has less than that.
    pub spare: Option<u64>,
}

impl Space {
    fn size_of(&self, replica: u64) -> u64 {
        self.replicas.get(&replica).copied().unwrap_or(0)
    }
}

/// Returns whether each range has a replica in a region whose node could copy it, and the copies fit on the region's
/// disks together.
#[must_use]
pub fn has_space(layout: &Layout, region: &str, reports: &Reports) -> bool {
    let there = reports.iter().filter(|(_, report)| report.region.as_deref() == Some(region));
    let fitting = there.clone().flat_map(|(node, report)| {
        let fitting = report.holdings.iter().filter(|it| report.space.spare >= Some(report.space.size_of(it.replica)));
        fitting.map(move |it| (*node, it))
    });
    let spare = there.filter_map(|(_, report)| report.space.spare).fold(0, u64::saturating_add);
    CompleteCopy::choose(layout, fitting).is_ok_and(|copy| {
        let sizes = copy.sources.iter().filter_map(|it| Some(reports.get(&it.node)?.space.size_of(it.holding.replica)));
        sizes.sum::<u64>() <= spare
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Holding, Member, Part, Range, Report, Term};

    /// Returns whether nodes with this spare space can copy two ranges of 10 bytes, which each of them has.
    fn fits(spare: &[Option<u64>]) -> bool {
        let holding = |(replica, store): (u64, &str)| Holding {
            store: store.to_owned(),
            range: Range { id: 0, lineage: 1, epoch: 1 },
            replica,
            term: Term::default(),
            last: [0; 4],
            complete_before: None,
            part: Part::None,
        };
        let report = |&spare| Report {
            region: Some("west".to_owned()),
            holdings: [(1, "dist"), (2, "inbox")].map(holding).into(),
            space: Space { replicas: [(1, 10), (2, 10)].into(), spare },
            ..Report::default()
        };
        let layout = Layout { whole: &["dist"], sessions: "inbox", spread: 2..=3 };
        has_space(&layout, "west", &(1..).map(Member).zip(spare.iter().map(report)).collect())
    }

    #[test]
    fn the_copies_must_fit_one_by_one_and_together() {
        assert!(fits(&[Some(20)]) && fits(&[Some(10), Some(10)]) && fits(&[None, Some(20)]));
        assert!(!fits(&[Some(19)]));
        assert!(!fits(&[Some(9); 3]));
    }
}
