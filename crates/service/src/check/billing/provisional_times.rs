//! Dates requests again once the log has confirmed the node's time.
//!
//! [`GapTime`](super::GapTime) relies on one of the node's two clocks. Both are wrong if the node's
//! time is outdated and its system clock is off. A healthy node also ignores a correct system clock
//! while it applies the last entries that it missed.
//!
//! The node therefore remembers at which uptime it served such requests. The flusher commits an
//! entry, and counts back from that entry's time. For example, a request at an uptime of 10 s and an
//! entry of 00:01:00 at an uptime of 40 s put the request at 00:00:30. If the node had given the
//! request another date, the totals of that time get a gap.
//!
//! An uptime means nothing to the next incarnation. If the node's time was outdated, its stored
//! writes only say so, with a `Disconnected` event, which older releases ignore. The next
//! incarnation then marks every window from those writes to its own first entry, unless that is a
//! single window.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, Window, to_epoch_secs,
};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::local::TRUSTED_CLOCK_SKEW_MAX;
use tollkeeper_engine::numbering::LimitIdEpoch;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::check::deferred_writes::{DeferredWrites, is_healthy};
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
pub(in crate::check) struct ProvisionalTimes {
    served: BTreeMap<DatedTotal, ServedPeriod>,
    /// Whether a request may have been served while the node's time was known to be outdated.
    was_outdated: bool,
    /// Whether an earlier incarnation served such a request.
    is_inherited: bool,
}

/// When the requests of one total were served.
#[derive(Clone, Copy)]
struct ServedPeriod {
    first_uptime: Nanos,
    last_uptime: Nanos,
    /// The earliest and the latest start of this incarnation that the date of a request implies.
    started_between: [UtcTime; 2],
    /// The period that the windows of all requests have in common.
    window: Window,
}

impl ProvisionalTimes {
    pub(in crate::check) fn is_empty(&self) -> bool {
        self.served.is_empty() && !self.was_outdated
    }

    fn insert(&mut self, mut total: DatedTotal, dated_at: UtcTime, uptime: Nanos) {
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
    fn emit_missing_gaps(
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

/// Returns how far cluster time is ahead of the uptime. The result is nearly constant while the
/// node's time is up to date.
fn lead_nanos(now: Now, uptime: Nanos) -> i64 {
    now.time.as_nanos().wrapping_sub(uptime.get()).cast_signed()
}

fn before(time: UtcTime, duration: Nanos) -> UtcTime {
    UtcTime::from_nanos(time.as_nanos().saturating_sub(duration.get()))
}

impl DeferredWrites<'_> {
    /// Returns whether the node's time is known to be outdated: the node has not caught up since it
    /// started, or applying old entries has moved its time back.
    pub(in crate::check) fn is_time_outdated(self, log: &dyn Consensus) -> bool {
        let lag =
            self.local.lead_nanos_max.load(Ordering::Relaxed).saturating_sub(self.lead_nanos());
        !log.has_caught_up() || lag > ORDINARY_SKEW_MAX.get().cast_signed()
    }

    /// Samples the node's time for [`Self::is_time_outdated`]. Call this about once per second.
    pub(in crate::check) fn sample_time(self, log: &dyn Consensus) {
        self.local.lead_nanos_max.fetch_max(self.lead_nanos(), Ordering::Relaxed);
        // Drift or a restarted leader can move the time back for good. Only an entry can tell.
        if log.has_caught_up() && is_healthy(log) {
            self.record_if_outdated();
        }
    }

    fn lead_nanos(self) -> i64 {
        lead_nanos(self.core.now(), self.core.uptime())
    }

    /// Remembers if the node's time is outdated, until the flusher has confirmed that time.
    pub(in crate::check) fn record_if_outdated(self) {
        if self.core.log().is_some_and(|log| log.can_time_jump() && self.is_time_outdated(log)) {
            lock(&self.local.provisional_times).was_outdated = true;
            self.local.wake_flusher.notify_one();
        }
    }

    /// Remembers a request that was served at `uptime`, and dated no later than `dated_at`.
    #[cold]
    pub(in crate::check) fn record_provisional_time(
        self,
        total: DatedTotal,
        dated_at: UtcTime,
        uptime: Nanos,
    ) {
        if self.core.can_time_jump() {
            self.record_if_outdated();
            lock(&self.local.provisional_times).insert(total, dated_at, uptime);
            self.local.wake_flusher.notify_one();
        }
    }

    pub(in crate::check) fn has_provisional_times(self) -> bool {
        !lock(&self.local.provisional_times).is_empty()
    }

    /// Returns whether the deferred writes have dates that the next incarnation could not rely on.
    pub fn has_outdated_times(self) -> bool {
        lock(&self.local.provisional_times).was_outdated
    }

    /// Appends the event that tells the next incarnation of outdated times, if there are any.
    pub(in crate::check) fn encode_outdated_times(
        self,
        at_risk: &BTreeMap<LimitId, Span>,
        events: &mut Vec<u8>,
    ) {
        if let Some(since) = at_risk.values().map(|span| span.from).min()
            && let Some(log) = self.core.log().filter(|_| self.has_outdated_times())
        {
            TotalsEvent::Disconnected(log.node(), Some(since)).encode(events);
        }
    }

    /// Reads what [`Self::encode_outdated_times`] has added to stored events.
    pub(in crate::check) fn restore_outdated_times(self, mut events: &[u8]) {
        let mut stored = core::iter::from_fn(|| TotalsEvent::decode(&mut events));
        if stored.any(|event| matches!(event, TotalsEvent::Disconnected(..))) {
            let mut times = lock(&self.local.provisional_times);
            (times.was_outdated, times.is_inherited) = (true, true);
        }
    }

    /// Returns the gaps that are needed if the deferred writes stem from any time up to `now`.
    fn gaps_until(self, now: UtcTime) -> Vec<TotalsEvent<'static>> {
        let policy = &self.core.loaded().policy;
        let is_in_current_window = |id, second| {
            let limit = policy.api_limits().find(|(_, limit)| limit.id == id);
            let window = limit.and_then(|(_, limit)| limit.capacity.common_window(now));
            window.is_some_and(|window| window.opens_at <= second)
        };

        let (cause, to) = (GapCause::InDoubt, to_epoch_secs(now));
        let mut at_risk = self.totals_at_risk();
        at_risk.retain(|limit, span| !is_in_current_window(*limit, span.from));
        let gap = |Span { from, .. }| Gap { cause, span: Span { from: from.min(to), to } };
        let event = |(limit, span)| TotalsEvent::Gap(GapScope::all(limit), gap(span));
        at_risk.into_iter().map(event).collect()
    }

    /// Commits an entry, and queues gaps for the requests that its time shows to have a wrong date.
    /// Returns whether the entry was applied.
    pub(in crate::check) async fn confirm_time(self, log: &dyn Consensus) -> bool {
        // The leader would refuse an empty batch with `ANY_POLICY`.
        let version = self.core.loaded().policy.log_version();
        let submitted_uptime = self.core.uptime();
        let reply = log.submit(&CommandBatch::default(), version, None, None);
        let Ok(Ok(applied)) = reply.await else { return false };
        // The leader assigned the entry's time between these two uptimes.
        let uptimes = [self.core.uptime(), submitted_uptime];
        let now = applied.outcomes.now.calendar();
        let started_between = uptimes.map(|uptime| before(now, uptime));
        let lead = lead_nanos(applied.outcomes.now, uptimes[0]);
        self.local.lead_nanos_max.store(lead, Ordering::Relaxed);

        if lock(&self.local.provisional_times).is_inherited {
            self.gaps_until(now).into_iter().for_each(|gap| self.enqueue_event(gap));
        }

        // Take this lock first, so that a shutdown sees either the requests or their gaps.
        let mut local = self.lock();
        let times = core::mem::take(&mut *lock(&self.local.provisional_times));
        for (mut total, period) in times.served {
            total.scope.limit = local.numbering().current_id(total.scope.limit, total.epoch);
            period.emit_missing_gaps(total, started_between, to_epoch_secs(now), |scope, gap| {
                local.enqueue_event(TotalsEvent::Gap(scope, gap));
                self.local.notify_deferred_writes();
            });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::billing::totals::from_epoch_secs;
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
