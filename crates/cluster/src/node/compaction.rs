//! Keeps the log within its [budget](crate::LogBudget), and leaves disk space for the next
//! snapshot.
//!
//! - The node takes a snapshot whenever the log has grown by one *step*, normally `STEP_BYTES`.
//! - After a snapshot, the node purges only the entries that the previous snapshot covers, so that
//!   a briefly absent follower can still catch up from the log.
//! - At three quarters of the allowed log size, the node purges all entries that the newest
//!   snapshot covers.
//! - If disk space is low, the node keeps only the newest snapshot.
//! - If the log is full, the node appends no requests until a snapshot allows a purge. A leader
//!   also transfers leadership (see `handover`).
//!
//! Triggering a purge or a snapshot fails only if Raft has stopped. `ClusterNode::wait_stopped`
//! reports that, so such errors are ignored here.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep_until;

use crate::runtime::blocking::run_blocking;
use crate::stats::files::LocalSnapshot;
use crate::storage::log_budget::LogCapacity;
use crate::storage::shared::SharedStorage;
use crate::timing::tick::Tick;

use super::ClusterNode;
use super::handover::Handover;
use super::snapshots::MEASURE_INTERVAL;

/// The log is idle if it grows by at most this many entries between measurements. Share holders
/// renew their leases even without traffic.
const IDLE_ENTRIES_MAX: u64 = 2;

/// How much the log grows between snapshots. Replaying this much takes less than a second.
///
/// If a snapshot is larger, its size is used instead, so that snapshots write no more than the log
/// does. The step is capped at a quarter of the log's allowed or actual size, whichever is larger.
const STEP_BYTES: u64 = 64 << 20;

/// The size of a typical counter in a snapshot.
const COUNTER_BYTES: u64 = 32;

/// The delay before retrying a failed snapshot.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// The log indexes of the two newest snapshots.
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

/// Takes snapshots and purges the log until the node is dropped.
pub(super) async fn run_compaction(node: Weak<ClusterNode>, storage: SharedStorage, tick: Tick) {
    let Some(mut written) = node.upgrade().map(|node| node.stats.files.local_snapshot.subscribe())
    else {
        return;
    };
    // The size of the last snapshot beyond its typical counters: sliding windows, sessions and the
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
                Some(Ok(LocalSnapshot { counts, .. })) => {
                    other_bytes = counts.bytes.saturating_sub(counts.counters() * COUNTER_BYTES);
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
        let is_due = is_full || node.snapshots().bytes_to_replay() >= step;
        let has_new_entries = Some(raft.applied) > last;
        let may_write = || disk.has_capacity_for_file(disk.snapshot) && pause.is_zero();
        if is_due && has_new_entries && may_write() {
            // Raft ignores the trigger if it is already writing a snapshot.
            let _ = node.snapshots().trigger().await;
        }
    }
}

/// Deletes all snapshots except the newest. Does nothing if the storage is locked.
async fn drop_older_snapshots(storage: SharedStorage) {
    // A snapshot holds the lock while it is being written, and waiting for it would delay a
    // handover.
    let _ =
        run_blocking(move || storage.try_lock().map(|mut storage| storage.retain_latest(1)).ok())
            .await;
}
