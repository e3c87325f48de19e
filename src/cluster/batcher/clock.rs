//! The leader's clock. It stamps entries, and makes the corrections that `clock/majority.rs` finds.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::clock::{ClockReading, Stamper};
use crate::cluster::counts::NodeCounts;
use crate::cluster::entry::Action;
use crate::cluster::proposals::AppliedState;
use crate::cluster::timing::Timing;
use crate::engine::time::{Now, SECOND, Timestamp, UtcTime};

/// The first leader of a cluster waits for clocks that agree as long as for this many questions.
const FIRST_ASKS_MAX: u32 = 10;

/// Starts the clock of a node that has led since the raw time `since`. Returns `None` if it should
/// wait for the clocks of other nodes.
pub(super) fn start(
    applied: &AppliedState,
    counts: &NodeCounts,
    (reading, first_time): (ClockReading, Timestamp),
    since: u64,
    timing: Timing,
) -> Option<Stamper> {
    let (majority, raw) = (counts.majority_clock(), reading.raw);
    let waited = Duration::from_nanos(raw.saturating_sub(since));
    if let Some(now) = applied.now_at(raw) {
        let is_known = majority.has_caught_up() || majority.correction(now, raw).is_some();
        // A leader that has just restarted waits for the clocks, but not as long as requests wait.
        return (is_known || waited >= timing.ask())
            .then(|| Stamper::begin(applied.now, applied.raw));
    }
    let at = |wall| Now::new(first_time, UtcTime::from_nanos(wall));
    let found = majority.correction(at(reading.wall), raw);
    (found.is_some_and(|found| found.is_certain) || waited >= FIRST_ASKS_MAX * timing.ask())
        .then(|| Stamper::begin(at(found.map_or(reading.wall, |found| found.target)), raw))
}

/// Corrects wall time. Returns the action for a log entry if the other nodes must learn of the
/// correction. `applied` is the time of the last applied entry.
pub(super) fn correct(
    stamper: &mut Stamper,
    applied: Now,
    counts: &NodeCounts,
    raw: u64,
) -> Option<Action> {
    let now = applied.advanced_to(stamper.now(raw));
    let found = counts.majority_clock().correction(now, raw)?;
    if found.is_certain && counts.clock_repair_due.swap(false, Ordering::Relaxed) {
        return Some(Action::SetClock(UtcTime::from_nanos(found.target)));
    }
    if let Some(wall) = found.skip_to {
        let seconds = wall.saturating_sub(now.aligned().as_nanos()) / SECOND;
        tracing::info!(seconds, "wall time skips the time that this node has missed");
        stamper.skip(ClockReading { raw, wall });
        return Some(Action::Fence);
    }
    stamper.slew(ClockReading { raw, wall: found.target });
    (found.lead_seconds != now.lead.seconds).then_some(Action::Lead(found.lead_seconds))
}
