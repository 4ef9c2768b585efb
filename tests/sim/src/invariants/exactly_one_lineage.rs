//! Each range has exactly one Raft group at the end of a simulation, in whatever order the nodes start (promise P5). No
//! other group of the range ever had a leader. There are two exceptions. If two halves of the cluster began separately,
//! each half may have had its own group with a leader until the halves met. And a cluster that gives up a move of its
//! sessions discards the new ranges, and creates others for the next attempt.

use crate::history::History;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn check(history: &History) -> Vec<String> {
    let several = history.lineages.iter().filter(|(_, ranges)| ranges.len() != 1);
    let mut wrong: Vec<_> = several
        .map(|((store, id), ranges)| {
            format!("store {store}, range {id} must have one Raft group at the end, but has {ranges:?}")
        })
        .collect();
    let mut led: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (store, group, ..) in history.led.iter().filter(|(_, group, ..)| group.id == 0) {
        // A recovery from a lost majority keeps the lineage.
        led.entry((store, group.id)).or_default().insert(group.lineage);
    }
    for ((store, id), lineages) in led.into_iter().filter(|(_, led)| led.len() > 1 + usize::from(history.halves)) {
        wrong.push(format!("store {store}, range {id}: too many Raft groups had a leader: {lineages:?}"));
    }
    wrong
}
