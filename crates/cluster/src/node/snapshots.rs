//! Takes snapshots on demand. `compaction` schedules the automatic ones.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use tokio::time::{sleep, timeout};
use tollkeeper_engine::batch::{CommandBatch, SubmitError};

use crate::peer::SnapshotStore;
use crate::stats::files::LocalSnapshot;
use crate::storage::shared::SharedStorage;
use crate::storage::snapshots::DiskSnapshotStore;
use crate::timing::tick::Tick;
use crate::types::TypeConfig;

use super::ClusterNode;

/// How often the log and the disk are measured. An idle log is measured only on the slow tick.
pub(super) const MEASURE_INTERVAL: Duration = Tick::FAST;

/// How long [`LocalSnapshots::compact`] waits for the purge. A leader retains entries that it is
/// still replicating.
const PURGE_TIME_MAX: Duration = Duration::from_secs(3);

/// How often the trigger is repeated until a snapshot has been written.
const SNAPSHOT_RETRY: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, thiserror::Error)]
pub enum LocalSnapshotError {
    /// The node could not confirm that it has applied every acknowledged charge.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    #[error(transparent)]
    Write(Arc<io::Error>),
    #[error(transparent)]
    Stopped(Box<Fatal<TypeConfig>>),
}

/// A view of a node that writes its snapshots.
pub struct LocalSnapshots<'a> {
    pub(super) node: &'a ClusterNode,
}

impl LocalSnapshots<'_> {
    /// Starts a snapshot without waiting for it.
    pub async fn trigger(&self) -> Result<(), LocalSnapshotError> {
        let triggered = self.node.raft.trigger().snapshot().await;
        triggered.map_err(|error| LocalSnapshotError::Stopped(Box::new(error)))
    }

    /// Writes a snapshot that includes every charge that any node acknowledged before the call.
    /// Needs a quorum.
    pub async fn take_now(&self) -> Result<LocalSnapshot, LocalSnapshotError> {
        self.node.share_holder.wait_for_all_flushes().await;

        // An empty batch acts as a barrier: once it is applied, so is everything before it.
        let index_min = loop {
            let version = self.node.host.policy_version();
            let result = self.node.proposals.submit(&CommandBatch::default(), version, None).await;
            match result.unwrap_or(Err(SubmitError::Stopping)) {
                Ok(applied) => break applied.index,
                Err(SubmitError::StalePolicy) => {}
                // A slow disk may have delayed the batch, and submitting another is harmless.
                Err(SubmitError::UnknownOutcome) if self.node.is_in_contact() => {}
                Err(undecided) => return Err(LocalSnapshotError::Undecided(undecided)),
            }
        };
        self.take_at(index_min).await
    }

    /// Writes a snapshot at log index `index_min` or later.
    pub async fn take_at(&self, index_min: u64) -> Result<LocalSnapshot, LocalSnapshotError> {
        let mut written = self.node.stats.files.local_snapshot.subscribe();
        loop {
            // Raft ignores the trigger while it is writing a snapshot, and that snapshot may be too
            // old.
            self.trigger().await?;
            if !matches!(timeout(SNAPSHOT_RETRY, written.changed()).await, Ok(Ok(()))) {
                continue;
            }
            match &*written.borrow_and_update() {
                Some(Ok(snapshot)) if snapshot.index >= index_min => return Ok(*snapshot),
                Some(Err(error)) => return Err(LocalSnapshotError::Write(Arc::clone(error))),
                _ => {}
            }
        }
    }

    /// Returns the store that this node would use for received snapshots if `storage` were its data
    /// directory.
    pub fn store(&self, storage: SharedStorage) -> impl SnapshotStore + use<> {
        let ClusterNode { host, log, .. } = self.node;
        DiskSnapshotStore { storage, host: Arc::clone(host), log: Arc::clone(log) }
    }

    /// Returns approximately how much of the log this node would replay after a restart.
    pub fn bytes_to_replay(&self) -> u64 {
        self.node.log.log.bytes_from(self.node.raft_status().snapshot.unwrap_or_default())
    }

    /// Takes a snapshot, and purges the entries that it covers. Does not need a quorum.
    pub async fn compact(&self) -> Result<(), LocalSnapshotError> {
        let index = self.take_at(self.node.status().applied).await?.index;
        let purge = async {
            while self.node.disk_usage().log_max.is_some()
                && self.node.raft_status().purged < Some(index)
            {
                let _ = self.node.raft.trigger().purge_log(index).await;
                sleep(MEASURE_INTERVAL).await;
            }
            // Files are deleted once the purge is durable, and `disk_usage` reflects that after the
            // next measurement.
            sleep(Tick::SLOW + 2 * MEASURE_INTERVAL).await;
        };
        // The snapshot has been written, so a slow purge is not an error.
        let _ = timeout(PURGE_TIME_MAX, purge).await;
        Ok(())
    }
}
