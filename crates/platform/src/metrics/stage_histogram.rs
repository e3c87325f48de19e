//! A histogram of the time spent in one stage of replication, such as a disk sync.
//!
//! Stages are timed once per log entry or less often, so shared atomic counters are cheap enough.
//! All accesses are relaxed, because no other data is published through them.

use std::sync::atomic::{AtomicU64, Ordering};

/// Inclusive upper bounds of the buckets, in nanoseconds. One extra bucket counts longer durations.
pub const STAGE_BOUNDS: [u64; 14] = [
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_000_000_000,
];

#[derive(Default)]
pub struct StageHistogram {
    buckets: [AtomicU64; STAGE_BOUNDS.len() + 1],
    sum_nanos: AtomicU64,
}

/// The contents of a [`StageHistogram`] at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageCounts {
    /// The count in each bucket, not cumulative.
    pub buckets: [u64; STAGE_BOUNDS.len() + 1],
    pub sum_nanos: u64,
}

impl StageHistogram {
    pub fn record(&self, nanos: u64) {
        let bucket = STAGE_BOUNDS.partition_point(|&bound| bound < nanos);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    pub fn counts(&self) -> StageCounts {
        StageCounts {
            buckets: self.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed)),
            sum_nanos: self.sum_nanos.load(Ordering::Relaxed),
        }
    }
}

impl StageCounts {
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}
