//! Reads the operating system's clocks. No other file does.

use rustix::time::{ClockId, clock_gettime};

use super::stamp::ClockReading;

/// The operating system's clocks.
pub struct SystemClock;

impl SystemClock {
    /// CLOCK_MONOTONIC_RAW, in nanoseconds. NTP does not slew this clock. It may slew
    /// CLOCK_MONOTONIC by up to 8 %.
    #[inline]
    pub fn raw() -> u64 {
        nanos(ClockId::MonotonicRaw)
    }

    /// CLOCK_BOOTTIME, in nanoseconds. It goes on while the machine is suspended.
    #[inline]
    pub fn since_boot() -> u64 {
        nanos(ClockId::Boottime)
    }

    /// How long the machine has been suspended since it booted, in nanoseconds.
    pub fn suspended() -> u64 {
        Self::since_boot().saturating_sub(nanos(ClockId::Monotonic))
    }

    /// Reads both clocks, one right after the other.
    pub fn read() -> ClockReading {
        ClockReading { raw: Self::raw(), wall: nanos(ClockId::Realtime) }
    }
}

#[inline]
fn nanos(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    // A time before 1970 counts as 1970.
    (time.tv_sec.max(0) as u64).saturating_mul(1_000_000_000).saturating_add(time.tv_nsec as u64)
}
