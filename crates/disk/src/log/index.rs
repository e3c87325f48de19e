//! Finds entries: the recent ones are in memory, and a sparse index says where in the segments the
//! older ones are.
//!
//! [Records] have *numbers*, which never go back. Entries have Raft's *indices*, which a truncation
//! frees for other entries. A *point* of the sparse index maps an entry's index to the location of
//! its record.
//!
//! Entries also leave at the front, when the node [purges] the oldest ones, which a snapshot has.
//!
//! [Records]: crate::log::record::Record
//! [purges]: crate::log::state

use std::collections::VecDeque;

use super::layout::RecordLocation;
use super::record::Entry;

/// The distance between two points of the index is about this many bytes. A reader scans the
/// segment from the point before the entry.
pub(super) const INDEX_STEP_BYTES: u64 = 64 << 10;

/// Approximate size of an entry in memory without its payload.
const ENTRY_BYTES: usize = 96;

/// The last entries of the log, without a gap. All entries that are not written yet are among them.
pub(super) struct RecentEntries {
    /// Entries with the numbers of their records.
    entries: VecDeque<(u64, Entry)>,
    bytes: usize,
    bytes_max: usize,
}

impl RecentEntries {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Adds an entry, which has this record number.
    pub(super) fn push(&mut self, record: u64, entry: Entry) {
        self.bytes += ENTRY_BYTES + entry.payload.len();
        self.entries.push_back((record, entry));
    }

    /// Removes the oldest entries until the others fit into memory. Keeps all entries whose records
    /// come after `last_written`.
    pub(super) fn evict(&mut self, last_written: u64) {
        while self.bytes > self.bytes_max
            && self.entries.front().is_some_and(|(record, _)| *record <= last_written)
        {
            let oldest = self.entries.pop_front();
            self.subtract(oldest);
        }
    }

    /// Removes the entries from this index on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.entries.back().is_some_and(|(_, entry)| entry.position.index >= next) {
            let last = self.entries.pop_back();
            self.subtract(last);
        }
    }

    /// Removes the entries up to this index.
    pub(super) fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|(_, entry)| entry.position.index <= index) {
            let oldest = self.entries.pop_front();
            self.subtract(oldest);
        }
    }

    /// Subtracts the size of a removed entry.
    fn subtract(&mut self, removed: Option<(u64, Entry)>) {
        self.bytes -= removed.map_or(0, |(_, entry)| ENTRY_BYTES + entry.payload.len());
    }

    /// The index of the oldest entry.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|(_, entry)| entry.position.index)
    }

    /// The entries from this index on. Empty if the entry with this index is not in memory.
    pub(super) fn iter_from(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let skipped = self.first_index().and_then(|first| index.checked_sub(first));
        let skipped = skipped.map_or(usize::MAX, |skipped| skipped as usize);
        self.entries.iter().skip(skipped).map(|(_, entry)| entry)
    }
}

/// The index of an entry, and where its record is.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexPoint {
    pub(super) index: u64,
    pub(super) location: RecordLocation,
}

/// The locations of some of the written entries: the first one of each segment, the first one after
/// each truncation, and one every [`INDEX_STEP_BYTES`] in between. So a reader that starts at a
/// point finds all entries up to the next point in order.
#[derive(Default)]
pub(super) struct SparseIndex {
    points: VecDeque<IndexPoint>,
    /// Whether the next entry needs a point, because it does not follow the entries after the last
    /// point.
    needs_point: bool,
    /// The index after the last written entry.
    end: u64,
}

impl SparseIndex {
    /// Adds an entry that was written.
    pub(super) fn push(&mut self, index: u64, location: RecordLocation) {
        let is_near = self.points.back().is_some_and(|last| {
            last.location.segment == location.segment
                && location.offset - last.location.offset < INDEX_STEP_BYTES
        });
        self.end = index.saturating_add(1);
        if !is_near || self.needs_point {
            self.points.push_back(IndexPoint { index, location });
            self.needs_point = false;
        }
    }

    /// Removes the entries from this index on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.points.back().is_some_and(|point| point.index >= next) {
            self.points.pop_back();
        }
        self.end = self.end.min(next);
        self.needs_point = true;
    }

    /// Removes the entries up to `index`, if the log has later ones. This keeps the last point, so
    /// a purge that empties the log must call `clear` instead.
    pub(super) fn purge(&mut self, index: u64) {
        while self.points.get(1).is_some_and(|point| point.index <= index.saturating_add(1)) {
            self.points.pop_front();
        }
    }

    /// Removes all entries.
    pub(super) fn clear(&mut self) {
        self.points.clear();
        self.needs_point = true;
    }

    /// The index after the last written entry.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the last point at or before `index`, and the log index of the next point, which is
    /// `u64::MAX` if there is none.
    pub(super) fn find(&self, index: u64) -> Option<(IndexPoint, u64)> {
        let after = self.points.partition_point(|point| point.index <= index);
        let point = self.points.get(after.checked_sub(1)?)?;
        Some((*point, self.points.get(after).map_or(u64::MAX, |next| next.index)))
    }
}
