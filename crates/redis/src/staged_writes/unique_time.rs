//! Unique timestamps for `TIME`.
//!
//! Scripts use the time to name the members of a request log, so two requests in the same
//! microsecond would count as one. Readings of 5,100 ns and 5,900 ns therefore give 5 µs and 6 µs,
//! and replies can run slightly ahead of the clock.

/// If replies are this far ahead, the clock is assumed to have been set back, and replies follow
/// it.
const SKEW_MICROS_MAX: i64 = 100_000;

#[derive(Clone, Copy, Default)]
pub(super) struct UniqueTime {
    last_clock_nanos: u64,
    last_reply_micros: i64,
}

impl UniqueTime {
    /// Converts the clock reading `nanos` to microseconds. The result is later than the previous
    /// reply, unless the reading is identical or `SKEW_MICROS_MAX` or more behind that reply.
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
