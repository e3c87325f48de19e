//! The requests whose times the log has yet to confirm, and the gaps that a wrong time needs. No I/O.
//!
//! `billing/time_confirmation.rs` explains the method.

use std::collections::BTreeMap;

use tollkeeper_engine::billing::totals::{Gap, GapCause, GapScope, Span, Window, to_epoch_secs};
use tollkeeper_engine::local::TRUSTED_CLOCK_SKEW_MAX;
use tollkeeper_engine::numbering::LimitIdEpoch;
use tollkeeper_engine::time::{Nanos, UtcTime};

/// Clocks that differ by no more than this do not suggest that a node is applying old entries.
pub(super) const ORDINARY_SKEW_MAX: Nanos = Nanos::from_secs(1);

/// Further requests are remembered for all customers of their limit.
const TOTALS_MAX: usize = 16_384;

/// A total that depends on the time of a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DatedTotal {
    pub(super) epoch: LimitIdEpoch,
    pub(super) scope: GapScope,
    /// The cause of the request's gap, or `None` for units that are exact if their window is right.
    pub(super) cause: Option<GapCause>,
}

/// The requests whose times the log has yet to confirm.
#[derive(Default)]
pub(super) struct ProvisionalTimes {
    pub(super) served: BTreeMap<DatedTotal, ServedPeriod>,
    /// Whether a request may have been served while the node's time was known to be outdated.
    pub(super) was_outdated: bool,
    /// Whether an earlier incarnation served such a request.
    pub(super) is_inherited: bool,
}

/// When the requests of one total were served.
#[derive(Clone, Copy)]
pub(super) struct ServedPeriod {
    first_uptime: Nanos,
    last_uptime: Nanos,
    /// The earliest and the latest start of this incarnation that the date of a request implies.
    started_between: [UtcTime; 2],
    /// The period that the windows of all requests have in common.
    window: Window,
}

impl ProvisionalTimes {
    pub(super) fn is_empty(&self) -> bool {
        self.served.is_empty() && !self.was_outdated
    }

    pub(super) fn insert(&mut self, mut total: DatedTotal, dated_at: UtcTime, uptime: Nanos) {
        let started_at = before(dated_at, uptime);
        let always = Window { opens_at: 0, ends_at: u32::MAX };
        let window = total.scope.total.map_or(always, |(_, window)| window);
        if self.served.len() >= TOTALS_MAX && !self.served.contains_key(&total) {
            total.scope = GapScope::all(total.scope.limit);
        }

        let known = self.served.entry(total).or_insert(ServedPeriod {
            first_uptime: uptime,
            last_uptime: uptime,
            started_between: [started_at; 2],
            window,
        });
        let [earliest, latest] = known.started_between;
        known.first_uptime = known.first_uptime.min(uptime);
        known.last_uptime = known.last_uptime.max(uptime);
        known.started_between = [earliest.min(started_at), latest.max(started_at)];
        known.window.opens_at = known.window.opens_at.max(window.opens_at);
        known.window.ends_at = known.window.ends_at.min(window.ends_at);
    }
}

impl ServedPeriod {
    /// Emits the gaps that are missing if this incarnation started between `earliest` and `latest`.
    /// `now` is the cluster's time, in Unix seconds.
    pub(super) fn emit_missing_gaps(
        &self,
        DatedTotal { scope, cause, .. }: DatedTotal,
        [earliest, latest]: [UtcTime; 2],
        now: u32,
        mut emit: impl FnMut(GapScope, Gap),
    ) {
        let [dated_earliest, dated_latest] = self.started_between;
        if (latest - dated_earliest).max(dated_latest - earliest) <= ORDINARY_SKEW_MAX {
            return;
        }

        let span = Span {
            from: to_epoch_secs(earliest.after(self.first_uptime)),
            to: to_epoch_secs(latest.after(self.last_uptime)),
        };
        let Window { opens_at, ends_at } = self.window;
        let (is_before_window, is_after_window) = (span.from < opens_at, span.to >= ends_at);
        // The customer's other window is unknown.
        let all = GapScope::all(scope.limit);
        if let Some(cause) = cause {
            let is_same_window = !is_before_window && !is_after_window;
            return emit(if is_same_window { scope } else { all }, Gap { cause, span });
        }

        // The units are missing from the right window, and do not belong in the one that has them.
        let mut emit = |scope, span| emit(scope, Gap { cause: GapCause::InDoubt, span });
        if is_after_window {
            let from = to_epoch_secs(dated_earliest.after(self.first_uptime));
            let last_second = ends_at.saturating_sub(1);
            emit(all, span);
            emit(scope, Span { from: from.min(last_second), to: last_second });
        }
        if is_before_window {
            // The flush moves units that are dated far ahead to its own time.
            emit(all, span.union(Span::at(now)));
            if opens_at.saturating_sub(now) <= TRUSTED_CLOCK_SKEW_MAX {
                emit(scope, Span::at(opens_at));
            }
        }
    }
}

pub(super) fn before(time: UtcTime, duration: Nanos) -> UtcTime {
    UtcTime::from_nanos(time.as_nanos().saturating_sub(duration.get()))
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::billing::totals::from_epoch_secs;
    use tollkeeper_engine::charge::LimitId;
    use tollkeeper_engine::key::Key;

    use super::*;

    #[test]
    fn requests_beyond_the_maximum_leave_gaps_for_all_customers() {
        let (limit, window) = (LimitId(1), Window { opens_at: 0, ends_at: 1000 });
        let mut times = ProvisionalTimes::default();
        for customer in 0..TOTALS_MAX as u64 + 9 {
            let scope = GapScope { limit, total: Some((Key::from_words([customer, 1]), window)) };
            let total = DatedTotal { epoch: LimitIdEpoch::default(), scope, cause: None };
            times.insert(total, from_epoch_secs(910), Nanos::from_secs(10));
        }
        assert_eq!(times.served.len(), TOTALS_MAX + 1);

        let (total, period) = times.served.pop_first().unwrap();
        let mut gaps = Vec::new();
        let started_between = [2000, 2002].map(from_epoch_secs);
        period.emit_missing_gaps(total, started_between, 2020, |scope, gap| {
            gaps.push((scope, gap.span))
        });
        let spans = [Span { from: 2010, to: 2012 }, Span { from: 910, to: 999 }];
        assert_eq!(gaps, spans.map(|span| (GapScope::all(limit), span)));
    }
}
