//! One array of slots: where a shard's counters are, and how a key's slot is found in it.
//!
//! A search begins at the key's home slot and goes on, slot by slot, until it finds the key or a
//! [vacant] slot. A claimed slot stays claimed as long as the array lives. So a search path never
//! gets shorter, and all inserts of one key meet at the same vacant slot: a key has one slot in an
//! array, or none. ("Key" means a [`SlotId`] here: the key with the kind of its counter.)
//!
//! [vacant]: crate::table::slot::Slot

use alloc::sync::Arc;

use crate::key::Key;
use crate::sync::epoch::{Atomic, Guard, Owned, Shared};
use crate::sync::{AtomicU32, Ordering, SpinWait};

use super::prefetch::prefetch;
use super::probe;
use super::segment::{Segments, Slots};
use super::slot::{Meta, Slot, SlotId, Word, WordState};

/// One array of a shard. All fields that a search reads are in one cache line.
#[repr(align(64))]
pub(super) struct Array {
    slots: Slots,
    /// The array's number in its shard's chain. Arrays that have left the chain count too.
    pub(super) number: u32,
    /// The array that the counters move to. Null until this array is full.
    next: Atomic<Array>,
    /// How many slots are no longer vacant.
    pub(super) claimed: AtomicU32,
    /// The first slot that no thread has yet undertaken to move.
    pub(super) cursor: AtomicU32,
    /// How many slots are moved, sealed or cancelled for good.
    pub(super) retired: AtomicU32,
}

/// Where the search for a key in one array ended.
pub(super) enum ProbeResult<'a> {
    /// At the key's slot. The counter may be live, locked, dead, moving or moved.
    Found(&'a Slot),
    /// At a vacant slot. The key has no slot here, and an insert must use this one.
    Vacant(&'a Slot),
    /// At a sealed slot. The key has no slot here and cannot get one.
    Sealed,
    /// Nowhere: all slots belong to other keys.
    Full,
}

impl Array {
    /// An array of at least `slots` slots, with this number in its chain.
    pub(super) fn new(number: u32, slots: u32, pool: &Arc<Segments>) -> Self {
        Self {
            slots: Slots::vacant(slots, pool),
            number,
            next: Atomic::null(),
            claimed: AtomicU32::new(0),
            cursor: AtomicU32::new(0),
            retired: AtomicU32::new(0),
        }
    }

    pub(super) fn slots(&self) -> &Slots {
        &self.slots
    }

    #[inline]
    pub(super) fn len(&self) -> u32 {
        self.slots.len() as u32
    }

    #[inline]
    pub(super) fn next<'g>(&'g self, guard: &'g Guard) -> Option<&'g Array> {
        // Acquire pairs with the release in `offer_next`: the array is seen complete.
        //
        // Safety: an array leaves its shard only after all arrays before it in the chain have left.
        // So the next array lives at least as long as this one, and the guard keeps this one alive.
        unsafe { self.next.load(Ordering::Acquire, guard).as_ref() }
    }

    /// Sets the next array if there is none yet.
    pub(super) fn try_set_next(&self, next: Array, guard: &Guard) {
        let null = Shared::null();
        let next = Owned::new(next);
        // Several threads may try this at once. Release publishes the winner's array to the acquire
        // in `next`. A loser gets its own array back in the error and drops it.
        drop(self.next.compare_exchange(null, next, Ordering::AcqRel, Ordering::Relaxed, guard));
    }

    /// The next array as a pointer, which may be null. Acquire as in `next`.
    pub(super) fn next_shared<'g>(&self, guard: &'g Guard) -> Shared<'g, Array> {
        self.next.load(Ordering::Acquire, guard)
    }

    /// Where the search for a key begins.
    #[inline(always)]
    pub(super) fn home(&self, key: Key, shard_bits: u32) -> Home<'_> {
        let index = probe::home(key.high, self.len(), shard_bits);
        Home { array: self, index, near: self.slots.rest_of_segment(index) }
    }

    #[inline]
    pub(super) fn locate(&self, id: SlotId, shard_bits: u32) -> ProbeResult<'_> {
        self.home(id.key, shard_bits).locate(id)
    }

    /// Continues a search that began at `home` and has come to `from`, where a segment begins.
    #[cold]
    fn locate_from(&self, from: usize, home: usize, id: SlotId) -> ProbeResult<'_> {
        // Search to the end of the array, then wrap around.
        for (mut from, to) in [(from, self.slots.len()), (0, home)] {
            while from < to {
                let slots = self.slots.within_segment(from, to);
                if let Some(probe_result) = slots.iter().find_map(|slot| probe_slot(slot, id)) {
                    return probe_result;
                }
                from += slots.len();
            }
        }
        ProbeResult::Full
    }
}

/// The position in one array where the search for a key begins.
#[derive(Clone, Copy)]
pub(super) struct Home<'a> {
    array: &'a Array,
    index: usize,
    /// The slots from there to the end of their segment.
    near: &'a [Slot],
}

/// Cache lines that are prefetched for a search. With seven in ten slots claimed, one search in
/// nine goes past two lines, and one in twenty-five past four. There it would wait for memory.
const LINES_PREFETCHED: usize = 4;

impl<'a> Home<'a> {
    #[inline(always)]
    pub(super) fn locate(self, id: SlotId) -> ProbeResult<'a> {
        for slot in self.near {
            if let Some(probe_result) = probe_slot(slot, id) {
                return probe_result;
            }
        }
        self.array.locate_from(self.index + self.near.len(), self.index, id)
    }

    /// Where the search ends, at a found or a vacant slot, unless the shard is growing. Do not
    /// insert into the vacant slot: only [`super::shard::Search`] makes sure that the key is in no
    /// other array.
    #[inline(always)]
    pub(super) fn locate_unless_growing(
        self,
        id: SlotId,
        guard: &Guard,
    ) -> Option<ProbeResult<'a>> {
        let probe_result = match self.locate(id) {
            ProbeResult::Sealed | ProbeResult::Full => return None,
            probe_result => probe_result,
        };

        // Look for a next array after the search. If there is none now, there was none during the
        // search, and the key could not be anywhere else.
        self.array.next(guard).is_none().then_some(probe_result)
    }

    /// Begins to load the slots that a search will read.
    #[inline]
    pub(super) fn prefetch(&self) {
        const LINE_SLOTS: usize = 64 / size_of::<Slot>();
        for line in 0..LINES_PREFETCHED {
            prefetch(self.near.as_ptr().wrapping_add(line * LINE_SLOTS));
        }
    }
}

/// Says where the search for a key ends if it ends at this slot.
#[inline]
fn probe_slot(slot: &Slot, id: SlotId) -> Option<ProbeResult<'_>> {
    let meta = slot.meta();
    if meta == Meta::VACANT {
        return Some(ProbeResult::Vacant(slot));
    }
    if meta == Meta::SEALED {
        return Some(ProbeResult::Sealed);
    }

    let is_match = meta.may_match(id) && slot_has_key(slot, id.key);
    is_match.then_some(ProbeResult::Found(slot))
}

/// Whether a claimed slot belongs to this key.
#[inline]
fn slot_has_key(slot: &Slot, key: Key) -> bool {
    if slot.word().has_key() { slot.key() == key } else { wait_for_key(slot, key) }
}

/// Like [`slot_has_key`], for a slot that an insert has claimed without publishing its key yet.
/// This thread gives the insert a short time. Then it cancels the insert, so that a thread that has
/// lost its processor stops nobody. The cancelled insert finds that its `publish` fails, and starts
/// again at another slot.
#[cold]
fn wait_for_key(slot: &Slot, key: Key) -> bool {
    let mut backoff = SpinWait::new();
    loop {
        match slot.word().state() {
            WordState::Unpublished if backoff.is_exhausted() => {
                // Either this swap succeeds or the insert's own. The loop then reads which.
                slot.compare_and_swap(Word::UNPUBLISHED, Word::CANCELLED);
            }
            WordState::Unpublished => backoff.wait(),
            WordState::Cancelled => return false,
            _ => return slot.key() == key,
        }
    }
}
