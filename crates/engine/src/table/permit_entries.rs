//! Storage for permit entries, ordered by expiry.
//!
//! A *permit entry* records the units that one [permit](crate::permit::Permit) holds in one
//! `concurrent` counter. A counter has to find its expired entries quickly, and remove any entry on
//! release. Its entries therefore form a leftist min-heap (Crane 1972; Knuth, The Art of Computer
//! Programming 5.2.3) with parent links, so every operation takes O(log n).
//!
//! The lock on a counter's slot protects all records in its heap, so accesses use relaxed ordering.
//! Only a record's counter key and expiry may be read without the lock.

use crate::key::Key;
use crate::permit::PermitSerial;
use crate::sync::{AtomicU64, Ordering, fence};
use crate::time::{Nanos, Timestamp};

use super::pool::{Piece, Pool, Shrinkable};
use super::slot::SnapshotTag;

/// A record's piece number in its pool, plus one, so that 0 can mean [`NO_RECORD`].
pub(super) type RecordId = u32;

/// An empty heap or list, or a missing child or parent.
pub(super) const NO_RECORD: RecordId = 0;

/// A permit entry and its heap links, in one cache line.
struct PermitEntryRecord([AtomicU64; WORDS]);

const WORDS: usize = 8;
const KEY_HIGH: usize = 0;
const KEY_LOW: usize = 1;
const SERIAL: usize = 2;
const EXPIRES_AT: usize = 3;
const LEASE: usize = 4;
/// The units, with the node's rank above `UNIT_BITS`.
const UNITS: usize = 5;
/// The left child in the low half and the right child in the high half.
const CHILDREN: usize = 6;
/// The parent in the low half, then one byte each for the entry number and the snapshot tag.
const PARENT: usize = 7;

const NUMBER_SHIFT: u32 = 32;
const TAG_SHIFT: u32 = 40;

const UNIT_BITS: u32 = 56;

// SAFETY: A record consists only of atomic integers, which are valid as zeros and need no drop.
unsafe impl Piece for PermitEntryRecord {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 4 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[KEY_HIGH]
    }

    // `alloc` and `relocate` overwrite the whole record.
    fn clear(&self) {}
}

/// The units that one permit holds in one counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PermitEntry {
    pub(super) counter: Key,
    pub(super) serial: PermitSerial,
    /// The index of this entry among the permit's entries.
    pub(super) number: u8,
    pub(super) units: u64,
    pub(super) expires_at: Timestamp,
    /// The original lease, which a renewal uses by default.
    pub(super) lease: Nanos,
}

/// The records of all heaps. A heap is identified by its root, `top`.
pub(super) struct PermitEntries(Pool<PermitEntryRecord>);

impl PermitEntries {
    pub(super) fn new() -> Self {
        Self(Pool::new())
    }

    pub(super) const RECORD_BYTES: u64 = size_of::<PermitEntryRecord>() as u64;

    pub(super) fn in_use(&self) -> u64 {
        self.0.in_use()
    }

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

    /// Stores `entry` in a new record that is not yet in any heap.
    pub(super) fn alloc(&self, entry: &PermitEntry) -> RecordId {
        let record_id = self.0.alloc() + 1;
        // Pairs with the fence in `expires_at_unlocked`.
        fence(Ordering::Release);

        self.store(record_id, KEY_HIGH, entry.counter.high);
        self.store(record_id, KEY_LOW, entry.counter.low);
        self.store(record_id, SERIAL, entry.serial.word());
        self.store(record_id, EXPIRES_AT, entry.expires_at.as_nanos());
        self.store(record_id, LEASE, entry.lease.get());
        // A leaf has rank 1.
        self.store(record_id, UNITS, entry.units | 1 << UNIT_BITS);
        self.store(record_id, CHILDREN, 0);
        self.store(record_id, PARENT, u64::from(entry.number) << NUMBER_SHIFT);
        record_id
    }

    /// Frees a record. No heap or slot may still refer to it.
    pub(super) fn free(&self, record_id: RecordId) {
        self.0.free(record_id - 1);
    }

    pub(super) fn shrinkable(&self) -> &dyn Shrinkable {
        &self.0
    }

    pub(super) fn should_relocate(&self, record_id: RecordId) -> bool {
        self.0.should_relocate(record_id - 1)
    }

    /// Moves a record to a lower block of the pool and returns the heap's root, or `None` if the
    /// record did not move.
    ///
    /// `publish` must point the entry's slot at the copy. It returns `false` to cancel the move.
    pub(super) fn relocate(
        &self,
        root: RecordId,
        record_id: RecordId,
        publish: impl FnOnce(RecordId) -> bool,
    ) -> Option<RecordId> {
        let copy = |piece| {
            // Pairs with the fence in `expires_at_unlocked`.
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
        Some(moved(root))
    }

    /// Returns the key of the entry's counter.
    ///
    /// Without the counter's lock, the result may be torn or belong to another entry. The caller
    /// must lock the counter that was returned and read the key again.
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

    /// Returns the expiry. Without the counter's lock, the result may belong to another entry.
    pub(super) fn expires_at(&self, record_id: RecordId) -> Timestamp {
        Timestamp::from_nanos(self.load(record_id, EXPIRES_AT))
    }

    /// Reads the expiry without the counter's lock. The record may have been reused, so the caller
    /// must then check that the entry's slot still points to it.
    pub(super) fn expires_at_unlocked(&self, record_id: RecordId) -> Timestamp {
        let expires_at = self.expires_at(record_id);
        // Pairs with the fences in `alloc` and `relocate`. If the load saw a reused record, the
        // caller also sees that the slot has changed.
        fence(Ordering::Acquire);
        expires_at
    }

    /// Returns the tag of the snapshot for which the entry was saved, or during which it was
    /// created.
    pub(super) fn tag(&self, record_id: RecordId) -> SnapshotTag {
        SnapshotTag::new((self.load(record_id, PARENT) >> TAG_SHIFT) as u8)
    }

    pub(super) fn set_tag(&self, record_id: RecordId, tag: SnapshotTag) {
        let rest = self.load(record_id, PARENT) & ((1 << TAG_SHIFT) - 1);
        self.store(record_id, PARENT, u64::from(tag.number()) << TAG_SHIFT | rest);
    }

    /// Adds a record to the heap and returns the new root.
    pub(super) fn push(&self, root: RecordId, record_id: RecordId) -> RecordId {
        let root = self.merge(root, record_id);
        self.set_parent(root, NO_RECORD);
        root
    }

    /// Unlinks a record from the heap, without freeing it, and returns the new root.
    pub(super) fn remove(&self, root: RecordId, record_id: RecordId) -> RecordId {
        let parent = self.parent(record_id);
        let below = self.merge(self.left(record_id), self.right(record_id));
        if below != NO_RECORD {
            self.set_parent(below, parent);
        }

        self.store(record_id, CHILDREN, 0);
        self.set_rank(record_id, 1);
        self.set_parent(record_id, NO_RECORD);
        if parent == NO_RECORD {
            debug_assert_eq!(root, record_id, "only the top has no parent");
            return below;
        }

        if self.left(parent) == record_id {
            self.set_children(parent, below, self.right(parent));
        } else {
            self.set_children(parent, self.left(parent), below);
        }

        // Ranks change only up to the first ancestor whose rank stays the same.
        let mut node = parent;
        while node != NO_RECORD && self.rebalance(node) {
            node = self.parent(node);
        }
        root
    }

    /// Changes a record's expiry and returns the new root.
    pub(super) fn set_expiry(
        &self,
        root: RecordId,
        record_id: RecordId,
        expires_at: Timestamp,
    ) -> RecordId {
        let root = self.remove(root, record_id);
        self.store(record_id, EXPIRES_AT, expires_at.as_nanos());
        self.push(root, record_id)
    }

    /// Merges two heaps along their right spines and returns the root. The caller sets the root's
    /// parent.
    fn merge(&self, a: RecordId, b: RecordId) -> RecordId {
        if a == NO_RECORD || b == NO_RECORD {
            // `NO_RECORD` is 0, so this yields the non-empty heap, if any.
            return a | b;
        }

        // Descend, interleaving the two spines by expiry.
        let (root, mut other) = self.earlier_first(a, b);
        let mut node = root;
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

        // Ascend, restoring the ranks.
        loop {
            self.rebalance(node);
            if node == root {
                return root;
            }
            node = self.parent(node);
        }
    }

    fn earlier_first(&self, a: RecordId, b: RecordId) -> (RecordId, RecordId) {
        if self.expires_at(b) < self.expires_at(a) { (b, a) } else { (a, b) }
    }

    /// Puts the child with the higher rank on the left. Returns whether the node's own rank
    /// changed.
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

    /// Returns the number of records on the node's *right spine*, the path along right children.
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
            let (mut root, mut set, mut links) = (0, BTreeSet::new(), Vec::new());
            for (step, number) in steps {
                match step {
                    0 | 1 => {
                        let record_id = permit_entries.alloc(&entry(number));
                        root = permit_entries.push(root, record_id);
                        set.insert((number, record_id));
                        links.push(record_id);
                    }
                    2 if !links.is_empty() => {
                        let record_id = links.swap_remove(number as usize % links.len());
                        set.remove(&(permit_entries.expires_at(record_id).as_nanos(), record_id));
                        root = permit_entries.remove(root, record_id);
                        permit_entries.free(record_id);
                    }
                    3 if !links.is_empty() => {
                        let record_id = links[number as usize % links.len()];
                        set.remove(&(permit_entries.expires_at(record_id).as_nanos(), record_id));
                        root = permit_entries.set_expiry(root, record_id, Timestamp::from_nanos(number + 500));
                        set.insert((number + 500, record_id));
                    }
                    _ => {}
                }
                check(&permit_entries, root);
                let first = set.first().map(|(expires_at, _)| *expires_at);
                prop_assert_eq!((root != 0).then(|| permit_entries.expires_at(root).as_nanos()), first);
            }
        }
    }

    #[test]
    fn a_share_reads_back_as_given_wherever_it_hangs() {
        let entries = PermitEntries::new();
        let mut root = 0;
        let inserted: Vec<_> = (0..100_u64)
            .map(|number| {
                let units = (1 << 54) + number;
                let permit_entry =
                    PermitEntry { units, number: number as u8, ..entry(number * 7 % 31) };
                let record_id = entries.alloc(&permit_entry);
                root = entries.push(root, record_id);
                (record_id, permit_entry)
            })
            .collect();
        for (record_id, permit_entry) in inserted {
            assert_eq!(entries.get(record_id), permit_entry);
        }
    }
}
