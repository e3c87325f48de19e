//! Per-limit memory reserves, so that a flood of keys on one limit cannot lock out the others.
//!
//! Each limit reserves a number of counters, whose size depends on its kind. If the reserves
//! together exceed their part of the budget, the bytes per counter are capped equally for all
//! limits. A limit with large counters therefore cannot take memory from limits with small ones.
//!
//! For example, two limits reserve 100 counters each, of 50 and 500 bytes, and 25,000 bytes are
//! available. The first limit gets all its 5,000 bytes. The second gets 20,000, enough for 40
//! counters.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::quota::Kind;
use crate::sync::{ArcSwap, AtomicU64, Ordering};
use crate::table::{Footprint, Table};

/// The fractional bits of `Reserves::key_bytes_max`. A budget may allow less than one byte per key.
const FRACTION_BITS: u32 = 32;

/// The counters that one limit is guaranteed, however many the other limits use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reserve {
    limit: LimitId,
    keys: u64,
    key_bytes: u64,
}

impl Reserve {
    /// Creates a reserve of `keys` counters for a limit whose largest quota is `units`.
    pub fn new(limit: LimitId, keys: u64, kind: Kind, units: u64) -> Self {
        Self { limit, keys, key_bytes: Footprint::key_bytes(kind, units) }
    }

    fn bytes(&self, key_bytes_max: u64) -> u64 {
        let per_key = (self.key_bytes << FRACTION_BITS).min(key_bytes_max);
        let bytes = (u128::from(self.keys) * u128::from(per_key)) >> FRACTION_BITS;
        bytes.try_into().unwrap_or(u64::MAX)
    }
}

/// The reserves of all limits. Sizes refer to one copy of the table.
///
/// Relaxed ordering is enough, because each value is read independently and recomputed often.
#[derive(Default)]
pub struct Reserves {
    /// Sorted by counter size, smallest first.
    by_size: ArcSwap<Vec<Reserve>>,
    /// The cap on reserved bytes per counter, in fixed point with `FRACTION_BITS`.
    key_bytes_max: AtomicU64,
    unused: AtomicU64,
}

impl Reserves {
    /// Returns how many reserved counters the limit has memory for, and how many it requested.
    pub fn keys_of(&self, limit: LimitId) -> [u64; 2] {
        let Some(reserve) = self.find(limit) else { return [0; 2] };
        [self.bytes_of(limit) / reserve.key_bytes, reserve.keys]
    }

    pub(super) fn replace(&self, mut reserves: Vec<Reserve>) {
        reserves.sort_by_key(|reserve| reserve.key_bytes);
        self.by_size.store(Arc::new(reserves));
    }

    /// Divides `bytes` among the reserves. Reserves with small counters are met in full, and the
    /// others split the rest equally per counter.
    pub(super) fn allocate(&self, mut bytes: u64) {
        let reserves = self.by_size.load();
        let mut keys: u128 = reserves.iter().map(|reserve| u128::from(reserve.keys)).sum();

        let mut key_bytes_max = u64::MAX;
        for reserve in reserves.iter() {
            if keys * u128::from(reserve.key_bytes) > u128::from(bytes) {
                key_bytes_max = ((u128::from(bytes) << FRACTION_BITS) / keys) as u64;
                break;
            }
            bytes -= reserve.keys * reserve.key_bytes;
            keys -= u128::from(reserve.keys);
        }
        self.key_bytes_max.store(key_bytes_max, Ordering::Relaxed);
    }

    pub(super) fn bytes_of(&self, limit: LimitId) -> u64 {
        let key_bytes_max = self.key_bytes_max.load(Ordering::Relaxed);
        self.find(limit).map_or(0, |reserve| reserve.bytes(key_bytes_max))
    }

    /// Returns the unused bytes of all reserves, as of the last [`Reserves::update_unused`].
    pub(super) fn unused(&self) -> u64 {
        self.unused.load(Ordering::Relaxed)
    }

    /// Recomputes [`Reserves::unused`], which reads the key count of every limit.
    pub(super) fn update_unused(&self, table: &Table) {
        let key_bytes_max = self.key_bytes_max.load(Ordering::Relaxed);
        let mut unused: u64 = 0;
        for reserve in self.by_size.load().iter() {
            let used_bytes = table.keys_of(reserve.limit) * reserve.key_bytes;
            unused = unused.saturating_add(reserve.bytes(key_bytes_max).saturating_sub(used_bytes));
        }

        // Avoid a needless write: while memory is tight, other threads read this cache line on
        // every check.
        if unused != self.unused() {
            self.unused.store(unused, Ordering::Relaxed);
        }
    }

    fn find(&self, limit: LimitId) -> Option<Reserve> {
        self.by_size.load().iter().find(|reserve| reserve.limit == limit).copied()
    }
}
