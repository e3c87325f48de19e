//! How readings of the operating system's clocks become times. Pure.
//!
//! Cluster time advances by raw monotonic time, so no change of the wall clock affects it. Wall
//! time is read once at the start. From then on it advances with cluster time, and is slewed
//! towards the system's wall clock by at most 0.1 %. So it never goes back here. `alone.rs` and
//! `majority.rs` say when it jumps.

use tollkeeper_engine::time::{Now, Timestamp, UtcTime, WindowOffset};

/// A reading of both clocks of the operating system, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Raw monotonic time, since an arbitrary point.
    pub raw: u64,
    /// Wall time since 1970.
    pub wall: u64,
}

/// Wall time is slewed by at most one part in this many.
const SLEW_DIVISOR: u64 = 1000;

/// Converts raw monotonic time to cluster time and wall time.
#[derive(Clone, Copy, Debug)]
pub struct TimeBase {
    /// Raw time at which the other fields were set.
    raw: u64,
    /// Cluster time at `raw`.
    time: u64,
    /// Wall time at `raw`.
    utc: u64,
    /// How many nanoseconds wall time still has to gain, or to lose if negative.
    slew_remaining: i64,
    window_offset: WindowOffset,
}

impl TimeBase {
    /// Starts at cluster time `time` and at the reading's wall time.
    pub fn start(time: Timestamp, reading: ClockReading) -> Self {
        Self::from_now(Now::new(time, UtcTime::from_nanos(reading.wall)), reading.raw)
    }

    /// Starts at `now`, at this raw time.
    pub fn from_now(now: Now, raw: u64) -> Self {
        let Now { time, utc, window_offset } = now;
        Self { raw, time: time.as_nanos(), utc: utc.as_nanos(), slew_remaining: 0, window_offset }
    }

    /// The time at a raw reading. A reading from before `self.raw` counts as `self.raw`.
    #[inline]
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

    /// How much of `slew_left` wall time has gained or lost after `elapsed`.
    #[inline]
    fn slew_applied(&self, elapsed: u64) -> i64 {
        if self.slew_remaining == 0 {
            return 0;
        }
        let max_slew = (elapsed / SLEW_DIVISOR) as i64;
        self.slew_remaining.clamp(-max_slew, max_slew)
    }

    /// Begins to slew wall time towards the reading's. Returns how far the reading is ahead, in
    /// nanoseconds.
    pub fn slew(&mut self, reading: ClockReading) -> i64 {
        let now = self.now(reading.raw);
        let ahead = i128::from(reading.wall) - i128::from(now.utc.as_nanos());
        let ahead = ahead.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        *self = Self { slew_remaining: ahead, ..Self::from_now(now, reading.raw.max(self.raw)) };
        ahead
    }
}

/// Stamps log entries with the time, while this node leads.
///
/// A new leader continues both times from the stamp of the last entry, and adds the raw time since
/// it received that entry. Entries arrive later than they are stamped. So a change of leaders loses
/// a little time and never adds any.
#[derive(Clone, Copy, Debug)]
pub struct Timestamper {
    base: TimeBase,
    last: Now,
}

/// Two stamps differ by at least this.
const TIMESTAMP_GAP_NANOS_MIN: u64 = 1;

impl Timestamper {
    /// Starts to stamp after an entry with the time `last`, which this node received at `raw`.
    pub fn resume(last: Now, raw: u64) -> Self {
        let last = last.with_window_offset(0);
        Self { base: TimeBase::from_now(last, raw), last }
    }

    /// The stamp for the next entry. Each one is later than the one before.
    pub fn next_timestamp(&mut self, raw: u64) -> Now {
        self.issue(self.base.now(raw))
    }

    /// Like [`Timestamper::next_timestamp`], for an entry that must not be later than `latest`. It gets the
    /// earliest possible stamp if an entry before it has been later.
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

    /// The time now, without stamping an entry.
    pub fn now(&self, raw: u64) -> Now {
        self.last.advanced_to(self.base.now(raw))
    }

    /// Begins to slew wall time towards the reading's.
    pub fn slew(&mut self, reading: ClockReading) {
        self.base.slew(reading);
    }

    /// Moves wall time forward to the reading's.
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
        /// scale goes back, and wall time is at most 0.1 % too fast or too slow.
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
        fn time_stands_still_while_the_raw_clock_is_behind(back in 0..10_000_u64) {
            let mut base = TimeBase::start(Timestamp::from_nanos(1), ClockReading { raw: 10_000, wall: YEAR });
            let before = base.now(10_000);
            prop_assert_eq!(base.now(10_000 - back), before);
            base.slew(ClockReading { raw: 10_000 - back, wall: YEAR });
            prop_assert_eq!(base.now(10_000), before);
        }
    }

    proptest! {
        /// Whichever node leads, and whatever the wall clocks say: cluster time never runs faster
        /// than real time, each stamp is later than the last, and time never goes back.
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
    fn time_stands_still_at_its_end() {
        let end = Now::new(Timestamp::from_nanos(u64::MAX), UtcTime::from_nanos(u64::MAX));
        assert_eq!(TimeBase::from_now(end, 0).now(YEAR), end);
        assert_eq!(Timestamper::resume(end, 0).next_timestamp(YEAR), end);
    }
}
