//! The memory that each limit is sure of: enough for its reserve of counters, by their kind.
//!
//! All reserves together get at most a given number of bytes. If they need more, each gets at most
//! the same number of bytes for each of its counters. So limits with small counters may keep all
//! their reserve, and one with large counters cannot take theirs.
//!
//! For example, two limits reserve 100 counters each, of 50 and of 500 bytes, and there are 25,000
//! bytes. The first gets all its 5,000. The second gets 20,000, enough for 40 counters.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::quota::Kind;
use crate::sync::{ArcSwap, AtomicU64, Ordering};
use crate::table::{Footprint, Table};

/// Bits after the point in [`Reserves::key_bytes_max`]. A budget may have less than a byte for a
/// key.
const FRACTION_BITS: u32 = 32;

/// The counters that one limit is sure of, however many the other limits take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reserve {
    limit: LimitId,
    keys: u64,
    key_bytes: u64,
}

impl Reserve {
    /// A reserve of `keys` counters for a limit of this kind, whose largest quota has `units`.
    pub fn new(limit: LimitId, keys: u64, kind: Kind, units: u64) -> Self {
        Self { limit, keys, key_bytes: Footprint::key_bytes(kind, units) }
    }

    fn bytes(&self, key_bytes_max: u64) -> u64 {
        let per_key = (self.key_bytes << FRACTION_BITS).min(key_bytes_max);
        let bytes = (u128::from(self.keys) * u128::from(per_key)) >> FRACTION_BITS;
        bytes.try_into().unwrap_or(u64::MAX)
    }
}

/// The reserves of all limits. Bytes are those of one table. All operations are relaxed: each
/// number is read by itself, and is soon computed again.
#[derive(Default)]
pub struct Reserves {
    /// The reserves with the smallest counters come first.
    by_size: ArcSwap<Vec<Reserve>>,
    /// The most bytes that a reserve gets for each of its counters, with [`FRACTION_BITS`].
    key_bytes_max: AtomicU64,
    unused: AtomicU64,
}

impl Reserves {
    /// How many counters of its reserve a limit has memory for, and how many the reserve has.
    pub fn keys_of(&self, limit: LimitId) -> [u64; 2] {
        let Some(reserve) = self.find(limit) else { return [0; 2] };
        [self.bytes_of(limit) / reserve.key_bytes, reserve.keys]
    }

    pub(super) fn replace(&self, mut reserves: Vec<Reserve>) {
        reserves.sort_by_key(|reserve| reserve.key_bytes);
        self.by_size.store(Arc::new(reserves));
    }

    /// Divides `bytes` among the reserves. Those with small counters get all that they need, and
    /// the others share the rest equally for each counter.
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

    /// The memory of a limit's reserve.
    pub(super) fn bytes_of(&self, limit: LimitId) -> u64 {
        let key_bytes_max = self.key_bytes_max.load(Ordering::Relaxed);
        self.find(limit).map_or(0, |reserve| reserve.bytes(key_bytes_max))
    }

    /// What the limits have not taken of their reserves, as of the last [`Reserves::update_unused`].
    pub(super) fn unused(&self) -> u64 {
        self.unused.load(Ordering::Relaxed)
    }

    /// Brings [`Reserves::unused`] up to date. This reads the count of every limit.
    pub(super) fn update_unused(&self, table: &Table) {
        let key_bytes_max = self.key_bytes_max.load(Ordering::Relaxed);
        let mut unused: u64 = 0;
        for reserve in self.by_size.load().iter() {
            let used_bytes = table.keys_of(reserve.limit) * reserve.key_bytes;
            unused = unused.saturating_add(reserve.bytes(key_bytes_max).saturating_sub(used_bytes));
        }

        // Other threads read this cache line for each check while memory is tight.
        if unused != self.unused() {
            self.unused.store(unused, Ordering::Relaxed);
        }
    }

    fn find(&self, limit: LimitId) -> Option<Reserve> {
        self.by_size.load().iter().find(|reserve| reserve.limit == limit).copied()
    }
}
