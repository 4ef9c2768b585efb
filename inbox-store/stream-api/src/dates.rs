//! Dates of stored messages.
//!
//! A message is stored with a *time* of the cluster's clock, which advances evenly. So correcting the date of the
//! machines neither reorders messages nor makes retention remove them. Clients and operators see *dates*.

use crate::Start;
use base_types::WallMs;
use serde::{Deserialize, Serialize};

/// Maximum number of corrections that a stream remembers.
const CORRECTIONS_MAX: usize = 64;

fn shifted(time: WallMs, millis: i64) -> WallMs {
    WallMs(time.0.saturating_add_signed(millis))
}

/// Milliseconds by which the date was ahead of the cluster's clock, over the life of a stream. A message keeps the date
/// that it got, because workers recognize a redelivery by it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dates {
    first: i64,
    /// Later values, each with the time from which it holds.
    corrections: Vec<(WallMs, i64)>,
}

impl Dates {
    /// Returns by how many milliseconds the dates of new messages are ahead of their times.
    #[must_use]
    pub fn ahead(&self) -> i64 {
        self.corrections.last().map_or(self.first, |(_, ahead)| *ahead)
    }

    /// Returns the date of a message that was stored at this time.
    #[must_use]
    pub fn of(&self, time: WallMs) -> WallMs {
        let correction = self.corrections.iter().rfind(|(from, _)| *from <= time);
        shifted(time, correction.map_or(self.first, |(_, ahead)| *ahead))
    }

    /// Changes the dates of messages `from` a time on. Forgets what applies to no message since the `oldest` one.
    pub fn correct(&mut self, from: WallMs, ahead: i64, oldest: Option<WallMs>) {
        self.corrections.extend((ahead != self.ahead()).then_some((from, ahead)));
        let outdated = self.corrections.partition_point(|(from, _)| oldest.is_none_or(|oldest| *from <= oldest));
        let outdated = outdated.max(self.corrections.len().saturating_sub(CORRECTIONS_MAX));
        self.first = self.corrections.drain(..outdated).next_back().map_or(self.first, |(_, ahead)| ahead);
    }
}

/// The present moment, which converts the dates in requests to times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Today {
    /// Present time of the cluster's clock.
    pub time: WallMs,
    /// Milliseconds by which the date is ahead of that.
    pub ahead: i64,
}

impl Today {
    /// Returns the present date.
    #[must_use]
    pub fn date(self) -> WallMs {
        shifted(self.time, self.ahead)
    }

    /// Returns the time that the cluster's clock had at a date.
    #[must_use]
    pub fn time_at(self, date: WallMs) -> WallMs {
        shifted(date, self.ahead.saturating_neg())
    }

    /// Converts a place that is given by a date.
    #[must_use]
    pub fn start_at(self, start: Start) -> Start {
        if let Start::At(date) = start { Start::At(self.time_at(date)) } else { start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_its_date_through_later_corrections() {
        let mut dates = Dates::default();
        dates.correct(WallMs(100), 5000, Some(WallMs(10)));
        dates.correct(WallMs(200), -50, Some(WallMs(10)));
        assert_eq!([99, 100, 199, 200].map(|time| dates.of(WallMs(time)).0), [99, 5100, 5199, 150]);
        dates.correct(WallMs(300), -50, Some(WallMs(150)));
        assert_eq!(dates, Dates { first: 5000, corrections: vec![(WallMs(200), -50)] });
        dates.correct(WallMs(400), 7000, None);
        assert_eq!(dates, Dates { first: 7000, corrections: Vec::new() });
    }
}
