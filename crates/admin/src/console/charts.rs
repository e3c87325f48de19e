//! Stacked bar charts in inline SVG.

use maud::{Html, html};

use crate::humanize::thousands;

pub struct Bar {
    /// The tooltip.
    pub title: String,
    /// The CSS class and value of each segment, from the bottom up.
    pub segments: Vec<(&'static str, u64)>,
}

/// Renders a bar chart. `label` is for screen readers, and `axis_labels` mark both ends of the x
/// axis.
pub fn bar_chart(label: &str, bars: &[Bar], axis_labels: [Html; 2]) -> Html {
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
                    // Segments are drawn from the top down, each over the previous one.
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

/// Rounds up to a coarse step, so that a chart's scale rarely changes.
pub(super) fn round_axis_max(max_value: f32) -> u64 {
    let mut candidates =
        (1..19).flat_map(|power| [1, 2, 4, 6].map(|digit| digit * 10_u64.pow(power)));
    candidates.find(|candidates| *candidates as f32 >= max_value).unwrap_or(u64::MAX)
}
