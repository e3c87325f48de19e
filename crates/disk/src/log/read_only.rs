//! Reads a log that no node is using, for inspection and replay. It changes nothing, and repairs
//! nothing that the next start would repair.
//!
//! The log may not begin with the cluster's first entry, because a node [purges] the oldest entries
//! once a snapshot has them.
//!
//! [purges]: crate::log::state

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::error::DiskError;
use crate::storage::Storage;

use super::files::{read_manifest, read_segments, segment_numbers, split_off_live_segments};
use super::layout::{LogManifest, TailStatus};
use super::record::{Entry, Position, Record, Vote};
use super::replay::{ReplayedLog, TornTail, replay};
use super::state::LogState;

/// A log that was read completely. Its segments are in memory, or mapped.
pub struct ReadOnlyLog {
    path: String,
    id: [u8; 16],
    manifest: Option<LogManifest>,
    segments: Vec<(u64, Bytes)>,
    state: LogState,
    /// The entries that were not dropped: their indices, with the numbers of their records.
    entries: BTreeMap<u64, u64>,
    records: u64,
    bytes: u64,
    torn_tail: Option<TornTail>,
    tail_status: TailStatus,
}

impl ReadOnlyLog {
    /// Reads the log with this id. `path` names its directory in messages. `boot` is the kernel's
    /// boot id, see [`crate::boot_id`].
    ///
    /// # Errors
    /// See [`DiskError`]. A directory without a log is an error too.
    pub fn read(
        storage: &dyn Storage,
        path: &str,
        id: [u8; 16],
        boot: [u8; 16],
    ) -> Result<Self, DiskError> {
        let names = storage.list().map_err(DiskError::io("list", path))?;
        let manifest = read_manifest(storage, &names, path, id)?;
        let current = split_off_live_segments(&mut segment_numbers(&names));
        let segments = read_segments(storage, current, path)?;

        let mut entries = BTreeMap::new();
        let replayed =
            replay(path, id, manifest, &segments, |location, record, state| match record {
                Record::Entry(entry) => _ = entries.insert(entry.position.index, location.record),
                Record::Truncate(_) => {
                    _ = entries.split_off(&state.next_index().unwrap_or_default())
                }
                Record::Purge(position) => {
                    entries = entries.split_off(&position.index.saturating_add(1));
                }
                Record::Vote(_) | Record::Committed(_) | Record::Opened(_) => {}
            })?;

        let ReplayedLog { state, next, torn_tail, .. } = replayed;
        Ok(Self {
            path: path.to_owned(),
            id,
            manifest,
            state,
            entries,
            records: next.record - 1,
            bytes: segments.iter().map(|(_, bytes)| bytes.len() as u64).sum(),
            segments,
            torn_tail,
            tail_status: manifest
                .map_or(TailStatus::Complete, |manifest| manifest.tail_status(boot)),
        })
    }

    /// Calls `each` with every entry of the log, in order. Stops at the first error.
    ///
    /// # Errors
    /// The error that `each` returned.
    pub fn for_each<E>(&self, mut each: impl FnMut(Entry) -> Result<(), E>) -> Result<(), E> {
        let mut outcome = Ok(());
        let replayed =
            replay(&self.path, self.id, self.manifest, &self.segments, |location, record, _| {
                let Record::Entry(entry) = record else { return };
                let is_current = self.entries.get(&entry.position.index) == Some(&location.record);
                if is_current && outcome.is_ok() {
                    outcome = each(entry.clone());
                }
            });
        debug_assert!(replayed.is_ok(), "the same bytes were replayed before");
        outcome
    }

    /// The last vote.
    pub fn vote(&self) -> Option<Vote> {
        self.state.vote
    }

    /// The index of the first entry.
    pub fn first_index(&self) -> Option<u64> {
        self.state.first_index()
    }

    /// The last entry, or the last purged one if no later one is left.
    pub fn last(&self) -> Option<Position> {
        self.state.last
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<Position> {
        self.state.purged
    }

    /// How far the log says that it is committed. Later entries may be committed too, because a
    /// power failure may lose the record.
    pub fn committed(&self) -> Option<Position> {
        self.state.committed
    }

    /// The number of segments.
    pub fn segments(&self) -> usize {
        self.segments.len()
    }

    /// The bytes of all segments.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of records that the log has ever had.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// The unfinished end that the next start will cut off.
    pub fn torn_tail(&self) -> Option<&TornTail> {
        self.torn_tail.as_ref()
    }

    /// Whether the log has every record that the node has acknowledged.
    pub fn tail_status(&self) -> TailStatus {
        self.tail_status
    }
}
