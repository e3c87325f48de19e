//! The counter table: a sharded, in-memory hash table of all counters, shared by all threads.
//!
//! Many threads check counters at once, while the table grows, is swept and is snapshotted. A
//! request with several limits must be charged on all of them or on none. A lock per shard would
//! put every check behind that background work. Charging counters one by one and rolling back on a
//! denial does not work either: subtracting a charge from a counter that other threads have since
//! advanced over-admits. The table therefore synchronizes per counter, and never charges before the
//! whole check is decided.
//!
//! # Design
//!
//! A key's hash selects a shard, and a 32-byte slot within the shard. The slot's *state word* holds
//! the counter. A check of one counter is a single compare-and-swap (CAS) on that word, and does
//! not wait for inserts, resizing or sweeping. A check of several counters sets a lock bit in each
//! word, decides, and writes the words back. `check.rs` lists all the paths.
//!
//! A *narrow* counter fits in the state word. The word of a *wide* counter refers to pooled memory,
//! which only the holder of the slot's lock may access. A *fresh* counter equals one that was never
//! used, and needs no slot. See [`crate::kinds`] for these representations.
//!
//! # Progress guarantees
//!
//! - A check of one narrow counter, the common case, is lock-free unless another operation has
//!   locked that counter, or a slot that the check helps to move during a resize. A failed CAS
//!   means that another thread made progress. A thread that stalls during an insert or a move
//!   blocks no other thread, because the next one finishes the work or uses another slot.
//! - A check of several counters, or of a wide one, does not wait either, unless another thread
//!   changes one of the counters at the same time.
//! - All other operations lock their words in key order, which prevents deadlock. A thread that
//!   finds a locked word spins briefly and then yields. If the lock holder is descheduled, the
//!   waiters are blocked until it runs again.
//!
//! Waits are rare, because a check of several narrow counters reads them first, and is denied
//! without locking if any limit is exhausted. Waiters could instead help to finish the lock
//! holder's check. That would need a descriptor per word, with its own memory reclamation, and no
//! measurement shows that the locks matter.
//!
//! # Modules, in reading order
//!
//! | module | contents |
//! | --- | --- |
//! | `slot` | the layout and states of one slot |
//! | `array`, `probe`, `segment` | an array of slots, and key lookup in it |
//! | `shard`, `grow` | a shard's chain of arrays, and concurrent resizing |
//! | `check` | the choice of a check path, and the non-blocking paths |
//! | `all_locked` | the blocking path; refunds and overruns of reservations |
//! | `locked` | one locked counter; conversion of buckets after a quota change |
//! | `charges` | helpers that all paths share |
//! | `read`, `prefetch` | reading without charging, and prefetching before checks |
//! | `pool`, `cells`, `rings`, `permit_entries`, `heap` | storage for wide counters |
//! | `permits` | acquiring, releasing, renewing and expiring permits |
//! | `count` | caps on the number of counters |
//! | `maintenance` | sweeping, shrinking, the horizon, and memory accounting |
//! | `snapshot`, `before_images`, `load` | taking snapshots while serving, and loading them |
//! | `hash` | the checksum that replicas compare |
//! | `detach` | detaching counters from the id of a removed limit |
//! | `set_clock` | copying the table to another wall time |

// All of the engine's unsafe code is in this directory: epoch-based reclamation of arrays, pooled
// memory, uninitialized memory and prefetching.
#![allow(unsafe_code)]
// The loom models build the engine without the code that writes and loads snapshots.
#![cfg_attr(table_model, allow(dead_code, unused_imports))]

mod all_locked;
mod array;
mod before_images;
mod cells;
mod charges;
mod check;
mod count;
mod detach;
mod grow;
mod hash;
mod heap;
mod load;
mod locked;
mod maintenance;
mod permit_entries;
mod permits;
mod pool;
mod prefetch;
mod probe;
mod read;
mod rings;
mod segment;
mod set_clock;
mod shard;
mod slot;
mod snapshot;
mod stack_vec;

#[cfg(all(test, table_model))]
mod loom;
#[cfg(all(any(test, fuzzing), not(table_model)))]
pub mod tests;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use super::charge::LimitId;
use super::decision::Refusal;
use super::key::{Key, Seed};
use super::permit::PermitSpaces;
use super::sync::epoch::{self, Guard};
use super::sync::{AtomicBool, AtomicU64, Mutex, Ordering};
use super::time::Now;

use before_images::SnapshotState;
use cells::CellPool;
use count::{KeyCounts, WindowLengths};
use maintenance::Horizon;
use permit_entries::PermitEntries;
use rings::Rings;
use segment::Segments;
use shard::Shard;

pub use load::InvalidCounter;
pub use load::Loader;
pub use maintenance::{Footprint, SweepCursor};
pub(crate) use prefetch::prefetch;
pub use read::Lookahead;
pub use snapshot::{
    Counter, CounterState, FoundIn, PreparedSnapshot, SavedPermitEntry, Snapshot, TooManyChanges,
    WalkProgress,
};

/// Must be a power of two.
const SHARDS_MAX: usize = 256;

/// The target size of a shard, from which the number of shards is derived.
const KEYS_PER_SHARD: u64 = 65_536;

/// The maximum number of limits whose counters are counted and capped separately. All [inline
/// limits](crate::charge::LimitId::INLINE) count as one.
pub const LIMITS_MAX: usize = 4096;

/// A concurrent table of all of an instance's counters. Call [`Table::pin`] to run checks on it.
pub struct Table {
    shards: Box<[Shard]>,
    cells: CellPool,
    rings: Rings,
    permit_entries: PermitEntries,
    layout: ShardLayout,
    counts: KeyCounts,
    window_lengths: WindowLengths,
    permits: PermitSpaces,
    snapshots: SnapshotState,
    /// The next serial number for a permit or reservation.
    next_permit: AtomicU64,
    horizon: Horizon,
    keeps_units: AtomicBool,
    has_loaded_rates: AtomicBool,
    /// `Some` while `shrink` has closed pool blocks that are still mapped. The flag is raised once
    /// every thread that was pinned at the time has unpinned. Checks never take this lock.
    pending_unmap: Mutex<Option<Arc<AtomicU64>>>,
}

#[derive(Clone, Copy, Debug)]
struct ShardLayout {
    /// How many top bits of a key select the shard.
    shard_bits: u32,
}

/// The size of a table, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableUsage {
    /// Counters that were not fresh at the last sweep, plus permit entries.
    pub keys: u64,
    pub keys_max: u64,
    /// Slots in all arrays, including vacant ones.
    pub slots: u64,
    /// Memory used by slots, pools and before-images.
    pub bytes: u64,
}

/// The time source for a decision. It caches its last reading.
///
/// A check that had to wait for another thread refreshes the clock, and is decided at the time
/// after the wait.
pub struct DecisionClock<F> {
    now: Now,
    read: F,
}

impl DecisionClock<()> {
    /// Returns a clock that always reads `now`.
    ///
    /// All such clocks have the same type, so the table's functions are instantiated only once for
    /// them.
    pub fn at(now: Now) -> DecisionClock<impl FnMut() -> Now> {
        DecisionClock::new(move || now)
    }
}

impl<F: FnMut() -> Now> DecisionClock<F> {
    /// Creates a clock and takes its first reading.
    pub fn new(mut read: F) -> Self {
        Self { now: read(), read }
    }

    #[inline]
    pub fn now(&self) -> Now {
        self.now
    }

    #[inline]
    pub fn as_now(&self) -> &Now {
        &self.now
    }

    /// Reads the clock again. Neither cluster time nor wall time moves backwards.
    pub fn refresh(&mut self) -> Now {
        let read = (self.read)();
        self.now = self.now.advanced_to(read);
        self.now
    }
}

/// One thread's access to a table, protected by an epoch guard.
///
/// Memory that other threads retire cannot be freed while a thread is *pinned*, so hold this for
/// one batch of checks and no longer.
pub struct Pinned<'t> {
    table: &'t Table,
    guard: Guard,
}

impl Table {
    /// Creates an empty table for at most `keys_max` counters and permit entries. Permit ids are
    /// derived from `seed`.
    pub fn new(keys_max: u64, seed: &Seed) -> Self {
        let shards = keys_max.div_ceil(KEYS_PER_SHARD).clamp(1, SHARDS_MAX as u64) as usize;
        Self::with_shape(keys_max, seed, shards.next_power_of_two(), probe::SLOTS_MIN)
    }

    /// Creates a table with `shards` shards (a power of two) of at least `slots_min` slots each.
    fn with_shape(keys_max: u64, seed: &Seed, shards: usize, slots_min: u32) -> Self {
        debug_assert!(shards.is_power_of_two());
        let pool = Arc::new(Segments::new());
        let new_shard = |index| Shard::new(probe::initial_slots(index, shards, slots_min), &pool);

        Self {
            shards: (0..shards).map(new_shard).collect(),

            cells: CellPool::new(),
            rings: Rings::new(),
            permit_entries: PermitEntries::new(),
            layout: ShardLayout { shard_bits: shards.ilog2() },
            counts: KeyCounts::new(keys_max),
            window_lengths: WindowLengths::new(),
            permits: PermitSpaces::derive(seed),
            snapshots: SnapshotState::new(),
            next_permit: AtomicU64::new(1),
            horizon: Horizon::new(),
            keeps_units: AtomicBool::new(true),
            has_loaded_rates: AtomicBool::new(false),
            pending_unmap: Mutex::new(None),
        }
    }

    /// Raises the next permit number to at least `number`.
    ///
    /// Numbers never decrease, so no id is issued twice. Replicas that use the same numbers issue
    /// the same ids.
    pub fn set_next_permit(&self, number: u64) {
        self.next_permit.fetch_max(number, Ordering::Relaxed);
    }

    pub fn skip_permits(&self, count: u64) {
        self.set_next_permit(self.next_permit.load(Ordering::Relaxed).saturating_add(count));
    }

    /// Caps the number of counters of `limit`. By default only the table's cap applies.
    pub fn set_limit_cap(&self, limit: LimitId, keys_max: u64) {
        self.counts.set_limit_cap(limit, keys_max);
    }

    /// Reserves capacity for a number of counters per limit, which other limits cannot use.
    ///
    /// Limits that are not listed have no reserve. The reserves must not add up to more than a
    /// fifth of the table's cap.
    pub fn set_reserves(&self, reserves: &BTreeMap<LimitId, u64>) {
        self.counts.set_reserves(reserves);
    }

    /// Stops refusing new counters. The caller must enforce the caps instead, with
    /// [`Table::check_capacity`].
    ///
    /// Replicas need this, because their key counts may differ but their decisions must not.
    pub fn disable_cap_enforcement(&self) {
        self.counts.disable_cap_enforcement();
    }

    /// Copies the per-limit caps and reserves, and the rule for buckets, from `other`.
    pub(super) fn copy_settings(&self, other: &Self) {
        self.set_keeps_units(other.keeps_units());
        self.counts.copy_caps(&other.counts);
    }

    /// Checks whether `limit` has capacity for `more` new counters.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::TableFull`] with the cap that would be exceeded.
    pub fn check_capacity(&self, limit: LimitId, more: u64) -> Result<(), Refusal> {
        self.counts.check_capacity(limit, more)
    }

    /// Returns `true` if `more` new counters certainly fit, whichever limits they belong to.
    ///
    /// This is a cheap, conservative test. If it returns `false`, call [`Table::check_capacity`].
    pub fn has_ample_capacity(&self, more: u64) -> bool {
        self.counts.has_ample_capacity(more)
    }

    /// Returns `true` if the table has ample capacity for `more` new counters, and
    /// [`Table::check_capacity`] would accept one more in each of `limits`. Unlike in
    /// [`Table::has_ample_capacity`], a low cap does not matter until it is reached.
    pub fn has_ample_capacity_in(&self, limits: impl Iterator<Item = LimitId>, more: u64) -> bool {
        self.counts.has_ample_capacity_in(limits, more)
    }

    /// Returns the number of counters up to which no limit's reserve restricts the other limits.
    pub fn ample_keys_max(&self) -> u64 {
        self.counts.ample_cap()
    }

    /// Pins the current thread for a batch of checks.
    #[inline]
    pub fn pin(&self) -> Pinned<'_> {
        Pinned { table: self, guard: epoch::pin() }
    }

    /// Returns the number of counters of `limit`, including fresh ones that have not been swept
    /// yet.
    pub fn keys_of(&self, limit: LimitId) -> u64 {
        self.counts.keys_of(limit)
    }

    /// Returns the lower of the limit's cap and the table's cap.
    pub fn keys_max(&self, limit: LimitId) -> u64 {
        self.counts.keys_max_of(limit)
    }

    /// Returns the total number of keys. Unlike [`Table::usage`], this does not visit the shards.
    pub fn keys(&self) -> u64 {
        self.counts.keys()
    }

    pub fn usage(&self) -> TableUsage {
        let guard = epoch::pin();
        let slots = self.shards.iter().map(|shard| shard.slots(&guard)).sum();
        let pool_bytes = self.cells.bytes()
            + self.rings.bytes()
            + self.permit_entries.bytes()
            + self.snapshots.bytes();
        let bytes = slots * size_of::<slot::Slot>() as u64 + pool_bytes;

        TableUsage { keys: self.counts.keys(), keys_max: self.counts.keys_max(), slots, bytes }
    }

    #[inline]
    fn shard(&self, key: Key) -> &Shard {
        &self.shards[probe::shard(key.high, self.layout.shard_bits)]
    }
}

impl Pinned<'_> {
    #[inline]
    pub fn table(&self) -> &Table {
        self.table
    }
}
