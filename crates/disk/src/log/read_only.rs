//! Reads a log that no node is using, for inspection and replay. The files are never repaired or
//! otherwise changed.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::error::DiskError;
use crate::storage::Storage;

use super::files::{read_manifest, read_segments, segment_numbers, split_off_live_segments};
use super::layout::{LogManifest, TailStatus};
use super::record::{Entry, Position, Record, Vote};
use super::replay::{ReplayedLog, TornTail, replay};
use super::state::LogState;

/// A verified, read-only view of a log, with all segments in memory or mapped. The oldest entries
/// may have been purged.
pub struct ReadOnlyLog {
    path: String,
    id: [u8; 16],
    manifest: Option<LogManifest>,
    segments: Vec<(u64, Bytes)>,
    state: LogState,
    /// Maps the index of each live entry to its record number.
    entries: BTreeMap<u64, u64>,
    records: u64,
    bytes: u64,
    torn_tail: Option<TornTail>,
    tail_status: TailStatus,
}

impl ReadOnlyLog {
    /// Reads and verifies the log of instance `id`. Fails if the directory has no log. `path` is
    /// for error messages, and `boot` is the current [`crate::boot_id`].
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

    /// Calls `each` with every live entry in order, until it returns an error.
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

    pub fn vote(&self) -> Option<Vote> {
        self.state.vote
    }

    pub fn first_index(&self) -> Option<u64> {
        self.state.first_index()
    }

    /// Returns the position of the last entry, even if that entry has been purged.
    pub fn last(&self) -> Option<Position> {
        self.state.last
    }

    pub fn purged(&self) -> Option<Position> {
        self.state.purged
    }

    /// Returns the last recorded commit position. Later entries may be committed too, because a
    /// power failure can lose the record.
    pub fn committed(&self) -> Option<Position> {
        self.state.committed
    }

    pub fn segments(&self) -> usize {
        self.segments.len()
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of records ever written, including purged records.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Returns the incomplete write that the next recovery will discard, if any.
    pub fn torn_tail(&self) -> Option<&TornTail> {
        self.torn_tail.as_ref()
    }

    pub fn tail_status(&self) -> TailStatus {
        self.tail_status
    }
}
