//! Reads the operating system's clocks. No other file does.

use rustix::time::{ClockId, clock_gettime};

use super::stamp::ClockReading;

/// A reading that takes longer was interrupted, and is taken again.
const READING_NANOS_MAX: u64 = 10_000;
/// The last try counts, however long it takes.
const READING_TRIES_MAX: usize = 4;

#[cfg(test)]
thread_local!(static SIMULATED_RAW: core::cell::Cell<Option<u64>> = const { core::cell::Cell::new(None) });

/// The operating system's clocks.
pub struct SystemClock;

impl SystemClock {
    /// CLOCK_MONOTONIC_RAW, in nanoseconds. NTP does not slew this clock. It may slew
    /// CLOCK_MONOTONIC by up to 8 %.
    #[inline]
    pub fn raw() -> u64 {
        #[cfg(test)]
        if let Some(raw) = SIMULATED_RAW.get() {
            return raw;
        }
        nanos(ClockId::MonotonicRaw)
    }

    /// For how many nanoseconds this thread has run on a processor. Unlike [`Self::raw`], this takes a
    /// system call.
    pub fn worked() -> u64 {
        nanos(ClockId::ThreadCPUTime)
    }

    /// Makes [`Self::raw`] stand still at this reading on this thread, for the simulation.
    #[cfg(test)]
    pub(crate) fn simulate_raw(raw: u64) {
        SIMULATED_RAW.set(Some(raw));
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

    /// Like [`Self::read`], but tries again if the process was paused between the two clocks. The
    /// wall clock would then seem to be ahead by that long.
    pub fn read_together() -> ClockReading {
        read_together(nanos)
    }
}

fn read_together(mut nanos: impl FnMut(ClockId) -> u64) -> ClockReading {
    let mut raw = nanos(ClockId::MonotonicRaw);
    for _ in 1..READING_TRIES_MAX {
        let (wall, after) = (nanos(ClockId::Realtime), nanos(ClockId::MonotonicRaw));
        if after.saturating_sub(raw) <= READING_NANOS_MAX {
            return ClockReading { raw, wall };
        }
        raw = after;
    }
    ClockReading { raw, wall: nanos(ClockId::Realtime) }
}

#[inline]
fn nanos(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    // A time before 1970 counts as 1970.
    (time.tv_sec.max(0) as u64).saturating_mul(1_000_000_000).saturating_add(time.tv_nsec as u64)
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
            let reading = read_together(|clock| {
                now += u64::from(left & 1) * (READING_NANOS_MAX + 1);
                left >>= 1;
                now + if clock == ClockId::Realtime { BOOTED } else { 0 }
            });
            assert_eq!(reading.wall - reading.raw, BOOTED, "{pauses:b}");
        }
    }
}
