//! The moments at which a node does its regular work. Waking a thread costs more than that work, so
//! all of it keeps to one grid, and an idle node wakes once for everything that is due.

use std::time::Duration;

use tokio::time::Instant;

/// A time by the runtime's clock.
pub(crate) type TickInstant = Instant;

/// A grid of moments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tick {
    origin: Instant,
}

impl Tick {
    /// The time between two ticks. The leader sends a heartbeat at each.
    pub(crate) const FAST: Duration = Duration::from_millis(64);

    /// The time between two slow ticks.
    pub(crate) const SLOW: Duration = Self::FAST.saturating_mul(4);

    /// A grid that begins now. If the runtime has just started, its ticks are the moments at which
    /// tokio sorts its timers, for which it would wake anyway. It rounds deadlines up to
    /// milliseconds.
    pub(crate) fn start() -> Self {
        let now = Instant::now();
        Self { origin: now.checked_sub(Duration::from_millis(1)).unwrap_or(now) }
    }

    /// The next moment that is a multiple of `period` from the origin.
    pub(crate) fn next(self, period: Duration) -> TickInstant {
        let periods = self.origin.elapsed().as_nanos() / period.as_nanos() + 1;
        self.origin + Duration::from_nanos((periods * period.as_nanos()) as u64)
    }

    /// The next tick.
    pub(crate) fn fast(self) -> TickInstant {
        self.next(Self::FAST)
    }

    /// The next slow tick.
    pub(crate) fn slow(self) -> TickInstant {
        self.next(Self::SLOW)
    }
}

/// The moment that is `span` from now.
pub(crate) fn after(span: Duration) -> TickInstant {
    Instant::now() + span
}
