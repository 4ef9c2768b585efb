//! A recovery in mode `safe` loses no acknowledged data, and the old Raft group acknowledges nothing after it (promise
//! P5, `docs/recovery.md`). So the old group never commits an entry that the survivor of the recovery lacks.

use crate::history::History;

pub(crate) fn check(history: &History) -> Vec<String> {
    let wrong = history.recoveries.iter().filter_map(|recovered| {
        let (store, report) = (recovered.store, &recovered.report);
        let committed = history.committed.get(&(store, report.before)).copied().unwrap_or_default();
        // An operator may accept a loss, but the scenarios only let him recover complete data.
        let without_proof = !recovered.by_operator && report.lost_at_most != Some(0);
        (committed > report.last.1 || without_proof).then(|| {
            format!(
                "store {store}, range {}: recovered at {:.3} s with replica {}, whose last log entry is {}, but its Raft \
                 group committed entries up to {committed}; reported loss: {:?}",
                report.before,
                recovered.at.as_secs_f64(),
                report.survivor,
                report.last.1,
                report.lost_at_most
            )
        })
    });
    wrong.collect()
}
