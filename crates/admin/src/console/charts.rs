//! Charts of bars, as SVG. Pure.

use maud::{Markup, html};

use crate::humanize::thousands;

/// One bar of a chart: its parts from the bottom up, each with a class of the style sheet.
pub struct Bar {
    /// What it says when it is pointed at.
    pub title: String,
    /// The class and the height of each part.
    pub segments: Vec<(&'static str, u64)>,
}

/// A chart of bars, with a mark under its first and its last.
pub fn bar_chart(label: &str, bars: &[Bar], axis_labels: [Markup; 2]) -> Markup {
    let height = |bar: &Bar| bar.segments.iter().map(|(_, units)| *units as f32).sum();
    let top = round_axis_max(bars.iter().map(height).fold(0.0, f32::max));
    let width = bars.len();

    html! {
        div .chart.bars {
            div .y { @for mark in [top, top / 2, 0] { span { (thousands(mark)) } } }
            svg viewBox={ "0 0 " (width) " 100" } preserveAspectRatio="none" role="img"
                aria-label=(label) {
                path .grid d={ "M0 0H" (width) "M0 50H" (width) "M0 100H" (width) } {}
                @for (x, bar) in bars.iter().enumerate() {
                    // The highest part is drawn first, and lower ones over it.
                    @for (count, (class, _)) in bar.segments.iter().enumerate().rev().filter(|(_, (_, units))| *units > 0) {
                        @let units: f32 = bar.segments[..=count].iter().map(|(_, units)| *units as f32).sum();
                        path .(class)
                            d=(format!("M{x}.1 100v-{:.1}h.8V100Z", (units * 100.0 / top as f32).max(1.0))) {
                            title { (bar.title) }
                        }
                    }
                }
            }
            div .x { @for mark in axis_labels { span { (mark) } } }
        }
    }
}

/// A round number for the top of a chart, so that its scale rarely changes.
pub(super) fn round_axis_max(max_value: f32) -> u64 {
    let mut candidates =
        (1..19).flat_map(|power| [1, 2, 4, 6].map(|digit| digit * 10_u64.pow(power)));
    candidates.find(|candidates| *candidates as f32 >= max_value).unwrap_or(u64::MAX)
}
