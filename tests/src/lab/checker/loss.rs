//! Data that a restore, a recovery or a promotion has announced as lost. The checker excuses no other loss.

use inbox_store::Division;
use serde_json::Value;
use std::ops::Range;

const SECOND: u64 = 1_000_000_000;
/// A recovery report counts at least this many writes for each second that may be missing (`docs/recovery.md`).
const WRITES_PER_SECOND: u64 = 100;

/// Announced loss. P1 lets a restore lose the writes after its backup began, a promotion those after its stated
/// recovery point, and a recovery those in its report. Times are nanoseconds since the start of the run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// Period whose acknowledged messages, subscriptions and wills may be missing.
    pub sessions: Range<u64>,
    /// Period whose acknowledged changes of retained messages may be missing.
    pub retained: Range<u64>,
    /// Ranges of the session store that may have lost all their data.
    pub emptied: Vec<u64>,
    /// Whether clients could connect to the new cluster before the restore, and so found no session at first.
    pub served_empty: bool,
    /// Whether the old region served clients at the same time as the promoted one.
    pub is_forked: bool,
    /// Whether pending wills wait for ten minutes, as they do after a restore or a promotion. They are still owed.
    pub defers_wills: bool,
}

/// State that belongs to one range of the session store, and is lost with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// Session of the subscriber with this number.
    Sink(usize),
    /// Session of the publisher with this number.
    Publisher(usize),
    /// Stream partition with the messages of the publisher with this number.
    Partition(usize),
    /// Session with the changing subscriptions.
    Subscriptions,
    /// Will with this number.
    Will(usize),
    /// Session that receives all wills.
    Watcher,
}

impl Loss {
    /// Returns the loss of a restore or a promotion, which rolls all stores back by the same period.
    #[must_use]
    pub fn of_period(period: Range<u64>) -> Self {
        Self { sessions: period.clone(), retained: period, defers_wills: true, ..Self::default() }
    }

    /// Returns the loss that recovery reports state for nodes that failed at the time `failed`. `time_of` converts
    /// milliseconds since 1970.
    pub fn of_reports(reports: &[Value], failed: u64, time_of: impl Fn(u64) -> u64) -> Self {
        let mut loss = Self::default();
        for report in reports {
            let number = |key: &str| report[key].as_u64();
            let recovered = time_of(number("atMillis").unwrap_or(0));
            let since = match number("lostAtMost") {
                Some(0) => continue,
                Some(at_most) => {
                    let probably = number("lostProbably").filter(|writes| {
                        // The lower estimate is capped at the size of the log, and then says nothing about time.
                        Some(*writes) < number("lastIndex")
                            || (*writes >= WRITES_PER_SECOND && at_most.is_multiple_of(*writes))
                    });
                    failed.saturating_sub(missed_before_failure(at_most, probably, recovered.saturating_sub(failed)))
                }
                None if report["store"] == "inbox" => {
                    let range = report["range"].as_str().and_then(|name| name.split('@').next()?.parse::<u64>().ok());
                    loss.emptied.extend(range);
                    failed
                }
                // The nodes rebuild lost routes from the sessions.
                None if report["store"] == "dist" => failed,
                None => 0,
            };
            let period = if report["store"] == "retain" { &mut loss.retained } else { &mut loss.sessions };
            let start = if period.end == 0 { since } else { period.start.min(since) };
            *period = start..period.end.max(recovered);
        }
        loss
    }

    /// Returns whether the session of a client was in a range that has lost all its data.
    #[must_use]
    pub fn empties(&self, client_id: &str) -> bool {
        self.emptied.iter().any(|range| Division::of(*range).is_some_and(|it| it.range_of(client_id) == *range))
    }
}

/// Returns how long before the failure the loss may begin. Both estimates of a report are a time multiplied by the same
/// write rate, and they differ by the `outage` from the failure to the recovery. A second is added for their rounding.
fn missed_before_failure(at_most: u64, probably: Option<u64>, outage: u64) -> u64 {
    let longest = (at_most.div_ceil(WRITES_PER_SECOND) * SECOND).saturating_sub(outage);
    let likely = probably.and_then(|writes| writes.saturating_mul(outage).checked_div(at_most.saturating_sub(writes)));
    likely.map_or(longest, |likely| likely.min(longest)) + SECOND
}
