//! Keeps the log within its [budget], and leaves space on the disk for the next snapshot.
//!
//! - When the log has grown by a step since the last snapshot, the node takes a snapshot.
//! - When there is a new snapshot, the node deletes the entries that the previous snapshot covers;
//!   a node that was away for a moment still finds the newer ones.
//! - When the log reaches three quarters of its allowed size, the node deletes all entries that the
//!   last snapshot covers.
//! - When the disk is short of space, the node keeps only its last snapshot.
//! - When the log is full, the node appends no requests until a snapshot lets it shrink, and [hands
//!   over](super::handover) if it leads.
//!
//! A *step* is usually `STEP_BYTES`. Asking Raft for a purge or a snapshot fails only if Raft has
//! stopped. `ClusterNode::wait_stopped` reports that, so the error is ignored here.
//!
//! [budget]: crate::LogBudget

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{sleep, sleep_until, timeout};

use crate::runtime::blocking::run_blocking;
use crate::stats::files::LocalSnapshot;
use crate::storage::log_budget::{DiskUsage, LogCapacity};
use crate::storage::shared::SharedStorage;
use crate::timing::tick::Tick;

use super::handover::Handover;
use super::{ClusterNode, LocalSnapshotError};

/// How often a node measures its log and its disk. While the log is idle, each slow tick is
/// enough.
const MEASURE_INTERVAL: Duration = Tick::FAST;

/// A log that grows by no more entries between two measurements counts as idle. Shareholders
/// renew their leases also without requests.
const IDLE_ENTRIES_MAX: u64 = 2;

/// How much the log grows between two snapshots. A node replays this much in less than a second. If
/// a snapshot is larger, the step grows to its size, so that snapshots write no more than the log
/// does. But a step is never more than a quarter of the log's allowed or actual size, whichever is
/// larger.
const STEP_BYTES: u64 = 64 << 20;

/// The size of a usual counter in a snapshot.
const COUNTER_BYTES: u64 = 32;

/// The pause after a snapshot that could not be written.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// How long an operator waits for the log to shrink. A leader keeps entries that it is sending.
const PURGE_TIME_MAX: Duration = Duration::from_secs(3);

impl ClusterNode {
    /// How this node uses its disk.
    pub fn disk_usage(&self) -> DiskUsage {
        self.log.disk_usage()
    }

    /// About how many bytes of the log this node would replay after a restart.
    pub fn bytes_to_replay(&self) -> u64 {
        self.log.log.bytes_from(self.raft_status().snapshot.unwrap_or_default())
    }

    /// Takes a snapshot, and deletes the entries that it covers. This needs no majority.
    ///
    /// # Errors
    /// The snapshot could not be written.
    pub async fn compact(&self) -> Result<(), LocalSnapshotError> {
        let index = self.snapshot_at(self.status().applied).await?.index;
        let purge = async {
            while self.disk_usage().log_max.is_some() && self.raft_status().purged < Some(index) {
                let _ = self.raft.trigger().purge_log(index).await;
                sleep(MEASURE_INTERVAL).await;
            }
            // Files are removed once the purge is on disk, and counted at the next measurement.
            sleep(Tick::SLOW + 2 * MEASURE_INTERVAL).await;
        };
        // The snapshot is written, so a purge that takes longer is no failure.
        let _ = timeout(PURGE_TIME_MAX, purge).await;
        Ok(())
    }
}

/// The indices of the last entries in a node's two newest snapshots.
#[derive(Default)]
struct RecentSnapshots {
    last: Option<u64>,
    previous: Option<u64>,
}

impl RecentSnapshots {
    fn record(&mut self, newest: Option<u64>) {
        if newest != self.last {
            self.previous = self.last;
            self.last = newest;
        }
    }
}

/// Takes snapshots and deletes entries until the node is dropped.
pub(super) async fn run_compaction(node: Weak<ClusterNode>, storage: SharedStorage, tick: Tick) {
    let Some(mut written) = node.upgrade().map(|node| node.stats.files.local_snapshot.subscribe())
    else {
        return;
    };
    // The bytes of the last snapshot besides its usual counters: sliding windows, sessions, the
    // policy.
    let mut other_bytes = 0;
    let mut snapshots = RecentSnapshots::default();
    let mut full_for = Duration::ZERO;
    let mut pause = Duration::ZERO;
    let mut last_progress = None;
    let mut applied = 0;
    let mut is_idle = false;
    let mut handover = Handover::default();

    loop {
        sleep_until(if is_idle { tick.slow() } else { tick.fast() }).await;
        let Some(node) = node.upgrade() else { return };
        if written.has_changed().unwrap_or_default() {
            match &*written.borrow_and_update() {
                Some(Ok(LocalSnapshot { totals, .. })) => {
                    other_bytes = totals.bytes.saturating_sub(totals.counters() * COUNTER_BYTES);
                }
                _ => pause = FAILURE_BACKOFF,
            }
        }

        let is_full = !node.log.has_capacity_for(0);
        full_for = if is_full { full_for + MEASURE_INTERVAL } else { Duration::ZERO };
        pause = pause.saturating_sub(MEASURE_INTERVAL);
        let disk = node.log.measure(node.status().keys * COUNTER_BYTES + other_bytes, full_for);
        if is_full {
            handover.on_log_full(&node, full_for);
        }
        if disk.free.is_some_and(|free| free < disk.free_min()) {
            drop_older_snapshots(Arc::clone(&storage)).await;
        }

        let raft = node.raft_status();
        let new_entries = raft.applied.saturating_sub(applied);
        applied = raft.applied;
        let progress = Some((raft.snapshot, raft.purged));
        let is_compacting = core::mem::replace(&mut last_progress, progress) != progress;
        let is_busy = new_entries > IDLE_ENTRIES_MAX || is_compacting || is_full;
        is_idle = !is_busy && pause.is_zero();
        snapshots.record(raft.snapshot);

        let RecentSnapshots { last, previous } = snapshots;
        let allowed = disk.log_capacity().min(disk.log_max.unwrap_or(u64::MAX));
        let purge = if is_full || disk.log >= allowed / 4 * 3 { last } else { previous };
        let entries_max = node.proposals.tuning().log_entries_kept;
        let purge = purge.max(last.and_then(|last| last.checked_sub(entries_max)));
        if let Some(index) = purge.filter(|_| disk.log_max.is_some() && purge > raft.purged) {
            let _ = node.raft.trigger().purge_log(index).await;
        }

        let step = STEP_BYTES.max(disk.snapshot).min(allowed.max(disk.log) / 4);
        let is_due = is_full || node.bytes_to_replay() >= step;
        let has_new_entries = Some(raft.applied) > last;
        let may_write = || disk.has_capacity_for_file(disk.snapshot) && pause.is_zero();
        if is_due && has_new_entries && may_write() {
            // Raft ignores this while it writes a snapshot.
            let _ = node.trigger_snapshot().await;
        }
    }
}

/// Removes all snapshots but the last, unless the directory is in use.
async fn drop_older_snapshots(storage: SharedStorage) {
    // A snapshot that is being written has the lock, and a handover must not wait for it.
    let _ =
        run_blocking(move || storage.try_lock().map(|mut storage| storage.retain_latest(1)).ok())
            .await;
}
