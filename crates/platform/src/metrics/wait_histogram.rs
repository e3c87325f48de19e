//! A histogram of how long checks have waited for permits, by the outcome of the wait.

use std::time::Duration;

/// Inclusive upper bounds of the buckets, in nanoseconds. One extra bucket counts longer durations.
pub const WAIT_BOUNDS: [u64; 12] = [
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_500_000_000,
    5_000_000_000,
    10_000_000_000,
    30_000_000_000,
    120_000_000_000,
];

/// How a wait has ended at this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitOutcome {
    Allowed,
    /// No permit became free in time.
    Timeout,
    /// Another limit denied the check.
    Denied,
    /// The caller left, or went on to another node.
    Abandoned,
}

impl WaitOutcome {
    pub const ALL: [Self; 4] = [Self::Allowed, Self::Timeout, Self::Denied, Self::Abandoned];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Timeout => "timeout",
            Self::Denied => "denied",
            Self::Abandoned => "abandoned",
        }
    }
}

/// For each outcome, the count in each bucket, not cumulative, and the sum in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct WaitCounts([([u64; WAIT_BOUNDS.len() + 1], u64); WaitOutcome::ALL.len()]);

impl WaitCounts {
    pub fn record(&mut self, outcome: WaitOutcome, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let (buckets, sum_nanos) = &mut self.0[outcome as usize];
        buckets[WAIT_BOUNDS.partition_point(|&bound| bound < nanos)] += 1;
        *sum_nanos = sum_nanos.saturating_add(nanos);
    }

    pub fn count(&self, outcome: WaitOutcome) -> u64 {
        self.0[outcome as usize].0.iter().sum()
    }

    pub(super) fn buckets_and_sum(&self, outcome: WaitOutcome) -> (&[u64], u64) {
        let (buckets, sum_nanos) = &self.0[outcome as usize];
        (buckets, *sum_nanos)
    }
}
