//! Rings: memory for the sub-windows of sliding windows. A ring belongs to the slot whose word
//! refers to it. Only the thread that has locked the slot touches it, so all reads and writes are
//! relaxed.
//!
//! Each count takes 16, 32 or 64 bits, as the largest count of the ring needs. So a limit of a few
//! thousand units takes 184 bytes for each key, and no count is ever cut.
//!
//! A new ring has room for twice its limit, because of [debt]. So a limit of 30,000 begins with
//! counts of 16 bits, and one of 40,000 with counts of 32.
//!
//! [debt]: crate::kinds#debt

use crate::kinds::{DEBT_FACTOR, PackedRing, Ring, Sliding};
use crate::sync::{AtomicU64, Ordering};

use super::pool::{Piece, Pool, Shrinkable};

/// How many bits each count of a ring has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum CountWidth {
    /// 16 bits.
    Small = 0,
    /// 32 bits.
    Medium = 1,
    /// 64 bits.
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

    /// Bytes of a ring.
    pub(super) const fn bytes(self) -> u64 {
        8 * PackedRing::word_count(self.bits()) as u64
    }

    /// The narrowest class for counts up to `count_max`.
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

/// Names a ring in a slot's state word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RingId {
    pub(super) number: u32,
    pub(super) width: CountWidth,
}

impl RingId {
    /// The ring with this number and class, as a payload stores them.
    pub(super) const fn new(number: u32, class: u8) -> Self {
        Self { number, width: CountWidth::from_number(class) }
    }

    pub(super) const fn width(self) -> u8 {
        self.width as u8
    }
}

struct Words<const N: usize>([AtomicU64; N]);

// Safety: an atomic word of zero is valid, and there is nothing to drop.
unsafe impl<const N: usize> Piece for Words<N> {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 2 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[0]
    }

    /// Does nothing: whoever takes a ring writes all of it.
    fn clear(&self) {}
}

/// How much of the pool of one [`CountWidth`] is used.
#[derive(Clone, Copy)]
pub(super) struct PoolUsage {
    /// How many rings are in use.
    pub(super) rings: u64,
    /// The bytes that the pool has allocated, free rings included.
    pub(super) bytes: u64,
}

/// The rings of a table.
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

    /// The ring's counts. The caller has locked its slot, and unlocking publishes the changes.
    #[inline(always)]
    pub(super) fn get(&self, id: RingId) -> PackedRing<'_> {
        PackedRing::new(self.words(id), id.width.bits())
    }

    /// A fresh ring for this limit. Debt may reach twice the limit, all of it in one sub-window.
    pub(super) fn alloc_for(&self, sliding: &Sliding) -> RingId {
        let id = self.alloc(CountWidth::for_max_count(sliding.units().saturating_mul(DEBT_FACTOR)));
        self.get(id).clear(sliding);
        id
    }

    /// A ring whose counts can hold `more` further units: this one, or a wider one that replaces
    /// it.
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

    /// A new ring with these counts.
    pub(super) fn alloc_copy(&self, ring: &Ring) -> RingId {
        let id = self.alloc(CountWidth::for_max_count(ring.total));
        self.get(id).write(ring);
        id
    }

    /// A copy of a ring of `rings`. The caller has locked the slot of the original.
    pub(super) fn copy(&self, rings: &Self, id: RingId) -> RingId {
        let copy = self.alloc(id.width);
        self.overwrite(copy, rings.words(id));
        copy
    }

    /// This ring, or a copy that replaces it if its pool shrinks. The caller has locked its slot.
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

    /// Puts a ring back. The caller has locked its slot, and the slot no longer refers to the ring.
    pub(super) fn free(&self, id: RingId) {
        match id.width {
            CountWidth::Small => self.small.free(id.number),
            CountWidth::Medium => self.medium.free(id.number),
            CountWidth::Large => self.large.free(id.number),
        }
    }

    /// The usage of each pool, from the narrowest counts to the widest.
    pub(super) fn pools(&self) -> [PoolUsage; 3] {
        [
            PoolUsage { rings: self.small.in_use(), bytes: self.small.bytes() },
            PoolUsage { rings: self.medium.in_use(), bytes: self.medium.bytes() },
            PoolUsage { rings: self.large.in_use(), bytes: self.large.bytes() },
        ]
    }

    /// Bytes of all rings.
    pub(super) fn bytes(&self) -> u64 {
        self.small.bytes() + self.medium.bytes() + self.large.bytes()
    }
}
