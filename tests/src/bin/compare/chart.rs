//! Draws the ratios of a comparison as an SVG bar chart.

use std::fmt::{self, Display, Formatter};

const WIDTH: usize = 800;
const MARGIN: usize = 20;
const LINE_HEIGHT: usize = 24;
/// Left end of the bars. Their labels end just before it.
const BARS_LEFT: f64 = 340.0;
const LONGEST_BAR: f64 = 400.0;

/// The chart paints its own background, because a page may be dark while the browser prefers light colors.
const STYLE: &str = "\
text{font:13px Helvetica,Arial,sans-serif;fill:#1f2328}.title{font-size:16px;font-weight:bold}\
.page{fill:#fff}.less{fill:#2f81f7}.more{fill:#db6d28}line{stroke:#8b949e;stroke-dasharray:4}\
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}}";

/// Bar chart of Hermod's CPU time relative to that of a peer. Its `Display` output is the SVG document.
pub(crate) struct Chart {
    peer: String,
    notes: Vec<String>,
    bars: Vec<(String, f64)>,
}

impl Chart {
    /// Creates a chart without bars. `notes` are the lines below its title.
    pub(crate) fn new(peer: String, notes: Vec<String>) -> Self {
        Self { peer, notes, bars: Vec::new() }
    }

    /// Adds a bar, unless the ratio is undefined because the peer used no measurable CPU time.
    pub(crate) fn add(&mut self, label: String, ratio: f64) {
        if ratio.is_finite() {
            self.bars.push((label, ratio));
        }
    }
}

impl Display for Chart {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let baseline = |line: usize| 32 + line * LINE_HEIGHT;
        let first_bar = self.notes.len() + 2;
        let (top, bottom) = (baseline(first_bar - 1), baseline(first_bar + self.bars.len()));
        let unit = LONGEST_BAR / self.bars.iter().map(|(_, ratio)| *ratio).fold(1.0, f64::max);
        let title = format!("Hermod's CPU time relative to {} (lower is better)", escape(&self.peer));

        let size = format!(r#"width="{WIDTH}" height="{bottom}""#);
        writeln!(out, r#"<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {bottom}" role="img">"#)?;
        writeln!(out, r#"<title>{title}</title><style>{STYLE}</style><rect class="page" {size} rx="6"/>"#)?;
        writeln!(out, r#"<text class="title" x="{MARGIN}" y="{}">{title}</text>"#, baseline(0))?;
        for (line, note) in (1..).zip(&self.notes) {
            writeln!(out, r#"<text x="{MARGIN}" y="{}">{}</text>"#, baseline(line), escape(note))?;
        }
        for (line, (label, ratio)) in (first_bar..).zip(&self.bars) {
            let (y, width, class) = (baseline(line), ratio * unit, if *ratio > 1.0 { "more" } else { "less" });
            writeln!(out, r#"<text x="{}" y="{y}" text-anchor="end">{}</text>"#, BARS_LEFT - 10.0, escape(label))?;
            writeln!(out, r#"<rect class="{class}" width="{width:.1}" height="16" x="{BARS_LEFT}" y="{}"/>"#, y - 13)?;
            writeln!(out, r#"<text x="{}" y="{y}" text-anchor="end">{ratio:.2}</text>"#, WIDTH - MARGIN)?;
        }
        let parity = BARS_LEFT + unit;
        writeln!(out, r#"<line x1="{parity:.1}" x2="{parity:.1}" y1="{}" y2="{}"/>"#, top + 6, bottom - 14)?;
        writeln!(out, r#"<text x="{parity:.1}" y="{top}" text-anchor="middle">equal</text></svg>"#)
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::Chart;

    fn draw(ratios: &[f64]) -> String {
        let mut chart = Chart::new("<peer>".into(), vec!["R&D CPU".into()]);
        for &ratio in ratios {
            chart.add("1 < 2".into(), ratio);
        }
        chart.to_string()
    }

    #[test]
    fn bars_and_the_parity_line_share_one_scale() {
        let svg = draw(&[0.5, 2.0]);
        for part in [r#""less" width="100.0""#, r#""more" width="400.0""#, r#"x1="540.0""#, ">0.50<", ">2.00<"] {
            assert!(svg.contains(part), "{part} is missing in {svg}");
        }
    }

    #[test]
    fn the_parity_line_stays_visible_if_all_bars_are_shorter() {
        let svg = draw(&[0.1]);
        assert!(svg.contains(r#"width="40.0""#) && svg.contains(r#"x1="740.0""#), "{svg}");
    }

    #[test]
    fn an_undefined_ratio_gets_no_bar() {
        assert_eq!(draw(&[f64::NAN, 0.5, f64::INFINITY]), draw(&[0.5]));
    }

    #[test]
    fn markup_in_texts_is_escaped() {
        let svg = draw(&[1.0]);
        assert!(["&lt;peer&gt;", "R&amp;D", "1 &lt; 2"].iter().all(|part| svg.contains(part)), "{svg}");
    }
}
