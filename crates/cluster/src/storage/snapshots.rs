//! Chooses the snapshot that a node starts from, and connects the snapshot files to the peer
//! transport, which sends and receives them.
//!
//! A snapshot *covers* the entries whose effects it contains. Only covered entries may be purged
//! from the log.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_disk::log::Log;
use tollkeeper_disk::{DiskError, File, VerifiedSnapshot};
use tollkeeper_platform::logging;

use crate::host::Host;
use crate::peer::{IncomingSnapshot, OutgoingSnapshot, SnapshotStore};
use crate::storage::capture::LoadedSnapshot;
use crate::storage::log_budget::BudgetedLog;
use crate::storage::shared::{SharedStorage, lock, snapshot_meta};
use crate::types::{NodeId, Snapshot, SnapshotFile, SnapshotMeta};

/// The transport's access to this node's snapshot files.
pub(crate) struct DiskSnapshotStore {
    pub(crate) storage: SharedStorage,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) log: Arc<BudgetedLog>,
}

/// Finds the snapshot to start from.
///
/// If the latest snapshot is unusable, falls back to an earlier one, provided that the log has all
/// entries since. The unusable snapshots are then quarantined.
///
/// # Errors
///
/// Fails if the snapshots and the log together lack entries that the node once had.
pub(crate) fn startup_snapshot(
    storage: &SharedStorage,
    log: &Log,
    node: NodeId,
) -> io::Result<Option<Snapshot>> {
    let mut storage = lock(storage);
    let mut unusable = Vec::new();
    let mut first = None;
    for &number in storage.snapshot_numbers().iter().rev() {
        match snapshot_meta(&storage, number) {
            Ok(meta) => {
                first = Some(Snapshot { meta, snapshot: SnapshotFile { number } });
                break;
            }
            Err(error) => unusable.push((number, error)),
        }
    }

    let covered = first.as_ref().and_then(|first| first.meta.last_log_id).map(|last| last.index);
    let purged = log.purged().map(|purged| purged.index);
    let last = log.last().map(|last| last.index);
    let has_gap = covered < purged;
    let cannot_replay_unusable = !unusable.is_empty() && last <= covered;
    if has_gap || cannot_replay_unusable {
        let detail = unusable
            .first()
            .map_or("a snapshot is missing".to_owned(), |(_, error)| error.to_string());
        return Err(io::Error::other(DiskError::StateLost { detail, node }));
    }

    for (number, error) in unusable {
        logging::error!(
            %error,
            "quarantining an unusable snapshot and replaying the log instead: check the disk"
        );
        storage.quarantine(number).map_err(io::Error::other)?;
    }
    Ok(first)
}

struct OutgoingFile(Bytes);

/// A snapshot that is being received. Dropping it before `finish` discards the temporary file.
struct IncomingFile {
    storage: SharedStorage,
    host: Arc<dyn Host>,
    meta: SnapshotMeta,
    number: u64,
    file: Option<Box<dyn File>>,
}

/// The reason for rejecting a fully received snapshot.
#[derive(Debug, thiserror::Error)]
enum UnusableSnapshot {
    #[error(
        "the snapshot needs more than {} MB, which the receiving node does not have: raise its \
         --max-memory",
        bytes_min / 1_000_000
    )]
    TooLarge { bytes_min: u64 },
    #[error("the snapshot is not the one that was announced")]
    NotAnnounced,
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

impl IncomingFile {
    /// Checks that this node could install the snapshot.
    fn check(&self, verified: &VerifiedSnapshot) -> Result<(), UnusableSnapshot> {
        let bytes_min = verified.outline().counts.min_memory_bytes();
        if bytes_min > self.host.state().budget().replica_max() {
            return Err(UnusableSnapshot::TooLarge { bytes_min });
        }

        let loaded = LoadedSnapshot::load(verified, &*self.host)?;
        if loaded.meta != self.meta {
            return Err(UnusableSnapshot::NotAnnounced);
        }
        Ok(())
    }
}

impl SnapshotStore for DiskSnapshotStore {
    fn read(&self, file: SnapshotFile) -> io::Result<Box<dyn OutgoingSnapshot>> {
        Ok(Box::new(OutgoingFile(lock(&self.storage).read_unverified(file.number)?)))
    }

    fn receive(&self, meta: &SnapshotMeta, length: u64) -> io::Result<Box<dyn IncomingSnapshot>> {
        if !self.log.disk_usage().has_capacity_for_file(length) {
            let message =
                format!("there is not enough disk space for a snapshot of {length} bytes");
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }

        let (number, file) = lock(&self.storage).begin_receive()?;
        let storage = Arc::clone(&self.storage);
        let host = Arc::clone(&self.host);
        Ok(Box::new(IncomingFile { storage, host, meta: meta.clone(), number, file: Some(file) }))
    }
}

impl OutgoingSnapshot for OutgoingFile {
    fn length(&self) -> u64 {
        self.0.len() as u64
    }

    fn chunk(&mut self, offset: u64, length: usize) -> io::Result<Bytes> {
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(self.0.len());
        let to = from.saturating_add(length).min(self.0.len());
        Ok(Bytes::copy_from_slice(&self.0[from..to]))
    }
}

impl IncomingSnapshot for IncomingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.file {
            Some(file) => file.write_all(bytes),
            None => Err(io::Error::other("the snapshot is already complete")),
        }
    }

    fn finish(mut self: Box<Self>) -> io::Result<Snapshot> {
        if let Some(file) = &mut self.file.take() {
            file.sync()?;
        }

        let index = self.meta.last_log_id.map_or(0, |log_id| log_id.index);
        // Check the snapshot before keeping it. An unusable one would stop the node on
        // installation, and again on every startup.
        let mut storage = lock(&self.storage);
        let kept = storage.finish_receive(self.number, index, |verified| self.check(verified));
        let number = kept.map_err(|error| io::Error::other(error.to_string()))?;

        // If the node already has a later snapshot, `number` refers to that one, so read the
        // metadata from the file. With the announced metadata, Raft would apply some entries twice.
        Ok(Snapshot { meta: snapshot_meta(&storage, number)?, snapshot: SnapshotFile { number } })
    }
}

impl Drop for IncomingFile {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            lock(&self.storage).discard_temp(self.number);
        }
    }
}
