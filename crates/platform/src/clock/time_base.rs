//! Derives cluster time and wall time from readings of the raw clock. No I/O.
//!
//! Cluster time advances with the raw clock alone. Wall time is initialized once, and then advances
//! with cluster time, slewed by at most 0.1%, so slewing never moves it backwards. `standalone.rs`
//! and `majority.rs` decide when wall time is stepped.

use tollkeeper_engine::time::{Now, Timestamp, UtcTime, WindowOffset};

/// Simultaneous readings of two clocks, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The raw clock, whose origin is arbitrary.
    pub raw: u64,
    /// The system clock, since the Unix epoch.
    pub wall: u64,
}

/// Limits slewing to 0.1% of the elapsed time.
const SLEW_DIVISOR: u64 = 1000;

/// Cluster time and wall time at one reading of the raw clock, from which later times are
/// extrapolated.
#[derive(Clone, Copy, Debug)]
pub struct TimeBase {
    raw: u64,
    time: u64,
    utc: u64,
    /// Nanoseconds that wall time has yet to gain, or to lose if negative.
    slew_remaining: i64,
    window_offset: WindowOffset,
}

impl TimeBase {
    pub fn start(time: Timestamp, reading: ClockReading) -> Self {
        Self::from_now(Now::new(time, UtcTime::from_nanos(reading.wall)), reading.raw)
    }

    pub fn from_now(now: Now, raw: u64) -> Self {
        let Now { time, utc, window_offset } = now;
        Self { raw, time: time.as_nanos(), utc: utc.as_nanos(), slew_remaining: 0, window_offset }
    }

    /// Returns the time at the raw reading `raw`. A reading earlier than the base is clamped to the
    /// base.
    #[inline(always)]
    pub fn now(&self, raw: u64) -> Now {
        let elapsed = raw.saturating_sub(self.raw);
        let slewed = self.slew_applied(elapsed);
        Now {
            time: Timestamp::from_nanos(self.time.saturating_add(elapsed)),
            utc: UtcTime::from_nanos(
                self.utc.saturating_add(elapsed).saturating_add_signed(slewed),
            ),
            window_offset: self.window_offset,
        }
    }

    #[inline]
    fn slew_applied(&self, elapsed: u64) -> i64 {
        if self.slew_remaining == 0 {
            return 0;
        }
        let max_slew = (elapsed / SLEW_DIVISOR) as i64;
        self.slew_remaining.clamp(-max_slew, max_slew)
    }

    /// Starts slewing wall time towards `reading.wall`, and returns how many nanoseconds the
    /// reading is ahead.
    pub fn slew(&mut self, reading: ClockReading) -> i64 {
        let now = self.now(reading.raw);
        let ahead = i128::from(reading.wall) - i128::from(now.utc.as_nanos());
        let ahead = ahead.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        *self = Self { slew_remaining: ahead, ..Self::from_now(now, reading.raw.max(self.raw)) };
        ahead
    }
}

/// The leader's source of timestamps for log entries. Cluster time strictly increases, and wall
/// time never decreases.
///
/// A new leader continues from the last entry's timestamp, plus the raw time elapsed since it
/// received that entry. An entry is always received after it is timestamped, so a leader change
/// loses a little time and never gains any.
#[derive(Clone, Copy, Debug)]
pub struct Timestamper {
    base: TimeBase,
    last: Now,
}

const TIMESTAMP_GAP_NANOS_MIN: u64 = 1;

impl Timestamper {
    /// Continues after an entry with the timestamp `last`, which this node received at `raw`.
    pub fn resume(last: Now, raw: u64) -> Self {
        let last = last.with_window_offset(0);
        Self { base: TimeBase::from_now(last, raw), last }
    }

    pub fn next_timestamp(&mut self, raw: u64) -> Now {
        self.issue(self.base.now(raw))
    }

    /// Issues a timestamp no later than `latest`. If an earlier entry has already reached `latest`,
    /// issues the earliest possible timestamp instead.
    pub fn next_timestamp_capped(&mut self, raw: u64, latest: Timestamp) -> Now {
        let now = self.base.now(raw);
        let utc = now.utc.as_nanos().saturating_sub(now.time.since(latest).get());
        self.issue(Now::new(now.time.min(latest), UtcTime::from_nanos(utc)))
    }

    fn issue(&mut self, now: Now) -> Now {
        let after_last = self.last.time.as_nanos().saturating_add(TIMESTAMP_GAP_NANOS_MIN);
        self.last =
            Now::new(now.time.max(Timestamp::from_nanos(after_last)), now.utc.max(self.last.utc));
        self.last
    }

    /// Returns the current time without issuing a timestamp.
    pub fn now(&self, raw: u64) -> Now {
        self.last.advanced_to(self.base.now(raw))
    }

    pub fn slew(&mut self, reading: ClockReading) {
        self.base.slew(reading);
    }

    /// Steps wall time forward to `reading.wall`. Cluster time is unaffected.
    pub fn step_forward(&mut self, reading: ClockReading) {
        self.base = TimeBase::start(self.base.now(reading.raw).time, reading);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const YEAR: u64 = 365 * 86_400 * 1_000_000_000;

    proptest! {
        /// Whatever the wall clock does, cluster time is exactly the elapsed raw time. Neither
        /// clock moves backwards, and wall time is at most 0.1 % too fast or too slow.
        #[test]
        fn a_step_of_the_wall_clock_does_not_change_cluster_time(
            steps in prop::collection::vec((0..10_000_000_000_u64, 0..20 * YEAR), 1..50),
        ) {
            let start = ClockReading { raw: 77, wall: 50 * YEAR };
            let mut base = TimeBase::start(Timestamp::from_nanos(1), start);
            let mut raw = start.raw;
            let mut last = base.now(raw);
            for (elapsed, wall) in steps {
                base.slew(ClockReading { raw, wall });
                raw += elapsed;
                let now = base.now(raw);
                prop_assert_eq!(now.time.as_nanos(), 1 + raw - start.raw);
                let (ran, slack) = ((now.utc - last.utc).get(), elapsed / SLEW_DIVISOR + 1);
                prop_assert!(now.utc >= last.utc);
                prop_assert!(ran.abs_diff(elapsed) <= slack, "{} in {}", ran, elapsed);
                last = now;
            }
        }

        #[test]
        fn time_is_paused_while_the_raw_clock_is_behind(back in 0..10_000_u64) {
            let mut base = TimeBase::start(Timestamp::from_nanos(1), ClockReading { raw: 10_000, wall: YEAR });
            let before = base.now(10_000);
            prop_assert_eq!(base.now(10_000 - back), before);
            base.slew(ClockReading { raw: 10_000 - back, wall: YEAR });
            prop_assert_eq!(base.now(10_000), before);
        }
    }

    proptest! {
        /// Whichever node leads, and whatever the wall clocks say: cluster time never runs faster
        /// than real time, each timestamp is later than the last, and time never moves backwards.
        #[test]
        fn a_change_of_leaders_never_adds_time(
            terms in prop::collection::vec(
                (0..1_000_000_000_u64, 0..50_000_000_u64, 1..20_usize, 0..3 * YEAR), 1..20,
            ),
        ) {
            // Real time, and the raw clocks of two nodes, which started at different times.
            let (mut real, origins) = (10 * YEAR, [3_u64, 7 * YEAR]);
            let raw = |node: usize, real: u64| real - origins[node];
            let mut applied = Now::new(Timestamp::from_nanos(5), UtcTime::from_nanos(0));
            let (mut applied_at, began) = (real, real);
            for (turn, (pause, delay, stamps, wall)) in terms.into_iter().enumerate() {
                let node = turn % 2;
                // This node applied the last entry a little after it was stamped.
                let applied_raw = raw(node, applied_at + delay);
                real = real.max(applied_at + delay) + pause;
                let mut stamper = Timestamper::resume(applied, applied_raw);
                stamper.slew(ClockReading { raw: raw(node, real), wall });
                for _ in 0..stamps {
                    real += pause / 7 + 1;
                    let now = stamper.next_timestamp(raw(node, real));
                    prop_assert!(now.time > applied.time && now.utc >= applied.utc);
                    prop_assert!(now.time.as_nanos() - 5 <= real - began);
                    prop_assert!(now.utc.as_nanos() <= real - began + (real - began) / SLEW_DIVISOR);
                    (applied, applied_at) = (now, real);
                }
            }
        }
    }

    #[test]
    fn a_small_offset_is_slewed_exactly() {
        let mut base =
            TimeBase::start(Timestamp::from_nanos(1), ClockReading { raw: 0, wall: YEAR });
        let second = 1_000_000_000;
        assert_eq!(base.slew(ClockReading { raw: 0, wall: YEAR + 500_000 }), 500_000);
        assert_eq!(base.now(second).utc.as_nanos(), YEAR + second + 500_000);
        assert_eq!(base.slew(ClockReading { raw: second, wall: YEAR + second + 500_000 }), 0);
    }

    /// A snapshot from another node may have any time.
    #[test]
    fn time_is_paused_at_its_end() {
        let end = Now::new(Timestamp::from_nanos(u64::MAX), UtcTime::from_nanos(u64::MAX));
        assert_eq!(TimeBase::from_now(end, 0).now(YEAR), end);
        assert_eq!(Timestamper::resume(end, 0).next_timestamp(YEAR), end);
    }
}
