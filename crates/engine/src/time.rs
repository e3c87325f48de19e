//! Times and durations as the engine sees them: plain integers that callers pass in.

use core::fmt;
use core::ops::Sub;

/// Nanoseconds in a second.
pub const SECOND: u64 = 1_000_000_000;

/// Cluster time: nanoseconds since the instance began. Changes of the wall clock do not affect it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The time `nanos` after the instance began.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the instance began.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The duration from `earlier` to this time. Zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }

    /// The time `duration` later, or the latest time there is.
    pub const fn after(self, duration: Nanos) -> Self {
        Self(self.0.saturating_add(duration.0))
    }
}

/// A duration in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanos(u64);

impl Nanos {
    /// Zero nanoseconds.
    pub const ZERO: Self = Self(0);

    /// A duration of `nanos` nanoseconds.
    pub const fn new(nanos: u64) -> Self {
        Self(nanos)
    }

    /// A duration of `seconds` seconds, or the longest there is.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(SECOND))
    }

    /// A duration of `millis` milliseconds, or the longest there is.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// The number of nanoseconds.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The most that wall time advances in this much cluster time, unless it skips. This allows for
    /// 0.2 %, which is twice the rate at which wall time is slewed.
    pub const fn max_wall_elapsed(self) -> Self {
        Self(self.0.saturating_add(self.0 / 500))
    }

    /// Whole seconds, rounded up, so that a client that waits for them does not ask too early.
    pub const fn as_secs_ceil(self) -> u64 {
        self.0.div_ceil(SECOND)
    }
}

impl fmt::Display for Nanos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ns", self.0)
    }
}

/// A wall time: nanoseconds since 1970-01-01T00:00:00Z, without leap seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UtcTime(u64);

impl UtcTime {
    /// The time `nanos` after the epoch.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the epoch.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time `duration` later, or the latest time there is.
    pub const fn after(self, duration: Nanos) -> Self {
        Self(self.0.saturating_add(duration.get()))
    }

    /// The first whole second at or after this time, in seconds since the epoch.
    pub const fn as_secs_ceil(self) -> u64 {
        self.0.div_ceil(SECOND)
    }
}

impl Sub for UtcTime {
    type Output = Nanos;

    /// The duration between two times. Zero if they are in the other order.
    fn sub(self, earlier: Self) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The time at which a check is decided, on both clocks.
///
/// `clock::time_base` makes these from clock readings. The engine only gets them as arguments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Cluster time. Buckets refill by it, and windows that a first charge opened end by it.
    pub time: Timestamp,
    /// Wall time, as people are told it.
    pub utc: UtcTime,
    /// How far windows are ahead of `utc`. Usually they are not.
    pub window_offset: WindowOffset,
}

/// How far windows are ahead of wall time, because the clocks of a cluster's machines were set
/// back. Windows cannot go back with them: they would give out their quotas again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WindowOffset {
    /// Fixed windows run on, this many seconds ahead.
    pub seconds: u32,
    /// Calendar windows stand still at this second since the epoch, until wall time reaches it.
    pub calendar_paused_at: u32,
}

impl WindowOffset {
    /// All windows follow wall time.
    pub const NONE: Self = Self { seconds: 0, calendar_paused_at: 0 };
}

/// A moment, by the two times that say in which window it lies.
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
    /// A time at which all windows follow wall time.
    pub const fn new(time: Timestamp, utc: UtcTime) -> Self {
        Self { time, utc, window_offset: WindowOffset::NONE }
    }

    /// The time `duration` later on both clocks.
    pub const fn after(self, duration: Nanos) -> Self {
        Self { time: self.time.after(duration), utc: self.utc.after(duration), ..self }
    }

    /// The time for fixed windows that are aligned to the clock. The leader stamps this one.
    #[inline]
    pub const fn aligned(self) -> UtcTime {
        self.utc.after(Nanos::from_secs(self.window_offset.seconds as u64))
    }

    /// The time for calendar windows.
    #[inline]
    pub fn calendar(self) -> UtcTime {
        self.utc.max(UtcTime(u64::from(self.window_offset.calendar_paused_at) * SECOND))
    }

    /// This time, moved on to a leader's stamp. It never goes back, and keeps its lead.
    #[inline]
    pub fn advanced_to(self, stamp: Self) -> Self {
        let utc = self.utc.after(stamp.aligned() - self.aligned());
        Self { time: self.time.max(stamp.time), utc, ..self }
    }

    /// The same moment, with wall time this many seconds behind the windows. No window goes back.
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
