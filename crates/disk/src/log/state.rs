//! The log's vote and range of entries, and how each record changes them. No I/O.
//!
//! A *purge* removes the oldest entries, once a snapshot covers them. A *truncation* removes the
//! newest entries. If a log has entries 1 to 10, a purge up to 4 leaves 5 to 10. Truncating after 7
//! then leaves 5 to 7, and the next entry must be 8.

use super::record::{Position, Record, Vote};

/// The state of a log after some record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogState {
    pub(super) vote: Option<Vote>,
    /// The last entry, or `purged` if no entries remain.
    pub(super) last: Option<Position>,
    /// The last purged entry.
    pub(super) purged: Option<Position>,
    pub(super) committed: Option<Position>,
    /// The index of the first entry, if there are any entries.
    start: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("the next entry must have index {expected}, but has {found}")]
pub(super) struct IndexMismatch {
    expected: u64,
    found: u64,
}

impl LogState {
    /// Returns the state at the start of a segment. [`LogState::first_index`] ignores the entries
    /// of earlier segments.
    pub(super) fn from_segment_header(
        vote: Option<Vote>,
        last: Option<Position>,
        purged: Option<Position>,
        committed: Option<Position>,
    ) -> Self {
        let start = last.map_or(0, |last| last.index.saturating_add(1));
        Self { vote, last, purged, committed, start }
    }

    pub(super) fn first_index(&self) -> Option<u64> {
        self.last.filter(|last| last.index >= self.start).map(|_| self.start)
    }

    /// Returns the index that the next entry must have, or `None` if any index is allowed.
    pub(super) fn next_index(&self) -> Option<u64> {
        self.last.map(|last| last.index.saturating_add(1))
    }

    pub(super) fn apply(&mut self, record: &Record) -> Result<(), IndexMismatch> {
        match record {
            Record::Entry(entry) => return self.push(entry.position),
            Record::Vote(vote) => self.vote = Some(*vote),
            Record::Truncate(kept) => self.truncate(*kept),
            Record::Purge(position) => self.purge(*position),
            Record::Committed(position) => self.committed = Some(*position),
            Record::Opened(_) => {}
        }
        Ok(())
    }

    pub(super) fn push(&mut self, position: Position) -> Result<(), IndexMismatch> {
        if let Some(next) = self.next_index()
            && position.index != next
        {
            return Err(IndexMismatch { expected: next, found: position.index });
        }

        if self.first_index().is_none() {
            self.start = position.index;
        }
        self.last = Some(position);
        Ok(())
    }

    /// Removes the entries after `kept`, or all entries. Purged entries stay purged.
    pub(super) fn truncate(&mut self, kept: Option<Position>) {
        self.last = max_by_index(kept, self.purged);
        self.start = self.start.min(self.next_index().unwrap_or_default());
    }

    /// Removes the entries up to and including `position`.
    pub(super) fn purge(&mut self, position: Position) {
        if self.purged.is_some_and(|purged| purged.index >= position.index) {
            return;
        }
        self.purged = Some(position);
        self.last = max_by_index(self.last, self.purged);
        self.start = self.start.max(position.index.saturating_add(1));
    }
}

/// Returns `first` if the indices are equal.
fn max_by_index(first: Option<Position>, second: Option<Position>) -> Option<Position> {
    let index = |position: Option<Position>| position.map(|position| position.index);
    if index(second) > index(first) { second } else { first }
}
