//! The records of permits' [stakes], and for each counter a heap of them with the first to expire
//! on top.
//!
//! The heap is leftist (Crane 1972; Knuth, The Art of Computer Programming 5.2.3) and its records
//! know their parents. So adding a stake, removing any stake, and removing the first each take at
//! most a logarithm of the number of stakes. A record belongs to its counter. Only the thread that
//! has locked the counter touches it, so all reads and writes are relaxed. The exceptions are
//! [`PermitEntries::counter`] and [`PermitEntries::expires_at`], which other threads read too.
//!
//! A record's *right spine* is the path from it along right children, and its *rank* is the number
//! of records on that path.
//!
//! [stakes]: crate::permit::Permit

use crate::key::Key;
use crate::permit::PermitSerial;
use crate::sync::{AtomicU64, Ordering, fence};
use crate::time::{Nanos, Timestamp};

use super::pool::{Piece, Pool, Shrinkable};
use super::slot::SnapshotTag;

/// The number of a record plus one, or [`NO_RECORD`].
pub(super) type RecordId = u32;

/// Stands for no record: an empty heap or list, or a missing child or parent.
pub(super) const NO_RECORD: RecordId = 0;

/// The words of one stake.
struct PermitEntryRecord([AtomicU64; WORDS]);

const WORDS: usize = 8;
const KEY_HIGH: usize = 0;
const KEY_LOW: usize = 1;
const SERIAL: usize = 2;
const EXPIRES_AT: usize = 3;
const LEASE: usize = 4;
/// Units in the low 56 bits, the heap's rank above.
const UNITS: usize = 5;
/// The left child in the low half, the right child in the high half.
const CHILDREN: usize = 6;
/// The parent in the low half, the number of the stake in the 8 bits above, then the snapshot tag.
const PARENT: usize = 7;

const NUMBER_SHIFT: u32 = 32;
const TAG_SHIFT: u32 = 40;

const UNIT_BITS: u32 = 56;

// Safety: an atomic word of zero is valid, and there is nothing to drop.
unsafe impl Piece for PermitEntryRecord {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 4 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[KEY_HIGH]
    }

    /// Does nothing: whoever takes a record writes all of it.
    fn clear(&self) {}
}

/// A [permit](crate::permit::Permit)'s stake in one counter, as its record stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PermitEntry {
    pub(super) counter: Key,
    pub(super) serial: PermitSerial,
    /// Its number within the permit.
    pub(super) number: u8,
    pub(super) units: u64,
    pub(super) expires_at: Timestamp,
    /// How long it was given for. A renewal keeps it as long again.
    pub(super) lease: Nanos,
}

/// All stakes of a table.
pub(super) struct PermitEntries(Pool<PermitEntryRecord>);

impl PermitEntries {
    pub(super) fn new() -> Self {
        Self(Pool::new())
    }

    /// Bytes of one record.
    pub(super) const RECORD_BYTES: u64 = size_of::<PermitEntryRecord>() as u64;

    /// How many records are in use.
    pub(super) fn in_use(&self) -> u64 {
        self.0.in_use()
    }

    /// Bytes of all records.
    pub(super) fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn word(&self, record_id: RecordId, word: usize) -> &AtomicU64 {
        &self.0.piece(record_id - 1).0[word]
    }

    fn load(&self, record_id: RecordId, word: usize) -> u64 {
        self.word(record_id, word).load(Ordering::Relaxed)
    }

    fn store(&self, record_id: RecordId, word: usize, value: u64) {
        self.word(record_id, word).store(value, Ordering::Relaxed);
    }

    /// Takes a record for a stake. It is in no heap yet.
    pub(super) fn alloc(&self, entry: &PermitEntry) -> RecordId {
        let record_id = self.0.alloc() + 1;
        // This release pairs with the acquire in `expires_at_unlocked`.
        fence(Ordering::Release);

        self.store(record_id, KEY_HIGH, entry.counter.high);
        self.store(record_id, KEY_LOW, entry.counter.low);
        self.store(record_id, SERIAL, entry.serial.word());
        self.store(record_id, EXPIRES_AT, entry.expires_at.as_nanos());
        self.store(record_id, LEASE, entry.lease.get());
        // A record without children has the rank 1.
        self.store(record_id, UNITS, entry.units | 1 << UNIT_BITS);
        self.store(record_id, CHILDREN, 0);
        self.store(record_id, PARENT, u64::from(entry.number) << NUMBER_SHIFT);
        record_id
    }

    /// Puts back a record that is in no heap and that no slot refers to any more.
    pub(super) fn free(&self, record_id: RecordId) {
        self.0.free(record_id - 1);
    }

    pub(super) fn shrinkable(&self) -> &dyn Shrinkable {
        &self.0
    }

    /// Whether a record is in a block that the pool gives up.
    pub(super) fn should_relocate(&self, record_id: RecordId) -> bool {
        self.0.should_relocate(record_id - 1)
    }

    /// Copies a record that should move. If `publish` accepts the copy, the copy replaces the
    /// record in its heap. Returns the heap's new top, or `None` if the record has not moved.
    pub(super) fn relocate(
        &self,
        top: RecordId,
        record_id: RecordId,
        publish: impl FnOnce(RecordId) -> bool,
    ) -> Option<RecordId> {
        let copy = |piece| {
            // This release pairs with the acquire in `expires_at_unlocked`.
            fence(Ordering::Release);
            for word in 0..WORDS {
                self.store(piece + 1, word, self.load(record_id, word));
            }
            publish(piece + 1)
        };
        let lower = self.0.relocate(record_id - 1, copy)? + 1;

        let moved = |other| if other == record_id { lower } else { other };
        for child in [self.left(lower), self.right(lower)] {
            if child != NO_RECORD {
                self.set_parent(child, lower);
            }
        }
        let parent = self.parent(lower);
        if parent != NO_RECORD {
            self.set_children(parent, moved(self.left(parent)), moved(self.right(parent)));
        }
        Some(moved(top))
    }

    /// The counter that a stake belongs to. A thread that has not locked this counter may read the
    /// key of an earlier or a later stake, or half of each. It locks the counter that it has read,
    /// and then reads again.
    pub(super) fn counter(&self, record_id: RecordId) -> Key {
        Key { high: self.load(record_id, KEY_HIGH), low: self.load(record_id, KEY_LOW) }
    }

    pub(super) fn get(&self, record_id: RecordId) -> PermitEntry {
        PermitEntry {
            counter: self.counter(record_id),
            serial: PermitSerial::from_word(self.load(record_id, SERIAL)),
            number: (self.load(record_id, PARENT) >> NUMBER_SHIFT) as u8,
            units: self.load(record_id, UNITS) & ((1 << UNIT_BITS) - 1),
            expires_at: self.expires_at(record_id),
            lease: Nanos::new(self.load(record_id, LEASE)),
        }
    }

    /// When a stake expires. A thread that has not locked the stake's counter may read the time of
    /// another stake.
    pub(super) fn expires_at(&self, record_id: RecordId) -> Timestamp {
        Timestamp::from_nanos(self.load(record_id, EXPIRES_AT))
    }

    /// Like [`Self::expires_at`], for a thread that looks the stake up again afterwards. If it has
    /// read the time of a later stake, it then sees that the earlier one has lost the record. The
    /// fence pairs with those where a record is taken.
    pub(super) fn expires_at_unlocked(&self, record_id: RecordId) -> Timestamp {
        let expires_at = self.expires_at(record_id);
        fence(Ordering::Acquire);
        expires_at
    }

    /// The snapshot for which this stake was saved, or during which it was given.
    pub(super) fn tag(&self, record_id: RecordId) -> SnapshotTag {
        SnapshotTag::new((self.load(record_id, PARENT) >> TAG_SHIFT) as u8)
    }

    pub(super) fn set_tag(&self, record_id: RecordId, tag: SnapshotTag) {
        let rest = self.load(record_id, PARENT) & ((1 << TAG_SHIFT) - 1);
        self.store(record_id, PARENT, u64::from(tag.number()) << TAG_SHIFT | rest);
    }

    /// Adds a record to a heap. Returns the heap's new top.
    pub(super) fn push(&self, top: RecordId, record_id: RecordId) -> RecordId {
        let top = self.merge(top, record_id);
        self.set_parent(top, NO_RECORD);
        top
    }

    /// Removes a record from its heap. Returns the heap's new top.
    pub(super) fn remove(&self, top: RecordId, record_id: RecordId) -> RecordId {
        let parent = self.parent(record_id);
        let below = self.merge(self.left(record_id), self.right(record_id));
        if below != NO_RECORD {
            self.set_parent(below, parent);
        }

        self.store(record_id, CHILDREN, 0);
        self.set_rank(record_id, 1);
        self.set_parent(record_id, NO_RECORD);
        if parent == NO_RECORD {
            debug_assert_eq!(top, record_id, "only the top has no parent");
            return below;
        }

        if self.left(parent) == record_id {
            self.set_children(parent, below, self.right(parent));
        } else {
            self.set_children(parent, self.left(parent), below);
        }

        // If a rank stays the same, nothing changes above it.
        let mut node = parent;
        while node != NO_RECORD && self.rebalance(node) {
            node = self.parent(node);
        }
        top
    }

    /// Changes when a stake expires. Returns the heap's new top.
    pub(super) fn set_expiry(
        &self,
        top: RecordId,
        record_id: RecordId,
        expires_at: Timestamp,
    ) -> RecordId {
        let top = self.remove(top, record_id);
        self.store(record_id, EXPIRES_AT, expires_at.as_nanos());
        self.push(top, record_id)
    }

    /// Merges two heaps along their right spines, each at most a logarithm of its heap's size.
    fn merge(&self, a: RecordId, b: RecordId) -> RecordId {
        if a == NO_RECORD || b == NO_RECORD {
            // The result is the heap that is not empty, if there is one.
            return a | b;
        }

        // Go down, and interleave the two spines by expiry.
        let (top, mut other) = self.earlier_first(a, b);
        let mut node = top;
        while other != NO_RECORD {
            let right = self.right(node);
            let (first, rest) = if right == NO_RECORD {
                (other, NO_RECORD)
            } else {
                self.earlier_first(right, other)
            };
            self.set_children(node, self.left(node), first);
            self.set_parent(first, node);
            node = first;
            other = rest;
        }

        // Go back up, and restore the ranks.
        loop {
            self.rebalance(node);
            if node == top {
                return top;
            }
            node = self.parent(node);
        }
    }

    fn earlier_first(&self, a: RecordId, b: RecordId) -> (RecordId, RecordId) {
        if self.expires_at(b) < self.expires_at(a) { (b, a) } else { (a, b) }
    }

    /// Puts the child with the greater rank to the left. Returns whether the rank changed.
    fn rebalance(&self, record_id: RecordId) -> bool {
        let left = self.left(record_id);
        let right = self.right(record_id);
        if self.rank(left) < self.rank(right) {
            self.set_children(record_id, right, left);
        }

        let rank = self.rank(self.right(record_id)) + 1;
        let changed = rank != self.rank(record_id);
        self.set_rank(record_id, rank);
        changed
    }

    pub(super) fn left(&self, record_id: RecordId) -> RecordId {
        self.load(record_id, CHILDREN) as u32
    }

    pub(super) fn right(&self, record_id: RecordId) -> RecordId {
        (self.load(record_id, CHILDREN) >> 32) as u32
    }

    fn set_children(&self, record_id: RecordId, left: RecordId, right: RecordId) {
        self.store(record_id, CHILDREN, u64::from(right) << 32 | u64::from(left));
    }

    fn parent(&self, record_id: RecordId) -> RecordId {
        self.load(record_id, PARENT) as u32
    }

    fn set_parent(&self, record_id: RecordId, parent: RecordId) {
        let rest = self.load(record_id, PARENT) >> NUMBER_SHIFT;
        self.store(record_id, PARENT, rest << NUMBER_SHIFT | u64::from(parent));
    }

    /// The number of nodes on the right spine. Zero for no node.
    fn rank(&self, record_id: RecordId) -> u64 {
        if record_id == NO_RECORD { 0 } else { self.load(record_id, UNITS) >> UNIT_BITS }
    }

    fn set_rank(&self, record_id: RecordId, rank: u64) {
        let units = self.load(record_id, UNITS) & ((1 << UNIT_BITS) - 1);
        self.store(record_id, UNITS, rank << UNIT_BITS | units);
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use alloc::collections::BTreeSet;
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    fn entry(expires_at: u64) -> PermitEntry {
        PermitEntry {
            counter: Key { high: 1, low: 2 },
            serial: PermitSerial::new(expires_at, 1),
            number: 0,
            units: 1,
            expires_at: Timestamp::from_nanos(expires_at),
            lease: Nanos::from_secs(1),
        }
    }

    /// Checks that every node is where it belongs. Returns the rank.
    fn check(entries: &PermitEntries, record_id: RecordId) -> u64 {
        if record_id == NO_RECORD {
            return 0;
        }
        for child in [entries.left(record_id), entries.right(record_id)]
            .into_iter()
            .filter(|record_id| *record_id != NO_RECORD)
        {
            assert_eq!(entries.parent(child), record_id);
            assert!(entries.expires_at(child) >= entries.expires_at(record_id));
        }
        let (left, right) =
            (check(entries, entries.left(record_id)), check(entries, entries.right(record_id)));
        assert!(left >= right);
        assert_eq!(entries.rank(record_id), right + 1);
        right + 1
    }

    proptest! {
        #[test]
        fn a_heap_is_an_ordered_set(steps in prop::collection::vec((0..4_u8, 0..1000_u64), 1..200)) {
            let permit_entries = PermitEntries::new();
            let (mut top, mut set, mut links) = (0, BTreeSet::new(), Vec::new());
            for (step, number) in steps {
                match step {
                    0 | 1 => {
                        let record_id = permit_entries.alloc(&entry(number));
                        top = permit_entries.push(top, record_id);
                        set.insert((number, record_id));
                        links.push(record_id);
                    }
                    2 if !links.is_empty() => {
                        let record_id = links.swap_remove(number as usize % links.len());
                        set.remove(&(permit_entries.expires_at(record_id).as_nanos(), record_id));
                        top = permit_entries.remove(top, record_id);
                        permit_entries.free(record_id);
                    }
                    3 if !links.is_empty() => {
                        let record_id = links[number as usize % links.len()];
                        set.remove(&(permit_entries.expires_at(record_id).as_nanos(), record_id));
                        top = permit_entries.set_expiry(top, record_id, Timestamp::from_nanos(number + 500));
                        set.insert((number + 500, record_id));
                    }
                    _ => {}
                }
                check(&permit_entries, top);
                let first = set.first().map(|(expires_at, _)| *expires_at);
                prop_assert_eq!((top != 0).then(|| permit_entries.expires_at(top).as_nanos()), first);
            }
        }
    }

    #[test]
    fn a_share_reads_back_as_given_wherever_it_hangs() {
        let entries = PermitEntries::new();
        let mut top = 0;
        let inserted: Vec<_> = (0..100_u64)
            .map(|number| {
                let units = (1 << 54) + number;
                let permit_entry =
                    PermitEntry { units, number: number as u8, ..entry(number * 7 % 31) };
                let record_id = entries.alloc(&permit_entry);
                top = entries.push(top, record_id);
                (record_id, permit_entry)
            })
            .collect();
        for (record_id, permit_entry) in inserted {
            assert_eq!(entries.get(record_id), permit_entry);
        }
    }
}
