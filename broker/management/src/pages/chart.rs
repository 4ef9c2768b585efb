//! Draws line charts of an hour, a day or a week as SVG. Only the lines scale with the page, not the text.

use crate::model::Span;
use crate::words::{day_of, minute_of, per_second};

/// Height of the area in which a chart draws its lines, in SVG units.
const HEIGHT: f64 = 1000.0;
/// Distance from the top of the chart to the upper edge of the area with the lines, in pixels.
const TOP: f64 = 22.0;
/// Distance from the top of the chart to the lower edge of the area with the lines, in pixels.
const BOTTOM: f64 = 128.0;

/// Number of periods that the chart of the last hour shows at least, which are two minutes.
const SLOTS_MIN: u64 = 12;

/// Data of one line in a chart.
pub(crate) struct Series {
    /// Name of the line in the legend.
    pub(crate) name: &'static str,
    /// Values of the line, each with its time in milliseconds since 1970.
    pub(crate) values: Vec<(u64, f64)>,
}

/// A chart with one or two lines, ready for the template.
pub(crate) struct Chart {
    pub(crate) id: &'static str,
    pub(crate) title: &'static str,
    /// Description of the chart for screen readers.
    pub(crate) label: String,
    /// Name and latest value of each line.
    pub(crate) legend: Vec<(&'static str, String)>,
    /// Horizontal grid lines: position in pixels, and label.
    pub(crate) grid: Vec<(f64, String)>,
    /// Labels of the time axis: position in percent of the width, and text.
    pub(crate) ticks: Vec<(f64, String)>,
    /// SVG path of the area below the first line.
    pub(crate) area: String,
    pub(crate) lines: Vec<String>,
}

/// Rounds a value up to 1, 2 or 5 times a power of ten, for the upper end of an axis.
fn nice(value: f64) -> f64 {
    let scale = 10_f64.powf(value.max(0.1).log10().floor());
    let factor = [1.0, 2.0, 5.0, 10.0].into_iter().find(|factor| factor * scale >= value * 0.999).unwrap_or(10.0);
    factor * scale
}

impl Chart {
    /// Creates a chart of the time `span` before `now`. Returns `None` if no line has at least two values. `unit`
    /// follows each value directly, so it must begin with a space if one is wanted: ` ms`.
    pub(crate) fn new(
        (id, title): (&'static str, &'static str),
        unit: &str,
        series: &[Series],
        span: Span,
        now: u64,
    ) -> Option<Self> {
        if series.iter().all(|line| line.values.len() < 2) {
            return None;
        }
        let shown = |value: f64| format!("{}{unit}", per_second(value));
        let largest = series.iter().flat_map(|line| &line.values).map(|(_, value)| *value).fold(0.0, f64::max);
        let top = if largest > 0.0 { nice(largest) } else { 2.0 };
        let slot_millis = span.every_millis();
        // The first minutes of a cluster fill the whole width.
        let first = series.iter().filter_map(|line| line.values.first()).map(|(at, _)| at / slot_millis).min()?;
        let slots_min = if span == Span::Hour { SLOTS_MIN } else { Span::VALUES - 1 };
        let slots = (now / slot_millis).saturating_sub(first).clamp(slots_min, Span::VALUES - 1);
        let start = (now / slot_millis).saturating_sub(slots);
        let line = |line: &Series| {
            let mut path = String::new();
            let mut before: Option<u64> = None;
            for (at, value) in &line.values {
                let slot = at / slot_millis;
                if slot < start {
                    continue;
                }
                // The line has a gap where the node recorded no values.
                let command = if before.is_some_and(|before| slot <= before + 2) { 'L' } else { 'M' };
                before = Some(slot);
                let x = (slot - start) * (Span::VALUES - 1) / slots;
                path.push_str(&format!("{command}{x} {:.0}", HEIGHT * (1.0 - value / top)));
            }
            path
        };
        let lines: Vec<String> = series.iter().map(line).collect();
        let (tick, label): (u64, fn(u64) -> String) = match span {
            Span::Hour => ((slots * slot_millis).div_ceil(4 * 60_000) * 60_000, minute_of),
            Span::Day => (6 * 3_600_000, minute_of),
            Span::Week => (2 * 24 * 3_600_000, day_of),
        };
        let ticks = (1..=4).filter_map(|n| {
            let at = (now / tick + 1).checked_sub(n)? * tick;
            let x = ((at / slot_millis).checked_sub(start)?) as f64 * 100.0 / slots as f64;
            (x > 4.0 && x < 97.0).then(|| (x, label(at)))
        });
        let last = |line: &Series| line.values.last().map_or_else(|| "no value".to_owned(), |(_, value)| shown(*value));
        let legend: Vec<_> = series.iter().map(|line| (line.name, last(line))).collect();
        let now = legend.iter().map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>().join(", ");
        Some(Self {
            id,
            title,
            label: format!("{title} over the last {}. Now: {now}. Maximum: {}.", span.name(), shown(largest)),
            grid: [0.0, 0.5, 1.0].map(|part| (BOTTOM - (BOTTOM - TOP) * part, shown(top * part))).to_vec(),
            ticks: ticks.collect(),
            area: area(&lines[0]),
            legend,
            lines,
        })
    }
}

/// Returns the SVG path of the area below a line. The line has a gap where values are missing, and each part of the
/// line between gaps gets an area of its own.
fn area(line: &str) -> String {
    let x_of = |point: &str| point.split(' ').next().unwrap_or_default().to_owned();
    let parts = line.split('M').filter(|part| !part.is_empty()).map(|part| {
        let (first, last) = (x_of(part), x_of(part.rsplit('L').next().unwrap_or_default()));
        format!("M{part}L{last} {HEIGHT}L{first} {HEIGHT}Z")
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_fits_its_largest_value_and_leaves_gaps() {
        let now = 3_600_000 * 100;
        let at = |slots_ago: u64| now - slots_ago * 10_000;
        let values = vec![(at(5), 0.0), (at(4), 150.0), (at(1), 75.0), (at(0), 100.0)];
        let chart = |values| Chart::new(("x", "Messages"), "", &[Series { name: "sent", values }], Span::Hour, now);
        assert!(chart(vec![(now, 1.0)]).is_none());
        let chart = chart(values).unwrap();
        assert_eq!(chart.lines, ["M209 1000L239 250M329 625L359 500"]);
        assert_eq!(chart.area, "M209 1000L239 250L239 1000L209 1000ZM329 625L359 500L359 1000L329 1000Z");
        assert_eq!(chart.grid.last().unwrap().1, "200");
        assert_eq!(chart.legend, [("sent", "100".to_owned())]);
    }

    #[test]
    fn the_axis_ends_with_a_number_that_people_like() {
        assert_eq!([0.0, 1.0, 1.1, 21.0, 480.0, 3500.0].map(nice), [0.1, 1.0, 2.0, 50.0, 500.0, 5000.0]);
    }
}
