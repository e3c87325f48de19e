//! Converts the time of the last quorum acknowledgement to the boot clock.
//!
//! A leader lease must expire even while the machine is suspended. The boot clock counts suspends,
//! but Raft's clock does not. Counting back from the current readings would therefore be unsafe.
//! Suppose that both clocks read 20, a quorum acknowledges at 25, and the machine then sleeps for
//! 1,000. The clocks now read 30 and 1,030. Counting back gives 1,025, so the acknowledgement looks
//! fresh.
//!
//! This module instead counts forward from readings taken before the acknowledgement, which
//! gives 25. A suspend can then only make an acknowledgement look older. No I/O.

use crate::timing::tick::TickInstant;

/// Readings of both clocks at one time. `since_boot` must be read first.
#[derive(Clone, Copy)]
pub(crate) struct ClockPair {
    pub(crate) since_boot: u64,
    pub(crate) instant: TickInstant,
}

#[derive(Default)]
pub(crate) struct QuorumAckClock {
    /// The readings to count forward from.
    base: Option<ClockPair>,
    /// Newer readings, which replace `base` once a later acknowledgement arrives.
    next: Option<ClockPair>,
}

impl QuorumAckClock {
    /// Returns a lower bound on `confirmed_at` in nanoseconds since boot, or `None` if there are no
    /// readings from before it.
    pub(crate) fn boot_time_at(
        &mut self,
        confirmed_at: TickInstant,
        now: ClockPair,
    ) -> Option<u64> {
        if self.next.is_none_or(|next| next.instant <= confirmed_at) {
            self.base = self.next.replace(now);
        }
        let base = self.base?;
        Some(base.since_boot + confirmed_at.checked_duration_since(base.instant)?.as_nanos() as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_suspend_does_not_make_a_confirmation_new() {
        let origin = TickInstant::now();
        let at = |nanos| origin + Duration::from_nanos(nanos);
        let mut quorum_ack_clock = QuorumAckClock::default();
        let mut confirm = |confirmed, awake, suspended: u64| {
            quorum_ack_clock.boot_time_at(
                at(confirmed),
                ClockPair { since_boot: awake + suspended, instant: at(awake) },
            )
        };
        assert_eq!(confirm(5, 10, 0), None);
        assert_eq!(confirm(15, 20, 0), Some(15));
        assert_eq!(confirm(25, 30, 1000), Some(25));
        assert_eq!(confirm(25, 40, 1000), Some(25));
        assert_eq!(confirm(45, 50, 1000), Some(1045));
    }
}
