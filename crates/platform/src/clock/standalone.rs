//! Keeps a standalone node's wall time in line with its system clock.
//!
//! A standalone node has no majority to consult, so it trusts a step only after several consecutive
//! readings confirm it. This module does no I/O.
//!
//! | System clock | Wall time |
//! | --- | --- |
//! | under a second ahead, or under a minute behind | is slewed towards it, by at most 0.1% |
//! | further ahead for several seconds | is stepped forward |
//! | further behind for several seconds | is set back, and windows keep an [offset](tollkeeper_engine::time::WindowOffset) |
//! | ahead because of a suspend | is stepped over the suspend at once, as is cluster time |

use std::collections::VecDeque;

use tollkeeper_engine::time::{Nanos, Now, SECOND, UtcTime};

use super::majority::WINDOW_OFFSET_NANOS_MIN;
use super::time_base::ClockReading;

/// How many consecutive readings, one per second, must show a step before it is followed.
const STEP_CONFIRMATIONS: usize = 10;

/// A smaller difference is slewed rather than stepped.
const STEP_NANOS_MIN: u64 = SECOND;

/// The start of the year 2100. A system clock that reads later is not followed, because calendar
/// windows cannot represent times after 2106.
pub const WALL_NANOS_MAX: u64 = 4_102_444_800 * SECOND;

/// A discontinuity that the node's clock has followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockStep {
    /// The machine was suspended. Cluster time and wall time both advanced.
    Suspend(Nanos),
    /// Wall time was stepped forward.
    Forward(Nanos),
    /// Wall time was set back. Windows keep an offset.
    Backward(Nanos),
}

/// Recent readings of this machine's clocks.
#[derive(Debug, Default)]
pub(super) struct MachineClock {
    readings: VecDeque<ClockReading>,
    /// The total suspend time since boot, as of the last reading.
    suspended_nanos: Option<u64>,
}

impl MachineClock {
    /// Records a reading taken at `now`, and returns the new time if the clock should step.
    /// `suspended` is the total suspend time since boot, in nanoseconds.
    pub(super) fn record_reading(
        &mut self,
        now: Now,
        reading: ClockReading,
        suspended: u64,
    ) -> Option<(Now, ClockStep)> {
        let before = self.suspended_nanos.replace(suspended).unwrap_or(suspended);
        let slept = suspended.saturating_sub(before);
        if reading.wall > WALL_NANOS_MAX {
            self.readings.clear();
            return None;
        }
        if self.readings.len() == STEP_CONFIRMATIONS {
            self.readings.pop_front();
        }
        self.readings.push_back(reading);

        let local_nanos = now.utc.as_nanos();
        let slept = Nanos::new(slept.min(reading.wall.saturating_sub(local_nanos)));
        if slept.get() >= STEP_NANOS_MIN {
            return Some((now.after(slept), ClockStep::Suspend(slept)));
        }

        // Each reading, plus the time elapsed since, estimates the current time. Step only to the
        // nearest estimate: if they are 5 to 9 seconds ahead, step by 5.
        let estimates = self.readings.iter();
        let estimates = estimates
            .map(|earlier| earlier.wall.saturating_add(reading.raw.saturating_sub(earlier.raw)));
        let target = local_nanos.clamp(estimates.clone().min()?, estimates.max()?);
        if self.readings.len() < STEP_CONFIRMATIONS || target.abs_diff(local_nanos) < STEP_NANOS_MIN
        {
            return None;
        }

        let next = with_wall_time(now, UtcTime::from_nanos(target));
        let step = if next.utc > now.utc {
            ClockStep::Forward(next.utc - now.utc)
        } else {
            ClockStep::Backward(now.utc - next.utc)
        };
        (next.utc != now.utc).then_some((next, step))
    }
}

/// Returns `now` with its wall time as close to `wall` as possible. Window time never moves
/// backwards.
pub(super) fn with_wall_time(now: Now, wall: UtcTime) -> Now {
    let seconds = match (now.aligned() - wall).get() {
        ..=WINDOW_OFFSET_NANOS_MIN => 0,
        ahead => u32::try_from(ahead.saturating_add(SECOND / 2) / SECOND).unwrap_or(u32::MAX),
    };
    now.advanced_to(Now::new(now.time, wall)).with_window_offset(seconds)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollkeeper_engine::time::{Timestamp, WindowOffset};

    use super::ClockStep::{Backward, Forward, Suspend};
    use super::*;
    use crate::clock::TimeBase;

    const HOUR: u64 = 3600;
    const NOON: u64 = 500_004 * HOUR;

    /// A node and its machine. The machine counts whole seconds.
    struct Node {
        clock: MachineClock,
        base: TimeBase,
        raw: u64,
        wall: u64,
        suspended: u64,
    }

    impl Node {
        fn at_noon() -> Self {
            let reading = ClockReading { raw: 0, wall: NOON * SECOND };
            let base = TimeBase::start(Timestamp::from_nanos(0), reading);
            let mut node =
                Self { clock: MachineClock::default(), base, raw: 0, wall: NOON, suspended: 77 };
            assert_eq!(node.run(20), []);
            node
        }

        fn now(&self) -> Now {
            self.base.now(self.raw * SECOND)
        }

        fn run(&mut self, seconds: u64) -> Vec<ClockStep> {
            let second = |_| {
                (self.raw, self.wall) = (self.raw + 1, self.wall + 1);
                let reading = ClockReading { raw: self.raw * SECOND, wall: self.wall * SECOND };
                let (now, step) =
                    self.clock.record_reading(self.now(), reading, self.suspended * SECOND)?;
                self.base = TimeBase::from_now(now, reading.raw);
                Some(step)
            };
            (0..seconds).filter_map(second).collect()
        }
    }

    fn at(second: u64) -> UtcTime {
        UtcTime::from_nanos(second * SECOND)
    }

    #[test]
    fn a_step_is_followed_after_ten_readings_and_refills_nothing() {
        for seconds in [2, HOUR, 20 * 365 * 24 * HOUR] {
            let mut node = Node::at_noon();
            node.wall += seconds;
            assert_eq!(node.run(9), []);
            assert_eq!(node.run(1), [Forward(Nanos::from_secs(seconds))]);
            assert_eq!(node.now(), Now::new(Timestamp::from_nanos(30 * SECOND), at(node.wall)));
        }
    }

    #[test]
    fn a_short_error_and_a_clock_after_2100_are_not_followed() {
        for (error, lasts) in [(HOUR, 9), (100 * 365 * 24 * HOUR, 60)] {
            let mut node = Node::at_noon();
            node.wall += error;
            assert_eq!(node.run(lasts), []);
            node.wall -= error;
            assert_eq!(node.run(60), []);
        }
    }

    #[test]
    fn a_suspend_passes_at_once_on_both_clocks() {
        let mut node = Node::at_noon();
        (node.wall, node.suspended) = (node.wall + HOUR, node.suspended + HOUR);
        assert_eq!(node.run(1), [Suspend(Nanos::from_secs(HOUR))]);
        let time = Timestamp::from_nanos((HOUR + 21) * SECOND);
        assert_eq!(node.now(), Now::new(time, at(node.wall)));
        assert_eq!(node.run(60), []);
    }

    #[test]
    fn if_the_clock_is_corrected_the_calendar_waits_for_it() {
        let mut node = Node::at_noon();
        node.wall += HOUR;
        node.run(10);
        node.wall -= HOUR;
        assert_eq!(node.run(100), [Backward(Nanos::from_secs(HOUR))]);
        let window_offset =
            WindowOffset { seconds: HOUR as u32, calendar_paused_at: (NOON + HOUR + 40) as u32 };
        assert_eq!((node.now().utc, node.now().window_offset), (at(node.wall), window_offset));
        assert_eq!(node.run(HOUR), []);
        assert_eq!(node.now().calendar(), at(node.wall));
    }

    proptest! {
        #[test]
        fn whatever_the_clock_does_no_window_moves_backwards_and_it_is_followed_in_time(
            steps in prop::collection::vec(
                (prop_oneof![-90..90_i64, -9_000_000..9_000_000_i64], 1..15_u64), 1..20,
            ),
        ) {
            let mut node = Node::at_noon();
            for (step, lasts) in steps {
                node.wall = node.wall.saturating_add_signed(step);
                for _ in 0..lasts {
                    let before = node.now();
                    node.run(1);
                    let now = node.now();
                    prop_assert!(now.aligned() > before.aligned());
                    prop_assert!(now.calendar() >= before.calendar());
                    prop_assert_eq!(now.time.as_nanos(), node.raw * SECOND);
                }
                let told = at(node.wall)..=at(node.wall + 60);
                prop_assert!(lasts < 10 || told.contains(&node.now().utc));
            }
        }
    }
}
