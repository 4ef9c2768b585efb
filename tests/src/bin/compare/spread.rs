//! Summarizes the ratios of alternating runs. The two runs of a round are close in time, so a machine whose speed
//! drifts affects their ratio less than that of two medians.

use std::fmt;

/// Quartiles of several ratios.
pub(crate) struct Spread([f64; 3]);

impl Spread {
    /// Returns `None` if there is no ratio.
    pub(crate) fn of(ratios: impl Iterator<Item = f64>) -> Option<Self> {
        let mut ratios: Vec<_> = ratios.collect();
        ratios.sort_by(f64::total_cmp);
        let last = ratios.len().checked_sub(1)?;
        let median = f64::midpoint(ratios[last / 2], ratios[last.div_ceil(2)]);
        Some(Self([ratios[last / 4], median, ratios[last - last / 4]]))
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [low, median, high] = self.0;
        write!(f, "median {median:.2}, quartiles {low:.2} and {high:.2}")
    }
}
