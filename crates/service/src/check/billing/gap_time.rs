//! Chooses the clock that dates a gap, so that the gap contains its request.

use tollkeeper_engine::time::{Now, UtcTime};

use crate::Consensus;

/// Returns the best estimate of the calendar time. Until the node has caught up, its time `now` is
/// that of an old entry, so the system clock is used if that is ahead.
#[inline]
pub(in crate::check) fn estimate_calendar(log: &dyn Consensus, now: Now) -> UtcTime {
    if log.has_caught_up() { now.calendar() } else { now.calendar().max(log.system_clock()) }
}
