//! Takes snapshots on demand. [`super::compaction`] decides when a node takes one by itself.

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

/// How often a node asks Raft for a snapshot until there is one.
const SNAPSHOT_RETRY: Duration = Duration::from_millis(200);

/// Why a node has not taken a snapshot.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LocalSnapshotError {
    /// The node could not make sure that it has applied all acknowledged charges.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    /// The file could not be written.
    #[error(transparent)]
    Write(Arc<io::Error>),
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(Box<Fatal<TypeConfig>>),
}

impl ClusterNode {
    /// Asks Raft for a snapshot, and does not wait until it is written.
    ///
    /// # Errors
    /// Raft has stopped.
    pub async fn trigger_snapshot(&self) -> Result<(), LocalSnapshotError> {
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|error| LocalSnapshotError::Stopped(Box::new(error)))
    }

    /// Writes a snapshot with every charge that any node has acknowledged before this call.
    ///
    /// # Errors
    /// There is no majority, or the snapshot could not be written.
    pub async fn snapshot_now(&self) -> Result<LocalSnapshot, LocalSnapshotError> {
        self.share_holder.wait_for_all_flushes().await;

        // Once this node has applied an empty group, it has applied all that came before.
        let index_min = loop {
            let version = self.host.policy_version();
            let result = self.proposals.submit(&CommandBatch::default(), version, None).await;
            match result.unwrap_or(Err(SubmitError::Stopping)) {
                Ok(applied) => break applied.index,
                Err(SubmitError::StalePolicy) => {}
                // A slow disk delays the group. Another one does no harm.
                Err(SubmitError::UnknownOutcome) if self.is_in_contact() => {}
                Err(undecided) => return Err(LocalSnapshotError::Undecided(undecided)),
            }
        };
        self.snapshot_at(index_min).await
    }

    /// Writes a snapshot that covers the log at least up to `index_min`.
    ///
    /// # Errors
    /// The snapshot could not be written.
    pub async fn snapshot_at(&self, index_min: u64) -> Result<LocalSnapshot, LocalSnapshotError> {
        let mut written = self.stats.files.local_snapshot.subscribe();
        loop {
            // Raft ignores this while it writes a snapshot. That one may have begun too early.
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

    /// Where this node would put the snapshots that it receives, if `home` were its directory.
    pub fn snapshot_store(&self, storage: SharedStorage) -> impl SnapshotStore + use<> {
        DiskSnapshotStore { storage, host: Arc::clone(&self.host), log: Arc::clone(&self.log) }
    }
}
