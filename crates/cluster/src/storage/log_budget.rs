//! Limits the growth of the Raft log, so that it stays within its budget and leaves disk space for
//! the next snapshot.
//!
//! The *budget* is the maximum total size of the log's segment files, which the operator sets. The
//! *capacity* is the size that the disk allows. For example, with 100 MiB free, a log of 50 MiB and
//! an expected snapshot of 30 MiB, the capacity is 100 + 50 - 30 - 4 (`SPARE_BYTES`) = 116 MiB.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_disk::log::{Log, LogSize};

/// Disk headroom for small files, and for counters that are created before the next snapshot.
const SPARE_BYTES: u64 = 4 << 20;

/// The log counts as stuck once it has been full for this long. Until then, requests are only
/// delayed.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// When a new segment is imminent, free space is measured again each time the log has grown by this
/// much. A busy log can fill a small segment between two periodic measurements, and a failed write
/// would stop the node.
const UNMEASURED_BYTES_MAX: u64 = 64 << 10;

/// The limits on the size of the log.
pub struct LogBudget {
    /// The maximum total size of the segments. `None` keeps all entries, so that they can be
    /// replayed.
    pub bytes_max: Option<u64>,
    /// Returns the free disk space, or `None` if the file system does not report it.
    pub free_bytes: Box<dyn Fn() -> Option<u64> + Send + Sync>,
}

/// A node's disk usage, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The total size of the log's segments.
    pub log: u64,
    /// The log's budget. `None` if the log keeps all entries.
    pub log_max: Option<u64>,
    /// The free disk space, if known.
    pub free: Option<u64>,
    /// The estimated size of the next snapshot.
    pub snapshot: u64,
    /// Whether the log has been full for at least `STUCK_AFTER`.
    pub is_stuck: bool,
    /// Whether an operator should free disk space.
    pub is_low: bool,
}

impl DiskUsage {
    /// Returns the maximum size of the log that leaves space for the next snapshot.
    pub(crate) fn log_capacity(&self) -> u64 {
        let free = self.free.unwrap_or(u64::MAX);
        free.saturating_add(self.log).saturating_sub(self.snapshot + SPARE_BYTES)
    }

    /// Returns whether a file of this size fits on the disk, with headroom for small files.
    pub(crate) fn has_capacity_for_file(&self, bytes: u64) -> bool {
        self.free.is_none_or(|free| free.saturating_sub(bytes) > SPARE_BYTES / 2)
    }

    /// Returns whether both the budget and the disk allow the log to grow by `size.growth`.
    fn allows(&self, size: LogSize) -> bool {
        let bytes = size.bytes + size.growth;
        // The budget cannot block the first few segments: oversized segments from an earlier,
        // larger budget can only be deleted once newer segments exist.
        let is_in_budget = size.segments <= 2 || self.log_max.is_none_or(|max| bytes <= max);
        size.growth == 0 || is_in_budget && bytes <= self.log_capacity()
    }

    /// Returns how much space should be free: enough for the log to reach its budget, plus two
    /// snapshots. A log without a budget should be able to double.
    pub fn free_min(&self) -> u64 {
        let growth = self.log_max.map_or(self.log, |max| max.saturating_sub(self.log));
        growth + 2 * (self.snapshot + SPARE_BYTES)
    }

    /// Computes `is_low`, with hysteresis.
    ///
    /// One of the two snapshots in [`Self::free_min`] may already be on the disk, because it is
    /// being written. So the flag is set only if the other snapshot does not fit, and then stays
    /// set until both fit.
    fn with_low_flag(self, before: Self) -> Self {
        let written = if before.is_low { 0 } else { self.snapshot };
        Self { is_low: self.free.is_some_and(|free| free < self.free_min() - written), ..self }
    }
}

/// The source of backpressure from the log and its disk.
pub(crate) trait LogCapacity: Send + Sync {
    /// Returns whether the log can still accept an entry with requests after growing by `bytes`.
    fn has_capacity_for(&self, bytes: usize) -> bool;

    /// Returns the maximum size of an entry, which must fit in one segment.
    fn entry_bytes_max(&self) -> usize;

    /// Returns the index of the last entry, or 0 if there has been none.
    fn last_index(&self) -> u64;

    /// See [`Log::is_stalling`].
    fn is_disk_stalling(&self) -> bool;
}

pub(crate) struct BudgetedLog {
    pub(crate) log: Arc<Log>,
    budget: LogBudget,
    last_measured: Mutex<DiskUsage>,
    /// The value of [`LogSize::unused`] when growth last triggered a measurement.
    unused_at_last_check: AtomicU64,
}

impl BudgetedLog {
    pub(crate) fn new(log: Arc<Log>, budget: LogBudget) -> Self {
        let new = Self {
            log,
            budget,
            last_measured: Mutex::default(),
            unused_at_last_check: AtomicU64::new(u64::MAX),
        };
        new.measure(0, Duration::ZERO);
        new
    }

    /// Measures the log and the disk, and caches the result.
    ///
    /// `snapshot` is the expected size of the next snapshot, and `full_for` is how long the log has
    /// been full.
    pub(crate) fn measure(&self, snapshot: u64, full_for: Duration) -> DiskUsage {
        let measured = DiskUsage {
            log: self.log.size(0).bytes,
            log_max: self.budget.bytes_max,
            free: (self.budget.free_bytes)(),
            snapshot,
            is_stuck: full_for >= STUCK_AFTER,
            is_low: false,
        };
        let measured = measured.with_low_flag(self.disk_usage());
        *self.last_measured.lock().unwrap_or_else(PoisonError::into_inner) = measured;
        measured
    }

    fn remeasure_if_grown(&self, size: LogSize) {
        // Relaxed is enough: a redundant measurement is harmless.
        if self.unused_at_last_check.load(Ordering::Relaxed).abs_diff(size.unused)
            < UNMEASURED_BYTES_MAX
        {
            return;
        }
        self.unused_at_last_check.store(size.unused, Ordering::Relaxed);

        let free = (self.budget.free_bytes)();
        let mut known = self.last_measured.lock().unwrap_or_else(PoisonError::into_inner);
        *known = DiskUsage { log: size.bytes, free, ..*known };
    }

    /// Returns whether the disk is too full for the log to grow, regardless of the budget.
    pub(crate) fn is_disk_full(&self) -> bool {
        !DiskUsage { log_max: None, ..self.disk_usage() }.allows(self.log.size(0))
    }

    pub(crate) fn disk_usage(&self) -> DiskUsage {
        *self.last_measured.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogCapacity for BudgetedLog {
    fn has_capacity_for(&self, bytes: usize) -> bool {
        let size = self.log.size(bytes as u64);
        if size.growth > 0 {
            self.remeasure_if_grown(size);
        }
        self.disk_usage().allows(size)
    }

    fn entry_bytes_max(&self) -> usize {
        self.log.payload_max()
    }

    fn is_disk_stalling(&self) -> bool {
        self.log.is_stalling()
    }

    fn last_index(&self) -> u64 {
        self.log.last().or(self.log.purged()).map_or(0, |last| last.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a disk that was just large enough, each snapshot raised `disk_low` while it was written.
    #[test]
    fn snapshots_do_not_turn_the_alarm_on_and_off() {
        let snapshot = 50 << 20;
        let mut disk = DiskUsage { log_max: Some(64 << 20), snapshot, ..DiskUsage::default() };
        let enough = disk.free_min();
        let mut is_low = |free| {
            disk = DiskUsage { free: Some(free), ..disk }.with_low_flag(disk);
            disk.is_low
        };
        let two_snapshots = |free| [free - snapshot, free, free - snapshot, free];
        assert_eq!(two_snapshots(enough).map(&mut is_low), [false; 4]);
        assert_eq!(two_snapshots(enough - 1).map(&mut is_low), [true; 4]);
        assert!(!is_low(enough));
    }
}
