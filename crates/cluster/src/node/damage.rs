//! Scrubs the snapshots and the log, to find corruption before a restart or a follower needs the
//! data.
//!
//! The full state is in memory, so a new snapshot can replace any damaged file.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_disk::log::Log;
use tollkeeper_disk::pacer;
use tollkeeper_platform::logging;

use crate::runtime::blocking::run_blocking;
use crate::stats::files::DamagedFile;
use crate::storage::shared::{SharedStorage, lock};

use super::ClusterNode;

/// The minimum pause between two scrubs.
const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// The pause is at least this multiple of the last scrub's duration, which bounds the overhead
/// however large the files are.
const SCRUB_INTERVAL_FACTOR: u32 = 200;

/// The pause after a repair, so that a disk that corrupts every new snapshot is not kept busy.
const REPAIR_BACKOFF: Duration = Duration::from_secs(5);

/// Scrubs periodically, and repairs the damage that this or any other task finds, until the node is
/// dropped.
pub(super) async fn run_scrubber(node: Weak<ClusterNode>, storage: SharedStorage) {
    let Some(mut damages) = node.upgrade().map(|node| node.stats.files.damage.subscribe()) else {
        return;
    };
    let mut pause = SCRUB_INTERVAL_MIN;
    loop {
        let is_due = timeout(pause, damages.changed()).await.is_err();
        let Some(node) = node.upgrade() else { return };

        if is_due {
            let found_at = node.clocks.raw();
            let storage = Arc::clone(&storage);
            let log = Arc::clone(&node.log.log);
            if let Ok(damage @ Some(_)) =
                run_blocking(move || find_damage(&storage, &log, found_at)).await
            {
                node.stats.files.damage.send_replace(damage);
            }
            let took = Duration::from_nanos(node.clocks.raw().saturating_sub(found_at));
            pause = SCRUB_INTERVAL_MIN.max(took * SCRUB_INTERVAL_FACTOR);
            // Any damage that was found has marked `damages` as changed, so the next iteration
            // repairs it.
            continue;
        }

        let Some(damage) = damages.borrow_and_update().clone() else { continue };
        repair(&node, damage, &storage).await;
        // Other tasks may have reported the same damage during the repair.
        damages.mark_unchanged();
        drop(node);
        sleep(REPAIR_BACKOFF).await;
    }
}

/// Verifies the snapshots, newest first, and then the log. Returns the first damaged file. Blocks
/// on I/O.
fn find_damage(storage: &SharedStorage, log: &Log, found_at: u64) -> Option<DamagedFile> {
    let numbers = lock(storage).snapshot_numbers().to_vec();
    let mut pace = pacer();
    for number in numbers.into_iter().rev() {
        let verify = lock(storage).verifier(number);
        // A snapshot that was deleted in the meantime is not damaged.
        if let Err(error) = verify(&mut pace)
            && lock(storage).snapshot_numbers().contains(&number)
        {
            return Some(DamagedFile {
                snapshot: Some(number),
                description: error.message_without_remedy(),
                found_at,
            });
        }
    }

    let mut next = log.first_index()?;
    let last = log.last()?.index;
    while next <= last {
        next = match log.verify_from(next) {
            Ok(next) => next?,
            // The entry was purged in the meantime.
            Err(_) if log.first_index().is_none_or(|first| first > next) => break,
            Err(error) => {
                return Some(DamagedFile {
                    snapshot: None,
                    description: error.to_string(),
                    found_at,
                });
            }
        };
        pace();
    }
    None
}

/// Writes a new snapshot, and then removes the damaged snapshot or log segments.
///
/// Errors are ignored: a failed snapshot has its own alarm, and the next scrub finds any remaining
/// damage.
async fn repair(node: &ClusterNode, damage: DamagedFile, storage: &SharedStorage) {
    let Some(number) = damage.snapshot else { return repair_log(node).await };
    if node.snapshots().take_at(node.status().applied).await.is_ok() {
        let storage = Arc::clone(storage);
        let _ = run_blocking(move || lock(&storage).remove(number)).await;
    }
}

/// Removes all current log segments. A purged entry stays on disk until its whole segment is
/// deleted, and the next startup would read it.
async fn repair_log(node: &ClusterNode) {
    let damaged_until = node.log.log.last().map(|last| last.index);
    if node.disk_usage().log_max.is_some() {
        node.log.log.request_rollover();
    }

    let _ = node.snapshots().compact().await;
    if node.raft_status().purged < damaged_until && node.ensure_leader().is_ok() {
        // A leader retains entries that a follower still needs, but it cannot send the damaged
        // entry.
        let error = node.leadership().transfer(None).await.err().map(|error| error.to_string());
        logging::warn!(error, "this node's log is damaged; transferring leadership");
    }

    // More entries may have been appended to the segment before the rollover.
    let _ = node.snapshots().compact().await;
}
