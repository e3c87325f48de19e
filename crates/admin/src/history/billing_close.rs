//! Selects the totals of a billing period, so that successive exports contain each total exactly
//! once, and only when it is final.
//!
//! Customers have different billing days, so totals are selected by the last second of their
//! window. A total is final once its limit's `final_after` has passed and its reservations have
//! ended. The listed rows cannot show that other rows are missing or still to come, so this module
//! also computes finality and gaps for the period as a whole.
//!
//! All times are Unix seconds.

use std::collections::BTreeMap;

use tollkeeper_engine::billing::finality::Finality;
use tollkeeper_engine::billing::finality::ReservedTotal;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, Series, SeriesId, Span, Window, from_epoch_secs,
};
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{Limit, Month};
use tollkeeper_service::{Core, Service};

use crate::bodies::HistoryQuery;
use crate::input::invalid_request;

use super::{QueryScope, parse_time_field};

/// A selection of totals by the end of their window.
#[derive(Clone, Copy)]
pub(crate) enum WindowEndFilter {
    Any,
    /// Windows whose last day is in this month.
    InMonth(Month),
    /// Windows that ended after this time, up to the time through which all totals are final.
    FinalAfter(u32),
}

impl WindowEndFilter {
    pub(super) fn from_query(query: &HistoryQuery) -> Result<Self, HttpError> {
        match (&query.month, &query.ended_after) {
            (None, None) => Ok(Self::Any),
            (None, Some(time)) => parse_time_field("ended_after", time).map(Self::FinalAfter),
            (Some(month), None) => Month::parse(month).map(Self::InMonth).ok_or_else(|| {
                invalid_request(format!(
                    "`month` must be a month such as 2026-11, but is `{}`",
                    excerpt(month)
                ))
            }),
            (Some(_), Some(_)) => {
                Err(invalid_request("give either `month` or `ended_after`".to_owned()))
            }
        }
    }
}

/// The finality and completeness of the period that a query selects.
pub(super) struct BillingClose {
    pub(super) finality: Finality,
    /// For each selected series, the range that must contain a window's last second.
    pub(super) last_seconds: BTreeMap<SeriesId, Window>,
    /// Every selected total whose window ends by this time is final.
    pub(super) final_through: u32,
    /// When the requested month is expected to become final. `None` if it is final, or no month was
    /// requested.
    pub(super) final_at: Option<u32>,
    /// Gaps that may affect customers without a row, with the limit's name.
    pub(super) gaps: Vec<(String, Gap)>,
    /// The start of retention, if a poll reaches further back.
    pub(super) expired_before: Option<u32>,
}

/// A total that open reservations keep from becoming final.
struct PendingTotal {
    series: SeriesId,
    last_second: u32,
    /// When the last of the reservations ends.
    until: u32,
}

/// The windows that a query selects in one series.
struct SeriesSelection<'a> {
    series: &'a Series,
    last_seconds: Window,
    /// The earliest start and the earliest end that a selected window can have.
    first: Window,
    /// The end of the latest selected window.
    last_end: u32,
}

impl BillingClose {
    /// `first_through` is the first page's `final_through`, so that all pages cover the same
    /// period.
    pub(super) fn new(service: &Service, scope: &QueryScope, first_through: Option<u32>) -> Self {
        let finality = service.finality();
        let now = finality.head.last_applied_second;
        let pending = pending_totals(service, &finality, scope);
        let final_through = final_through(&finality, scope, &pending);

        let loaded = service.loaded();
        let mut last_seconds = BTreeMap::new();
        let mut final_at = None;
        let mut expired_before = None;
        let mut gaps = Vec::new();
        for (id, series) in
            finality.head.series.iter().filter(|(_, series)| scope.includes_series(series))
        {
            let mut limits = loaded.policy.api_limits().map(|(_, limit)| limit);
            let limit = limits.find(|limit| limit.series() == *id);
            let last_seconds_span =
                last_second_range(scope.end_filter, limit, first_through.unwrap_or(final_through));
            last_seconds.insert(*id, last_seconds_span);

            let selection = SeriesSelection::new(series, limit, last_seconds_span);
            for gap in selection.gaps(scope).chain(selection.retention_gap(scope.end_filter, now)) {
                gaps.push((series.limit.clone(), gap));
            }
            match scope.end_filter {
                WindowEndFilter::InMonth(_) => {
                    final_at = final_at.max(selection.final_at(*id, &pending, now))
                }
                WindowEndFilter::FinalAfter(_) => {
                    expired_before = expired_before.max(selection.expired_before(now))
                }
                WindowEndFilter::Any => {}
            }
        }
        Self { finality, last_seconds, final_through, final_at, gaps, expired_before }
    }

    /// Returns when the last selected limit stopped keeping totals, if all of them stopped before
    /// the end of the period.
    pub(super) fn ended_at(&self) -> Option<u32> {
        let mut last = 0;
        for id in self.last_seconds.keys() {
            last = last.max(self.finality.head.series.get(id)?.ended_at?);
        }
        self.last_seconds.values().any(|span| last < span.ends_at).then_some(last)
    }
}

impl<'a> SeriesSelection<'a> {
    fn new(series: &'a Series, limit: Option<&Limit>, last_seconds: Window) -> Self {
        let Window { opens_at: from, ends_at: to } = last_seconds;
        let window_at = |second| limit?.capacity.common_window(from_epoch_secs(second));
        let first = match window_at(from) {
            Some(first) => Window { opens_at: first.opens_at, ends_at: first.ends_at },
            None => Window { opens_at: from.saturating_sub(longest_window(series)), ends_at: from },
        };
        let last_end = window_at(to).map_or(to, |next| next.opens_at);
        Self { series, last_seconds, first, last_end }
    }

    fn gaps(&self, scope: &QueryScope) -> impl Iterator<Item = Gap> {
        let opens_at = self.first.opens_at.max(scope.from);
        let ends_at = self.last_end.min(scope.to);
        let covered = Window { opens_at, ends_at };
        self.series
            .gaps_without_total()
            .filter(move |gap| opens_at < ends_at && gap.intersect(covered).is_some())
    }

    /// Returns the start of retention, if a selected window has expired.
    fn expired_before(&self, now: u32) -> Option<u32> {
        let retained_from = self.series.retained_from(now);
        (self.first.ends_at < retained_from && self.first.ends_at <= self.last_end)
            .then_some(retained_from)
    }

    /// Returns a gap for the part of the period whose totals have expired.
    fn retention_gap(&self, filter: WindowEndFilter, now: u32) -> Option<Gap> {
        let requested = self.last_seconds;
        let retained_from = self.expired_before(now)?;
        let span = match filter {
            WindowEndFilter::InMonth(_) => {
                Span { from: requested.opens_at, to: retained_from }.clamp_to(requested)
            }
            // These totals expired while the poll waited for a slower limit to become final.
            WindowEndFilter::FinalAfter(_) if requested.ends_at < retained_from => {
                Span::from_window(requested)
            }
            _ => return None,
        };
        Some(Gap { cause: GapCause::NotKept, span })
    }

    /// Returns when the last selected total becomes final, or `None` if all are final.
    fn final_at(&self, id: SeriesId, pending: &[PendingTotal], now: u32) -> Option<u32> {
        let is_open =
            self.last_end > self.series.closed_through(now) && !has_ended(self.series, now);
        let closes_at = is_open.then(|| self.last_end.saturating_add(self.series.final_after()));
        let customer_totals = pending
            .iter()
            .filter(|total| total.series == id && self.last_seconds.contains(total.last_second));
        customer_totals.map(|total| total.until).chain(closes_at).max()
    }
}

/// Returns the latest window end up to which all selected totals are final.
fn final_through(finality: &Finality, scope: &QueryScope, pending: &[PendingTotal]) -> u32 {
    let now = finality.head.last_applied_second;
    let running = finality
        .head
        .series
        .values()
        .filter(|series| scope.includes_series(series) && !has_ended(series, now));
    let closed = running.map(|series| series.closed_through(now));
    closed.chain(pending.iter().map(|total| total.last_second)).min().unwrap_or(now)
}

/// Returns whether the series has stopped and all of its windows have closed. Such a series gets no
/// new totals, and must not hold back the others forever.
fn has_ended(series: &Series, now: u32) -> bool {
    let last_end = series.ended_at.map(|ended_at| ended_at.saturating_add(longest_window(series)));
    last_end.is_some_and(|last_end| last_end < series.closed_through(now))
}

fn last_second_range(filter: WindowEndFilter, limit: Option<&Limit>, final_through: u32) -> Window {
    match filter {
        WindowEndFilter::Any => Window { opens_at: 0, ends_at: u32::MAX },
        WindowEndFilter::FinalAfter(second) => {
            Window { opens_at: second, ends_at: final_through.max(second) }
        }
        WindowEndFilter::InMonth(month) => {
            let in_zone = limit.and_then(|limit| limit.capacity.month_in_zone(month));
            in_zone.or_else(|| month.in_any_zone()).unwrap_or(Window { opens_at: 0, ends_at: 0 })
        }
    }
}

/// Returns an upper bound on the length of the series' windows. The limit may have left the policy,
/// so the bound is derived from its name.
fn longest_window(series: &Series) -> u32 {
    let days = match series.limit.rsplit('.').next() {
        Some("day") => 2,
        Some("week") => 8,
        Some("month") => 32,
        _ => 367,
    };
    days * 86_400
}

fn pending_totals(core: &Core, finality: &Finality, scope: &QueryScope) -> Vec<PendingTotal> {
    let totals = core.state().totals();
    // A limit in a chain that has not been charged yet lacks the customer's name, so the chain's
    // other limits decide whether the customer is selected.
    let mut selected_by_hash: BTreeMap<u64, bool> = BTreeMap::new();
    for (ReservedTotal { key, .. }, _) in finality.reserved() {
        totals.with_customer(key, |customer| {
            let hash = customer.series.subject_hash(key);
            *selected_by_hash.entry(hash).or_default() |= scope.includes_customer(key, customer);
        });
    }

    let mut pending = Vec::new();
    for (ReservedTotal { key, window, series }, until) in finality.reserved() {
        if let Some(series) = totals.with_customer(key, |customer| customer.series).or(series)
            && finality.head.series.get(&series).is_some_and(|series| scope.includes_series(series))
            && selected_by_hash.get(&series.subject_hash(key)) != Some(&false)
        {
            pending.push(PendingTotal {
                series,
                last_second: window.ends_at.saturating_sub(1),
                until,
            });
        }
    }
    pending
}
