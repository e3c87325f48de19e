//! Detects, on a follower, that the leader's clock runs fast. No I/O.
//!
//! Only the leader's clock advances cluster time, so a fast one over-admits. A follower can compare
//! entry timestamps with its own raw clock, but replication delay makes any single comparison
//! unreliable. The minimum delay in a window of [`WINDOW_NANOS`] is nearly constant, however. If
//! that minimum appears to shrink over several consecutive windows, either the leader's clock is
//! fast or the follower's is slow. One follower cannot tell which, so the leader transfers
//! leadership only if a majority reports it.

const WINDOW_NANOS: u64 = 10_000_000_000;

/// How many consecutive windows must be fast before the leader is reported.
const FAST_WINDOWS_MIN: u32 = 3;

/// Healthy clocks differ in rate by at most one part in this many (500 ppm).
const DRIFT_DIVISOR: u64 = 2000;

/// How much the minimum delay may vary between windows. This is 2,000 ppm of a window, so together
/// with the drift allowance, only a clock that is about 2,500 ppm fast or more is detected.
const JITTER_NANOS: u64 = 20_000_000;

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// When this node applied the entry, on its raw clock.
    raw: u64,
    /// The entry's timestamp minus `raw`. Replication delay only lowers it.
    offset: i128,
}

/// The current sampling window.
#[derive(Clone, Copy, Debug)]
struct SampleWindow {
    /// A reading of the raw clock.
    started_at: u64,
    min_delay_sample: ClockSample,
}

/// A follower's measurements of the current leader's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct DriftWatchdog {
    term: u64,
    window: Option<SampleWindow>,
    /// The sample with the minimum delay in the previous window.
    previous_sample: Option<ClockSample>,
    /// The number of consecutive completed windows in which the leader's clock appeared fast.
    fast_windows: u32,
}

impl DriftWatchdog {
    /// Records an entry of `term` with the cluster time `timestamp`, which this node applied at
    /// `raw`. Both are in nanoseconds. Must be called about once a second.
    pub fn record_entry(&mut self, term: u64, timestamp: u64, raw: u64) {
        if term != self.term {
            *self = Self { term, ..Self::default() };
        }

        let sample = ClockSample { raw, offset: i128::from(timestamp) - i128::from(raw) };
        let Some(SampleWindow { started_at, min_delay_sample }) = &mut self.window else {
            self.window = Some(SampleWindow { started_at: raw, min_delay_sample: sample });
            return;
        };
        if raw.saturating_sub(*started_at) < WINDOW_NANOS {
            if sample.offset > min_delay_sample.offset {
                *min_delay_sample = sample;
            }
            return;
        }

        let min_delay_sample = *min_delay_sample;
        if let Some(previous_sample) = self.previous_sample {
            let elapsed = min_delay_sample.raw.saturating_sub(previous_sample.raw);
            let allowed = i128::from(elapsed / DRIFT_DIVISOR + JITTER_NANOS);
            let is_fast = min_delay_sample.offset - previous_sample.offset > allowed;
            self.fast_windows = if is_fast { self.fast_windows + 1 } else { 0 };
        }
        self.previous_sample = Some(min_delay_sample);
        self.window = Some(SampleWindow { started_at: raw, min_delay_sample: sample });
    }

    /// Returns the current term if its leader's clock appears to run fast.
    pub fn fast_clock_term(&self) -> Option<u64> {
        (self.fast_windows >= FAST_WINDOWS_MIN).then_some(self.term)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A follower's watchdog, if the leader's clock is fast by `ppm` parts in a million. The leader
    /// stamps one entry a second, and each arrives after the next of `delays`, in microseconds.
    fn watch(ppm: i64, delays: &[u64]) -> DriftWatchdog {
        let mut watchdog = DriftWatchdog::default();
        for (second, delay) in (0..).zip(delays) {
            let real = second * 1_000_000_000_u64 + 7_000_000_000;
            let timestamp = real.saturating_add_signed(real as i64 / 1_000_000 * ppm);
            watchdog.record_entry(3, timestamp, real + delay * 1000);
        }
        watchdog
    }

    fn delays(max_micros: u64) -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(0..=max_micros, 90)
    }

    proptest! {
        #[test]
        fn a_good_clock_is_never_fast(ppm in -200..=200_i64, delays in delays(60_000)) {
            prop_assert_eq!(watch(ppm, &delays).fast_clock_term(), None);
        }

        #[test]
        fn a_slow_clock_is_never_fast(ppm in -500_000..=0_i64, delays in delays(60_000)) {
            prop_assert_eq!(watch(ppm, &delays).fast_clock_term(), None);
        }

        #[test]
        fn a_fast_clock_is_detected(ppm in 5_000..=1_000_000_i64, delays in delays(20_000)) {
            prop_assert_eq!(watch(ppm, &delays).fast_clock_term(), Some(3));
        }
    }

    #[test]
    fn one_backlog_does_not_look_like_a_fast_clock() {
        let delays: Vec<u64> =
            (0..90).map(|second| if second < 15 { 900_000 } else { 0 }).collect();
        assert_eq!(watch(0, &delays).fast_clock_term(), None);
    }

    #[test]
    fn a_new_leader_starts_with_a_clean_record() {
        let mut watchdog = watch(20_000, &[0; 90]);
        assert_eq!(watchdog.fast_clock_term(), Some(3));
        watchdog.record_entry(4, 1, 1);
        assert_eq!(watchdog.fast_clock_term(), None);
    }
}
