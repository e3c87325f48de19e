//! Aligns a node's periodic timers.
//!
//! Waking a thread costs more than the periodic work itself. All timers therefore fire at multiples
//! of their period from a common origin, so an idle node wakes once for everything that is due.

use std::time::Duration;

use tokio::time::Instant;

/// An instant on the runtime's clock.
pub(crate) type TickInstant = Instant;

/// The common origin of a node's periodic timers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tick {
    origin: Instant,
}

impl Tick {
    /// The interval between ticks. The leader sends a heartbeat on each tick.
    pub(crate) const FAST: Duration = Duration::from_millis(64);

    pub(crate) const SLOW: Duration = Self::FAST.saturating_mul(4);

    /// Starts ticking now.
    ///
    /// If the runtime has just started, the ticks coincide with the moments at which tokio cascades
    /// its timer wheel, for which it wakes anyway. The origin is 1 ms early because tokio rounds
    /// deadlines up to whole milliseconds.
    pub(crate) fn start() -> Self {
        let now = Instant::now();
        Self { origin: now.checked_sub(Duration::from_millis(1)).unwrap_or(now) }
    }

    /// Returns the next instant that is a multiple of `period` from the origin.
    pub(crate) fn next(self, period: Duration) -> TickInstant {
        let periods = self.origin.elapsed().as_nanos() / period.as_nanos() + 1;
        self.origin + Duration::from_nanos((periods * period.as_nanos()) as u64)
    }

    pub(crate) fn fast(self) -> TickInstant {
        self.next(Self::FAST)
    }

    pub(crate) fn slow(self) -> TickInstant {
        self.next(Self::SLOW)
    }
}

pub(crate) fn after(span: Duration) -> TickInstant {
    Instant::now() + span
}
