//! The bytes that counters take, and that a charge would add. `state::headroom` decides by them.
//!
//! A pool keeps the pieces that come back to it until it shrinks, and no other pool can use them. So
//! each pool has two figures: what its counters may need, and what it holds. Replicas count the same
//! need for the same counters. What they hold depends on their past.

use core::array::from_fn;
use core::ops::Add;

use crate::charge::Charge;
use crate::kinds::{Cell, CounterStorage};
use crate::quota::Kind;
use crate::sync::Ordering;
use crate::time::Now;

use super::before_images::IMAGE_BYTES;
use super::rings::CountWidth;
use super::shares::Shares;
use super::slot::SlotId;
use super::{Pinned, Table};

/// A slot with its part of the vacant ones, and of the second array of a shard that grows.
const SLOT_BYTES: u64 = 64;

/// What each shard of an empty table has. It counts with the program, not with the state.
const FIRST_ARRAY_BYTES: u64 = 16 << 10;

/// Every counter without a ring is charged a cell, because a narrow one may become wide at any time.
const CELL_BYTES: u64 = size_of::<Cell>() as u64;

/// A counter with permits is charged in advance for as many as the largest concurrency limit allows,
/// up to this. So the keys of a flood cannot take the permits of known customers by coming again.
const PERMITS_AHEAD_MAX: u64 = 32;

const WIDTHS: [CountWidth; 3] = [CountWidth::Small, CountWidth::Medium, CountWidth::Large];

/// Bytes in each pool of a table: slots, cells, shares of permits, and rings of each width.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint(pub [u64; 6]);

impl Footprint {
    const SLOT: Self = Self([SLOT_BYTES, 0, 0, 0, 0, 0]);
    const COUNTER: Self = Self([SLOT_BYTES, CELL_BYTES, 0, 0, 0, 0]);

    const fn shares(count: u64) -> Self {
        Self([count * SLOT_BYTES, 0, count * Shares::RECORD_BYTES, 0, 0, 0])
    }

    fn ring(width: CountWidth) -> Self {
        Self(from_fn(|pool| if pool == 3 + width as usize { width.bytes() } else { 0 }))
    }

    /// The most bytes for each key that the table counts for a limit with a quota of `units`. A counter
    /// with permits counts as two keys at least.
    pub(crate) fn key_bytes(kind: Kind, units: u64) -> u64 {
        match kind {
            Kind::Sliding => SLOT_BYTES + CountWidth::holding(units.saturating_mul(2)).bytes(),
            Kind::Concurrent => {
                (Self::COUNTER + Self::shares(units.clamp(1, PERMITS_AHEAD_MAX))).total() / 2
            }
            _ => Self::COUNTER.total(),
        }
    }

    /// The bytes of all pools.
    pub fn total(self) -> u64 {
        self.0.into_iter().fold(0, u64::saturating_add)
    }

    /// For each pool, the larger of the two.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self(from_fn(|pool| self.0[pool].max(other.0[pool])))
    }
}

impl Add for Footprint {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(from_fn(|pool| self.0[pool] + other.0[pool]))
    }
}

impl Table {
    /// What the counters may need.
    pub fn needed(&self) -> Footprint {
        self.needed_now() + Footprint::shares(self.permits_paid())
    }

    /// The same without the permits that are charged in advance.
    pub(crate) fn needed_now(&self) -> Footprint {
        let keys = self.counts.all();
        let shares = self.shares.in_use();
        let rings = self.rings.pools();
        let cells = keys.saturating_sub(shares + rings.iter().map(|(count, _)| count).sum::<u64>());
        let [small, medium, large] = from_fn(|width| rings[width].0 * WIDTHS[width].bytes());
        let shares = shares * Shares::RECORD_BYTES;
        Footprint([keys * SLOT_BYTES, cells * CELL_BYTES, shares, small, medium, large])
    }

    /// How many permits are charged in advance and not given yet.
    fn permits_paid(&self) -> u64 {
        let heaps = self.counts.heaps.load(Ordering::Relaxed);
        (heaps * self.permits_ahead()).saturating_sub(self.shares.in_use())
    }

    fn permits_ahead(&self) -> u64 {
        self.counts.permits_ahead.load(Ordering::Relaxed)
    }

    /// Notes that a counter has got its first permit, or lost its last one. The models leave that out.
    pub(super) fn count_heaps(&self, more: i64) {
        if !cfg!(table_model) {
            self.counts.heaps.fetch_add(more as u64, Ordering::Relaxed);
        }
    }

    /// Notes that a limit of so many units gives a permit.
    pub(super) fn expect_permits(&self, units: u64) {
        let ahead = units.min(PERMITS_AHEAD_MAX);
        if !cfg!(table_model) && ahead > self.permits_ahead() {
            self.counts.permits_ahead.fetch_max(ahead, Ordering::Relaxed);
        }
    }

    /// What the pools hold, free pieces included.
    pub fn held(&self) -> Footprint {
        let [small, medium, large] = self.rings.pools().map(|(_, bytes)| bytes);
        let empty = self.shards.len() as u64 * FIRST_ARRAY_BYTES;
        let slots = self.shards[0].pool.bytes().saturating_sub(empty);
        Footprint([slots, self.cells.bytes(), self.shares.bytes(), small, medium, large])
    }

    /// Waits until the arrays that the table has outgrown are free. All tables share one collector, so
    /// other tests can put that off, and the pool would hold more. The caller must not be in a table.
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

    /// What the pools for the before-images of snapshots hold.
    pub fn before_images_held(&self) -> u64 {
        self.snapshots.bytes()
    }

    /// The most that a snapshot needs to keep one of today's counters as it was.
    pub(crate) fn before_image_bytes(&self) -> u64 {
        let widest = self.rings.pools().iter().rposition(|(count, _)| *count > 0);
        IMAGE_BYTES + widest.map_or(Shares::RECORD_BYTES, |width| WIDTHS[width].bytes())
    }

    /// Whether memory was so short at the last look that each new counter must be admitted.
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

impl Pinned<'_> {
    /// What it takes to add `units` to the charge's counter, and whether that counter is new.
    pub(crate) fn demand(&self, charge: &Charge, units: u64, now: Now) -> (Footprint, bool) {
        let storage = charge.quota.storage();
        if storage == CounterStorage::None || units == 0 {
            return (Footprint::default(), false);
        }
        let is_new = !self.has_counter(charge);
        let deepest = charge.quota.limit().saturating_mul(2);
        let bytes = match (storage, is_new) {
            (CounterStorage::Ring, true) => {
                Footprint::SLOT + Footprint::ring(CountWidth::holding(deepest))
            }
            (CounterStorage::Ring, false) => self.wider_ring(charge, units.min(deepest), now),
            (CounterStorage::Permits, true) => {
                let ahead = charge.quota.limit().min(PERMITS_AHEAD_MAX);
                Footprint::COUNTER + Footprint::shares(ahead.max(self.table.permits_ahead()))
            }
            (CounterStorage::Permits, false) => {
                Footprint::shares(u64::from(self.table.permits_paid() == 0))
            }
            (_, true) => Footprint::COUNTER,
            (_, false) => Footprint::default(),
        };
        (bytes, is_new)
    }

    /// Whether the charge's counter holds fewer permits than were charged for it in advance.
    pub(crate) fn holds_few_permits(&self, charge: &Charge, now: Now) -> bool {
        let held = || self.read(charge, now).ok()?.used();
        charge.quota.storage() == CounterStorage::Permits
            && held().is_some_and(|held| held < self.table.permits_ahead())
    }

    /// The ring that would replace the counter's own, if that has no room for `units` more.
    fn wider_ring(&self, charge: &Charge, units: u64, now: Now) -> Footprint {
        let widest = CountWidth::holding(charge.quota.limit().saturating_mul(2));
        let wider = || {
            let width = self.payload(charge.key, SlotId::of(charge))?.ring_id()?.class;
            let used = (width < widest).then(|| self.read(charge, now).ok()?.used())??;
            Some(CountWidth::holding(used.saturating_add(units))).filter(|needed| *needed > width)
        };
        let wider = (widest > CountWidth::Small).then(wider).flatten();
        wider.map_or_else(Footprint::default, Footprint::ring)
    }
}
