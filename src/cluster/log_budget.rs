//! Keeps the log within its budget, and leaves room on the disk for the next snapshot.
//!
//! | when | the node |
//! | --- | --- |
//! | the log has grown by a step since the last snapshot | takes a snapshot |
//! | there is a new snapshot | deletes the entries that the previous snapshot covers; a node that was away for a moment still finds the newer ones |
//! | the log reaches three quarters of its allowed size | deletes all entries that the last snapshot covers |
//! | the disk is short of room | keeps only its last snapshot |
//! | the log is full | appends no requests until a snapshot has made room |

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::disk::log::{Log, LogSize};

use super::blocking::run_blocking;
use super::host::Disk;
use super::node::ClusterNode;
use super::state_machine::{SharedHome, lock};

/// How often a node measures its log and its disk.
const MEASURE_INTERVAL: Duration = Duration::from_millis(50);

/// How much the log grows between two snapshots. A node replays this much in less than a second. If
/// a snapshot is larger, the step grows to its size, so that snapshots write no more than the log
/// does. But a step is never more than a quarter of the log's allowed or actual size, whichever is
/// larger.
const STEP_BYTES: u64 = 64 << 20;

/// The size of a usual counter in a snapshot.
const COUNTER_BYTES: u64 = 32;

/// Room on the disk for small files, and for counters that are created before the next snapshot.
const SPARE_BYTES: u64 = 4 << 20;

/// The pause after a snapshot that could not be written.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

/// A log counts as stuck once it has been full for this long. Until then, requests are only
/// delayed.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// How long an operator waits for the log to shrink. A leader keeps entries that it is sending.
const PURGE_TIME_MAX: Duration = Duration::from_secs(3);

/// How large the log may grow.
pub struct LogBudget {
    /// The most bytes of its files. `None` keeps all entries, so that they can be replayed.
    pub bytes_max: Option<u64>,
    /// Returns the bytes that are left on the disk, if the file system reports them.
    pub free_bytes: Box<dyn Fn() -> Option<u64> + Send + Sync>,
}

/// How a node uses its disk. All numbers are bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// The files of the log.
    pub log: u64,
    /// Their budget.
    pub log_max: Option<u64>,
    /// What is left on the disk.
    pub free: Option<u64>,
    /// About how large the next snapshot will be.
    pub snapshot: u64,
    /// Whether the log has been full for some seconds.
    pub is_stuck: bool,
    /// Whether an operator should make room on the disk.
    pub is_low: bool,
}

impl DiskUse {
    /// How large the log can be, if the next snapshot is to fit beside it.
    fn room(&self) -> u64 {
        let free = self.free.unwrap_or(u64::MAX);
        free.saturating_add(self.log).saturating_sub(self.snapshot + SPARE_BYTES)
    }

    /// Whether a file fits on the disk, and leaves room for small ones.
    pub(super) fn has_room_for_file(&self, bytes: u64) -> bool {
        self.free.is_none_or(|free| free.saturating_sub(bytes) > SPARE_BYTES / 2)
    }

    fn allows(&self, size: LogSize) -> bool {
        let bytes = size.bytes + size.growth;
        // Segments from a run with a larger budget can be deleted only once there are newer ones.
        let is_in_budget = size.segments <= 2 || self.log_max.is_none_or(|max| bytes <= max);
        size.growth == 0 || is_in_budget && bytes <= self.room()
    }

    /// How much should be free: enough for the log to reach its budget, and for two snapshots. A
    /// log without a budget should be able to double.
    pub fn free_min(&self) -> u64 {
        let growth = self.log_max.map_or(self.log, |max| max.saturating_sub(self.log));
        growth + 2 * (self.snapshot + SPARE_BYTES)
    }

    /// Sets `is_low`. One of the two snapshots of [`DiskUse::free_min`] may be on the disk already,
    /// because it is being written. So `is_low` is set only if the other one does not fit, and
    /// stays set until both fit.
    fn with_low_flag(self, before: Self) -> Self {
        let written = if before.is_low { 0 } else { self.snapshot };
        Self { is_low: self.free.is_some_and(|free| free < self.free_min() - written), ..self }
    }
}

/// Says whether the log may grow.
pub(super) trait LogRoom: Send + Sync {
    /// Whether it can take an entry with requests, after `bytes` more.
    fn has_room_for(&self, bytes: usize) -> bool;
}

/// A log with its budget.
pub(super) struct BudgetedLog<S: Disk> {
    pub(super) log: Arc<Log<S>>,
    budget: LogBudget,
    last_measured: Mutex<DiskUse>,
}

impl<S: Disk> BudgetedLog<S> {
    pub(super) fn new(log: Arc<Log<S>>, budget: LogBudget) -> Self {
        let new = Self { log, budget, last_measured: Mutex::default() };
        new.measure(0, Duration::ZERO);
        new
    }

    fn measure(&self, snapshot: u64, full_for: Duration) -> DiskUse {
        let found = DiskUse {
            log: self.log.size(0).bytes,
            log_max: self.budget.bytes_max,
            free: (self.budget.free_bytes)(),
            snapshot,
            is_stuck: full_for >= STUCK_AFTER,
            is_low: false,
        };
        let found = found.with_low_flag(self.disk_use());
        *self.last_measured.lock().unwrap_or_else(PoisonError::into_inner) = found;
        found
    }

    pub(super) fn disk_use(&self) -> DiskUse {
        *self.last_measured.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Disk> LogRoom for BudgetedLog<S> {
    fn has_room_for(&self, bytes: usize) -> bool {
        self.disk_use().allows(self.log.size(bytes as u64))
    }
}

impl<S: Disk> ClusterNode<S> {
    /// How this node uses its disk.
    pub fn disk_use(&self) -> DiskUse {
        self.log.disk_use()
    }

    /// About how many bytes of the log this node would replay after a restart.
    pub fn bytes_to_replay(&self) -> u64 {
        self.log.log.bytes_from(self.raft_status().snapshot.unwrap_or_default())
    }

    /// Takes a snapshot, and deletes the entries that it covers. This needs no majority.
    ///
    /// # Errors
    /// The snapshot could not be written.
    pub async fn compact(&self) -> Result<(), String> {
        let index = self.snapshot_at(self.status().applied).await?.index;
        let purge = async {
            while self.disk_use().log_max.is_some() && self.raft_status().purged < Some(index) {
                let _ = self.raft.trigger().purge_log(index).await;
                sleep(MEASURE_INTERVAL).await;
            }
            // Files are removed once the purge is on disk, and counted at the next measurement.
            sleep(4 * MEASURE_INTERVAL).await;
        };
        let _ = timeout(PURGE_TIME_MAX, purge).await;
        Ok(())
    }
}

/// Takes snapshots and deletes entries until the node is dropped.
pub(super) async fn keep_budget<S: Disk>(node: Weak<ClusterNode<S>>, home: SharedHome<S>) {
    let Some(mut written) = node.upgrade().map(|node| node.counts.own_snapshot.subscribe()) else {
        return;
    };
    // The bytes of the last snapshot besides its usual counters: sliding windows, sessions, the
    // policy.
    let mut other_bytes = 0;
    let (mut last, mut previous) = (None, None);
    let (mut full_for, mut pause) = (Duration::ZERO, Duration::ZERO);
    loop {
        sleep(MEASURE_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        if written.has_changed().unwrap_or_default() {
            match &*written.borrow_and_update() {
                Some(Ok(of)) => {
                    other_bytes =
                        of.totals.bytes.saturating_sub(of.totals.counters() * COUNTER_BYTES);
                }
                _ => pause = FAILURE_PAUSE,
            }
        }
        let is_full = !node.log.has_room_for(0);
        full_for = if is_full { full_for + MEASURE_INTERVAL } else { Duration::ZERO };
        pause = pause.saturating_sub(MEASURE_INTERVAL);
        let disk = node.log.measure(node.status().keys * COUNTER_BYTES + other_bytes, full_for);
        if disk.free.is_some_and(|free| free < disk.free_min()) {
            let home = Arc::clone(&home);
            let _ = run_blocking(move || lock(&home).keep_only(1)).await;
        }
        let raft = node.raft_status();
        if raft.snapshot != last {
            (previous, last) = (last, raft.snapshot);
        }
        let allowed = disk.room().min(disk.log_max.unwrap_or(u64::MAX));
        let purge = if is_full || disk.log >= allowed / 4 * 3 { last } else { previous };
        if let Some(index) = purge.filter(|_| disk.log_max.is_some() && purge > raft.purged) {
            let _ = node.raft.trigger().purge_log(index).await;
        }
        let step = STEP_BYTES.max(disk.snapshot).min(allowed.max(disk.log) / 4);
        if (is_full || node.bytes_to_replay() >= step)
            && Some(raft.applied) > last
            && disk.has_room_for_file(disk.snapshot)
            && pause.is_zero()
        {
            // Raft ignores this while it writes a snapshot.
            let _ = node.snapshot().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a disk that was just large enough, each snapshot raised `disk_low` while it was written.
    #[test]
    fn snapshots_do_not_turn_the_alarm_on_and_off() {
        let snapshot = 50 << 20;
        let mut disk = DiskUse { log_max: Some(64 << 20), snapshot, ..DiskUse::default() };
        let enough = disk.free_min();
        let mut is_low = |free| {
            disk = DiskUse { free: Some(free), ..disk }.with_low_flag(disk);
            disk.is_low
        };
        let two_snapshots = |free| [free - snapshot, free, free - snapshot, free];
        assert_eq!(two_snapshots(enough).map(&mut is_low), [false; 4]);
        assert_eq!(two_snapshots(enough - 1).map(&mut is_low), [true; 4]);
        assert!(!is_low(enough));
    }
}
