//! Tracks write latency, to decide whether batches may be written inline. No I/O. Times are
//! nanoseconds on the raw monotonic clock.
//!
//! For example, a disk that takes 0.1 ms for most batches is fast. If two batches take 6 ms each,
//! the disk is not considered fast until 2 s after the first of them.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_platform::metrics::stage_histogram::{StageCounts, StageHistogram};

/// A disk is fast if the average batch takes less than this, and the disk is not stalling.
const FAST_NANOS_MAX: u64 = 1_000_000;

/// A batch that takes at least this long is a stall.
const STALL_NANOS: u64 = 5_000_000;

/// A disk is stalling if it has had two stalls within this time.
const STALL_PENALTY_NANOS: u64 = 2_000_000_000;

#[derive(Default)]
pub(super) struct DiskSpeed {
    /// An exponential moving average, in which the newest batch has weight 1/16.
    batch_nanos: u64,
    last_stall_at: Option<u64>,
    previous_stall_at: Option<u64>,
}

impl DiskSpeed {
    /// Records a batch by its start and end times.
    pub(super) fn record_batch(&mut self, batch: Range<u64>) {
        let nanos = batch.end.saturating_sub(batch.start);
        self.batch_nanos = (self.batch_nanos * 15 + nanos) / 16;
        if nanos >= STALL_NANOS {
            self.previous_stall_at = self.last_stall_at.replace(batch.end);
        }
    }

    /// Returns whether the disk has recently stalled twice, and so is likely to stall again.
    pub(super) fn is_stalling(&self, now: u64) -> bool {
        self.previous_stall_at.is_some_and(|at| now < at + STALL_PENALTY_NANOS)
    }

    /// Returns whether the Raft thread may write inline. A disk stall then blocks that thread, even
    /// though the other nodes could commit.
    pub(super) fn is_fast(&self, now: u64) -> bool {
        self.batch_nanos < FAST_NANOS_MAX && !self.is_stalling(now)
    }
}

/// The durations of the log's syncs, for operators. Accesses are relaxed, because they publish no
/// other data.
#[derive(Default)]
pub struct SyncTimes {
    finished: StageHistogram,
    /// When the current sync began, or 0 between syncs.
    began_at: AtomicU64,
}

impl SyncTimes {
    pub fn counts(&self) -> StageCounts {
        self.finished.counts()
    }

    /// Returns how long the current sync has taken so far. The histogram cannot show a disk that
    /// hangs.
    pub fn unfinished_nanos(&self, now: u64) -> u64 {
        match self.began_at.load(Ordering::Relaxed) {
            0 => 0,
            began_at => now.saturating_sub(began_at),
        }
    }

    pub(super) fn begin(&self, now: u64) {
        self.began_at.store(now, Ordering::Relaxed);
    }

    pub(super) fn finish(&self, now: u64) {
        self.finished.record(self.unfinished_nanos(now));
        self.began_at.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_sync_is_visible_before_it_finishes() {
        let syncs = SyncTimes::default();
        syncs.begin(MS);
        assert_eq!((syncs.unfinished_nanos(8 * MS), syncs.counts().count()), (7 * MS, 0));
        syncs.finish(9 * MS);
        assert_eq!((syncs.unfinished_nanos(10 * MS), syncs.counts().sum_nanos), (0, 8 * MS));
    }

    /// Regression: a disk that stalled five times per second counted as fast, because of its
    /// average.
    #[test]
    fn a_disk_is_not_quick_from_its_second_stall_until_it_has_been_calm() {
        let mut speed = DiskSpeed::default();
        for millis in (20..6000).step_by(20) {
            let stalls = millis % 200 == 0 && millis <= 1000;
            let end = millis * MS;
            speed.record_batch(end - if stalls { 6 * MS } else { MS / 10 }..end);
            assert_eq!(speed.is_fast(end), !(400..2800).contains(&millis), "{millis}");
        }
    }
}
