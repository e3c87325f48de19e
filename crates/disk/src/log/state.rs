//! The state of a log: its vote, and which entries it has. Pure.
//!
//! To *purge* is to drop the oldest entries, which a snapshot has; to *truncate* is to drop the
//! newest.
//!
//! For example, a log has the entries 1 to 10. A purge up to 4 leaves 5 to 10. A truncation that
//! keeps 7 then leaves 5 to 7, and the next entry must be 8.

use super::record::{Position, Record, Vote};

/// The state of a log after some record. Each segment header contains the state before its first
/// record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogState {
    /// The last vote.
    pub(super) vote: Option<Vote>,
    /// The last entry, or the last purged entry if no later one is left.
    pub(super) last: Option<Position>,
    /// The last purged entry.
    pub(super) purged: Option<Position>,
    /// The last entry that is recorded as committed.
    pub(super) committed: Option<Position>,
    /// Index of the first entry, if there is one.
    start: u64,
}

/// An entry does not directly follow the last one.
#[derive(Debug, thiserror::Error)]
#[error("the next entry must have index {expected}, but has {found}")]
pub(super) struct IndexMismatch {
    expected: u64,
    found: u64,
}

impl LogState {
    /// The state from a segment header. Entries of earlier segments do not count for
    /// [`LogState::first_index`].
    pub(super) fn from_segment_header(
        vote: Option<Vote>,
        last: Option<Position>,
        purged: Option<Position>,
        committed: Option<Position>,
    ) -> Self {
        let start = last.map_or(0, |last| last.index.saturating_add(1));
        Self { vote, last, purged, committed, start }
    }

    /// The index of the first entry, if there is one.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.last.filter(|last| last.index >= self.start).map(|_| self.start)
    }

    /// The index that the next entry must have. `None` allows any.
    pub(super) fn next_index(&self) -> Option<u64> {
        self.last.map(|last| last.index.saturating_add(1))
    }

    /// Applies a record.
    ///
    /// # Errors
    /// The record is an entry, but not the next one.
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

    /// Adds an entry.
    ///
    /// # Errors
    /// It is not the next one.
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

    /// Drops all entries after `kept`, or all entries. Purged entries stay purged.
    pub(super) fn truncate(&mut self, kept: Option<Position>) {
        self.last = max_by_index(kept, self.purged);
        self.start = self.start.min(self.next_index().unwrap_or_default());
    }

    /// Drops all entries up to this one.
    pub(super) fn purge(&mut self, position: Position) {
        if self.purged.is_some_and(|purged| purged.index >= position.index) {
            return;
        }
        self.purged = Some(position);
        self.last = max_by_index(self.last, self.purged);
        self.start = self.start.max(position.index.saturating_add(1));
    }
}

/// Returns the position with the higher index, or the first one if both have the same.
fn max_by_index(first: Option<Position>, second: Option<Position>) -> Option<Position> {
    let index = |position: Option<Position>| position.map(|position| position.index);
    if index(second) > index(first) { second } else { first }
}
