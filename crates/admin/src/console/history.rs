//! The history on the console: what one customer has used and when they were denied, and the
//! denials of all in a day or two weeks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maud::{Markup, html};
use serde_json::{Map, Value};
use tollkeeper_engine::billing::totals::seconds_of;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{Handle, parse_time};
use tollkeeper_service::observe::denial_spans::{DenialSpan, Denier, HOUR};

use crate::bodies::{HistoryQuery, MissingNode, TotalRow};
use crate::history::{DenialKind, Scope, find_denial_spans, find_sums, find_totals};
use crate::words::grouped;

use super::charts::{Bar, bars};
use super::parts::{figure, key_text, prose, time};
use super::{Page, Visit};

/// The most windows in a chart of totals, and the most such charts.
const WINDOWS_MAX: usize = 35;
const CHARTS_MAX: usize = 6;

/// The most rows of a table.
const ROWS_MAX: usize = 12;

/// The most pages of denial spans that one part of the console reads.
const PAGES_MAX: usize = 12;

const DAY: u32 = 24 * HOUR;

/// The length of the average month, in seconds.
const MONTH: u32 = 2_629_746;

/// The bars of a chart whose windows are longer than days: a year of months, and the current one.
const LONG_WINDOWS_MAX: usize = 13;

/// How far a chart of denials looks back.
#[derive(Clone, Copy)]
pub(super) struct Period {
    /// Its name in the query.
    pub(super) name: &'static str,
    /// Its name for people.
    pub(super) words: &'static str,
    bars: u32,
    hours_per_bar: u32,
}

const LAST_DAY: Period = Period { name: "day", words: "Last day", bars: 24, hours_per_bar: 1 };
const TWO_WEEKS: Period = Period { name: "weeks", words: "Two weeks", bars: 56, hours_per_bar: 6 };

pub(super) const PERIODS: [Period; 2] = [LAST_DAY, TWO_WEEKS];

fn at(second: u32) -> Markup {
    time(UtcTime::from_nanos(u64::from(second) * SECOND))
}

fn second_of(text: &str) -> u32 {
    parse_time(text).map_or(0, seconds_of)
}

/// The day in the middle of a window of a day, or the first day of a longer one, in any zone.
fn day_of(second: u32) -> String {
    crate::history::time_text(second.saturating_add(DAY / 2))
        .chars()
        .take("YYYY-MM-DD".len())
        .collect()
}

fn signed(units: i64) -> String {
    format!("{}{}", if units < 0 { "−" } else { "" }, grouped(units.unsigned_abs()))
}

fn bar_title(row: &TotalRow) -> String {
    let mut title =
        format!("{}: {} {}", day_of(second_of(&row.from)), signed(row.units), row.meter);
    if row.estimated > 0 {
        title += &format!(", {} of them estimated", signed(row.estimated));
    }
    title
}

/// The mark under the bar of a window: its day, or its month if bars are an average `step` apart.
fn window_mark(opens_at: u32, length: u32, step: u32) -> Markup {
    if step == length {
        return html! { (day_of(opens_at)) };
    }
    let middle = day_of(opens_at.saturating_add(step / 2));
    html! { (middle[.."YYYY-MM".len()]) }
}

/// The last totals of one key as a chart. Windows without a total stay empty.
fn totals_chart(rows: &[TotalRow]) -> Markup {
    let Some(last) = rows.last() else { return Markup::default() };
    let opens_at = second_of(&last.from);
    let length = second_of(&last.to).saturating_sub(opens_at).max(1);
    let count = if length < 3 * DAY { WINDOWS_MAX } else { LONG_WINDOWS_MAX };
    // Months differ in length, so windows are counted back by the average one.
    let is_month = (27..33).contains(&(length / DAY));
    let step = if is_month { MONTH } else { length };

    let mut shown: Vec<Bar> =
        (0..count).map(|_| Bar { title: String::new(), parts: Vec::new() }).collect();
    let mut sum = 0_i64;
    let mut estimated = 0_i64;
    let mut gaps = Vec::new();
    for row in rows {
        let seconds_ago = opens_at.saturating_sub(second_of(&row.from));
        let ago = (seconds_ago.saturating_add(step / 2) / step) as usize;
        let Some(bar) = count.checked_sub(ago + 1).map(|index| &mut shown[index]) else { continue };
        sum = sum.saturating_add(row.units);
        estimated = estimated.saturating_add(row.estimated);
        gaps.extend(&row.gaps);

        let class = if row.is_complete { "good" } else { "warn" };
        bar.title = bar_title(row);
        bar.parts.push((class, row.units.max(0).unsigned_abs()));
    }

    let first = opens_at.saturating_sub(step.saturating_mul(count as u32 - 1));
    let marks = [first, opens_at].map(|second| window_mark(second, length, step));
    html! {
        section .card id={ "totals/" (last.limit) "/" (last.hash) } {
            div .heading {
                h3 {
                    "Used of " span .name { (last.limit) }
                    @if last.key.len() > 1 { " " span .tag { (key_text(&last.key)) } }
                }
                span .muted { (signed(sum)) " " (last.meter) }
            }
            (bars(&format!("Totals of {}", last.limit), &shown, marks))
            @if estimated > 0 {
                p .muted {
                    "Estimated: " (signed(estimated)) ", from reservations that nobody settled."
                }
            }
            p .muted hidden[gaps.is_empty()] {
                "Yellow totals have gaps, in which they may differ from what was served."
            }
            table hidden[gaps.is_empty()] {
                thead { tr { th .wide { "Cause" } th .bound { "From" } th .bound { "To" } } }
                tbody {
                    @for gap in gaps.iter().rev().take(ROWS_MAX) {
                        tr {
                            td .wide { span .name { (gap.cause) } }
                            td { (at(second_of(&gap.from))) } td { (at(second_of(&gap.to))) }
                        }
                    }
                }
            }
            p .muted hidden[gaps.len() <= ROWS_MAX] {
                code { "tollkeeper history totals" } " lists the earlier ones."
            }
        }
    }
}

/// The [`DenialSpan`]s of up to [`PAGES_MAX`] pages.
#[derive(Default)]
struct FoundSpans {
    denial_spans: Vec<DenialSpan>,
    has_more: bool,
    missing: Vec<MissingNode>,
}

impl FoundSpans {
    async fn read(visit: &Visit<'_>, scope: &Scope, kind: DenialKind) -> Result<Self, HttpError> {
        let mut found = Self { has_more: true, ..Self::default() };
        let mut start = None;
        for _ in 0..PAGES_MAX {
            let (page, missing) =
                find_denial_spans(visit.port.service.surveys(), scope, kind, start).await?;
            found.denial_spans.extend(page.denial_spans);
            found.missing = missing;
            found.has_more = page.next.is_some();
            start = page.next;
            if !found.has_more {
                break;
            }
        }
        Ok(found)
    }

    /// How many customers the limit with this name has denied, in words.
    fn customers_of(&self, limit: &str) -> String {
        let spans = self.denial_spans.iter().filter(|span| span.id.by == limit);
        let count = spans.map(|span| span.id.subject).collect::<BTreeSet<_>>().len();
        format!("{}{}", if self.has_more { "over " } else { "" }, grouped(count as u64))
    }
}

fn missing(nodes: &[MissingNode]) -> Markup {
    html! {
        @for MissingNode { node, why } in nodes {
            p .notice.warn {
                "The denials of node " (node) " are missing, because " (prose(why)) "."
            }
        }
    }
}

/// Sums of denials, apart by whether they were enforced.
#[derive(Clone, Copy, Default)]
struct Denials {
    enforced: u64,
    shadow: u64,
}

impl Denials {
    fn add(&mut self, denier: Denier, count: u64) {
        let sum = if denier == Denier::Shadow { &mut self.shadow } else { &mut self.enforced };
        *sum = sum.saturating_add(count);
    }

    fn bar(self) -> Bar {
        let Self { enforced, shadow } = self;
        Bar {
            title: format!("{} denied, {} in shadow mode", grouped(enforced), grouped(shadow)),
            parts: vec![("bad", enforced), ("shadow", shadow)],
        }
    }
}

/// Denials as a chart of a period that begins at the hour `first`.
fn denials_chart(
    first: u32,
    period: Period,
    denials: impl Iterator<Item = (u32, Denier, u64)>,
) -> Markup {
    let mut sums = vec![Denials::default(); period.bars as usize];
    for (hour, denier, count) in denials {
        if let Some(hours) = hour.checked_sub(first)
            && let Some(sum) = sums.get_mut((hours / period.hours_per_bar) as usize)
        {
            sum.add(denier, count);
        }
    }

    let shown: Vec<Bar> = sums.into_iter().map(Denials::bar).collect();
    bars("Denials", &shown, [at(first.saturating_mul(HOUR)), html! { "now" }])
}

fn cause(denier: Denier, name: &str) -> Markup {
    html! {
        span .name { (name) }
        @if denier != Denier::Limit { " " span .tag { (denier.name()) } }
    }
}

/// The first hour of a chart that ends now.
fn first_hour(visit: &Visit<'_>, Period { bars, hours_per_bar, .. }: Period) -> u32 {
    let hour = seconds_of(visit.port.service.now().utc) / HOUR;
    let end_of_last_bar = hour - hour % hours_per_bar + hours_per_bar;
    end_of_last_bar.saturating_sub(bars * hours_per_bar)
}

/// A customer's totals, and their denials in two weeks.
pub(super) async fn of_customer(
    visit: &Visit<'_>,
    api: &Handle,
    attributes: Map<String, Value>,
) -> Result<CustomerHistory, HttpError> {
    let query = HistoryQuery { api: api.api().to_owned(), attributes, ..HistoryQuery::default() };
    let Ok(scope) = Scope::new(visit.port, visit.request, &query) else {
        return Ok(CustomerHistory::default());
    };

    let service = Arc::clone(&visit.port.service);
    let of_totals = scope.clone();
    let totals =
        visit.port.searching.run(move || find_totals(&service, &of_totals, None)).await??.totals;
    let mut keys: Vec<_> =
        totals.chunk_by(|one, next| (&one.limit, &one.hash) == (&next.limit, &next.hash)).collect();
    keys.cold_sort_by_key(|rows| (&rows[0].limit, &rows[0].hash));

    let first = first_hour(visit, TWO_WEEKS);
    let found =
        FoundSpans::read(visit, &Scope { from: first * HOUR, ..scope }, DenialKind::Enforced).await;
    let FoundSpans { mut denial_spans, has_more, missing: nodes } = found.unwrap_or_default();
    denial_spans.cold_sort_by_key(|span| core::cmp::Reverse(span.last));
    let denials = denial_spans.iter().map(|span| (span.id.hour, span.id.denier, span.count));

    let cards = html! {
        div #totals .halves hidden[keys.is_empty()] {
            @for rows in keys.iter().take(CHARTS_MAX) { (totals_chart(rows)) }
        }
        section #episodes .card hidden[denial_spans.is_empty() && nodes.is_empty()] {
            h3 { "Denials in two weeks" }
            (missing(&nodes))
            (denials_chart(first, TWO_WEEKS, denials))
            table {
                thead { tr { th .wide { "By" } th { "From" } th { "To" } th { "Denials" } } }
                tbody { @for DenialSpan { id, last, count, .. } in denial_spans.iter().take(ROWS_MAX) { tr {
                    td .wide { (cause(id.denier, &id.by)) }
                    td data-label="From" { (at(id.first)) }
                    td data-label="To" { (at(*last)) }
                    td data-label="Denials" { (grouped(*count)) }
                } } }
            }
            p .muted hidden[!has_more && denial_spans.len() <= ROWS_MAX] {
                code { "tollkeeper history denials" } " shows all."
            }
        }
    };
    Ok(CustomerHistory { cards, has_entries: !totals.is_empty() || !denial_spans.is_empty() })
}

/// What the history has about one customer.
#[derive(Default)]
pub(super) struct CustomerHistory {
    pub(super) cards: Markup,
    pub(super) has_entries: bool,
}

/// The denials of all customers in a period.
pub(super) async fn of_all(visit: &Visit<'_>, period: Period) -> Page {
    let first = first_hour(visit, period);
    let loaded = visit.port.service.loaded_arc();
    let (mut sums, nodes) =
        find_sums(visit.port.service.surveys(), first, period.hours_per_bar).await;
    sums.retain(|sum| {
        loaded.policy.handle_of(&sum.api, None).is_some_and(|api| visit.request.access.may_use(api))
    });

    let mut total = Denials::default();
    let mut causes: BTreeMap<_, u64> = BTreeMap::new();
    for sum in &sums {
        total.add(sum.denier, sum.denials);
        *causes.entry((&sum.api, sum.denier, &sum.by)).or_default() += sum.denials;
    }
    let mut causes: Vec<_> = causes.into_iter().collect();
    causes.cold_sort_by_key(|(_, denials)| core::cmp::Reverse(*denials));
    causes.truncate(ROWS_MAX);

    let mut shadows: BTreeMap<&str, FoundSpans> = BTreeMap::new();
    for ((api, denier, _), _) in &causes {
        if *denier == Denier::Shadow && !shadows.contains_key(api.as_str()) {
            let query = HistoryQuery { api: (*api).clone(), ..HistoryQuery::default() };
            let scope = Scope::new(visit.port, visit.request, &query)?;
            let found =
                FoundSpans::read(visit, &Scope { from: first * HOUR, ..scope }, DenialKind::Shadow)
                    .await?;
            shadows.insert(api, found);
        }
    }

    let denials = sums.iter().map(|sum| (sum.hour, sum.denier, sum.denials));
    Ok(html! {
        (missing(&nodes))
        section .card {
            dl .figures {
                (figure("bad", "Denied", &grouped(total.enforced), "requests"))
                (figure("shadow", "Would be denied", &grouped(total.shadow), "in shadow mode"))
            }
            (denials_chart(first, period, denials))
        }
        section #causes .card hidden[causes.is_empty()] {
            table {
                thead { tr { th .wide { "By" } th { "Requests" } th { "Customers in shadow" } } }
                tbody { @for ((api, denier, by), denials) in &causes { tr {
                    td .wide { (cause(*denier, &format!("{api}.{by}"))) }
                    td data-label="Requests" { (grouped(*denials)) }
                    td data-label="Customers" {
                        @match shadows.get(api.as_str()) {
                            Some(found) if *denier == Denier::Shadow => (found.customers_of(by)),
                            _ => "–",
                        }
                    }
                } } }
            }
        }
        p .muted {
            (prose("`tollkeeper history denials` and `tollkeeper history shadow` list the customers."))
        }
    })
}
