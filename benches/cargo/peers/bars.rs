//! Draws an SVG bar chart of each row's cost, annotated with what the servers wait for before they
//! respond.

use crate::pool::{FULL_CPU, ONE_P50, headline};
use crate::stats::{Stats, number};
use crate::svg::{MARGIN, picture, text};

/// The column of each panel, its two lines of title, and where it begins.
const PANELS: [(&str, [&str; 2], f64); 2] = [
    (FULL_CPU, ["CPU per check, all servers (µs)", "50 connections"], 420.0),
    (ONE_P50, ["Median latency (µs)", "1 connection"], 645.0),
];

const BAR_WIDTH_MAX: f64 = 160.0;
const TOP: f64 = 84.0;
const ROW_HEIGHT: f64 = 42.0;

pub(crate) fn draw(stats: &Stats<'_>) -> String {
    let top_of = |place: usize| TOP + ROW_HEIGHT * place as f64;
    let mut body = String::new();
    for (place, measured) in headline(stats).enumerate() {
        body += &text("name", MARGIN, top_of(place) + 13.0, &measured.row.name);
        body += &text("faint", MARGIN, top_of(place) + 29.0, measured.row.guarantee.answers);
    }
    for (column, [title, load], x) in PANELS {
        body += &text("name", x, TOP - 28.0, title);
        body += &text("faint", x, TOP - 12.0, load);
        let longest =
            headline(stats).filter_map(|measured| measured.median(column)).fold(0.0, f64::max);
        for (place, measured) in headline(stats).enumerate() {
            let Some(figure) = measured.median(column) else { continue };
            let (y, width) = (top_of(place) + 7.0, (BAR_WIDTH_MAX * figure / longest).max(1.0));
            let colour = if measured.row.is_tollkeeper() { "cluster" } else { "theirs" };
            body += &format!(
                "<rect x=\"{x}\" y=\"{y}\" width=\"{width:.1}\" height=\"18\" rx=\"2\" \
                 style=\"fill: var(--{colour})\"/>"
            );
            body += &text("name", x + width + 6.0, y + 14.0, &number(figure));
        }
    }
    let title = "CPU time and latency, with one check in flight per connection (lower is better)";
    picture(title, top_of(headline(stats).count()) + 4.0, &body)
}
