//! Charts of usage totals and past denials.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maud::{Html, html};
use serde_json::{Map, Value};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{Handle, parse_time};
use tollkeeper_service::observe::denial_spans::{DenialSpan, DenierKind, HOUR};

use crate::bodies::{HistoryQuery, MissingNode, TotalRow};
use crate::history::{
    DenialKind, QueryScope, find_denial_spans, find_hourly_sums, find_totals, find_unsearched,
};
use crate::humanize::thousands;

use super::charts::{Bar, bar_chart};
use super::components::{key_text, render_message, stat_tile, time};
use super::{PageRequest, PageResult};

/// The number of bars in a chart of daily totals.
const WINDOWS_MAX: usize = 35;
const CHARTS_MAX: usize = 6;

const ROWS_MAX: usize = 12;

/// The maximum number of result pages that one denial query fetches.
const PAGES_MAX: usize = 12;

const DAY: u32 = 24 * HOUR;

/// The average length of a Gregorian month, in seconds.
const MONTH: u32 = 2_629_746;

/// The number of bars for windows longer than a day: twelve months and the current one.
const LONG_WINDOWS_MAX: usize = 13;

/// The time range and resolution of a denial chart.
#[derive(Clone, Copy)]
pub(super) struct Period {
    /// The value of the `period` parameter.
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    bars: u32,
    hours_per_bar: u32,
}

const LAST_DAY: Period = Period { name: "day", label: "Last day", bars: 24, hours_per_bar: 1 };
const TWO_WEEKS: Period =
    Period { name: "weeks", label: "Last two weeks", bars: 56, hours_per_bar: 6 };

pub(super) const PERIODS: [Period; 2] = [LAST_DAY, TWO_WEEKS];

fn time_markup(second: u32) -> Html {
    time(UtcTime::from_nanos(u64::from(second) * SECOND))
}

fn parse_unix_seconds(text: &str) -> u32 {
    parse_time(text).map_or(0, to_epoch_secs)
}

/// Returns the date of the day that starts at `second`. Rounding to the nearest UTC midnight
/// accounts for the limit's time zone.
fn format_day(second: u32) -> String {
    crate::history::format_timestamp(second.saturating_add(DAY / 2))
        .chars()
        .take("YYYY-MM-DD".len())
        .collect()
}

fn format_signed(units: i64) -> String {
    format!("{}{}", if units < 0 { "−" } else { "" }, thousands(units.unsigned_abs()))
}

fn bar_title(row: &TotalRow) -> String {
    let mut title = format!(
        "{}: {} {}",
        format_day(parse_unix_seconds(&row.from)),
        format_signed(row.units),
        row.meter
    );
    if row.estimated > 0 {
        title += &format!(", {} of them estimated", format_signed(row.estimated));
    }
    title
}

/// Labels a window with its first day, or with its month if the windows are monthly.
fn window_label(opens_at: u32, length: u32, step: u32) -> Html {
    if step == length {
        return html! { (format_day(opens_at)) };
    }
    let middle = format_day(opens_at.saturating_add(step / 2));
    html! { (middle[.."YYYY-MM".len()]) }
}

/// Renders the latest totals of one limit and key, leaving windows without a total empty. `rows`
/// must be in chronological order.
fn totals_chart(rows: &[TotalRow]) -> Html {
    let Some(last) = rows.last() else { return Html::default() };
    let opens_at = parse_unix_seconds(&last.from);
    let length = parse_unix_seconds(&last.to).saturating_sub(opens_at).max(1);
    let count = if length < 3 * DAY { WINDOWS_MAX } else { LONG_WINDOWS_MAX };
    // Months differ in length, so bars are spaced by the average month.
    let is_month = (27..33).contains(&(length / DAY));
    let step = if is_month { MONTH } else { length };

    let mut chart_bars: Vec<Bar> =
        (0..count).map(|_| Bar { title: String::new(), segments: Vec::new() }).collect();
    let mut sum = 0_i64;
    let mut estimated = 0_i64;
    let mut gaps = Vec::new();
    for row in rows {
        let seconds_ago = opens_at.saturating_sub(parse_unix_seconds(&row.from));
        let ago = (seconds_ago.saturating_add(step / 2) / step) as usize;
        let Some(bar) = count.checked_sub(ago + 1).map(|index| &mut chart_bars[index]) else {
            continue;
        };
        sum = sum.saturating_add(row.units);
        estimated = estimated.saturating_add(row.estimated);
        gaps.extend(&row.gaps);

        let class = if row.is_complete { "good" } else { "warn" };
        bar.title = bar_title(row);
        bar.segments.push((class, row.units.max(0).unsigned_abs()));
    }

    let first = opens_at.saturating_sub(step.saturating_mul(count as u32 - 1));
    let axis_labels = [first, opens_at].map(|second| window_label(second, length, step));
    html! {
        section .card id={ "totals/" (last.limit) "/" (last.hash) } {
            div .heading {
                h3 {
                    "Usage of " span .name { (last.limit) }
                    @if last.key.len() > 1 { " " span .tag { (key_text(&last.key)) } }
                }
                span .muted { (format_signed(sum)) " " (last.meter) }
            }
            (bar_chart(&format!("Totals for {}", last.limit), &chart_bars, axis_labels))
            @if estimated > 0 {
                p .muted {
                    "Estimated: " (format_signed(estimated)) ", from unsettled reservations."
                }
            }
            p .muted hidden[gaps.is_empty()] {
                "Yellow totals have gaps: periods in which recorded usage may differ from what \
                 was served."
            }
            table hidden[gaps.is_empty()] {
                thead { tr { th .wide { "Cause" } th .bound { "From" } th .bound { "To" } } }
                tbody {
                    @for gap in gaps.iter().rev().take(ROWS_MAX) {
                        tr {
                            td .wide { span .name { (gap.cause) } }
                            td { (time_markup(parse_unix_seconds(&gap.from))) } td { (time_markup(parse_unix_seconds(&gap.to))) }
                        }
                    }
                }
            }
            p .muted hidden[gaps.len() <= ROWS_MAX] {
                code { "tollkeeper history totals" } " lists earlier gaps."
            }
        }
    }
}

#[derive(Default)]
struct SpanResults {
    denial_spans: Vec<DenialSpan>,
    has_more: bool,
    missing: Vec<MissingNode>,
    /// Before this time, at least one node's history is incomplete.
    since: u32,
    dropped: u64,
}

impl SpanResults {
    async fn query(
        request: &PageRequest<'_>,
        scope: &QueryScope,
        kind: DenialKind,
    ) -> Result<Self, HttpError> {
        let mut found = Self { has_more: true, ..Self::default() };
        let mut start = None;
        for _ in 0..PAGES_MAX {
            let (page, missing) =
                find_denial_spans(request.port.service.cluster_query(), scope, kind, start).await?;
            found.denial_spans.extend(page.denial_spans);
            found.missing = missing;
            found.since = page.since;
            found.dropped = page.dropped;
            found.has_more = page.next.is_some();
            start = page.next;
            if !found.has_more {
                break;
            }
        }
        Ok(found)
    }

    /// Formats the number of distinct customers that `limit` denied.
    fn customer_count_text(&self, limit: &str) -> String {
        let spans = self.denial_spans.iter().filter(|span| span.id.by == limit);
        let count = spans.map(|span| span.id.subject).collect::<BTreeSet<_>>().len();
        format!("{}{}", if self.has_more { "over " } else { "" }, thousands(count as u64))
    }
}

fn missing_nodes_warning(nodes: &[MissingNode]) -> Html {
    html! {
        @for MissingNode { node, why } in nodes {
            p .notice.warn {
                "Denials from node " (node) " are missing because " (render_message(why)) "."
            }
        }
    }
}

#[derive(Clone, Copy, Default)]
struct DenialCounts {
    enforced: u64,
    shadow: u64,
}

impl DenialCounts {
    fn add(&mut self, denier: DenierKind, count: u64) {
        let sum = if denier == DenierKind::Shadow { &mut self.shadow } else { &mut self.enforced };
        *sum = sum.saturating_add(count);
    }

    fn bar(self) -> Bar {
        let Self { enforced, shadow } = self;
        Bar {
            title: format!("{} denied, {} in shadow mode", thousands(enforced), thousands(shadow)),
            segments: vec![("bad", enforced), ("shadow", shadow)],
        }
    }
}

/// Renders `(hour, denier, count)` samples from the hour `first` on. Hours count from the Unix
/// epoch.
fn denials_chart(
    first: u32,
    period: Period,
    denials: impl Iterator<Item = (u32, DenierKind, u64)>,
) -> Html {
    let mut sums = vec![DenialCounts::default(); period.bars as usize];
    for (hour, denier, count) in denials {
        if let Some(hours) = hour.checked_sub(first)
            && let Some(sum) = sums.get_mut((hours / period.hours_per_bar) as usize)
        {
            sum.add(denier, count);
        }
    }

    let chart_bars: Vec<Bar> = sums.into_iter().map(DenialCounts::bar).collect();
    bar_chart("Denials", &chart_bars, [time_markup(first.saturating_mul(HOUR)), html! { "now" }])
}

fn cause(denier: DenierKind, name: &str) -> Html {
    html! {
        span .name { (name) }
        @if denier != DenierKind::Limit { " " span .tag { (denier.name()) } }
    }
}

/// Returns the first hour of a chart whose last bar contains the current time.
fn first_hour(request: &PageRequest<'_>, Period { bars, hours_per_bar, .. }: Period) -> u32 {
    let hour = to_epoch_secs(request.port.service.now().utc) / HOUR;
    let end_of_last_bar = hour - hour % hours_per_bar + hours_per_bar;
    end_of_last_bar.saturating_sub(bars * hours_per_bar)
}

/// Renders a customer's totals and recent denials. Returns an empty history if the attributes are
/// not a valid query.
pub(super) async fn customer_history(
    request: &PageRequest<'_>,
    api: &Handle,
    attributes: Map<String, Value>,
) -> Result<CustomerHistory, HttpError> {
    let query = HistoryQuery { api: api.api().to_owned(), attributes, ..HistoryQuery::default() };
    let Ok(scope) = QueryScope::new(request.port, request.http, &query) else {
        return Ok(CustomerHistory::default());
    };

    let service = Arc::clone(&request.port.service);
    let totals_scope = scope.clone();
    let totals = request
        .port
        .search_queue
        .run(move || find_totals(&service, &totals_scope, None))
        .await??
        .totals;
    let mut keys: Vec<_> = totals
        .chunk_by(|previous, next| (&previous.limit, &previous.hash) == (&next.limit, &next.hash))
        .collect();
    keys.cold_sort_by_key(|rows| (&rows[0].limit, &rows[0].hash));

    let denials = customer_denials(request, scope).await;
    let cards = html! {
        div #totals .halves hidden[keys.is_empty()] {
            @for rows in keys.iter().take(CHARTS_MAX) { (totals_chart(rows)) }
        }
        (denials.cards)
    };
    Ok(CustomerHistory { cards, has_entries: !totals.is_empty() || denials.has_entries })
}

/// Renders a customer's recent denials, and what the search could not cover.
async fn customer_denials(request: &PageRequest<'_>, scope: QueryScope) -> CustomerHistory {
    let first = first_hour(request, TWO_WEEKS);
    let scope = QueryScope { from: first * HOUR, ..scope };
    let kind = DenialKind::Enforced;
    // The query fails if no node keeps a history.
    let Ok(found) = SpanResults::query(request, &scope, kind).await else {
        return CustomerHistory::default();
    };
    let SpanResults { mut denial_spans, has_more, missing: mut nodes, since, dropped } = found;
    let unsearched =
        find_unsearched(request.port, &scope, kind, &denial_spans, since, &mut nodes).await;
    denial_spans.cold_sort_by_key(|span| core::cmp::Reverse(span.last));
    let denials = denial_spans.iter().map(|span| (span.id.hour, span.id.denier, span.count));

    let is_complete = nodes.is_empty() && unsearched.is_empty() && dropped == 0;
    let cards = html! {
        section #episodes .card hidden[denial_spans.is_empty() && is_complete] {
            div .heading {
                h3 { "Denials in the last two weeks" }
                @if since > scope.from { span .muted { "Complete since " (time_markup(since)) } }
            }
            div .stack {
                (missing_nodes_warning(&nodes))
                @for cause in unsearched.iter().take(ROWS_MAX) {
                    p .notice.warn { (render_message(&cause.describe())) "." }
                }
                @if dropped > 0 {
                    p .notice.warn {
                        "Denials of this API that were dropped for lack of capacity: "
                        (thousands(dropped)) "."
                    }
                }
            }
            @if !denial_spans.is_empty() { (denials_chart(first, TWO_WEEKS, denials)) }
            table hidden[denial_spans.is_empty()] {
                thead { tr { th .wide { "Denied by" } th { "From" } th { "To" } th { "Denials" } } }
                tbody { @for DenialSpan { id, last, count, .. } in denial_spans.iter().take(ROWS_MAX) { tr {
                    td .wide { (cause(id.denier, &id.by)) }
                    td data-label="From" { (time_markup(id.first)) }
                    td data-label="To" { (time_markup(*last)) }
                    td data-label="Denials" { (thousands(*count)) }
                } } }
            }
            p .muted hidden[!has_more && denial_spans.len().max(unsearched.len()) <= ROWS_MAX] {
                code { "tollkeeper history denials" } " lists all denials."
            }
        }
    };
    CustomerHistory { cards, has_entries: !denial_spans.is_empty() }
}

#[derive(Default)]
pub(super) struct CustomerHistory {
    pub(super) cards: Html,
    pub(super) has_entries: bool,
}

/// Renders the denials in `period`, for all APIs that the caller may see.
pub(super) async fn denial_history(request: &PageRequest<'_>, period: Period) -> PageResult {
    let first = first_hour(request, period);
    let loaded = request.port.service.loaded_arc();
    let (mut sums, nodes) =
        find_hourly_sums(request.port.service.cluster_query(), first, period.hours_per_bar).await;
    sums.retain(|sum| {
        loaded
            .policy
            .find_handle(&sum.api, None)
            .is_some_and(|api| request.http.access.allows_api(api))
    });

    let mut total = DenialCounts::default();
    let mut causes: BTreeMap<_, u64> = BTreeMap::new();
    for sum in &sums {
        total.add(sum.denier, sum.denials);
        *causes.entry((&sum.api, sum.denier, &sum.by)).or_default() += sum.denials;
    }
    let mut causes: Vec<_> = causes.into_iter().collect();
    causes.cold_sort_by_key(|(_, denials)| core::cmp::Reverse(*denials));
    causes.truncate(ROWS_MAX);

    let mut shadows: BTreeMap<&str, SpanResults> = BTreeMap::new();
    for ((api, denier, _), _) in &causes {
        if *denier == DenierKind::Shadow && !shadows.contains_key(api.as_str()) {
            let query = HistoryQuery { api: (*api).clone(), ..HistoryQuery::default() };
            let scope = QueryScope::new(request.port, request.http, &query)?;
            let found = SpanResults::query(
                request,
                &QueryScope { from: first * HOUR, ..scope },
                DenialKind::Shadow,
            )
            .await?;
            shadows.insert(api, found);
        }
    }

    let denials = sums.iter().map(|sum| (sum.hour, sum.denier, sum.denials));
    Ok(html! {
        (missing_nodes_warning(&nodes))
        section .card {
            dl .figures {
                (stat_tile("bad", "Denied", &thousands(total.enforced), "requests"))
                (stat_tile("shadow", "Would be denied", &thousands(total.shadow), "in shadow mode"))
            }
            (denials_chart(first, period, denials))
        }
        section #causes .card hidden[causes.is_empty()] {
            table {
                thead { tr { th .wide { "Denied by" } th { "Requests" } th { "Customers (shadow mode)" } } }
                tbody { @for ((api, denier, by), denials) in &causes { tr {
                    td .wide { (cause(*denier, &format!("{api}.{by}"))) }
                    td data-label="Requests" { (thousands(*denials)) }
                    td data-label="Customers" {
                        @match shadows.get(api.as_str()) {
                            Some(found) if *denier == DenierKind::Shadow => (found.customer_count_text(by)),
                            _ => "–",
                        }
                    }
                } } }
            }
        }
        p .muted {
            (render_message("`tollkeeper history denials` and `tollkeeper history shadow` list the customers."))
        }
    })
}
