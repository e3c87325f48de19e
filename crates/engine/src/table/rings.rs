//! Storage for the rings of sub-window counts that `sliding` counters keep.
//!
//! Most quotas are small, so there are separate pools for 16-bit, 32-bit and 64-bit counts. A ring
//! with 16-bit counts takes 184 bytes. A ring is widened when necessary, so counts are never
//! truncated. A new ring has capacity for twice its quota, to allow for debt: a quota of 30,000
//! starts with 16 bits, and one of 40,000 with 32.
//!
//! A ring may be accessed, copied or freed only under the lock on the slot that points to it.
//! Unlocking publishes the changes, so accesses use relaxed ordering.

use crate::kinds::{DEBT_FACTOR, PackedRing, Ring, Sliding};
use crate::sync::{AtomicU64, Ordering};

use super::pool::{Piece, Pool, Shrinkable};

/// The size of each count in a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum CountWidth {
    Small = 0,
    Medium = 1,
    Large = 2,
}

impl CountWidth {
    const fn bits(self) -> u32 {
        match self {
            Self::Small => 16,
            Self::Medium => 32,
            Self::Large => 64,
        }
    }

    /// Returns the size of a whole ring.
    pub(super) const fn bytes(self) -> u64 {
        8 * PackedRing::word_count(self.bits()) as u64
    }

    pub(super) const fn for_max_count(count_max: u64) -> Self {
        if count_max < 1 << 16 {
            Self::Small
        } else if count_max < 1 << 32 {
            Self::Medium
        } else {
            Self::Large
        }
    }

    const fn from_number(number: u8) -> Self {
        match number {
            0 => Self::Small,
            1 => Self::Medium,
            _ => Self::Large,
        }
    }
}

/// A reference to a ring, as stored in a slot's state word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RingId {
    pub(super) number: u32,
    pub(super) width: CountWidth,
}

impl RingId {
    pub(super) const fn new(number: u32, width: u8) -> Self {
        Self { number, width: CountWidth::from_number(width) }
    }

    pub(super) const fn width(self) -> u8 {
        self.width as u8
    }
}

struct Words<const N: usize>([AtomicU64; N]);

// SAFETY: The type consists only of atomic integers, which are valid as zeros and need no drop.
unsafe impl<const N: usize> Piece for Words<N> {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 2 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[0]
    }

    // Whoever allocates a ring initializes it.
    fn clear(&self) {}
}

#[derive(Clone, Copy)]
pub(super) struct PoolUsage {
    /// Rings in use.
    pub(super) rings: u64,
    /// The pool's memory, including free rings.
    pub(super) bytes: u64,
}

pub(super) struct Rings {
    small: Pool<Words<{ PackedRing::word_count(CountWidth::Small.bits()) }>>,
    medium: Pool<Words<{ PackedRing::word_count(CountWidth::Medium.bits()) }>>,
    large: Pool<Words<{ PackedRing::word_count(CountWidth::Large.bits()) }>>,
}

impl Rings {
    pub(super) fn new() -> Self {
        Self { small: Pool::new(), medium: Pool::new(), large: Pool::new() }
    }

    #[inline(always)]
    fn words(&self, id: RingId) -> &[AtomicU64] {
        match id.width {
            CountWidth::Small => &self.small.piece(id.number).0,
            CountWidth::Medium => &self.medium.piece(id.number).0,
            CountWidth::Large => &self.large.piece(id.number).0,
        }
    }

    #[inline(always)]
    pub(super) fn get(&self, id: RingId) -> PackedRing<'_> {
        PackedRing::new(self.words(id), id.width.bits())
    }

    /// Allocates an empty ring that is wide enough for the maximum debt, even if all of it falls in
    /// one sub-window.
    pub(super) fn alloc_for(&self, sliding: &Sliding) -> RingId {
        let id = self.alloc(CountWidth::for_max_count(sliding.units().saturating_mul(DEBT_FACTOR)));
        self.get(id).clear(sliding);
        id
    }

    /// Returns a ring that can count `more` additional units. If `id` is too narrow, it is copied
    /// and freed.
    pub(super) fn widen_for(&self, id: RingId, more: u64) -> RingId {
        let needed = CountWidth::for_max_count(self.get(id).total().saturating_add(more));
        if needed <= id.width {
            return id;
        }

        let wider = self.alloc(needed);
        self.get(wider).write(&self.get(id).read());
        self.free(id);
        wider
    }

    pub(super) fn alloc_copy(&self, ring: &Ring) -> RingId {
        let id = self.alloc(CountWidth::for_max_count(ring.total));
        self.get(id).write(ring);
        id
    }

    /// Copies ring `id` of `rings` into this pool.
    pub(super) fn copy(&self, rings: &Self, id: RingId) -> RingId {
        let copy = self.alloc(id.width);
        self.overwrite(copy, rings.words(id));
        copy
    }

    /// Moves a ring out of a surplus block, if it is in one, and returns its current id.
    pub(super) fn relocate(&self, id: RingId) -> RingId {
        let copy = |number| {
            self.overwrite(RingId { number, ..id }, self.words(id));
            true
        };
        let lower = match id.width {
            CountWidth::Small => self.small.relocate(id.number, copy),
            CountWidth::Medium => self.medium.relocate(id.number, copy),
            CountWidth::Large => self.large.relocate(id.number, copy),
        };
        RingId { number: lower.unwrap_or(id.number), ..id }
    }

    pub(super) fn shrinkable(&self) -> [&dyn Shrinkable; 3] {
        [&self.small, &self.medium, &self.large]
    }

    fn overwrite(&self, id: RingId, words: &[AtomicU64]) {
        for (to, from) in self.words(id).iter().zip(words) {
            to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    fn alloc(&self, width: CountWidth) -> RingId {
        let number = match width {
            CountWidth::Small => self.small.alloc(),
            CountWidth::Medium => self.medium.alloc(),
            CountWidth::Large => self.large.alloc(),
        };
        RingId { number, width }
    }

    /// Frees a ring. Its slot must no longer point to it.
    pub(super) fn free(&self, id: RingId) {
        match id.width {
            CountWidth::Small => self.small.free(id.number),
            CountWidth::Medium => self.medium.free(id.number),
            CountWidth::Large => self.large.free(id.number),
        }
    }

    /// Returns the usage of each pool, narrowest first.
    pub(super) fn pools(&self) -> [PoolUsage; 3] {
        [
            PoolUsage { rings: self.small.in_use(), bytes: self.small.bytes() },
            PoolUsage { rings: self.medium.in_use(), bytes: self.medium.bytes() },
            PoolUsage { rings: self.large.in_use(), bytes: self.large.bytes() },
        ]
    }

    pub(super) fn bytes(&self) -> u64 {
        self.small.bytes() + self.medium.bytes() + self.large.bytes()
    }
}
