//! When a majority has last confirmed the leader, by the clock that goes on while the machine is
//! suspended. Raft knows that only by a clock that stands still then. Pure.
//!
//! So Raft's time is converted, with readings of both clocks from before the confirmation. For
//! example, both read 20, a majority confirms at 25, and then the machine sleeps for 1,000. Now the
//! clocks read 30 and 1,030. Counting forward from 20 gives 25, which is long ago. Counting back
//! from now would give 1,025, and the leader would seem freshly confirmed.

use crate::timing::tick::TickInstant;

/// Both clocks at one time. `since_boot` is read first.
#[derive(Clone, Copy)]
pub(crate) struct ClockPair {
    pub(crate) since_boot: u64,
    pub(crate) instant: TickInstant,
}

/// Counts forward from readings before the confirmation. A suspend can only make that seem older.
#[derive(Default)]
pub(crate) struct QuorumAckClock {
    /// The readings from which to count forward.
    base: Option<ClockPair>,
    /// Newer readings. They replace `before` once a confirmation has come after them.
    next: Option<ClockPair>,
}

impl QuorumAckClock {
    /// The earliest time since boot at which `confirmed_at` may have been. `None`: it is not known.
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
