//! The overview page, which shows current activity or the denials of a past period.

use maud::{Html, html};
use tollkeeper_service::observe::activity::Rates;

use crate::bodies::TopReport;
use crate::humanize::{rate, thousands};

use super::charts::round_axis_max;
use super::components::{offenders, overrides, problem_list, share_stats, stat_tile};
use super::history::{self, PERIODS, Period};
use super::policy_coverage::CoverageWarnings;
use super::{PageRequest, PageResult, decisions};

const OFFENDERS_MAX: usize = 6;

/// The chart's time axis grows in steps of this size while history accumulates.
const STEP_SECONDS: usize = 30;

pub(super) async fn page(request: &PageRequest<'_>, top: &TopReport) -> PageResult {
    let period = PERIODS.into_iter().find(|period| period.name == request.query.period);
    Ok(html! {
        div .heading {
            h1 { "Overview" }
            div .choice role="group" aria-label="Period" {
                button name="period" value="now" aria-pressed=(period.is_none()) { "Now" }
                @for Period { name, label: words, .. } in PERIODS {
                    button name="period" value=(name) aria-pressed=(name == request.query.period) {
                        (words)
                    }
                }
            }
        }
        (problem_list(top))
        @match period {
            Some(period) => (history::denial_history(request, period).await?),
            None => (current_activity(request, top, &CoverageWarnings::collect(request).await)),
        }
    })
}

fn current_activity(
    request: &PageRequest<'_>,
    top: &TopReport,
    warnings: &CoverageWarnings,
) -> Html {
    html! {
        section .card {
            dl .figures {
                (stat_tile("good", "Allowed", &rate(top.rates.allowed), "/s"))
                (stat_tile("bad", "Denied", &rate(top.rates.denied), "/s"))
                (stat_tile("warn", "Undecided", &rate(top.rates.undecided), "/s"))
            }
            (chart(&top.history))
        }
        (decisions::cards(&top.answers, top.stages.as_ref()))
        (share_stats(top))
        (offenders(request, top, OFFENDERS_MAX))
        (overrides(request, &[], &|_| true))
        (warnings.for_overview())
    }
}

/// Renders a stacked area chart of allowed, denied and undecided checks.
fn chart(history: &[Rates]) -> Html {
    let seconds = history.len().max(1).next_multiple_of(STEP_SECONDS);
    let top = round_axis_max(history.iter().map(|rates| rates.total()).fold(0.0, f32::max));
    let area = |height| area_path(history, height, seconds, top);

    html! {
        div .chart {
            div .y { @for mark in [top, top / 2, 0] { span { (thousands(mark)) } } }
            svg viewBox={ "0 0 " (seconds) " 100" } preserveAspectRatio="none" role="img"
                aria-label={ "Checks per second over the last " (seconds) " seconds" } {
                path .grid d={ "M0 0H" (seconds) "M0 50H" (seconds) "M0 100H" (seconds) } {}
                path .warn d=(area(Rates::total)) {}
                path .bad d=(area(|rates| rates.allowed + rates.denied)) {}
                path .good d=(area(|rates| rates.allowed)) {}
            }
            div .x { span { (seconds) " s ago" } span { (seconds / 2) " s ago" } span { "now" } }
        }
    }
}

/// Returns the SVG path of one area, right-aligned in a chart that is `seconds` wide and 100 high.
/// The value `top` maps to the upper edge.
fn area_path(history: &[Rates], height: fn(Rates) -> f32, seconds: usize, top: u64) -> String {
    let from = seconds - history.len();
    let mut path = format!("M{from} 100");
    for (x, rates) in (from..).zip(history) {
        let y = 100.0 - height(*rates) * 100.0 / top as f32;
        path += &format!("V{y:.1}H{}", x + 1);
    }
    path + "V100Z"
}
