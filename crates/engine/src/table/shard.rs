//! A shard of the table, and the search for a key in it.
//!
//! Shards are resized independently. A shard normally has one array. During a resize it has a chain
//! of arrays, and a key may be in any of them. A [`Search`] follows the chain from the oldest array
//! to the newest, and never goes back.

use alloc::sync::Arc;

use crate::key::Key;
use crate::sync::epoch::{self, Atomic, Guard, Owned, Shared};
use crate::sync::{AtomicU32, Ordering, OwnCacheLine};

use super::ShardLayout;
use super::array::{Array, Home, ProbeResult};
use super::before_images::BeforeImageList;
use super::probe;
use super::segment::Segments;
use super::slot::{Meta, Slot, SlotId, SnapshotTag, Word};

#[repr(align(64))]
pub(super) struct Shard {
    /// The oldest array that is still in use, where every search starts. Never null.
    pub(super) current: Atomic<Array>,
    /// The number of live keys. It only guides the sizing of arrays, so relaxed ordering is enough.
    pub(super) live: OwnCacheLine<AtomicU32>,
    /// The earlier states of changed counters, for a running snapshot that has not finished this
    /// shard.
    pub(super) before_images: BeforeImageList,
    /// The pool that all shards share.
    pub(super) pool: Arc<Segments>,
    /// The base size, from which all later array sizes are derived.
    pub(super) initial_slots: u32,
}

pub(super) enum KeySlot<'g> {
    /// The key's slot. Its counter may be live, locked, dead, moving or moved.
    Found(&'g Slot),
    /// The key is absent. An insert must use this slot.
    Vacant(&'g Slot),
}

/// A search for one key, positioned at one of the shard's arrays.
pub(super) struct Search<'g> {
    shard: &'g Shard,
    array: &'g Array,
    id: SlotId,
    layout: ShardLayout,
    guard: &'g Guard,
}

impl Shard {
    pub(super) fn new(slots: u32, pool: &Arc<Segments>) -> Self {
        Self::with_sizes(slots, slots, pool)
    }

    fn with_sizes(slots: u32, initial_slots: u32, pool: &Arc<Segments>) -> Self {
        Self {
            current: Atomic::new(Array::new(0, slots, pool)),
            live: OwnCacheLine(AtomicU32::new(0)),
            before_images: BeforeImageList::new(),
            pool: Arc::clone(pool),
            initial_slots,
        }
    }

    /// Creates a shard that can load `keys` keys without growing.
    pub(super) fn for_keys(keys: u32, initial_slots: u32, pool: &Arc<Segments>) -> Self {
        let slots = probe::slots_to_load(keys, initial_slots);
        Self::with_sizes(slots, initial_slots, pool)
    }

    #[inline]
    pub(super) fn array<'g>(&self, guard: &'g Guard) -> &'g Array {
        // Acquire pairs with the compare-and-swap in `unlink`.
        self.array_of(self.current.load(Ordering::Acquire, guard))
    }

    #[inline]
    pub(super) fn array_of<'g>(&self, current: Shared<'g, Array>) -> &'g Array {
        // SAFETY: `Shard::current` is never null, and an unlinked array is destroyed only after the
        // guard for `'g` is dropped.
        unsafe { current.deref() }
    }

    /// Returns the number of slots in all arrays of the chain.
    pub(super) fn slots(&self, guard: &Guard) -> u64 {
        let mut array = Some(self.array(guard));
        let mut slots = 0;
        while let Some(counted) = array {
            slots += u64::from(counted.len());
            array = counted.next(guard);
        }
        slots
    }

    /// Returns the key's slot, or `None` if the key is absent or the shard is being resized.
    #[inline]
    pub(super) fn find_unless_growing<'g>(
        &self,
        id: SlotId,
        layout: ShardLayout,
        guard: &'g Guard,
    ) -> Option<&'g Slot> {
        self.home(id.key, layout, guard).find_unless_growing(id, guard)
    }

    #[inline]
    pub(super) fn home<'g>(&self, key: Key, layout: ShardLayout, guard: &'g Guard) -> Home<'g> {
        self.array(guard).home(key, layout.shard_bits)
    }

    /// Returns whether a running snapshot needs this slot's state to be saved before it changes.
    #[inline]
    pub(super) fn needs_before_image(&self, meta: Meta) -> bool {
        let tag = self.before_images.tag();
        tag != SnapshotTag::NONE && meta.tag() != tag
    }

    pub(super) fn increment_live(&self) {
        self.live.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn add_live(&self, counters: u32) {
        self.live.fetch_add(counters, Ordering::Relaxed);
    }

    pub(super) fn decrement_live(&self) {
        self.live.fetch_sub(1, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn search<'g>(
        &'g self,
        id: SlotId,
        layout: ShardLayout,
        guard: &'g Guard,
    ) -> Search<'g> {
        self.search_from(self.array(guard), id, layout, guard)
    }

    #[inline]
    pub(super) fn search_from<'g>(
        &'g self,
        array: &'g Array,
        id: SlotId,
        layout: ShardLayout,
        guard: &'g Guard,
    ) -> Search<'g> {
        Search { shard: self, array, id, layout, guard }
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        // SAFETY: `&mut self` rules out other users, and the shard owns every array that is still
        // linked.
        unsafe {
            let guard = epoch::unprotected();
            let mut array = self.current.load(Ordering::Relaxed, guard);
            while !array.is_null() {
                let owned: Owned<Array> = array.into_owned();
                array = owned.next_shared(guard);
            }
        }
    }
}

impl<'g> Search<'g> {
    /// Returns the key's slot, or the vacant slot in the newest array where it belongs.
    #[inline]
    pub(super) fn locate(&mut self) -> KeySlot<'g> {
        loop {
            match self.array.locate(self.id, self.layout.shard_bits) {
                ProbeResult::Found(slot) => return KeySlot::Found(slot),
                ProbeResult::Vacant(slot) => {
                    let Some(next) = self.array.next(self.guard) else {
                        return KeySlot::Vacant(slot);
                    };
                    // A resize is in progress, so the key belongs in the next array. Seal this slot
                    // first, or a thread that has not seen the next array could still insert the
                    // key here and create a duplicate. If sealing fails, the slot may now hold this
                    // key, so probe again.
                    if slot.seal() {
                        self.shard.retire(self.array, self.guard);
                        self.array = next;
                    }
                }
                ProbeResult::Sealed => self.advance(),
                // Inserts update the claim count late, so the resize may not have started yet.
                ProbeResult::Full => {
                    self.shard.begin_move(self.array, self.guard);
                    self.advance();
                }
            }
        }
    }

    /// Returns the key's slot, which may be dead or moved. Unlike `locate`, this seals no slot and
    /// starts no resize, although it may cancel a stalled insert.
    pub(super) fn find(&mut self) -> Option<&'g Slot> {
        loop {
            if let ProbeResult::Found(slot) = self.array.locate(self.id, self.layout.shard_bits) {
                return Some(slot);
            }
            self.array = self.array.next(self.guard)?;
        }
    }

    /// Finishes moving `slot` and continues the search in the next array.
    #[cold]
    pub(super) fn follow(&mut self, slot: &Slot) {
        self.shard.move_slot(self.array, slot, self.layout, self.guard);
        self.advance();
    }

    fn advance(&mut self) {
        let next = self.array.next(self.guard);
        self.array = next.expect("a slot is sealed or moved only when a next array exists");
    }

    /// Inserts the key into a vacant slot. Returns `false` if another thread claimed the slot first
    /// or cancelled the insert. The caller must then search again.
    pub(super) fn insert(&self, slot: &Slot, meta: Meta, word: Word) -> bool {
        debug_assert!(meta.may_match(self.id), "the slot must be for the key of this search");
        if !slot.claim(meta) {
            return false;
        }

        let published = slot.publish(self.id.key, word);
        self.shard.count_claim(self.array, self.guard);
        published
    }
}
