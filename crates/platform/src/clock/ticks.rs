//! Timers for the periodic tasks of a node's main thread.
//!
//! Waking the thread costs more than most of these tasks, so all periods count from one origin and
//! their ticks coincide.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns an interval that ticks immediately, and then at multiples of `period` from the shared
/// origin. Missed ticks are coalesced into one.
pub fn aligned_interval(period: Duration) -> Interval {
    let mut ticks = interval_at(*ORIGIN, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
