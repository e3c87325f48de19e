//! Renders a report as one HTML page in the style of the console, without scripts or links.

use maud::{DOCTYPE, Html, html};
use tollkeeper_admin::humanize::{duration, thousands};
use tollkeeper_admin::{Bar, STYLE, bar_chart, render_message, stat_tile};
use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::printable;

use crate::humanize::{percentage, pluralize};
use crate::peaks::{PeakRange, Suggestion};
use crate::report::{Report, TimelineStep};
use crate::text::{self, Table};

/// The maximum number of histograms on the page.
const DISTRIBUTIONS_MAX: usize = 24;

pub fn render(report: &Report, top: usize) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content="script-src 'none'";
                title { "Replay of " (report.api) " · Tollkeeper" }
                style { (Html::from_already_escaped([STYLE, include_str!("page.css")].concat())) }
            }
            body { main { (content(report, top)) } }
        }
    };
    page.into_string()
}

fn content(report: &Report, top: usize) -> Html {
    let caveats = text::caveats(report);
    html! {
        div .heading {
            h1 { "Replay of " (report.api) }
            span .muted { (report.from) " to " (report.to) }
        }
        @if let Some(comparison) = &report.against {
            p .notice.good { (text::change_summary(report, comparison)) }
        }
        @for caveat in &caveats {
            @let (sentence, lines) = caveat.split_once('\n').unwrap_or((caveat, ""));
            @if lines.is_empty() { p .notice.warn { (render_message(sentence)) } }
        }

        section .card { (stat_tiles(report)) (timeline(report)) }
        (card("Limits", &text::limits(report)))
        (card("Limits and rules that never applied", &text::never_applied(report, top)))
        div .halves.peaks {
            @for suggestion in report.suggestions.iter().take(DISTRIBUTIONS_MAX) {
                (distribution(suggestion))
            }
        }
        (card("Affected customers", &text::customers(report, top)))
        (card("Suggested quotas", &text::suggestions(report)))
        (card("Requests without a limit", &text::endpoints(report, top)))

        @for caveat in &caveats {
            @if let Some((sentence, lines)) = caveat.split_once('\n') {
                section .card.stack { h2 { (sentence) } pre { (lines) } }
            }
        }
    }
}

fn stat_tiles(report: &Report) -> Html {
    let denied_percentage = percentage(report.denied, report.requests);
    let of_all = format!("of {}", thousands(report.customers as u64));
    html! {
        dl .figures {
            (stat_tile("good", "Allowed", &thousands(report.allowed), ""))
            (stat_tile("bad", "Denied", &thousands(report.denied), &denied_percentage))
            (stat_tile("plain", "Customers denied", &thousands(report.customers_denied as u64), &of_all))
        }
    }
}

fn timeline(report: &Report) -> Html {
    let label = format!("Requests per {}", duration(report.step_seconds * SECOND));
    let steps: Vec<Bar> = report.timeline.iter().map(timeline_bar).collect();
    html! {
        (bar_chart(&label, &steps, [html! { (report.from) }, html! { (report.to) }]))
        p .muted.caption { (label) }
    }
}

fn timeline_bar(TimelineStep { from, allowed, denied }: &TimelineStep) -> Bar {
    Bar {
        title: format!("{from}: {} allowed, {} denied", thousands(*allowed), thousands(*denied)),
        segments: vec![("good", *allowed), ("bad", *denied)],
    }
}

/// Renders a histogram of the customers' peaks, with the current quota marked. Heights are
/// logarithmic, so that the few heaviest customers stay visible.
fn distribution(suggestion: &Suggestion) -> Html {
    let height = |customers: usize| {
        (customers as f64).ln_1p() * 100.0 / (suggestion.customers as f64).ln_1p()
    };
    let last = suggestion.distribution.len() - 1;
    html! {
        section .card {
            div .heading {
                h2 { (suggestion.limit) @if let Some(tier) = &suggestion.tier { " " span .tag { (tier) } } }
                span .muted { "Peaks of " (pluralize(suggestion.customers as u64, "customer")) }
            }
            ol .distribution {
                @for (index, range) in suggestion.distribution.iter().enumerate() {
                    @let PeakRange { end, customers } = range;
                    @let is_limit = *end == suggestion.units;
                    li .(if *end > suggestion.units { "bad" } else { "good" }) .limit[is_limit] {
                        @if is_limit { em .left[index * 2 > last] { (suggestion.quota) } }
                        span { @if *customers > 0 { (thousands(*customers as u64)) } }
                        div style=(format!("height: {:.0}px", height(*customers))) {}
                        small { @if *customers > 0 || index < last { "≤" (format_compact(*end)) } }
                    }
                }
            }
            p .muted.caption {
                "Peak usage per customer, on logarithmic scales. "
                strong { (suggestion.nobody.quota) } " denies nobody."
            }
        }
    }
}

/// Formats a number with an SI suffix, as in `1.5k`. Rounds up, because the result labels an upper
/// bound.
fn format_compact(number: u64) -> String {
    let units = [(1e15, 'P'), (1e12, 'T'), (1e9, 'G'), (1e6, 'M'), (1e3, 'k')];
    match units.into_iter().find(|(unit, _)| number as f64 >= *unit) {
        Some((unit, letter)) if number as f64 >= 10.0 * unit => {
            format!("{}{letter}", (number as f64 / unit).ceil())
        }
        Some((unit, letter)) => format!("{}{letter}", (number as f64 * 10.0 / unit).ceil() / 10.0),
        None => number.to_string(),
    }
}

/// Renders a titled table, or nothing if the table is empty.
fn card<const N: usize>(title: &str, table: &Table<N>) -> Html {
    let headings = &table.rows[0];
    let is_text = |column: usize| !table.number_columns.contains(&column);
    html! {
        @if !table.is_empty() {
            section .card.stack {
                h2 { (title) }
                table {
                    thead { tr {
                        @for (column, heading) in headings.iter().enumerate() {
                            th .words[is_text(column)] { (heading) }
                        }
                    } }
                    tbody { @for row in &table.rows[1..] { tr {
                        td .wide.name { (printable(&row[0])) }
                        @for column in 1..N {
                            td .words[is_text(column)] data-label=(headings[column]) {
                                (printable(&row[column]))
                            }
                        }
                    } } }
                }
                @if table.omitted_rows > 0 { p .muted { "… and " (thousands(table.omitted_rows as u64)) " more" } }
            }
        }
    }
}
