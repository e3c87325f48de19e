//! Computes when each check of a fixed-rate load is due, independently of responses. Reads no
//! clock.

use std::num::NonZeroU64;
use std::time::Duration;

use super::StopCondition;

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A run may end late by this fraction (2%) of its planned duration, or by `OVERRUN_MIN` if that is
/// more.
const OVERRUN_DIVISOR: u32 = 50;

/// Gives a short run time to receive its last response.
const OVERRUN_MIN: Duration = Duration::from_millis(50);

const GROUPS_MAX: u64 = 10_000;

/// Evenly spaced checks, numbered from 0. The first is due one interval after the start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    /// Checks per second.
    rate: NonZeroU64,
    checks: u64,
}

impl Schedule {
    pub(super) fn new(rate: NonZeroU64, stop_condition: StopCondition) -> Self {
        let checks = match stop_condition {
            StopCondition::Requests(checks) => checks,
            StopCondition::Elapsed(elapsed) => Self { rate, checks: u64::MAX }.due_within(elapsed),
        };
        Self { rate, checks }
    }

    pub(super) fn checks(self) -> u64 {
        self.checks
    }

    /// Returns the time from the start until `check`, counted from 0, is due.
    pub(super) fn due_after(self, check: u64) -> Duration {
        let nanos = ((u128::from(check) + 1) * NANOS_PER_SECOND).div_ceil(self.rate.get().into());
        Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
    }

    /// Returns how many checks are due by `elapsed`.
    pub(super) fn due_within(self, elapsed: Duration) -> u64 {
        let due = elapsed.as_nanos().saturating_mul(self.rate.get().into()) / NANOS_PER_SECOND;
        due.min(self.checks.into()) as u64
    }

    /// Splits the checks from `first` onwards into at most `GROUPS_MAX` groups. Yields the due time
    /// of each group's last check, and the group's size.
    pub(super) fn groups_from(self, first: u64) -> impl Iterator<Item = (Duration, u64)> {
        let size = (self.checks - first).div_ceil(GROUPS_MAX).max(1);
        (first..self.checks).step_by(size as usize).map(move |start| {
            let checks = size.min(self.checks - start);
            (self.due_after(start + checks - 1), checks)
        })
    }

    /// Whether a run that took `elapsed` failed to sustain the rate.
    pub(super) fn is_overrun(self, elapsed: Duration) -> bool {
        let planned = self.due_after(self.checks.saturating_sub(1));
        elapsed > planned + (planned / OVERRUN_DIVISOR).max(OVERRUN_MIN)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::RATE_MAX;

    fn schedule(rate: u64, stop_condition: StopCondition) -> Schedule {
        Schedule::new(NonZeroU64::new(rate).unwrap(), stop_condition)
    }

    proptest! {
        #[test]
        fn a_check_is_due_from_its_nanosecond_on(rate in 1..=RATE_MAX, check in 0..1_u64 << 32) {
            let schedule = schedule(rate, StopCondition::Requests(u64::MAX));
            let due_after = schedule.due_after(check);
            prop_assert_eq!(schedule.due_within(due_after), check + 1);
            prop_assert_eq!(schedule.due_within(due_after - Duration::from_nanos(1)), check);
        }

        #[test]
        fn no_rate_drifts(rate in 1..=RATE_MAX, seconds in 1..1_000_000_u64) {
            let span = Duration::from_secs(seconds);
            let schedule = schedule(rate, StopCondition::Elapsed(span));
            prop_assert_eq!(schedule.checks(), rate * seconds);
            prop_assert_eq!(schedule.due_after(rate * seconds - 1), span);
        }
    }

    #[test]
    fn groups_have_each_check_once() {
        for rest in [0, 1, GROUPS_MAX, GROUPS_MAX + 1, 123_456_789_012] {
            let schedule = schedule(1000, StopCondition::Requests(7 + rest));
            assert_eq!(schedule.groups_from(7).map(|(_, checks)| checks).sum::<u64>(), rest);
            assert!(schedule.groups_from(7).count() as u64 <= GROUPS_MAX);
        }
    }

    #[test]
    fn the_longest_load_does_not_overflow() {
        for rate in [1, RATE_MAX] {
            let schedule = schedule(rate, StopCondition::Elapsed(Duration::from_secs(u64::MAX)));
            assert_eq!(schedule.checks(), u64::MAX);
            assert!(!schedule.is_overrun(Duration::from_secs(1)));
        }
    }
}
