//! The engine's time types. The engine never reads a clock: callers pass in a [`Now`].

use core::fmt;
use core::ops::Sub;

/// One second in nanoseconds.
pub const SECOND: u64 = 1_000_000_000;

/// A point in cluster time, in nanoseconds since the instance was created. Changes to the system
/// clock do not affect it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

impl Timestamp {
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }

    /// Adds `duration`, saturating on overflow.
    pub const fn after(self, duration: Nanos) -> Self {
        Self(self.0.saturating_add(duration.0))
    }
}

/// A duration in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanos(u64);

impl Nanos {
    pub const ZERO: Self = Self(0);

    pub const fn new(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Converts from seconds, saturating on overflow.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(SECOND))
    }

    /// Converts from milliseconds, saturating on overflow.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the most wall time that can pass in this much cluster time, unless wall time is
    /// stepped. The margin of 0.2% is twice the slew rate.
    pub const fn max_wall_elapsed(self) -> Self {
        Self(self.0.saturating_add(self.0 / 500))
    }

    /// Rounds up to whole seconds, so that a client that waits this long does not retry too early.
    pub const fn as_secs_ceil(self) -> u64 {
        // Cheaper than `div_ceil`, which multiplies twice.
        if self.0 == 0 { 0 } else { (self.0 - 1) / SECOND + 1 }
    }
}

impl fmt::Display for Nanos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ns", self.0)
    }
}

/// A point in wall time, in nanoseconds since the Unix epoch, without leap seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UtcTime(u64);

impl UtcTime {
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Adds `duration`, saturating on overflow.
    pub const fn after(self, duration: Nanos) -> Self {
        Self(self.0.saturating_add(duration.get()))
    }

    pub const fn as_secs_ceil(self) -> u64 {
        Nanos(self.0).as_secs_ceil()
    }
}

impl Sub for UtcTime {
    type Output = Nanos;

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    fn sub(self, earlier: Self) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The time of a decision, on both clocks. The platform crate's `clock::time_base` derives it from
/// clock readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Cluster time, which drives bucket refills and windows that start at their first charge.
    pub time: Timestamp,
    /// Wall time, as shown to users.
    pub utc: UtcTime,
    /// How far windows run ahead of `utc`. Normally [`WindowOffset::NONE`].
    pub window_offset: WindowOffset,
}

/// How far windows run ahead of wall time, after the system clocks of a cluster were set back.
///
/// Windows cannot move backwards with the clocks, or they would grant their quotas again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WindowOffset {
    /// Clock-aligned `fixed` windows keep running, this far ahead.
    pub seconds: u32,
    /// `calendar` windows are paused at this Unix time in seconds, until wall time reaches it.
    pub calendar_paused_at: u32,
}

impl WindowOffset {
    pub const NONE: Self = Self { seconds: 0, calendar_paused_at: 0 };
}

/// The times that select the current windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowTime {
    /// See [`Now::aligned`].
    pub aligned: UtcTime,
    /// See [`Now::calendar`].
    pub calendar: UtcTime,
}

impl From<Now> for WindowTime {
    fn from(now: Now) -> Self {
        Self { aligned: now.aligned(), calendar: now.calendar() }
    }
}

impl Now {
    /// Creates a time with no window offset.
    pub const fn new(time: Timestamp, utc: UtcTime) -> Self {
        Self { time, utc, window_offset: WindowOffset::NONE }
    }

    pub const fn after(self, duration: Nanos) -> Self {
        Self { time: self.time.after(duration), utc: self.utc.after(duration), ..self }
    }

    /// Returns the time for clock-aligned `fixed` windows: wall time plus the window offset. The
    /// leader's timestamps carry this time.
    #[inline]
    pub const fn aligned(self) -> UtcTime {
        self.utc.after(Nanos::from_secs(self.window_offset.seconds as u64))
    }

    /// Returns the time for `calendar` windows, which are paused until wall time catches up.
    #[inline]
    pub fn calendar(self) -> UtcTime {
        self.utc.max(UtcTime(u64::from(self.window_offset.calendar_paused_at) * SECOND))
    }

    /// Advances to a leader's `stamp`, but never moves a clock backwards. Keeps the window offset.
    #[inline]
    pub fn advanced_to(self, stamp: Self) -> Self {
        let utc = self.utc.after(stamp.aligned() - self.aligned());
        Self { time: self.time.max(stamp.time), utc, ..self }
    }

    /// Returns the same instant with a new window offset. Wall time shifts so that
    /// [`Self::aligned`] stays the same, and no window moves backwards.
    pub fn with_window_offset(self, seconds: u32) -> Self {
        let whole_seconds = |at: UtcTime| u32::try_from(at.0 / SECOND).unwrap_or(u32::MAX);
        let seconds = seconds.min(whole_seconds(self.aligned()));
        let calendar_paused_at = if seconds == 0 { 0 } else { whole_seconds(self.calendar()) };

        let utc = UtcTime(self.aligned().0 - u64::from(seconds) * SECOND);
        Self { utc, window_offset: WindowOffset { seconds, calendar_paused_at }, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_never_go_below_zero() {
        let (early, late) = (Timestamp::from_nanos(5), Timestamp::from_nanos(9));
        assert_eq!(late.since(early), Nanos::new(4));
        assert_eq!(early.since(late), Nanos::ZERO);
        assert_eq!(UtcTime::from_nanos(5) - UtcTime::from_nanos(9), Nanos::ZERO);
    }

    proptest::proptest! {
        #[test]
        fn whatever_the_lead_fixed_windows_run_on_and_the_calendar_never_goes_back(
            steps in proptest::collection::vec((0..100 * SECOND, 0..3_u32, 0..900_u32), 1..30),
        ) {
            let mut stamp = Now::new(Timestamp(1), UtcTime(1000 * SECOND));
            let mut now = stamp;
            for (passed, factor, seconds) in steps {
                let before = now.calendar();
                stamp = stamp.after(Nanos(passed));
                now = now.advanced_to(stamp).with_window_offset(factor * seconds);
                assert_eq!((now.time, now.aligned()), (stamp.time, stamp.utc));
                // Calendar windows begin at whole seconds.
                assert!(now.calendar().0 / SECOND >= before.0 / SECOND);
                assert!(now.calendar() <= now.aligned());
            }
        }
    }

    #[test]
    fn whole_seconds_round_up() {
        assert_eq!(Nanos::new(1).as_secs_ceil(), 1);
        assert_eq!(Nanos::from_secs(3).as_secs_ceil(), 3);
        assert_eq!(UtcTime::from_nanos(SECOND + 1).as_secs_ceil(), 2);
    }
}
