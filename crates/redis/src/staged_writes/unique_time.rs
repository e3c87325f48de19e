//! The times that `TIME` tells. Two readings of the clock never get the same one.
//!
//! `TIME` tells microseconds. If the clock shows 5,100 ns and then 5,900 ns, it tells 5 and then 6.
//! So it can be a little ahead of the clock.

/// If `TIME` is so many microseconds ahead, the clock must have been set back, and `TIME` follows
/// it.
const SKEW_MICROS_MAX: i64 = 100_000;

/// The last call of `TIME`.
#[derive(Clone, Copy, Default)]
pub(super) struct UniqueTime {
    /// What it has read from the clock.
    last_clock_nanos: u64,
    /// What it has replied.
    last_reply_micros: i64,
}

impl UniqueTime {
    /// The microsecond to tell if the clock shows `nanos`.
    pub(super) fn next_micros(&mut self, nanos: u64) -> i64 {
        let micros = (nanos / 1000) as i64;
        let is_used = (micros..micros + SKEW_MICROS_MAX).contains(&self.last_reply_micros);
        if !is_used {
            self.last_reply_micros = micros;
        } else if nanos != self.last_clock_nanos {
            self.last_reply_micros += 1;
        }

        self.last_clock_nanos = nanos;
        self.last_reply_micros
    }
}
