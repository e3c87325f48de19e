//! The *home* of a node: its data directory, with its snapshots.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tollkeeper_disk::DataDirectory;

use crate::storage::section::decode_cluster_section;
use crate::types::SnapshotMeta;

/// A node's snapshots. They are shared by the tasks that write, send and receive them.
pub type SharedStorage = Arc<Mutex<DataDirectory>>;

/// Locks the snapshots. If a thread panicked with the lock, the next start removes the files that
/// it left.
pub(crate) fn lock(storage: &SharedStorage) -> MutexGuard<'_, DataDirectory> {
    storage.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What Raft needs to know about a snapshot.
///
/// # Errors
/// The snapshot cannot be read.
pub fn snapshot_meta(storage: &DataDirectory, number: u64) -> io::Result<SnapshotMeta> {
    let verified =
        storage.read(number).map_err(|error| io::Error::other(error.message_without_remedy()))?;
    if verified.cluster_section().is_empty() {
        // Earlier versions let a cluster's node run alone.
        let path = storage.snapshot_path(number);
        let message = format!("{path} was written while this node ran alone");
        return Err(io::Error::other(message));
    }
    decode_cluster_section(verified.cluster_section()).map(|section| section.meta)
}
