//! The state of a concurrency counter: its permit entries, in a min-heap ordered by expiry. The
//! records themselves are stored in `permit_entries`.
//!
//! Suppose that a permit of 2 units expires in 10 seconds, and one of 3 units in 30. Then 5 units
//! are in use, and the first permit is at the top. After 10 seconds, `Heap::fill` reports 3 units.

use crate::kinds::{Cell, Fill};
use crate::time::{Now, Timestamp};

use super::permit_entries::{NO_RECORD, RecordId};
use super::{Pinned, Table};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Heap {
    /// The entry that expires first, or `NO_RECORD`.
    pub(super) top: RecordId,
    /// The units of all entries, including expired ones that have not been removed.
    pub(super) used: u64,
}

impl Heap {
    pub(super) const fn from_words([top, used, ..]: Cell) -> Self {
        Self { top: top as RecordId, used }
    }

    pub(super) const fn to_words(self) -> Cell {
        [self.top as u64, self.used, 0, 0]
    }

    /// Adds an entry, which must not be in a heap yet.
    pub(super) fn add(&mut self, table: &Table, record_id: RecordId, units: u64) {
        self.top = table.permit_entries.push(self.top, record_id);
        self.used += units;
    }

    pub(super) const fn is_empty(self) -> bool {
        self.top == NO_RECORD
    }

    /// Returns the units in use at `now` and the time until the next expiry. Expired entries are
    /// ignored, but not removed.
    pub(super) fn fill(self, pinned: &Pinned<'_>, now: Now) -> Fill {
        let entries = &pinned.table.permit_entries;
        let mut used = self.used;
        let mut earliest = None;
        // The top is kept out of `pending`, so that nothing is allocated unless an entry has
        // expired.
        let mut pending = Vec::new();
        let mut next = Some(self.top);

        // Expired entries are at the top of the heap. If there are none, only the top is visited.
        while let Some(record_id) = next.or_else(|| pending.pop()) {
            next = None;
            if record_id == NO_RECORD {
                continue;
            }
            let expires_at = entries.expires_at(record_id);
            if expires_at > now.time {
                earliest = Some(
                    earliest.map_or(expires_at, |earliest: Timestamp| earliest.min(expires_at)),
                );
            } else {
                used -= entries.get(record_id).units;
                pending.extend([entries.left(record_id), entries.right(record_id)]);
            }
        }

        Fill::Permits { used, expires_after: earliest.map(|earliest| earliest.since(now.time)) }
    }
}
