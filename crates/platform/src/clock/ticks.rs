//! Helpers for the runtime's timers, whose clock a simulation can control.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns an interval that ticks immediately, and then at multiples of `period` from the shared
/// origin. Missed ticks are coalesced into one.
///
/// Waking a node's main thread costs more than most of its periodic tasks, so their ticks coincide.
pub fn aligned_interval(period: Duration) -> Interval {
    let mut ticks = interval_at(*ORIGIN, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Measures a duration by the clock of timers. Unlike cluster time, that clock never pauses or jumps.
#[derive(Clone, Copy)]
pub struct Stopwatch {
    origin: Instant,
    initial: Duration,
}

impl Stopwatch {
    /// Starts a stopwatch that already shows `initial`.
    pub fn starting_at(initial: Duration) -> Self {
        Self { origin: Instant::now(), initial }
    }

    pub fn start() -> Self {
        Self::starting_at(Duration::ZERO)
    }

    pub fn elapsed(self) -> Duration {
        self.initial.saturating_add(self.origin.elapsed())
    }
}
