//! Takes snapshots on demand. `compaction` schedules the automatic ones.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use tokio::time::timeout;
use tollkeeper_engine::batch::{CommandBatch, SubmitError};

use crate::peer::SnapshotStore;
use crate::stats::files::LocalSnapshot;
use crate::storage::shared::SharedStorage;
use crate::storage::snapshots::DiskSnapshotStore;
use crate::types::TypeConfig;

use super::ClusterNode;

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

impl ClusterNode {
    /// Starts a snapshot without waiting for it.
    pub async fn trigger_snapshot(&self) -> Result<(), LocalSnapshotError> {
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|error| LocalSnapshotError::Stopped(Box::new(error)))
    }

    /// Writes a snapshot that includes every charge that any node acknowledged before the call.
    /// Needs a quorum.
    pub async fn snapshot_now(&self) -> Result<LocalSnapshot, LocalSnapshotError> {
        self.share_holder.wait_for_all_flushes().await;

        // An empty batch acts as a barrier: once it is applied, so is everything before it.
        let index_min = loop {
            let version = self.host.policy_version();
            let result = self.proposals.submit(&CommandBatch::default(), version, None).await;
            match result.unwrap_or(Err(SubmitError::Stopping)) {
                Ok(applied) => break applied.index,
                Err(SubmitError::StalePolicy) => {}
                // A slow disk may have delayed the batch, and submitting another is harmless.
                Err(SubmitError::UnknownOutcome) if self.is_in_contact() => {}
                Err(undecided) => return Err(LocalSnapshotError::Undecided(undecided)),
            }
        };
        self.snapshot_at(index_min).await
    }

    /// Writes a snapshot at log index `index_min` or later.
    pub async fn snapshot_at(&self, index_min: u64) -> Result<LocalSnapshot, LocalSnapshotError> {
        let mut written = self.stats.files.local_snapshot.subscribe();
        loop {
            // Raft ignores the trigger while it is writing a snapshot, and that snapshot may be too
            // old.
            self.trigger_snapshot().await?;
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
    pub fn snapshot_store(&self, storage: SharedStorage) -> impl SnapshotStore + use<> {
        DiskSnapshotStore { storage, host: Arc::clone(&self.host), log: Arc::clone(&self.log) }
    }
}
