//! Chooses the totals of a bill, so that successive exports have each of them once, and only when
//! it is final.

use std::collections::BTreeMap;

use tollkeeper_engine::billing::finality::Finality;
use tollkeeper_engine::billing::finality::ReservedTotal;
use tollkeeper_engine::billing::totals::{Cause, Gap, Series, SeriesId, Span, Window, time_of};
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{Limit, Month};
use tollkeeper_service::{Core, Service};

use crate::bodies::HistoryQuery;
use crate::input::wrong;

use super::{Scope, read_time};

/// Which totals a query is about, by the ends of their windows.
#[derive(Clone, Copy)]
pub(crate) enum Ends {
    Any,
    /// Those whose last second is in this month.
    In(Month),
    /// Those that are final, and ended after this second.
    After(u32),
}

impl Ends {
    pub(super) fn read(query: &HistoryQuery) -> Result<Self, HttpError> {
        match (&query.month, &query.ended_after) {
            (None, None) => Ok(Self::Any),
            (None, Some(time)) => read_time("ended_after", time).map(Self::After),
            (Some(month), None) => Month::parse(month).map(Self::In).ok_or_else(|| {
                wrong(format!(
                    "`month` must be a month such as 2026-11, but is `{}`",
                    excerpt(month)
                ))
            }),
            (Some(_), Some(_)) => Err(wrong("give either `month` or `ended_after`".to_owned())),
        }
    }
}

/// The totals that a query is about, at one instant.
pub(super) struct Close {
    pub(super) finality: Finality,
    /// For each limit that is asked for: when the last second of a total must be.
    pub(super) last_seconds: BTreeMap<SeriesId, Window>,
    /// All totals that ended at this second or before are final.
    pub(super) final_through: u32,
    /// If a month is not closed: when it is expected to be.
    pub(super) final_at: Option<u32>,
    /// The gaps in which customers may have got no total, each with its limit.
    pub(super) gaps: Vec<(String, Gap)>,
    /// If totals after the time of [`Ends::After`] have expired: those that ended before this
    /// second.
    pub(super) expired_before: Option<u32>,
}

/// A total that waits for reservations.
struct WaitingTotal {
    series: SeriesId,
    last_second: u32,
    until: u32,
}

/// The totals of one limit that a query is about.
struct Selection<'a> {
    series: &'a Series,
    /// When the last second of a total must be.
    last_seconds: Window,
    /// The earliest opening and the earliest end of their windows.
    first: Window,
    /// The latest end.
    last_end: u32,
}

impl Close {
    /// A later page must end where the first one has, which `first_through` says.
    pub(super) fn new(service: &Service, scope: &Scope, first_through: Option<u32>) -> Self {
        let finality = service.finality();
        let now = finality.head.reached;
        let waiting = reserved_totals(service, &finality, scope);
        let final_through = final_through(&finality, scope, &waiting);

        let loaded = service.loaded();
        let mut last_seconds = BTreeMap::new();
        let mut final_at = None;
        let mut expired_before = None;
        let mut gaps = Vec::new();
        for (id, series) in finality.head.series.iter().filter(|(_, series)| scope.has(series)) {
            let mut limits = loaded.policy.api_limits().map(|(_, limit)| limit);
            let limit = limits.find(|limit| limit.series() == *id);
            let wanted = wanted_seconds(scope.ends, limit, first_through.unwrap_or(final_through));
            last_seconds.insert(*id, wanted);

            let selection = Selection::new(series, limit, wanted);
            for gap in selection.gaps(scope).chain(selection.gap_of_expiry(scope.ends, now)) {
                gaps.push((series.limit.clone(), gap));
            }
            match scope.ends {
                Ends::In(_) => final_at = final_at.max(selection.final_at(*id, &waiting, now)),
                Ends::After(_) => {
                    expired_before = expired_before.max(selection.expired_before(now))
                }
                Ends::Any => {}
            }
        }
        Self { finality, last_seconds, final_through, final_at, gaps, expired_before }
    }

    /// Since when none of the limits keeps totals, if the query reaches beyond that.
    pub(super) fn ended_at(&self) -> Option<u32> {
        let mut last = 0;
        for id in self.last_seconds.keys() {
            last = last.max(self.finality.head.series.get(id)?.ended_at?);
        }
        self.last_seconds.values().any(|wanted| last < wanted.ends_at).then_some(last)
    }
}

impl<'a> Selection<'a> {
    fn new(series: &'a Series, limit: Option<&Limit>, last_seconds: Window) -> Self {
        let Window { opens_at: from, ends_at: to } = last_seconds;
        let window_at = |second| limit?.capacity.window_for_all(time_of(second));
        let first = match window_at(from) {
            Some(first) => Window { opens_at: first.opens_at, ends_at: first.ends_at },
            None => Window { opens_at: from.saturating_sub(longest_window(series)), ends_at: from },
        };
        let last_end = window_at(to).map_or(to, |next| next.opens_at);
        Self { series, last_seconds, first, last_end }
    }

    /// The gaps in which customers may have got none of these totals.
    fn gaps(&self, scope: &Scope) -> impl Iterator<Item = Gap> {
        let opens_at = self.first.opens_at.max(scope.from);
        let ends_at = self.last_end.min(scope.to);
        let covered = Window { opens_at, ends_at };
        self.series
            .gaps_of_absent()
            .filter(move |gap| opens_at < ends_at && gap.within(covered).is_some())
    }

    /// If some are older than `keep`: the earliest end that is still kept.
    fn expired_before(&self, now: u32) -> Option<u32> {
        let kept_from = self.series.kept_from(now);
        (self.first.ends_at < kept_from && self.first.ends_at <= self.last_end).then_some(kept_from)
    }

    /// The gap of a bill whose totals are older than `keep`.
    fn gap_of_expiry(&self, ends: Ends, now: u32) -> Option<Gap> {
        let wanted = self.last_seconds;
        let kept_from = self.expired_before(now)?;
        let span = match ends {
            Ends::In(_) => Span { from: wanted.opens_at, to: kept_from }.moved_into(wanted),
            // They expire while those of a slower limit are not final.
            Ends::After(_) if wanted.ends_at < kept_from => Span::of(wanted),
            _ => return None,
        };
        Some(Gap { cause: Cause::NotKept, span })
    }

    /// When all are expected to be final. `None`: they are.
    fn final_at(&self, id: SeriesId, waiting: &[WaitingTotal], now: u32) -> Option<u32> {
        let is_open = self.last_end > self.series.closed_through(now) && !is_over(self.series, now);
        let closes_at = is_open.then(|| self.last_end.saturating_add(self.series.final_after()));
        let own = waiting
            .iter()
            .filter(|total| total.series == id && self.last_seconds.has(total.last_second));
        own.map(|total| total.until).chain(closes_at).max()
    }
}

/// The latest end up to which all totals of a scope are final.
fn final_through(finality: &Finality, scope: &Scope, waiting: &[WaitingTotal]) -> u32 {
    let now = finality.head.reached;
    let running =
        finality.head.series.values().filter(|series| scope.has(series) && !is_over(series, now));
    let closed = running.map(|series| series.closed_through(now));
    closed.chain(waiting.iter().map(|total| total.last_second)).min().unwrap_or(now)
}

/// A limit that has lost its `keep` gets no new totals, and must not delay the others for good.
fn is_over(series: &Series, now: u32) -> bool {
    let last_end = series.ended_at.map(|ended_at| ended_at.saturating_add(longest_window(series)));
    last_end.is_some_and(|last_end| last_end < series.closed_through(now))
}

/// When the last second of a limit's total must be.
fn wanted_seconds(ends: Ends, limit: Option<&Limit>, final_through: u32) -> Window {
    match ends {
        Ends::Any => Window { opens_at: 0, ends_at: u32::MAX },
        Ends::After(second) => Window { opens_at: second, ends_at: final_through.max(second) },
        Ends::In(month) => {
            let in_zone = limit.and_then(|limit| limit.capacity.month_in_zone(month));
            in_zone.or_else(|| month.in_any_zone()).unwrap_or(Window { opens_at: 0, ends_at: 0 })
        }
    }
}

/// Longer than any window of a limit, in seconds. The policy may have lost the limit, so its name
/// must tell.
fn longest_window(series: &Series) -> u32 {
    let days = match series.limit.rsplit('.').next() {
        Some("day") => 2,
        Some("week") => 8,
        Some("month") => 32,
        _ => 367,
    };
    days * 86_400
}

/// The totals of a scope that wait for reservations.
fn reserved_totals(core: &Core, finality: &Finality, scope: &Scope) -> Vec<WaitingTotal> {
    let totals = core.state().totals();
    // A link that has not paid yet lacks the customer's name, so the other links speak for it.
    let mut is_wanted: BTreeMap<u64, bool> = BTreeMap::new();
    for (ReservedTotal { key, .. }, _) in finality.reserved() {
        totals.with_customer(key, |customer| {
            let hash = customer.series.subject_hash(key);
            *is_wanted.entry(hash).or_default() |= scope.is_about(key, customer);
        });
    }

    let mut waiting = Vec::new();
    for (ReservedTotal { key, window, series }, until) in finality.reserved() {
        if let Some(series) = totals.with_customer(key, |customer| customer.series).or(series)
            && finality.head.series.get(&series).is_some_and(|series| scope.has(series))
            && is_wanted.get(&series.subject_hash(key)) != Some(&false)
        {
            waiting.push(WaitingTotal {
                series,
                last_second: window.ends_at.saturating_sub(1),
                until,
            });
        }
    }
    waiting
}
