//! The bytes that counters take, and that a charge would add. `state::headroom` decides by them.
//!
//! A [pool] keeps the pieces that come back to it until it shrinks, and no other pool can use them.
//! So each pool has two sizes: what its counters may need, and what it has allocated. Replicas
//! count the same need for the same counters. What they allocate depends on their past.
//!
//! Permits are *charged in advance* in bytes, not in units. If the largest concurrency limit that
//! has given a permit allows 10, a counter with one permit counts as needing memory for 10.
//!
//! See also [narrow and wide counters] and [before-images].
//!
//! [pool]: crate::table::pool::Pool
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [before-images]: crate::table::before_images

use core::array::from_fn;
use core::ops::Add;

use crate::charge::Charge;
use crate::kinds::{Cell, CounterStorage, DEBT_FACTOR};
use crate::quota::Kind;
use crate::sync::Ordering;
use crate::time::Now;

use super::before_images::IMAGE_BYTES;
use super::rings::CountWidth;
use super::slot::SlotId;
use super::stakes::Stakes;
use super::{Pinned, Table};

/// The bytes of a slot, plus its part of the vacant slots and of the second array of a growing
/// shard.
const SLOT_BYTES: u64 = 64;

/// The bytes of each shard of an empty table. They count as memory of the program, not of the
/// state.
const FIRST_ARRAY_BYTES: u64 = 16 << 10;

/// Every counter without a ring is charged a cell, because a narrow one may become wide at any
/// time.
const CELL_BYTES: u64 = size_of::<Cell>() as u64;

/// A counter with permits is charged in advance for `min(largest concurrency limit, this)` permits.
/// So the keys of a flood cannot take the permits of known customers by coming again.
const PERMITS_AHEAD_MAX: u64 = 32;

const WIDTHS: [CountWidth; 3] = [CountWidth::Small, CountWidth::Medium, CountWidth::Large];

/// The bytes in each pool of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    slots: u64,
    cells: u64,
    stakes: u64,
    /// In the order of [`WIDTHS`].
    rings: [u64; WIDTHS.len()],
}

impl Footprint {
    /// How many pools a table has.
    pub const POOLS: usize = 6;

    const SLOT: Self = Self { slots: SLOT_BYTES, cells: 0, stakes: 0, rings: [0; WIDTHS.len()] };
    const COUNTER: Self = Self { cells: CELL_BYTES, ..Self::SLOT };

    const fn stakes(count: u64) -> Self {
        Self { slots: count * SLOT_BYTES, stakes: count * Stakes::RECORD_BYTES, ..Self::SLOT }
    }

    fn ring(width: CountWidth) -> Self {
        let mut footprint = Self::default();
        footprint.rings[width as usize] = width.bytes();
        footprint
    }

    /// The form in which the members of a cluster tell each other.
    #[inline]
    pub fn to_words(self) -> [u64; Self::POOLS] {
        let [small, medium, large] = self.rings;
        [self.slots, self.cells, self.stakes, small, medium, large]
    }

    /// The inverse of [`Footprint::to_words`].
    #[inline]
    pub fn from_words(words: [u64; Self::POOLS]) -> Self {
        let [slots, cells, stakes, rings @ ..] = words;
        Self { slots, cells, stakes, rings }
    }

    /// The most bytes for each key that the table counts for a limit with a quota of `units`. A
    /// counter with permits counts as two keys at least.
    pub fn key_bytes(kind: Kind, units: u64) -> u64 {
        match kind {
            Kind::Sliding => {
                SLOT_BYTES + CountWidth::holding(units.saturating_mul(DEBT_FACTOR)).bytes()
            }
            Kind::Concurrent => {
                (Self::COUNTER + Self::stakes(units.clamp(1, PERMITS_AHEAD_MAX))).total() / 2
            }
            _ => Self::COUNTER.total(),
        }
    }

    /// The bytes of all pools.
    pub fn total(self) -> u64 {
        self.to_words().into_iter().fold(0, u64::saturating_add)
    }

    /// For each pool, the larger of the two.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            slots: self.slots.max(other.slots),
            cells: self.cells.max(other.cells),
            stakes: self.stakes.max(other.stakes),
            rings: from_fn(|width| self.rings[width].max(other.rings[width])),
        }
    }
}

impl Add for Footprint {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            slots: self.slots + other.slots,
            cells: self.cells + other.cells,
            stakes: self.stakes + other.stakes,
            rings: from_fn(|width| self.rings[width] + other.rings[width]),
        }
    }
}

impl Table {
    /// The bytes that the current counters may need. This is the same on all replicas with these
    /// counters.
    pub fn needed(&self) -> Footprint {
        self.needed_now() + Footprint::stakes(self.unused_permits_ahead())
    }

    /// Like [`Table::needed`], without the permits that are charged in advance.
    pub(crate) fn needed_now(&self) -> Footprint {
        let keys = self.counts.keys();
        let stakes = self.stakes.in_use();
        let pools = self.rings.pools();
        let rings: u64 = pools.iter().map(|pool| pool.rings).sum();
        let cells = keys.saturating_sub(stakes + rings);

        Footprint {
            slots: keys * SLOT_BYTES,
            cells: cells * CELL_BYTES,
            stakes: stakes * Stakes::RECORD_BYTES,
            rings: from_fn(|width| pools[width].rings * WIDTHS[width].bytes()),
        }
    }

    /// How many permits are charged in advance and not given yet.
    fn unused_permits_ahead(&self) -> u64 {
        let heaps = self.counts.heaps.load(Ordering::Relaxed);
        (heaps * self.permits_ahead()).saturating_sub(self.stakes.in_use())
    }

    fn permits_ahead(&self) -> u64 {
        self.counts.permits_ahead.load(Ordering::Relaxed)
    }

    /// Notes that a counter has got its first permit (1), or lost its last one (-1). The loom
    /// models leave that out.
    pub(super) fn count_heaps(&self, delta: i64) {
        if !cfg!(table_model) {
            self.counts.heaps.fetch_add(delta as u64, Ordering::Relaxed);
        }
    }

    /// Notes that a limit with a quota of `units` gives a permit. See [`PERMITS_AHEAD_MAX`].
    pub(super) fn expect_permits(&self, units: u64) {
        let ahead = units.min(PERMITS_AHEAD_MAX);
        if !cfg!(table_model) && ahead > self.permits_ahead() {
            self.counts.permits_ahead.fetch_max(ahead, Ordering::Relaxed);
        }
    }

    /// The bytes that the pools have allocated, free pieces included.
    pub fn allocated(&self) -> Footprint {
        let rings = self.rings.pools().map(|pool| pool.bytes);
        let empty = self.shards.len() as u64 * FIRST_ARRAY_BYTES;
        let slots = self.shards[0].pool.bytes().saturating_sub(empty);
        Footprint { slots, cells: self.cells.bytes(), stakes: self.stakes.bytes(), rings }
    }

    /// Waits until the arrays that the table has outgrown are free. All tables share one collector,
    /// so other tests can put that off, and the pool would hold more. The caller must not be in a
    /// table.
    #[cfg(all(any(test, feature = "testing"), not(table_model)))]
    pub fn await_freed_arrays(&self) {
        use crate::sync::{SpinWait, epoch};

        // Each shard and each array has one reference to the pool.
        let guard = epoch::pin();
        let mut wait = SpinWait::new();
        let arrays = self.shards.iter().flat_map(|shard| {
            core::iter::successors(Some(shard.array(&guard)), |array| array.next(&guard))
        });
        let in_use = self.shards.len() + arrays.count();
        drop(guard);

        while alloc::sync::Arc::strong_count(&self.shards[0].pool) > in_use {
            epoch::pin().flush();
            wait.wait();
        }
    }

    /// The bytes that the pools for the before-images of snapshots have allocated.
    pub fn before_images_allocated(&self) -> u64 {
        self.snapshots.bytes()
    }

    /// The most bytes that the before-image of any current counter takes.
    pub(crate) fn before_image_bytes(&self) -> u64 {
        let widest = self.rings.pools().iter().rposition(|pool| pool.rings > 0);
        IMAGE_BYTES + widest.map_or(Stakes::RECORD_BYTES, |width| WIDTHS[width].bytes())
    }

    /// Whether memory was so short when it was last measured that each new counter needs admission.
    #[inline]
    pub fn is_tight(&self) -> bool {
        self.counts.is_tight.load(Ordering::Relaxed)
    }

    /// Sets [`Table::is_tight`]. Checks read the flag, so it is written only if it changes.
    pub(crate) fn set_tight(&self, is_tight: bool) {
        if self.is_tight() != is_tight {
            self.counts.is_tight.store(is_tight, Ordering::Relaxed);
        }
    }
}

/// What a charge adds to the table.
#[derive(Default)]
pub(crate) struct Addition {
    pub(crate) bytes: Footprint,
    pub(crate) is_new_counter: bool,
}

impl Pinned<'_> {
    /// What it takes to add `units` to the charge's counter.
    pub(crate) fn demand(&self, charge: &Charge, units: u64, now: Now) -> Addition {
        let storage = charge.quota.storage();
        if storage == CounterStorage::None || units == 0 {
            return Addition::default();
        }

        let is_new = !self.has_counter(charge);
        let deepest = charge.quota.limit().saturating_mul(DEBT_FACTOR);
        let bytes = match (storage, is_new) {
            (CounterStorage::Ring, true) => {
                Footprint::SLOT + Footprint::ring(CountWidth::holding(deepest))
            }
            (CounterStorage::Ring, false) => {
                let wider = self.wider_ring(charge, units.min(deepest), now);
                wider.map_or_else(Footprint::default, Footprint::ring)
            }
            (CounterStorage::Permits, true) => {
                let ahead = charge.quota.limit().min(PERMITS_AHEAD_MAX);
                Footprint::COUNTER + Footprint::stakes(ahead.max(self.table.permits_ahead()))
            }
            (CounterStorage::Permits, false) if self.table.unused_permits_ahead() == 0 => {
                Footprint::stakes(1)
            }
            (_, true) => Footprint::COUNTER,
            (_, false) => Footprint::default(),
        };
        Addition { bytes, is_new_counter: is_new }
    }

    /// Whether the charge's counter has fewer permits than were charged for it in advance.
    pub(crate) fn has_few_permits(&self, charge: &Charge, now: Now) -> bool {
        let used = || self.read(charge, now).ok()?.used();
        charge.quota.storage() == CounterStorage::Permits
            && used().is_some_and(|used| used < self.table.permits_ahead())
    }

    /// The width of the ring that would replace the counter's ring, if that cannot hold `units`
    /// more.
    fn wider_ring(&self, charge: &Charge, units: u64, now: Now) -> Option<CountWidth> {
        let widest = CountWidth::holding(charge.quota.limit().saturating_mul(DEBT_FACTOR));
        if widest == CountWidth::Small {
            return None;
        }
        let width = self.payload(charge.key, SlotId::of(charge))?.ring_id()?.class;
        if width >= widest {
            return None;
        }

        let used = self.read(charge, now).ok()?.used()?;
        let needed = CountWidth::holding(used.saturating_add(units));
        (needed > width).then_some(needed)
    }
}
