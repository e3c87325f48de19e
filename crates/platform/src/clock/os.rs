//! Reads the operating system's clocks. No other file does.

use core::cell::Cell;

use self::system::{AWAKE, BOOTTIME, ClockId, RAW, THREAD_CPU, WALL, seconds_and_nanos};
use super::time_base::ClockReading;

#[cfg(not(target_os = "macos"))]
mod system {
    pub(super) use rustix::time::ClockId;

    pub(super) const RAW: ClockId = ClockId::MonotonicRaw;
    pub(super) const BOOTTIME: ClockId = ClockId::Boottime;
    /// Runs at the rate of `BOOTTIME`, but stands still while the machine is suspended.
    pub(super) const AWAKE: ClockId = ClockId::Monotonic;
    pub(super) const WALL: ClockId = ClockId::Realtime;
    pub(super) const THREAD_CPU: ClockId = ClockId::ThreadCPUTime;

    #[inline]
    pub(super) fn seconds_and_nanos(clock: ClockId) -> (i64, i64) {
        let time = rustix::time::clock_gettime(clock);
        (time.tv_sec, time.tv_nsec)
    }
}

/// Here CLOCK_MONOTONIC_RAW goes on while the machine sleeps, and CLOCK_UPTIME_RAW does not.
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

/// A reading that takes longer was interrupted, and is taken again.
const READING_NANOS_MAX: u64 = 10_000;
/// The last try counts, however long it takes.
const READING_ATTEMPTS_MAX: usize = 4;

thread_local!(static SIMULATED_RAW: Cell<Option<u64>> = const { Cell::new(None) });

/// The operating system's clocks.
pub struct SystemClock;

impl SystemClock {
    /// CLOCK_MONOTONIC_RAW, in nanoseconds. NTP does not slew this clock. It may slew
    /// CLOCK_MONOTONIC by up to 8 %.
    #[inline]
    pub fn raw() -> u64 {
        SIMULATED_RAW.get().unwrap_or_else(|| nanos(RAW))
    }

    /// For how many nanoseconds this thread has run on a processor. Unlike [`Self::raw`], this
    /// takes a system call.
    pub fn thread_cpu_nanos() -> u64 {
        nanos(THREAD_CPU)
    }

    /// Makes [`Self::raw`] stand still at this reading on this thread, for the simulation.
    pub fn simulate_raw(raw: u64) {
        SIMULATED_RAW.set(Some(raw));
    }

    /// CLOCK_BOOTTIME, in nanoseconds. It goes on while the machine is suspended.
    #[inline]
    pub fn since_boot() -> u64 {
        nanos(BOOTTIME)
    }

    /// How long the machine has been suspended since it booted, in nanoseconds.
    pub fn suspended_nanos() -> u64 {
        Self::since_boot().saturating_sub(nanos(AWAKE))
    }

    /// Reads both clocks, one right after the other.
    pub fn read() -> ClockReading {
        ClockReading { raw: Self::raw(), wall: nanos(WALL) }
    }

    /// Like [`Self::read`], but tries again if the process was paused between the two clocks. The
    /// wall clock would then seem to be ahead by that long.
    pub fn read_consistent() -> ClockReading {
        read_consistent(nanos)
    }
}

fn read_consistent(mut nanos: impl FnMut(ClockId) -> u64) -> ClockReading {
    let mut raw = nanos(RAW);
    for _ in 1..READING_ATTEMPTS_MAX {
        let wall = nanos(WALL);
        let after = nanos(RAW);
        if after.saturating_sub(raw) <= READING_NANOS_MAX {
            return ClockReading { raw, wall };
        }
        raw = after;
    }
    ClockReading { raw, wall: nanos(WALL) }
}

#[inline]
fn nanos(clock: ClockId) -> u64 {
    let (seconds, nanos) = seconds_and_nanos(clock);
    // A time before 1970 counts as 1970.
    (seconds.max(0) as u64).saturating_mul(1_000_000_000).saturating_add(nanos as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_at_any_point_of_a_reading_does_not_put_the_wall_clock_ahead() {
        const BOOTED: u64 = 1 << 60;
        // Each bit says whether the process is paused before one look at a clock.
        for pauses in (0..256_u32).filter(|pauses| pauses.count_ones() < 4) {
            let (mut left, mut now) = (pauses, 0);
            let reading = read_consistent(|clock| {
                now += u64::from(left & 1) * (READING_NANOS_MAX + 1);
                left >>= 1;
                now + if clock == WALL { BOOTED } else { 0 }
            });
            assert_eq!(reading.wall - reading.raw, BOOTED, "{pauses:b}");
        }
    }
}
