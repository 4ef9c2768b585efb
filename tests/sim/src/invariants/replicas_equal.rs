//! All replicas of a Raft group hold the same data after the faults (promise P9, state machine safety).

use crate::history::History;

pub(crate) fn check(history: &History) -> Vec<String> {
    let differ = history.replicas.iter().filter(|(_, sums)| !sums.iter().all(|sum| sum.is_ok() && *sum == sums[0]));
    differ
        .map(|((store, id), sums)| {
            format!("replicas of store {store}, range {id} differ (checksum, number of keys): {sums:?}")
        })
        .collect()
}
