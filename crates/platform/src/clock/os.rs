//! Reads the operating system's clocks, in nanoseconds. No other module reads them.

use core::cell::Cell;

use self::system::{AWAKE, BOOTTIME, ClockId, RAW, THREAD_CPU, WALL, seconds_and_nanos};
use super::time_base::ClockReading;

#[cfg(not(target_os = "macos"))]
mod system {
    pub(super) use rustix::time::ClockId;

    pub(super) const RAW: ClockId = ClockId::MonotonicRaw;
    pub(super) const BOOTTIME: ClockId = ClockId::Boottime;
    /// Runs at the same rate as `BOOTTIME`, but stops during a suspend.
    pub(super) const AWAKE: ClockId = ClockId::Monotonic;
    pub(super) const WALL: ClockId = ClockId::Realtime;
    pub(super) const THREAD_CPU: ClockId = ClockId::ThreadCPUTime;

    #[inline]
    pub(super) fn seconds_and_nanos(clock: ClockId) -> (i64, i64) {
        let time = rustix::time::clock_gettime(clock);
        (time.tv_sec, time.tv_nsec)
    }
}

/// On macOS, `CLOCK_MONOTONIC_RAW` keeps running during a suspend, and `CLOCK_UPTIME_RAW` stops.
#[cfg(target_os = "macos")]
mod system {
    pub(super) use nix::time::ClockId;

    pub(super) const RAW: ClockId = ClockId::from_raw(nix::libc::CLOCK_UPTIME_RAW);
    pub(super) const BOOTTIME: ClockId = ClockId::from_raw(nix::libc::CLOCK_MONOTONIC_RAW);
    pub(super) const AWAKE: ClockId = RAW;
    pub(super) const WALL: ClockId = ClockId::CLOCK_REALTIME;
    pub(super) const THREAD_CPU: ClockId = ClockId::CLOCK_THREAD_CPUTIME_ID;

    #[inline]
    pub(super) fn seconds_and_nanos(clock: ClockId) -> (i64, i64) {
        let time = clock.now().expect("macOS has had these clocks since 10.12");
        (time.tv_sec(), time.tv_nsec())
    }
}

/// A pair of clock reads that takes longer than this was probably interrupted, and is retried.
const READ_SKEW_NANOS_MAX: u64 = 10_000;
/// The last attempt is accepted however long it takes.
const READING_ATTEMPTS_MAX: usize = 4;

thread_local!(static SIMULATED_RAW: Cell<Option<u64>> = const { Cell::new(None) });

/// The operating system's clocks. All readings are in nanoseconds.
pub struct SystemClock;

impl SystemClock {
    /// Reads the raw clock, which is monotonic and stops during a suspend. Unlike
    /// `CLOCK_MONOTONIC`, it is never slewed by NTP.
    #[inline]
    pub fn raw() -> u64 {
        SIMULATED_RAW.get().unwrap_or_else(|| nanos(RAW))
    }

    /// Returns the CPU time that this thread has used. Unlike [`Self::raw`], this makes a system
    /// call.
    pub fn thread_cpu_nanos() -> u64 {
        nanos(THREAD_CPU)
    }

    /// Freezes [`Self::raw`] at `raw` on this thread, for the simulator.
    pub fn simulate_raw(raw: u64) {
        SIMULATED_RAW.set(Some(raw));
    }

    /// Returns the time since boot, including suspends.
    #[inline]
    pub fn since_boot_nanos() -> u64 {
        nanos(BOOTTIME)
    }

    /// Returns how long the machine has been suspended since boot.
    pub fn suspended_nanos() -> u64 {
        Self::since_boot_nanos().saturating_sub(nanos(AWAKE))
    }

    /// Reads the raw clock and then the system clock, which is the real-time clock `WALL`.
    pub fn read() -> ClockReading {
        ClockReading { raw: Self::raw(), wall: nanos(WALL) }
    }

    /// Reads both clocks like [`Self::read`], but retries if the thread was paused between the two
    /// reads. The system clock would otherwise appear to be ahead by the length of the pause.
    /// Unlike [`Self::read`], this ignores [`Self::simulate_raw`].
    pub fn read_consistent() -> ClockReading {
        read_consistent(nanos)
    }
}

fn read_consistent(mut nanos: impl FnMut(ClockId) -> u64) -> ClockReading {
    let mut raw = nanos(RAW);
    for _ in 1..READING_ATTEMPTS_MAX {
        let wall = nanos(WALL);
        let after = nanos(RAW);
        if after.saturating_sub(raw) <= READ_SKEW_NANOS_MAX {
            return ClockReading { raw, wall };
        }
        raw = after;
    }
    ClockReading { raw, wall: nanos(WALL) }
}

#[inline]
fn nanos(clock: ClockId) -> u64 {
    let (seconds, nanos) = seconds_and_nanos(clock);
    // A time before the Unix epoch is clamped to the epoch.
    (seconds.max(0) as u64).saturating_mul(1_000_000_000).saturating_add(nanos as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_at_any_point_of_a_reading_does_not_put_the_wall_clock_ahead() {
        const BOOTED: u64 = 1 << 60;
        // Each bit says whether the process is paused before one clock read.
        for pauses in (0..256_u32).filter(|pauses| pauses.count_ones() < 4) {
            let (mut left, mut now) = (pauses, 0);
            let reading = read_consistent(|clock| {
                now += u64::from(left & 1) * (READ_SKEW_NANOS_MAX + 1);
                left >>= 1;
                now + if clock == WALL { BOOTED } else { 0 }
            });
            assert_eq!(reading.wall - reading.raw, BOOTED, "{pauses:b}");
        }
    }
}
