//! The promotion of a standby region is never undone (`docs/regions.md`): in the end, each promoted range continues in
//! the Raft group that the promotion has created.

use crate::history::History;

pub(crate) fn check(history: &History) -> Vec<String> {
    let undone = history.recoveries.iter().filter_map(|promotion| {
        let (store, promoted) = (promotion.store, promotion.report.after);
        let other = history.lineages.get(&(store, promoted.id))?.iter().find(|group| **group != promoted)?;
        Some(format!("store {store} was promoted as {promoted}, but continues as {other}"))
    });
    undone.collect()
}
