//! The memory of slot arrays: segments of one size, from a [pool] that all arrays of a table share.
//!
//! [pool]: crate::table::pool::Pool

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::ptr::NonNull;

use crate::sync::AtomicU64;

use super::pool::{Piece, Pool};
use super::slot::Slot;

/// Slots of a segment, which is 16 KiB. A search reads the address of the segment before it reads
/// the slot, so the lists of these addresses should stay in the processor's fastest caches: few
/// large segments. Tests use few slots, so that small tables grow and wrap around.
pub(super) const SEGMENT_SLOTS: usize = if cfg!(any(test, table_model)) { 4 } else { 512 };

/// Rounds to a number of slots that fills whole segments. Some arrays become smaller by this and
/// some larger, so on average they have the intended size. Small arrays are not rounded down, since
/// a part of a segment is a large part of a small array.
///
/// For example, 4,200 becomes 4,096, and 4,400 becomes 4,608. But 600 stays, and [`Slots::vacant`]
/// rounds it up to 1,024.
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

/// The pool from which all arrays of a table get their segments.
pub(super) type Segments = Pool<SlotSegment>;

pub(super) struct SlotSegment([Slot; SEGMENT_SLOTS]);

// Safety: a slot is four atomic words. Zero is valid for them, and there is nothing to drop.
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
    /// The numbers of the segments in the pool. They are apart from the addresses, so that a search
    /// keeps only half as much in its cache.
    numbers: Box<[u32]>,
    pool: Arc<Segments>,
}

impl Slots {
    /// At least `slots` vacant slots, rounded up to whole segments.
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

    /// The slots from `from` to the end of its segment. `from` must be less than the length.
    #[inline(always)]
    pub(super) fn rest_of_segment(&self, from: usize) -> &[Slot] {
        let segment = self.segments[from / SEGMENT_SLOTS];
        // Safety: the segment belongs to this array until the array is dropped, and the array keeps
        // the pool alive.
        let segment = unsafe { segment.as_ref() };
        &segment.0[from % SEGMENT_SLOTS..]
    }

    /// The slots from `from` on that are in its segment and before `to`. `from` must be less than
    /// the length.
    pub(super) fn within_segment(&self, from: usize, to: usize) -> &[Slot] {
        let rest = self.rest_of_segment(from);
        &rest[..rest.len().min(to.saturating_sub(from))]
    }

    /// Whether a segment is in a block that the pool gives up.
    pub(super) fn should_relocate(&self) -> bool {
        self.numbers.iter().any(|number| self.pool.should_relocate(*number))
    }

    /// The slots of a part of the array.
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

// Safety: the pointers refer to segments that belong to this array alone, and slots are atomic.
unsafe impl Send for Slots {}
// Safety: threads that share a `Slots` reach only atomic words through it.
unsafe impl Sync for Slots {}
