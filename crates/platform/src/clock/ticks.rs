//! The moments at which a node's main thread does its regular work. To wake the thread costs more
//! than most of that work, so all periods count from one origin, and their ticks fall together.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Ticks at once, and then at the multiples of `period`. Ticks that were missed become one.
pub fn aligned_interval(period: Duration) -> Interval {
    let mut ticks = interval_at(*ORIGIN, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
