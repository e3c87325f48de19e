//! Finds entries by index: recent entries in a cache, and older entries through a sparse index of
//! the segments.
//!
//! Records have *numbers*, which only increase. Entries have Raft *indices*, which are reused after
//! a truncation. An [`IndexPoint`] maps an entry's index to the location of its record.

use std::collections::VecDeque;

use super::layout::RecordLocation;
use super::record::Entry;

/// The distance between index points, and so roughly how far a read scans to find an entry.
pub(super) const INDEX_STEP_BYTES: u64 = 64 << 10;

/// The estimated memory overhead of a cached entry.
const ENTRY_BYTES: usize = 96;

/// A cache of the newest entries, which includes every entry that is not yet written.
pub(super) struct RecentEntries {
    /// Consecutive entries, each with its record number.
    entries: VecDeque<(u64, Entry)>,
    bytes: usize,
    bytes_max: usize,
}

impl RecentEntries {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub(super) fn push(&mut self, record: u64, entry: Entry) {
        self.bytes += ENTRY_BYTES + entry.payload.len();
        self.entries.push_back((record, entry));
    }

    /// Evicts the oldest entries while the cache is over its limit, but none after record
    /// `last_written`.
    pub(super) fn evict(&mut self, last_written: u64) {
        while self.bytes > self.bytes_max
            && self.entries.front().is_some_and(|(record, _)| *record <= last_written)
        {
            let oldest = self.entries.pop_front();
            self.subtract(oldest);
        }
    }

    /// Removes the entries from index `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.entries.back().is_some_and(|(_, entry)| entry.position.index >= next) {
            let last = self.entries.pop_back();
            self.subtract(last);
        }
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|(_, entry)| entry.position.index <= index) {
            let oldest = self.entries.pop_front();
            self.subtract(oldest);
        }
    }

    fn subtract(&mut self, removed: Option<(u64, Entry)>) {
        self.bytes -= removed.map_or(0, |(_, entry)| ENTRY_BYTES + entry.payload.len());
    }

    pub(super) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|(_, entry)| entry.position.index)
    }

    /// Iterates from entry `index`. Yields nothing if that entry is not cached.
    pub(super) fn iter_from(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let skipped = self.first_index().and_then(|first| index.checked_sub(first));
        let skipped = skipped.map_or(usize::MAX, |skipped| skipped as usize);
        self.entries.iter().skip(skipped).map(|(_, entry)| entry)
    }
}

/// The location of one entry on disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexPoint {
    pub(super) index: u64,
    pub(super) location: RecordLocation,
}

/// The locations of some of the written entries: the first in each segment, the first after each
/// truncation, and one every [`INDEX_STEP_BYTES`]. A scan from one point therefore finds all
/// entries up to the next point, in order.
#[derive(Default)]
pub(super) struct SparseIndex {
    points: VecDeque<IndexPoint>,
    /// Set after a truncation, so that no scan passes through truncated entries.
    needs_point: bool,
    /// The index after the last written entry.
    end: u64,
}

impl SparseIndex {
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

    /// Removes the entries from index `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.points.back().is_some_and(|point| point.index >= next) {
            self.points.pop_back();
        }
        self.end = self.end.min(next);
        self.needs_point = true;
    }

    /// Removes the points that only cover entries up to and including `index`. The last point is
    /// always kept, so a purge that empties the log must call `clear` instead.
    pub(super) fn purge(&mut self, index: u64) {
        while self.points.get(1).is_some_and(|point| point.index <= index.saturating_add(1)) {
            self.points.pop_front();
        }
    }

    pub(super) fn clear(&mut self) {
        self.points.clear();
        self.needs_point = true;
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the last point at or before `index`, and the index of the next point, or `u64::MAX`
    /// if there is none.
    pub(super) fn find(&self, index: u64) -> Option<(IndexPoint, u64)> {
        let after = self.points.partition_point(|point| point.index <= index);
        let point = self.points.get(after.checked_sub(1)?)?;
        Some((*point, self.points.get(after).map_or(u64::MAX, |next| next.index)))
    }
}
