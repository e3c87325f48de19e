//! The first page: what is wrong, how many checks there are, and who is denied.

use maud::{Markup, html};

use crate::frontends::http::admin::TopReport;
use crate::frontends::http::words::{grouped, rate};
use crate::service::observe::activity::Rates;

use super::Visit;
use super::parts::{figure, memory, offenders, overrides, trouble};

/// The most offenders in each list. The page of a limit shows more.
const OFFENDERS_MAX: usize = 6;

/// The chart spans a multiple of this many seconds. So it grows in steps after a node starts.
const STEP_SECONDS: usize = 30;

pub(super) fn page(visit: &Visit<'_>, top: &TopReport) -> Markup {
    html! {
        h1 { "Overview" }
        (trouble(top))
        section .card {
            dl .figures {
                (figure("good", "Allowed", &rate(top.rates.allowed), "/s"))
                (figure("bad", "Denied", &rate(top.rates.denied), "/s"))
                (figure("warn", "Undecided", &rate(top.rates.undecided), "/s"))
            }
            (chart(&top.history))
        }
        (memory(top))
        (offenders(visit, top, OFFENDERS_MAX))
        (overrides(visit, &[], &|_| true))
    }
}

/// Checks a second, as a stacked chart of the outcomes.
fn chart(history: &[Rates]) -> Markup {
    let seconds = history.len().max(1).next_multiple_of(STEP_SECONDS);
    let top = round_up(history.iter().map(|rates| rates.total()).fold(0.0, f32::max));
    let area = |height: fn(Rates) -> f32| {
        let point = |(x, rates): (usize, &Rates)| {
            format!("V{:.1}H{}", 100.0 - height(*rates) * 100.0 / top as f32, x + 1)
        };
        let from = seconds - history.len();
        format!("M{from} 100{}V100Z", (from..).zip(history).map(point).collect::<String>())
    };
    html! {
        div .chart {
            div .y { @for mark in [top, top / 2, 0] { span { (grouped(mark)) } } }
            svg viewBox={ "0 0 " (seconds) " 100" } preserveAspectRatio="none" role="img"
                aria-label={ "Checks a second in the last " (seconds) " seconds" } {
                path .grid d={ "M0 0H" (seconds) "M0 50H" (seconds) "M0 100H" (seconds) } {}
                path .warn d=(area(Rates::total)) {}
                path .bad d=(area(|rates| rates.allowed + rates.denied)) {}
                path .good d=(area(|rates| rates.allowed)) {}
            }
            div .x { span { (seconds) " s ago" } span { (seconds / 2) " s ago" } span { "now" } }
        }
    }
}

/// A round number for the top of the chart, so that its scale rarely changes.
fn round_up(most: f32) -> u64 {
    let mut round = (1..12).flat_map(|power| [1, 2, 4, 6].map(|digit| digit * 10_u64.pow(power)));
    round.find(|round| *round as f32 >= most).unwrap_or(u64::MAX)
}
