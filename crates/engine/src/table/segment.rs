//! Slot arrays built from fixed-size segments.
//!
//! Arrays of ever-changing sizes would fragment the heap. All shards instead draw equal segments
//! from one pool, so any array can reuse the memory of any other.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::ptr::NonNull;

use crate::sync::AtomicU64;

use super::pool::{Piece, Pool};
use super::slot::Slot;

/// The number of slots in a 16 KiB segment.
///
/// Every search loads a segment's address first, so segments are large enough for the address lists
/// to stay in cache. Tests use tiny segments, so that small tables grow and wrap around.
pub(super) const SEGMENT_SLOTS: usize = if cfg!(any(test, table_model)) { 4 } else { 512 };

/// Rounds a large array's size to the nearest whole segment, so that sizes are right on average:
/// 4,200 becomes 4,096, and 4,400 becomes 4,608.
///
/// A small array would lose too much by rounding down. Its size is unchanged here, and
/// [`Slots::vacant`] rounds it up.
pub(super) const fn round_to_segments(slots: u32) -> u32 {
    const SMALL_ARRAY_SLOTS: u32 = 8 * SEGMENT_SLOTS as u32;
    const HALF_SEGMENT: u32 = SEGMENT_SLOTS as u32 / 2;
    if slots < SMALL_ARRAY_SLOTS {
        slots
    } else {
        slots.saturating_add(HALF_SEGMENT) & !(SEGMENT_SLOTS as u32 - 1)
    }
}

const _: () = assert!(SEGMENT_SLOTS.is_power_of_two());

pub(super) type Segments = Pool<SlotSegment>;

pub(super) struct SlotSegment([Slot; SEGMENT_SLOTS]);

// SAFETY: A slot consists only of atomic integers, which are valid as zeros and need no drop.
unsafe impl Piece for SlotSegment {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 2 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| Slot::vacant()))
    }

    fn link(&self) -> &AtomicU64 {
        self.0[0].first_word()
    }

    fn clear(&self) {
        for slot in &self.0 {
            slot.clear();
        }
    }
}

/// The slots of one array.
pub(super) struct Slots {
    segments: Box<[NonNull<SlotSegment>]>,
    /// The segments' piece numbers in `pool`. They are separate from `segments` to halve a search's
    /// cache footprint.
    numbers: Box<[u32]>,
    pool: Arc<Segments>,
}

impl Slots {
    /// Allocates at least `slots` vacant slots.
    pub(super) fn vacant(slots: u32, pool: &Arc<Segments>) -> Self {
        let segment_count = (slots as usize).div_ceil(SEGMENT_SLOTS).max(1);
        let numbers: Box<[u32]> = (0..segment_count).map(|_| pool.alloc_low()).collect();
        let segments = numbers.iter().map(|number| NonNull::from(pool.piece(*number))).collect();
        Self { segments, numbers, pool: Arc::clone(pool) }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.segments.len() * SEGMENT_SLOTS
    }

    /// Returns the slots from `from` to the end of its segment. Panics if `from` is out of bounds.
    #[inline]
    pub(super) fn rest_of_segment(&self, from: usize) -> &[Slot] {
        let segment = self.segments[from / SEGMENT_SLOTS];
        // SAFETY: The segment stays allocated until `self` is dropped, and `self.pool` keeps the
        // pool alive.
        let segment = unsafe { segment.as_ref() };
        &segment.0[from % SEGMENT_SLOTS..]
    }

    /// Returns the slots `from..to`, truncated at the end of the first segment.
    pub(super) fn within_segment(&self, from: usize, to: usize) -> &[Slot] {
        let rest = self.rest_of_segment(from);
        &rest[..rest.len().min(to.saturating_sub(from))]
    }

    pub(super) fn should_relocate(&self) -> bool {
        self.numbers.iter().any(|number| self.pool.should_relocate(*number))
    }

    pub(super) fn range(&self, range: core::ops::Range<usize>) -> impl Iterator<Item = &Slot> {
        range.map(|index| &self.rest_of_segment(index)[0])
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        for number in &self.numbers {
            self.pool.free_to_block(*number);
        }
    }
}

// SAFETY: The pointers refer to segments that this value owns, in a pool that it keeps alive.
unsafe impl Send for Slots {}
// SAFETY: A shared reference gives access only to the slots' atomic words.
unsafe impl Sync for Slots {}
