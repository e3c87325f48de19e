//! Starts a new leader's clock, and applies the corrections that `MajorityClock` computes.
//!
//! The leader gives each entry the timestamp at which all nodes apply it. Wall time is stepped
//! forward over time that was missed, and otherwise slewed towards the majority's clocks. Followers
//! learn of a step from a fence, and of a new window offset from an [`Action::WindowOffset`] entry.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_platform::clock::{ClockReading, Timestamper};
use tollkeeper_platform::logging;

use crate::formats::entry::Action;
use crate::proposals::AppliedState;
use crate::stats::NodeStats;
use crate::timing::Timing;

/// How many peer request timeouts a cluster's first leader waits for clock reports that agree.
const FIRST_LEADER_TIMEOUTS_MAX: u32 = 10;

/// How many peer request timeouts a restarted leader waits for clock reports.
///
/// The reports determine how far to step over the downtime. Units admitted before the step would
/// leave their windows too early, so the wait is long. It rarely runs out, because the leader's
/// quorum responds unless its machines are paused.
const RESTARTED_LEADER_TIMEOUTS_MAX: u32 = 150;

/// Returns the timestamper for a new leader, or `None` while the leader should wait for clock
/// reports. `since` is when the wait began, on the raw clock.
pub(super) fn start(
    applied: &AppliedState,
    stats: &NodeStats,
    reading: ClockReading,
    first_time: Timestamp,
    since: u64,
    timing: Timing,
) -> Option<Timestamper> {
    let majority = stats.majority_clock();
    let raw = reading.raw;
    let waited = Duration::from_nanos(raw.saturating_sub(since));

    if let Some(now) = applied.now_at(raw) {
        let attempts_max = if majority.has_caught_up() { 1 } else { RESTARTED_LEADER_TIMEOUTS_MAX };
        let may_begin = majority.correction(now, raw).is_some()
            || waited >= attempts_max * timing.request_timeout();
        return may_begin.then(|| Timestamper::resume(applied.now, applied.raw));
    }

    // No entry has a timestamp yet, so this leader chooses the first one.
    let local_now = Now::new(first_time, UtcTime::from_nanos(reading.wall));
    let correction = majority.correction(local_now, raw);
    let clocks_agree = correction.is_some_and(|correction| correction.clocks_agree);
    if !clocks_agree && waited < FIRST_LEADER_TIMEOUTS_MAX * timing.request_timeout() {
        return None;
    }

    let wall = correction.map_or(reading.wall, |correction| correction.target);
    Some(Timestamper::resume(Now::new(first_time, UtcTime::from_nanos(wall)), raw))
}

/// Slews or steps `stamper` towards the majority's clocks. Returns the entry that replicates the
/// correction, if one is needed. `applied` is the time of the last applied entry.
pub(super) fn correct(
    stamper: &mut Timestamper,
    applied: Now,
    stats: &NodeStats,
    raw: u64,
) -> Option<Action> {
    let now = applied.advanced_to(stamper.now(raw));
    let correction = stats.majority_clock().correction(now, raw)?;

    if correction.clocks_agree && stats.due.clock_repair.swap(false, Ordering::Relaxed) {
        return Some(Action::SetClock(UtcTime::from_nanos(correction.target)));
    }

    if let Some(wall) = correction.step_to {
        let seconds = wall.saturating_sub(now.aligned().as_nanos()) / SECOND;
        logging::info!(seconds, "stepping wall time forward by the time that this node missed");
        stamper.step_forward(ClockReading { raw, wall });
        return Some(Action::Fence);
    }

    stamper.slew(ClockReading { raw, wall: correction.target });
    (correction.window_offset_seconds != now.window_offset.seconds)
        .then_some(Action::WindowOffset(correction.window_offset_seconds))
}

#[cfg(test)]
mod tests {
    use tollkeeper_platform::clock::ClockReport;

    use super::*;

    /// Regression: after a second without an answer, it went on from its last stamp and skipped
    /// later.
    #[test]
    fn a_restarted_leader_stamps_nothing_before_it_knows_how_much_time_it_has_missed() {
        let (stopped_at, received_at_raw) = (1_000 * SECOND, 20 * SECOND);
        let now = Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(stopped_at));
        let applied = AppliedState { now, raw: SECOND, log_id: None };
        let (stats, wall) = (NodeStats::default(), stopped_at + 100 * SECOND);
        let reading = ClockReading { raw: received_at_raw, wall };
        let begin =
            || start(&applied, &stats, reading, Timestamp::default(), SECOND, Timing::DEFAULT);
        assert!(begin().is_none());
        let report = ClockReport { system: wall, extrapolated: None, received_at_raw };
        stats.majority_clock().set_reports(vec![report; 2], 3);
        let mut stamper = begin().unwrap();
        assert!(matches!(correct(&mut stamper, now, &stats, received_at_raw), Some(Action::Fence)));
        assert_eq!(stamper.now(received_at_raw).utc.as_nanos(), wall);
    }
}
