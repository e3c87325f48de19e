//! Shared access to a node's data directory and the snapshots in it.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tollkeeper_disk::DataDirectory;

use crate::storage::section::decode_cluster_section;
use crate::types::SnapshotMeta;

/// The data directory, shared by the tasks that write, send and receive snapshots.
pub type SharedStorage = Arc<Mutex<DataDirectory>>;

/// Locks the data directory. Poisoning is ignored, because the next startup removes any files that
/// a panicking thread left behind.
pub(crate) fn lock(storage: &SharedStorage) -> MutexGuard<'_, DataDirectory> {
    storage.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads the Raft metadata of snapshot `number`.
///
/// # Errors
///
/// Fails if the snapshot cannot be read, or has no cluster section.
pub fn snapshot_meta(storage: &DataDirectory, number: u64) -> io::Result<SnapshotMeta> {
    let verified =
        storage.read(number).map_err(|error| io::Error::other(error.message_without_remedy()))?;
    if verified.cluster_section().is_empty() {
        // Earlier releases allowed a cluster member to be started as a standalone node.
        let path = storage.snapshot_path(number);
        let message = format!("{path} was written while this node ran standalone");
        return Err(io::Error::other(message));
    }
    decode_cluster_section(verified.cluster_section()).map(|section| section.meta)
}
