//! An array of slots, searched by linear probing.
//!
//! A probe starts at the key's *home* slot and ends at the key or at a vacant slot. A claimed slot
//! stays claimed for the lifetime of the array, so a probe sequence never gets shorter. Concurrent
//! inserts of one key therefore compete for the same vacant slot, and a key has at most one slot
//! per array.
//!
//! "Key" here means a `SlotId`: the key together with the kind of its counter.

use alloc::sync::Arc;

use crate::key::Key;
use crate::sync::epoch::{Atomic, Guard, Owned, Shared};
use crate::sync::{AtomicU32, Ordering, SpinWait};

use super::prefetch::prefetch;
use super::probe;
use super::segment::{Segments, Slots};
use super::slot::{Meta, Slot, SlotId, Word, WordState};

/// One array in a shard's chain. All fields that a probe reads share a cache line.
#[repr(align(64))]
pub(super) struct Array {
    slots: Slots,
    /// The array's sequence number in its shard, counting arrays that have been unlinked. May wrap.
    pub(super) number: u32,
    /// The array that replaces this one. Null until a move begins, and never changed afterwards.
    next: Atomic<Array>,
    /// The number of slots that inserts have claimed, including dead ones.
    pub(super) claimed: AtomicU32,
    /// The first slot that no thread has yet been assigned to move.
    pub(super) cursor: AtomicU32,
    /// The number of slots that are permanently moved, sealed or cancelled.
    pub(super) retired: AtomicU32,
}

/// Where a probe of one array ended.
pub(super) enum ProbeResult<'a> {
    /// The key's slot. The counter may be live, locked, dead, moving or moved.
    Found(&'a Slot),
    /// The key is not in this array. An insert must use this slot.
    Vacant(&'a Slot),
    /// The key is not in this array, and can no longer be inserted into it.
    Sealed,
    /// Every slot has another key.
    Full,
}

impl Array {
    /// Creates an array of at least `slots` vacant slots.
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
        // Acquire pairs with the CAS in `try_set_next`, so the array is seen fully initialized.
        //
        // SAFETY: An array is unlinked only after all its predecessors, so the next array lives at
        // least as long as this one, which `guard` keeps alive.
        unsafe { self.next.load(Ordering::Acquire, guard).as_ref() }
    }

    /// Installs `next` as the successor, or drops it if another thread has already installed one.
    pub(super) fn try_set_next(&self, next: Array, guard: &Guard) {
        let null = Shared::null();
        let next = Owned::new(next);
        // Release pairs with the Acquire loads in `next` and `next_shared`.
        drop(self.next.compare_exchange(null, next, Ordering::AcqRel, Ordering::Relaxed, guard));
    }

    pub(super) fn next_shared<'g>(&self, guard: &'g Guard) -> Shared<'g, Array> {
        self.next.load(Ordering::Acquire, guard)
    }

    #[inline]
    pub(super) fn home(&self, key: Key, shard_bits: u32) -> Home<'_> {
        let index = probe::home(key.high, self.len(), shard_bits);
        Home { array: self, index, near: self.slots.rest_of_segment(index) }
    }

    #[inline]
    pub(super) fn locate(&self, id: SlotId, shard_bits: u32) -> ProbeResult<'_> {
        self.home(id.key, shard_bits).locate(id)
    }

    /// Continues a probe at `from`, wrapping around and stopping at `home`.
    #[cold]
    fn locate_from(&self, from: usize, home: usize, id: SlotId) -> ProbeResult<'_> {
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

/// The position at which the probe for a key starts.
#[derive(Clone, Copy)]
pub(super) struct Home<'a> {
    array: &'a Array,
    index: usize,
    /// The slots from `index` to the end of the segment.
    near: &'a [Slot],
}

/// The number of cache lines to prefetch for a probe. At a load factor of 70%, one probe in 9 goes
/// past two lines, and one in 25 goes past four.
const LINES_PREFETCHED: usize = 4;

impl<'a> Home<'a> {
    #[inline(always)]
    pub(super) fn locate(self, id: SlotId) -> ProbeResult<'a> {
        for slot in self.near {
            if let Some(probe_result) = probe_slot(slot, id) {
                return probe_result;
            }
        }
        core::hint::cold_path();
        self.array.locate_from(self.index + self.near.len(), self.index, id)
    }

    /// Returns `Found` or `Vacant`, or `None` if the array is full or the shard is being resized.
    ///
    /// Do not insert into the vacant slot. Only `Search` ensures that the key is in no other array.
    #[inline]
    pub(super) fn locate_unless_growing(
        self,
        id: SlotId,
        guard: &Guard,
    ) -> Option<ProbeResult<'a>> {
        let probe_result = match self.locate(id) {
            ProbeResult::Sealed | ProbeResult::Full => return None,
            probe_result => probe_result,
        };

        // Test for a next array after the probe. If there is none now, there was none during the
        // probe, so the key cannot have been elsewhere.
        self.array.next(guard).is_none().then_some(probe_result)
    }

    /// Returns the slot of `id`, or `None` if there is none or the shard is being resized.
    #[inline(always)]
    pub(super) fn find_unless_growing(self, id: SlotId, guard: &Guard) -> Option<&'a Slot> {
        for slot in self.near {
            let meta = slot.meta();
            if meta.may_match(id) && slot_has_key(slot, id.key) {
                // As in `locate_unless_growing`, this test must follow the probe.
                return self.array.next(guard).is_none().then_some(slot);
            }
            if meta == Meta::VACANT || meta == Meta::SEALED {
                return None;
            }
        }
        core::hint::cold_path();
        match self.array.locate_from(self.index + self.near.len(), self.index, id) {
            ProbeResult::Found(slot) => self.array.next(guard).is_none().then_some(slot),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        const LINE_SLOTS: usize = 64 / size_of::<Slot>();
        for line in 0..LINES_PREFETCHED {
            prefetch(self.near.as_ptr().wrapping_add(line * LINE_SLOTS));
        }
    }
}

/// Returns `None` if the probe must continue past `slot`.
#[inline(always)]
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

#[inline]
fn slot_has_key(slot: &Slot, key: Key) -> bool {
    if slot.word().has_key() { slot.key() == key } else { wait_for_key(slot, key) }
}

/// Waits for a concurrent insert to publish its key, then compares the keys.
///
/// An insert that takes too long is cancelled, so that a descheduled thread cannot block others.
/// The insert's `publish` then fails, and it retries at another slot.
#[cold]
fn wait_for_key(slot: &Slot, key: Key) -> bool {
    let mut backoff = SpinWait::new();
    loop {
        match slot.word().state() {
            WordState::Unpublished if backoff.is_exhausted() => {
                // This races with the insert's own CAS. The next iteration sees which one won.
                slot.compare_and_swap(Word::UNPUBLISHED, Word::CANCELLED);
            }
            WordState::Unpublished => backoff.wait(),
            WordState::Cancelled => return false,
            _ => return slot.key() == key,
        }
    }
}
