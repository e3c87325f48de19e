//! The leader's clock. It stamps entries, and makes the corrections that `clock/majority.rs` finds.
//!
//! To *stamp* an entry is to give it the time at which all nodes apply it. Wall time *skips*
//! forward over time that was missed, and otherwise *slews*: it approaches the majority's clocks
//! gradually.
//!
//! The other nodes learn of skips from [fences], entries that carry only the time. Another entry
//! tells them of a new [lead]: how far windows are ahead of wall time after the clocks were set
//! back. A variable `raw` is a [raw time], the nanoseconds of this node's monotonic clock.
//!
//! [lead]: tollkeeper_engine::time::WindowOffset
//! [fences]: crate::entry::Action::Fence
//! [raw time]: crate::Clocks::raw

use std::sync::atomic::Ordering;
use std::time::Duration;

use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_platform::clock::{ClockReading, Timestamper};
use tollkeeper_platform::logging;

use crate::formats::entry::Action;
use crate::proposals::AppliedState;
use crate::stats::NodeStats;
use crate::timing::Timing;

/// The first leader of a cluster waits for clocks that agree, but for at most this many timeouts of
/// a peer request.
const FIRST_LEADER_TIMEOUTS_MAX: u32 = 10;

/// A leader that has restarted waits for the other clocks for at most this many timeouts of a peer
/// request. The clocks tell it how much time to skip, and what it admitted before the skip would
/// leave its windows too early. Its majority answers unless the machines stand still.
const RESTARTED_LEADER_TIMEOUTS_MAX: u32 = 150;

/// Starts the clock of a node that has led since the raw time `since`. Returns `None` if it should
/// wait for the clocks of other nodes.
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

    // No entry has a time yet, so this leader chooses the first one.
    let local_now = Now::new(first_time, UtcTime::from_nanos(reading.wall));
    let correction = majority.correction(local_now, raw);
    let is_certain = correction.is_some_and(|correction| correction.is_certain);
    if !is_certain && waited < FIRST_LEADER_TIMEOUTS_MAX * timing.request_timeout() {
        return None;
    }

    let wall = correction.map_or(reading.wall, |correction| correction.target);
    Some(Timestamper::resume(Now::new(first_time, UtcTime::from_nanos(wall)), raw))
}

/// Corrects wall time. Returns the action for a log entry if the other nodes must learn of the
/// correction. `applied` is the time of the last applied entry.
pub(super) fn correct(
    stamper: &mut Timestamper,
    applied: Now,
    stats: &NodeStats,
    raw: u64,
) -> Option<Action> {
    let now = applied.advanced_to(stamper.now(raw));
    let correction = stats.majority_clock().correction(now, raw)?;

    if correction.is_certain && stats.due.clock_repair.swap(false, Ordering::Relaxed) {
        return Some(Action::SetClock(UtcTime::from_nanos(correction.target)));
    }

    if let Some(wall) = correction.step_to {
        let seconds = wall.saturating_sub(now.aligned().as_nanos()) / SECOND;
        logging::info!(seconds, "wall time skips the time that this node has missed");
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
        let (stopped_at, raw) = (1_000 * SECOND, 20 * SECOND);
        let now = Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(stopped_at));
        let applied = AppliedState { now, raw: SECOND, log_id: None };
        let (stats, wall) = (NodeStats::default(), stopped_at + 100 * SECOND);
        let reading = ClockReading { raw, wall };
        let begin =
            || start(&applied, &stats, reading, Timestamp::default(), SECOND, Timing::DEFAULT);
        assert!(begin().is_none());
        let report = ClockReport { system: wall, extrapolated: None, raw };
        stats.majority_clock().set_reports(vec![report; 2], 3);
        let mut stamper = begin().unwrap();
        assert!(matches!(correct(&mut stamper, now, &stats, raw), Some(Action::Fence)));
        assert_eq!(stamper.now(raw).utc.as_nanos(), wall);
    }
}
