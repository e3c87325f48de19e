//! Verifies the node's snapshots and its log now and then, before a restart or a follower needs
//! them. The state is in memory, so a new snapshot takes the place of whatever is damaged.
//!
//! That replacement is a *mend*. A *purged* entry is deleted from the log, but its bytes stay until
//! its whole [segment] is removed.
//!
//! [segment]: tollkeeper_disk::log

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

/// The shortest pause between two rounds.
const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// The pause is at least this many times as long as the last round took. So verifying takes a
/// bounded part of the time, however large the files are.
const SCRUB_INTERVAL_FACTOR: u32 = 200;

/// The pause after a mend. If the disk damages each new snapshot too, it is not kept busy.
const REPAIR_BACKOFF: Duration = Duration::from_secs(5);

/// Looks for damaged files, and mends those that it or another task finds, until the node is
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
            // If damage was found, `damages` has changed, and the next iteration mends it.
            continue;
        }

        let Some(damage) = damages.borrow_and_update().clone() else { continue };
        repair(&node, damage, &storage).await;
        // Other tasks may have found the same damage while it was mended.
        damages.mark_unchanged();
        drop(node);
        sleep(REPAIR_BACKOFF).await;
    }
}

/// Returns the first damaged file. This blocks.
fn find_damage(storage: &SharedStorage, log: &Log, found_at: u64) -> Option<DamagedFile> {
    let numbers = lock(storage).snapshot_numbers().to_vec();
    let mut pace = pacer();
    for number in numbers.into_iter().rev() {
        let verify = lock(storage).verifier(number);
        // A newer snapshot may have taken its place meanwhile.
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
            // The entry was purged meanwhile.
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

/// Writes a new snapshot, and removes the damaged one or the entries that it covers. A failure
/// has an alarm of its own, and the next round finds the damage again.
async fn repair(node: &ClusterNode, damage: DamagedFile, storage: &SharedStorage) {
    let Some(number) = damage.snapshot else { return repair_log(node).await };
    if node.snapshot_at(node.status().applied).await.is_ok() {
        let storage = Arc::clone(storage);
        // If the file stays, the next round finds it again.
        let _ = run_blocking(move || lock(&storage).remove(number)).await;
    }
}

/// Gets rid of all segments that the log has now. The next start would read their damage, even
/// in an entry that is purged.
async fn repair_log(node: &ClusterNode) {
    let damaged_until = node.log.log.last().map(|last| last.index);
    if node.disk_usage().log_max.is_some() {
        node.log.log.request_rollover();
    }

    // If compacting fails, the damage stays, and the next round finds it again.
    let _ = node.compact().await;
    if node.raft_status().purged < damaged_until && node.ensure_leader().is_ok() {
        // A leader keeps the entries that a follower waits for, and cannot send this one.
        let error = node.transfer(None).await.err().map(|error| error.to_string());
        logging::warn!(error, "this node's log is damaged, and it transfers the leadership");
    }

    // The segment may have got more entries before it ended.
    let _ = node.compact().await;
}
