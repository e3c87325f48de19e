//! `POST /v1/history/totals`, which lists usage totals for invoicing. A cursor is valid on every
//! node.

use std::sync::Arc;

use hyper::StatusCode;
use tollkeeper_engine::billing::totals::{
    Customer, Gap, GapCause, GapDirection, Series, SeriesId, Total, sorted,
};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{Key, KeySpace};
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_service::{Core, Service};

use crate::AdminPort;
use crate::bodies::{GapRow, HistoryQuery, LimitGap, TotalList, TotalRow};
use crate::input::{deserialize, invalid_request};

use super::billing_close::{BillingClose, WindowEndFilter};
use super::{QueryScope, bad_cursor, format_timestamp, matches_limit_name};

/// A page ends once its names and gaps exceed this size. JSON escaping may multiply the size by
/// six, and the CLI reads at most 8 MiB.
const NAME_BYTES_MAX: usize = 512 << 10;

/// What one gap counts towards `NAME_BYTES_MAX`.
const GAP_BYTES: usize = 20;

/// The position at which the next page starts.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    /// With `ended_after`, the first page's `final_through`. Otherwise 0.
    through: u32,
    /// The storage page.
    page: usize,
    /// The id of the first customer to list.
    customer: u64,
}

impl Cursor {
    fn parse(text: &str) -> Result<Self, HttpError> {
        let bits =
            hex::parse(text.as_bytes()).map(u128::from_be_bytes).ok_or_else(|| bad_cursor(text))?;
        Ok(Self {
            through: (bits >> 96) as u32,
            page: (bits >> 64) as u32 as usize,
            customer: bits as u64,
        })
    }

    fn encode(self) -> String {
        format!("{:08x}{:08x}{:016x}", self.through, self.page, self.customer)
    }
}

pub(crate) async fn totals(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let query: HistoryQuery = deserialize(&request)?;
    let mut scope = QueryScope::new(port, &request, &query)?;
    let renamed = resolve_renamed_limit(&port.service, &mut scope);
    let start = query.after.as_deref().map(Cursor::parse).transpose()?;
    require_totals(&port.service, &scope)?;

    let service = Arc::clone(&port.service);
    let answer = port.search_queue.run(move || {
        let mut list = find_totals(&service, &scope, start)?;
        list.warnings.extend(renamed.filter(|_| !is_polling(&scope)));
        Ok(respond_json(&list))
    });
    answer.await?
}

/// Returns whether the query polls with `ended_after`. Billing scripts that poll raise an alert for
/// each new warning, so they are warned only about usage that may go unbilled.
fn is_polling(scope: &QueryScope) -> bool {
    matches!(scope.end_filter, WindowEndFilter::FinalAfter(_))
}

/// Points `scope` to the new name of a renamed prepaid limit, and returns a warning if it did.
fn resolve_renamed_limit(core: &Core, scope: &mut QueryScope) -> Option<String> {
    let loaded = core.loaded();
    let old_name = scope.limit.as_deref()?;
    let name = loaded.policy.renamed_balance(&scope.api, old_name)?;
    // Another limit may have totals under the old name.
    if core.state().totals().lock_head().series.values().any(|series| scope.includes_series(series))
    {
        return None;
    }

    let warning = format!("`{old_name}` was renamed, so these are the totals of `{name}`");
    scope.limit = Some(name.to_owned());
    Some(warning)
}

/// Fails if no selected limit keeps totals, because an empty list would look like zero usage.
fn require_totals(core: &Core, scope: &QueryScope) -> Result<(), HttpError> {
    let head = core.state().totals().lock_head();
    if head.series.values().any(|series| scope.includes_series(series)) {
        return Ok(());
    }

    let api = &scope.api;
    let kept: Vec<&str> = head
        .series
        .values()
        .filter(|series| series.api == *api && series.is_listed())
        .map(|series| &*series.limit)
        .collect();
    Err(invalid_request(match &scope.limit {
        Some(name) if !kept.is_empty() => {
            format!("no limit `{}` keeps totals: choose one of {}", excerpt(name), kept.join(", "))
        }
        _ => {
            format!(
                "no limit of `{api}` keeps totals: set `keep = \"400day\"` on a `calendar` limit"
            )
        }
    }))
}

/// Returns one page of totals. May scan all customers, so call it on a blocking thread.
pub(crate) fn find_totals(
    service: &Service,
    scope: &QueryScope,
    start: Option<Cursor>,
) -> Result<TotalList, HttpError> {
    let close = BillingClose::new(service, scope, start.map(|start| start.through));
    let mut cursor = start.unwrap_or_default();
    if cursor.through > close.final_through {
        let message =
            "this node lags behind the node that served the first page: retry the request";
        return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "NOT_READY", message));
    }

    let mut next_ended_after = None;
    if let WindowEndFilter::FinalAfter(second) = scope.end_filter {
        cursor.through = start.map_or(close.final_through, |start| start.through);
        next_ended_after = Some(format_timestamp(cursor.through.max(second)));
    }

    let (totals, next) = page_of_rows(service, scope, &close, cursor);
    let mut warnings = Vec::from_iter(service.snapshots().storage_warning().map(str::to_owned));
    if let Some(ended_at) = close.ended_at() {
        let message = ended_limits_message(&close, scope, ended_at);
        let is_empty = start.is_none() && totals.is_empty();
        let is_later = close.last_seconds.values().all(|span| ended_at <= span.opens_at);
        let may_be_unbilled = may_have_continued(service, scope, &close);
        if may_be_unbilled
            && is_empty
            && is_later
            && matches!(scope.end_filter, WindowEndFilter::InMonth(_))
        {
            return Err(invalid_request(message));
        }
        if may_be_unbilled || !is_polling(scope) {
            warnings.push(message);
        }
    }

    let away = close
        .finality
        .head
        .disconnected_since
        .iter()
        .filter(|(_, since)| close.last_seconds.values().any(|span| **since < span.ends_at));
    let gaps = close.gaps.into_iter().filter(|_| start.is_none());
    Ok(TotalList {
        totals,
        gaps: gaps.map(|(limit, gap)| LimitGap { limit, gap: gap_row(gap) }).collect(),
        away: away.map(|(node, since)| (*node, format_timestamp(*since))).collect(),
        final_at: close.final_at.map(format_timestamp),
        next_ended_after,
        expired_before: close.expired_before.map(format_timestamp),
        warnings,
        attributes: scope.attributes.clone(),
        next: next.map(Cursor::encode),
    })
}

/// Returns whether the usage of the selected limits, which have all stopped keeping totals, may
/// have continued into the period. That is so if a limit only lost its `keep`, or another limit of
/// the API replaced it.
fn may_have_continued(core: &Core, scope: &QueryScope, close: &BillingClose) -> bool {
    let loaded = core.loaded();
    let is_in_policy = |series: &Series| {
        let mut limits = loaded.policy.api_limits();
        limits.any(|(api, limit)| api.api() == scope.api && matches_limit_name(series, &limit.name))
    };
    let period_start = close.last_seconds.values().map(|span| span.opens_at).min();

    // A replacement may itself have been replaced, so visit the series in order of their ends.
    let mut all: Vec<&Series> =
        close.finality.head.series.values().filter(|series| series.api == scope.api).collect();
    all.cold_sort_by_key(|series| series.ended_at.unwrap_or(u32::MAX));
    let queried = all.iter().filter(|series| scope.includes_series(series));
    let mut ends: Vec<u32> = queried.filter_map(|series| series.ended_at).collect();

    for series in all {
        if scope.includes_series(series) {
            if is_in_policy(series) {
                return true;
            }
        } else if ends.iter().any(|end| started_at(series, *end)) {
            match series.ended_at {
                Some(end) if Some(end) <= period_start && !is_in_policy(series) => ends.push(end),
                _ => return true,
            }
        }
    }
    false
}

/// Returns whether `series` began at `second` and may have taken over earlier usage. A series does
/// not store its start, but in that case it has a gap that ends there.
fn started_at(series: &Series, second: u32) -> bool {
    let mut gaps = series.gaps_without_total();
    gaps.any(|gap| {
        matches!(gap.cause, GapCause::NotKept | GapCause::Unknown) && gap.span.to == second
    })
}

/// Returns the warning for a query whose limits no longer keep totals.
fn ended_limits_message(close: &BillingClose, scope: &QueryScope, ended_at: u32) -> String {
    let of_api = close.finality.head.series.values().filter(|series| series.api == scope.api);
    let running = of_api.filter(|series| series.is_listed() && series.ended_at.is_none());
    let mut names: Vec<&str> = running.map(|series| &*series.limit).collect();
    names.sort_unstable();
    let help = if names.is_empty() {
        String::new()
    } else {
        format!("; limits that currently keep totals: {}", names.join(", "))
    };
    format!(
        "`{}` has kept no totals since {}, when it was renamed, removed or lost its `keep`{help}",
        scope.limit.as_ref().unwrap_or(&scope.api),
        format_timestamp(ended_at),
    )
}

/// Returns the rows from `start` on, and the next cursor. One customer's rows for a limit are never
/// split across pages.
fn page_of_rows(
    core: &Core,
    scope: &QueryScope,
    close: &BillingClose,
    start: Cursor,
) -> (Vec<TotalRow>, Option<Cursor>) {
    let ids = KeySpace::derive(core.state().seed(), [&b"total"[..]]);
    let is_selected = |key: Key, customer: &Customer| {
        close.last_seconds.contains_key(&customer.series) && scope.includes_customer(key, customer)
    };
    let has_customers = |id: &SeriesId| close.finality.head.series[id].bytes > 0;
    let limits = close.last_seconds.keys().copied().filter(has_customers);
    let pages = scope.pages(&core.loaded(), limits);

    let mut found = Vec::new();
    let mut bytes = 0;
    for &number in pages.range(start.page..) {
        let Some(page) = core.state().totals().page(number) else { continue };
        let with_id = |(key, customer)| (customer_id(&ids, key, customer), key, customer);
        let mut selected: Vec<_> = sorted(&page, is_selected).into_iter().map(with_id).collect();
        selected.cold_sort_by_key(|(id, ..)| *id);

        for (id, key, customer) in selected {
            if (number, id) < (start.page, start.customer) {
                continue;
            }
            let is_full = found.len() >= scope.rows_max as usize || bytes > NAME_BYTES_MAX;
            if is_full {
                return (found, Some(Cursor { page: number, customer: id, ..start }));
            }
            for row in rows(id, key, customer, close, scope) {
                bytes += customer.name.len() + row.gaps.len() * GAP_BYTES;
                found.push(row);
            }
        }
    }
    (found, None)
}

/// Returns the stable prefix of a customer's row ids. It is a hash, because keys are secret. A
/// customer who returns after an erasure gets a new one.
fn customer_id(ids: &KeySpace, key: Key, customer: &Customer) -> u64 {
    let key = key.to_words().map(u64::to_le_bytes);
    match customer.generation {
        0 => ids.key_of_one(key.as_flattened()).short(),
        generation => ids.key([key.as_flattened(), &generation.to_le_bytes()]).short(),
    }
}

fn rows(
    id: u64,
    key: Key,
    customer: &Customer,
    close: &BillingClose,
    scope: &QueryScope,
) -> impl Iterator<Item = TotalRow> {
    let head = &close.finality.head;
    let series = &head.series[&customer.series];
    let name = scope.visible_key(&customer.name);
    let selected = customer.totals.iter().filter(|Total { window, .. }| {
        let overlaps_span = window.ends_at > scope.from && window.opens_at < scope.to;
        let last_second = window.ends_at.saturating_sub(1);
        overlaps_span
            && close.last_seconds[&customer.series].contains(last_second)
            && series.retains(*window, head.last_applied_second)
    });

    selected.map(move |&Total { window, units }| {
        let gaps = customer.gaps(window, series);
        TotalRow {
            id: format!("{id:016x}{:08x}{:08x}", window.opens_at, window.ends_at),
            limit: series.limit.clone(),
            key: name.clone(),
            hash: format!("{:016x}", customer.series.subject_hash(key)),
            from: format_timestamp(window.opens_at),
            to: format_timestamp(window.ends_at),
            meter: series.meter_of(window).to_owned(),
            units,
            is_final: close.finality.is_final(series, key, window),
            is_complete: gaps.is_empty(),
            carried: customer.carried(window),
            // A refund does not say which units it cancels, so the estimate may exceed the total.
            estimated: customer.estimated(window).min(units.max(0)),
            direction: GapDirection::from_gaps(&gaps).map(|direction| direction.name().to_owned()),
            gaps: gaps.into_iter().map(gap_row).collect(),
        }
    })
}

pub(crate) fn gap_row(Gap { cause, span }: Gap) -> GapRow {
    GapRow {
        from: format_timestamp(span.from),
        to: format_timestamp(span.to.saturating_add(1)),
        cause: cause.name().to_owned(),
        direction: cause.direction().name().to_owned(),
    }
}
