//! Dates requests again once the log has confirmed the node's time.
//!
//! [`GapTime`](super::GapTime) relies on one of the node's two clocks. Both are too early if the
//! node's time is outdated and its system clock is behind. A healthy node also ignores a correct
//! system clock while it applies the last entries that it missed.
//!
//! The node therefore remembers at which uptime it served such requests. The flusher commits an
//! entry, and counts back from that entry's time. For example, a request at an uptime of 10 s and an
//! entry of 00:01:00 at an uptime of 40 s put the request at 00:00:30. If the node had dated the
//! request earlier, the totals of that time get a gap.
//!
//! An uptime means nothing to the next incarnation, so this state is never stored.

use std::collections::BTreeMap;

use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::numbering::LimitIdEpoch;
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::check::deferred_writes::DeferredWrites;
use crate::{Consensus, lock};

use super::gap_time::ORDINARY_SKEW_MAX;

/// Further requests are remembered for all customers of their limit.
const TOTALS_MAX: usize = 16_384;

/// A total that depends on the time of a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::check) struct DatedTotal {
    pub(in crate::check) epoch: LimitIdEpoch,
    pub(in crate::check) scope: GapScope,
    /// The cause of the request's gap, or `None` for units that are exact if their window is right.
    pub(in crate::check) cause: Option<GapCause>,
}

/// The requests whose times the log has yet to confirm.
#[derive(Default)]
pub(in crate::check) struct ProvisionalTimes(BTreeMap<DatedTotal, ServedPeriod>);

/// When the requests of one total were served.
struct ServedPeriod {
    first_uptime: Nanos,
    last_uptime: Nanos,
    /// The earliest start of this incarnation that the date of a request implies.
    started_at: UtcTime,
    /// The earliest end of a request's window, in Unix seconds.
    window_ends_at: u32,
}

impl ProvisionalTimes {
    pub(in crate::check) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn insert(&mut self, mut total: DatedTotal, dated_at: UtcTime, uptime: Nanos) {
        let started_at = before(dated_at, uptime);
        let window_ends_at = total.scope.total.map_or(u32::MAX, |(_, window)| window.ends_at);
        if self.0.len() >= TOTALS_MAX && !self.0.contains_key(&total) {
            total.scope = GapScope::all(total.scope.limit);
        }

        let new =
            ServedPeriod { first_uptime: uptime, last_uptime: uptime, started_at, window_ends_at };
        let known = self.0.entry(total).or_insert(new);
        known.first_uptime = known.first_uptime.min(uptime);
        known.last_uptime = known.last_uptime.max(uptime);
        known.started_at = known.started_at.min(started_at);
        known.window_ends_at = known.window_ends_at.min(window_ends_at);
    }
}

impl ServedPeriod {
    /// Emits the gaps that are missing if this incarnation started between `earliest` and `latest`.
    fn emit_missing_gaps(
        &self,
        DatedTotal { scope, cause, .. }: DatedTotal,
        [earliest, latest]: [UtcTime; 2],
        mut emit: impl FnMut(GapScope, Gap),
    ) {
        if latest - self.started_at <= ORDINARY_SKEW_MAX {
            return;
        }

        let span = Span {
            from: to_epoch_secs(earliest.after(self.first_uptime)),
            to: to_epoch_secs(latest.after(self.last_uptime)),
        };
        let is_same_window = span.to < self.window_ends_at;
        // The customer's later window is unknown.
        let all = GapScope::all(scope.limit);
        match cause {
            Some(cause) => emit(if is_same_window { scope } else { all }, Gap { cause, span }),
            None if is_same_window => {}
            None => {
                // The units are missing from the later window, and do not belong in the earlier one.
                let cause = GapCause::InDoubt;
                emit(all, Gap { cause, span });
                let from = to_epoch_secs(self.started_at.after(self.first_uptime));
                let last_second = self.window_ends_at.saturating_sub(1);
                let span = Span { from: from.min(last_second), to: last_second };
                emit(scope, Gap { cause, span });
            }
        }
    }
}

fn before(time: UtcTime, duration: Nanos) -> UtcTime {
    UtcTime::from_nanos(time.as_nanos().saturating_sub(duration.get()))
}

impl DeferredWrites<'_> {
    /// Remembers a request that was served at `uptime`, and dated no later than `dated_at`.
    #[cold]
    pub(in crate::check) fn record_provisional_time(
        self,
        total: DatedTotal,
        dated_at: UtcTime,
        uptime: Nanos,
    ) {
        if self.core.can_time_jump() {
            lock(&self.local.provisional_times).insert(total, dated_at, uptime);
            self.local.wake_flusher.notify_one();
        }
    }

    pub(in crate::check) fn has_provisional_times(self) -> bool {
        !lock(&self.local.provisional_times).is_empty()
    }

    /// Commits an entry, and queues gaps for the requests that its time shows to be dated too early.
    /// Returns whether the entry was applied.
    pub(in crate::check) async fn confirm_time(self, log: &dyn Consensus) -> bool {
        // The leader would refuse an empty batch with `ANY_POLICY`.
        let version = self.core.loaded().policy.log_version();
        let submitted_uptime = self.core.uptime();
        let reply = log.submit(&CommandBatch::default(), version, None, None);
        let Ok(Ok(applied)) = reply.await else { return false };
        // The leader assigned the entry's time between these two uptimes.
        let started_between = [self.core.uptime(), submitted_uptime]
            .map(|uptime| before(applied.outcomes.now.calendar(), uptime));

        // Take this lock first, so that a shutdown sees either the requests or their gaps.
        let mut local = self.lock();
        let ProvisionalTimes(times) = core::mem::take(&mut *lock(&self.local.provisional_times));
        for (mut total, period) in times {
            total.scope.limit = local.numbering().current_id(total.scope.limit, total.epoch);
            period.emit_missing_gaps(total, started_between, |scope, gap| {
                local.enqueue_event(TotalsEvent::Gap(scope, gap));
                self.local.notify_deferred_writes();
            });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::billing::totals::{Window, from_epoch_secs};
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
        assert_eq!(times.0.len(), TOTALS_MAX + 1);

        let (total, period) = times.0.pop_first().unwrap();
        let mut gaps = Vec::new();
        let started_between = [2000, 2002].map(from_epoch_secs);
        period.emit_missing_gaps(total, started_between, |scope, gap| gaps.push((scope, gap.span)));
        let spans = [Span { from: 2010, to: 2012 }, Span { from: 910, to: 999 }];
        assert_eq!(gaps, spans.map(|span| (GapScope::all(limit), span)));
    }
}
