//! One shard: a chain of arrays that hold its counters. The chain has one array, except while the
//! shard grows: then counters move from the first to the next. [`Search`] finds a key along the
//! chain.

use alloc::sync::Arc;

use crate::key::Key;
use crate::sync::epoch::{self, Atomic, Guard, Owned, Shared};
use crate::sync::{AtomicU32, Ordering};

use super::ShardLayout;
use super::array::{Array, Home, ProbeResult};
use super::before_images::BeforeImageList;
use super::probe;
use super::segment::Segments;
use super::slot::{Meta, Slot, SlotId, SnapshotTag, Word};

/// A part of the table that grows independently of the others.
#[repr(align(64))]
pub(super) struct Shard {
    /// The first array of the chain. Every search begins here.
    pub(super) current: Atomic<Array>,
    /// Counters that are not fresh.
    pub(super) live: AtomicU32,
    /// For a running snapshot that has yet to read this shard: counters as they were before they
    /// changed.
    pub(super) before_images: BeforeImageList,
    /// Where the memory of slots comes from. All shards share it.
    pub(super) pool: Arc<Segments>,
    /// The size of the shard's first array. Later sizes are derived from it.
    pub(super) initial_slots: u32,
}

/// Where the search for a key ended.
pub(super) enum KeySlot<'g> {
    /// At the key's slot. The counter may be live, locked, dead, moving or moved.
    Found(&'g Slot),
    /// The key has no slot. An insert must use this one.
    Vacant(&'g Slot),
}

/// The search for one key along a shard's arrays. It only goes forward, from an array that is being
/// moved to the next one.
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
            live: AtomicU32::new(0),
            before_images: BeforeImageList::new(),
            pool: Arc::clone(pool),
            initial_slots,
        }
    }

    /// An empty shard that takes `keys` counters without growing.
    pub(super) fn for_keys(keys: u32, slots_at_first: u32, pool: &Arc<Segments>) -> Self {
        let slots = probe::slots_to_load(keys, slots_at_first);
        Self::with_sizes(slots, slots_at_first, pool)
    }

    /// The array at which every search begins.
    #[inline]
    pub(super) fn array<'g>(&self, guard: &'g Guard) -> &'g Array {
        // Acquire pairs with the exchange in `unlink`, which makes the next array the first: it is
        // seen complete.
        self.array_of(self.current.load(Ordering::Acquire, guard))
    }

    #[inline]
    pub(super) fn array_of<'g>(&self, current: Shared<'g, Array>) -> &'g Array {
        // Safety: a shard always has an array. One that has left its shard is freed only when no
        // guard from that time is left, and `'g` is the lifetime of such a guard.
        unsafe { current.deref() }
    }

    /// Slots of all arrays in the chain.
    pub(super) fn slots(&self, guard: &Guard) -> u64 {
        let mut array = Some(self.array(guard));
        let mut slots = 0;
        while let Some(counted) = array {
            slots += u64::from(counted.len());
            array = counted.next(guard);
        }
        slots
    }

    /// The key's slot, if it has one and the shard is not growing.
    #[inline(always)]
    pub(super) fn find_unless_growing<'g>(
        &self,
        id: SlotId,
        layout: ShardLayout,
        guard: &'g Guard,
    ) -> Option<&'g Slot> {
        match self.home(id.key, layout, guard).locate_unless_growing(id, guard)? {
            ProbeResult::Found(slot) => Some(slot),
            _ => None,
        }
    }

    /// Where the search for a key begins.
    #[inline(always)]
    pub(super) fn home<'g>(&self, key: Key, layout: ShardLayout, guard: &'g Guard) -> Home<'g> {
        self.array(guard).home(key, layout.shard_bits)
    }

    /// Whether the counter in this slot must be saved before it changes, because a snapshot has yet
    /// to read it.
    #[inline]
    pub(super) fn needs_before_image(&self, meta: Meta) -> bool {
        let tag = self.before_images.tag();
        tag != SnapshotTag::NONE && meta.tag() != tag
    }

    /// Counts a new counter. Relaxed, like all uses of `live`: the number only decides the size of
    /// the next array.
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
        // Safety: `&mut self` proves that no other thread uses the shard, so no guard is needed.
        // Nothing else owns the arrays that are still in the chain.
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
    /// Finds the key's slot, or the vacant slot where an insert must put it.
    #[inline]
    pub(super) fn locate(&mut self) -> KeySlot<'g> {
        loop {
            match self.array.locate(self.id, self.layout.shard_bits) {
                ProbeResult::Found(slot) => return KeySlot::Found(slot),
                ProbeResult::Vacant(slot) => {
                    let Some(next) = self.array.next(self.guard) else {
                        return KeySlot::Vacant(slot);
                    };
                    // The array is being moved, so the key must go to the next one. Seal the slot
                    // first. Otherwise a slower thread that has not seen the next array could still
                    // insert the key here, and the key would have two counters. If the seal fails,
                    // another thread has claimed the slot, perhaps for this key: search again.
                    if slot.seal() {
                        self.shard.retire(self.array, self.guard);
                        self.array = next;
                    }
                }
                ProbeResult::Sealed => self.advance(),
                // Every slot is taken, so the array needs a next one now. The inserts may not have
                // counted that yet.
                ProbeResult::Full => {
                    self.shard.begin_move(self.array, self.guard);
                    self.advance();
                }
            }
        }
    }

    /// Finds the key's slot for a reader, which changes nothing.
    pub(super) fn find(&mut self) -> Option<&'g Slot> {
        loop {
            if let ProbeResult::Found(slot) = self.array.locate(self.id, self.layout.shard_bits) {
                return Some(slot);
            }
            // The key is not in this array. It may have gone to the next one, if there is one.
            self.array = self.array.next(self.guard)?;
        }
    }

    /// Goes on to the next array from a slot whose counter has moved or is moving. Finishes the
    /// move first, so that the counter is there.
    #[cold]
    pub(super) fn follow(&mut self, slot: &Slot) {
        self.shard.move_slot(self.array, slot, self.layout, self.guard);
        self.advance();
    }

    fn advance(&mut self) {
        let next = self.array.next(self.guard);
        self.array = next.expect("a slot is sealed or moved only when a next array stands");
    }

    /// Gives the vacant slot to this key, with the given word. `false`: another thread was faster,
    /// or has cancelled this insert.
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
