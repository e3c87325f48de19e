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
//! writes only say so, with a `Disconnected` event. The next incarnation then marks every window
//! from those writes to its own first entry, unless that is a single window.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::check::deferred_writes::{DeferredWrites, is_healthy};
use crate::check::provisional_times::{DatedTotal, ORDINARY_SKEW_MAX, before};
use crate::{Consensus, lock};

/// Returns how far cluster time is ahead of the uptime. The result is nearly constant while the
/// node's time is up to date.
fn lead_nanos(now: Now, uptime: Nanos) -> i64 {
    now.time.as_nanos().wrapping_sub(uptime.get()).cast_signed()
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
