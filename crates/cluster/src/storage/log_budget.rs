//! How large the log may grow, so that it keeps its budget and leaves space on the disk for the
//! next snapshot.
//!
//! The *budget* is the most bytes that the operator allows the log's files, its *segments*. The
//! log's *room* is the size that the disk allows. For example, with 100 MiB free, a log of 50 MiB
//! and a next snapshot of 30 MiB, the room is 100 + 50 - 30 - 4 (`SPARE_BYTES`) = 116 MiB.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_disk::log::{Log, LogSize};

/// Headroom on the disk for small files, and for counters that are created before the next
/// snapshot.
const SPARE_BYTES: u64 = 4 << 20;

/// A log counts as stuck once it has been full for this long. Until then, requests are only
/// delayed.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// A log that will soon need a segment looks at the disk again once it has grown by this much. A
/// busy log fills a small segment between two measurements, and a failed write would end the node.
const UNMEASURED_BYTES_MAX: u64 = 64 << 10;

/// How large the log may grow.
pub struct LogBudget {
    /// The most bytes of its files. `None` keeps all entries, so that they can be replayed.
    pub bytes_max: Option<u64>,
    /// Returns the bytes that are left on the disk, if the file system reports them.
    pub free_bytes: Box<dyn Fn() -> Option<u64> + Send + Sync>,
}

/// How a node uses its disk. All numbers are bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The files of the log.
    pub log: u64,
    /// The budget for those files; `None` if the log keeps all entries.
    pub log_max: Option<u64>,
    /// What is left on the disk.
    pub free: Option<u64>,
    /// About how large the next snapshot will be.
    pub snapshot: u64,
    /// Whether the log has been full for some seconds.
    pub is_stuck: bool,
    /// Whether an operator should free space on the disk.
    pub is_low: bool,
}

impl DiskUsage {
    /// How large the log can be, if the next snapshot is to fit beside it.
    pub(crate) fn log_capacity(&self) -> u64 {
        let free = self.free.unwrap_or(u64::MAX);
        free.saturating_add(self.log).saturating_sub(self.snapshot + SPARE_BYTES)
    }

    /// Whether a file fits on the disk, and leaves room for small ones.
    pub(crate) fn has_capacity_for_file(&self, bytes: u64) -> bool {
        self.free.is_none_or(|free| free.saturating_sub(bytes) > SPARE_BYTES / 2)
    }

    /// Whether both the budget and the disk allow the growth of a log of this size.
    fn allows(&self, size: LogSize) -> bool {
        let bytes = size.bytes + size.growth;
        // Segments from a run with a larger budget can be deleted only once there are newer ones.
        let is_in_budget = size.segments <= 2 || self.log_max.is_none_or(|max| bytes <= max);
        size.growth == 0 || is_in_budget && bytes <= self.log_capacity()
    }

    /// How much should be free: enough for the log to reach its budget, and for two snapshots. A
    /// log without a budget should be able to double.
    pub fn free_min(&self) -> u64 {
        let growth = self.log_max.map_or(self.log, |max| max.saturating_sub(self.log));
        growth + 2 * (self.snapshot + SPARE_BYTES)
    }

    /// Sets `is_low`. One of the two snapshots of [`DiskUsage::free_min`] may be on the disk already,
    /// because it is being written. So `is_low` is set only if the other one does not fit, and
    /// stays set until both fit.
    fn with_low_flag(self, before: Self) -> Self {
        let written = if before.is_low { 0 } else { self.snapshot };
        Self { is_low: self.free.is_some_and(|free| free < self.free_min() - written), ..self }
    }
}

/// Says whether the log may grow.
pub(crate) trait LogCapacity: Send + Sync {
    /// Whether the log can take an entry with requests after it has grown by `bytes`.
    fn has_capacity_for(&self, bytes: usize) -> bool;

    /// The most bytes of one entry. It must fit into a segment.
    fn entry_bytes_max(&self) -> usize;

    /// The index of its last entry, or 0.
    fn last_index(&self) -> u64;

    /// See [`Log::is_stalling`].
    fn is_disk_stalling(&self) -> bool;
}

/// A log with its budget.
pub(crate) struct BudgetedLog {
    pub(crate) log: Arc<Log>,
    budget: LogBudget,
    last_measured: Mutex<DiskUsage>,
    /// The [`LogSize::unused`] at which the log's growth last caused a look at the disk.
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

    /// Measures the log and the disk, and keeps the result. `snapshot` is the expected size of the
    /// next snapshot, and `full_for` how long the log has been full.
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

    /// Renews what is known of the disk, if the log has grown much since the last look.
    fn remeasure_if_grown(&self, size: LogSize) {
        // Relaxed: a look too many does no harm.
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

    /// Whether the disk is too full for the log to grow, whatever its budget.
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
