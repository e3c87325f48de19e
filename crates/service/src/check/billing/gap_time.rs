//! Chooses the clock that dates a gap, so that the gap contains its request.
//!
//! A node's time follows the last entry that it has applied. That time is outdated after a restart,
//! and moves back while the node applies the entries that it missed in a partition. The system
//! clock has neither problem, but may be wrong. [`GapTime`] therefore may keep both times:
//!
//! | the system clock is ahead, and the node | the request was served at |
//! | --- | --- |
//! | has not caught up since it started | the system clock's time |
//! | is not healthy, or responded by fallback | either time |
//! | is healthy | the node's time |
//!
//! Unless both times are in the same window, each window gets a gap. If both times are wrong,
//! [`provisional_times`](super::provisional_times) adds the missing gap later.

use tollkeeper_engine::billing::totals::{GapScope, Span, to_epoch_secs};
use tollkeeper_engine::time::{Now, UtcTime};

use crate::check::deferred_writes::{DeferredWrites, is_healthy};
use crate::check::provisional_times::ORDINARY_SKEW_MAX;
use crate::{Consensus, Core};

/// The time at which a request was served, as far as this node knows.
#[derive(Clone, Copy)]
pub(in crate::check) struct GapTime {
    /// The node's own time, for which the request's windows were resolved.
    node_time: UtcTime,
    /// The latest time that may be the right one. Never before `node_time`.
    latest: UtcTime,
    /// Whether `node_time` is known to be outdated.
    is_outdated: bool,
}

impl GapTime {
    /// Dates a request that has just been decided at the node's time `now`.
    pub(in crate::check) fn new(core: &Core, now: Now) -> Self {
        let either = Self::for_fallback(core, now);
        let Some(log) = core.log().filter(|_| !either.is_outdated) else { return either };
        let node_time = either.node_time;
        let is_ahead = |time: &UtcTime| *time - node_time > ORDINARY_SKEW_MAX;

        // The node may have caught up since `now` was read, so read its clock after its health.
        let latest = Some(either.latest)
            .filter(is_ahead)
            .map(|system| if is_healthy(log) { system.min(core.now().calendar()) } else { system })
            .filter(is_ahead);
        Self { latest: latest.unwrap_or(node_time), ..either }
    }

    /// Dates a request that has just got a fallback response. Its units may be billed by the system
    /// clock, however healthy the node is.
    pub(in crate::check) fn for_fallback(core: &Core, now: Now) -> Self {
        let node_time = now.calendar();
        Self {
            node_time,
            latest: core.log().map_or(node_time, |log| log.system_clock().max(node_time)),
            is_outdated: core.log().is_some_and(|log| !log.has_caught_up()),
        }
    }

    /// Returns the latest time at which the request may have been served.
    pub(in crate::check) fn latest(self) -> UtcTime {
        self.latest
    }

    /// Returns where the request needs gaps. `scope` is its total at the node's own time.
    pub(in crate::check) fn place(self, scope: GapScope) -> impl Iterator<Item = (GapScope, Span)> {
        let (node_second, latest) = (to_epoch_secs(self.node_time), to_epoch_secs(self.latest));
        let is_same_window = scope.total.is_some_and(|(_, window)| latest < window.ends_at);
        let (own, later) = if is_same_window || latest == node_second {
            (Span { from: if self.is_outdated { latest } else { node_second }, to: latest }, None)
        } else {
            // The customer's current window is unknown, and the system clock may be wrong.
            (Span::at(node_second), Some((GapScope::all(scope.limit), Span::at(latest))))
        };
        core::iter::once((scope, own)).chain(later)
    }
}

/// Returns whether anything suggests that the node's time `now` is outdated.
pub(super) fn may_be_outdated(deferred_writes: DeferredWrites<'_>, now: Now) -> bool {
    let Some(log) = deferred_writes.core.log() else { return false };
    let (node_time, system) = (now.calendar(), log.system_clock());
    let skew = (system - node_time).max(node_time - system);
    skew > ORDINARY_SKEW_MAX || !is_healthy(log) || deferred_writes.is_time_outdated(log)
}

/// Returns the best estimate of the calendar time. Until the node has caught up, its time `now` is
/// that of an old entry, so the system clock is used if that is ahead.
///
/// The estimate may still be too early, so it can start a gap but not end one.
#[inline]
pub(in crate::check) fn estimate_calendar(log: &dyn Consensus, now: Now) -> UtcTime {
    if log.has_caught_up() { now.calendar() } else { now.calendar().max(log.system_clock()) }
}

#[cfg(test)]
mod tests;
