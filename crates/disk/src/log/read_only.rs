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

use super::files::{read_mark, read_segments, segment_numbers, take_current};
use super::layout::{Mark, Tail};
use super::record::{Entry, Position, Record, Vote};
use super::replay::{Replayed, UnfinishedEnd, replay};
use super::state::LogState;

/// A log that was read completely. Its segments are in memory, or mapped.
pub struct ReadOnlyLog {
    path: String,
    id: [u8; 16],
    mark: Option<Mark>,
    segments: Vec<(u64, Bytes)>,
    state: LogState,
    /// The entries that were not dropped: their indices, with the numbers of their records.
    entries: BTreeMap<u64, u64>,
    records: u64,
    bytes: u64,
    cut: Option<UnfinishedEnd>,
    tail: Tail,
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
        let names = storage.names().map_err(DiskError::io("list", path))?;
        let mark = read_mark(storage, &names, path, id)?;
        let current = take_current(&mut segment_numbers(&names));
        let segments = read_segments(storage, current, path)?;

        let mut entries = BTreeMap::new();
        let replayed = replay(path, id, mark, &segments, |location, record, state| match record {
            Record::Entry(entry) => _ = entries.insert(entry.position.index, location.record),
            Record::Truncate(_) => _ = entries.split_off(&state.next().unwrap_or_default()),
            Record::Purge(position) => {
                entries = entries.split_off(&position.index.saturating_add(1));
            }
            Record::Vote(_) | Record::Committed(_) | Record::Opened(_) => {}
        })?;

        let Replayed { state, next, cut, .. } = replayed;
        Ok(Self {
            path: path.to_owned(),
            id,
            mark,
            state,
            entries,
            records: next.record - 1,
            bytes: segments.iter().map(|(_, bytes)| bytes.len() as u64).sum(),
            segments,
            cut,
            tail: mark.map_or(Tail::Complete, |mark| mark.tail(boot)),
        })
    }

    /// Calls `each` with every entry of the log, in order. Stops at the first error.
    ///
    /// # Errors
    /// The error that `each` returned.
    pub fn for_each<E>(&self, mut each: impl FnMut(Entry) -> Result<(), E>) -> Result<(), E> {
        let mut outcome = Ok(());
        let replayed =
            replay(&self.path, self.id, self.mark, &self.segments, |location, record, _| {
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
    pub fn first(&self) -> Option<u64> {
        self.state.first()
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
    pub fn cut(&self) -> Option<&UnfinishedEnd> {
        self.cut.as_ref()
    }

    /// Whether the log has every record that the node has acknowledged.
    pub fn tail(&self) -> Tail {
        self.tail
    }
}
