//! The table of counters: every counter of an instance, in memory, shared by all threads.
//!
//! A key's hash picks a shard, and in the shard a slot of 32 bytes. The slot's *state word* holds
//! the counter. A check of one counter is one compare-and-swap on this word; inserts, growth and
//! sweeping by other threads do not make it wait. A check of several counters locks their words,
//! decides, and writes them back. A thread that meets a locked word waits for it. The table at the
//! top of `check.rs` says which way is taken when.
//!
//! A [narrow] counter fits that word. For a wide one, the word refers to memory beside the slots.
//! Only the thread that has locked the slot touches that memory. A [fresh] counter needs no slot.
//!
//! No charge is made before the check is decided, so none is ever undone. To subtract a charge from
//! a word that other threads have advanced since would admit too much.
//!
//! **Who waits for whom.**
//!
//! - *One narrow counter*, the common check, waits for nobody. If its swap fails, another thread
//!   has charged the counter. A thread that stops in the middle of an insert or a move stops no
//!   other: the next one finishes the work or does it elsewhere.
//! - *Several counters, and wide ones,* wait for nobody either, unless another thread changes one
//!   of them meanwhile.
//! - *Everything else* locks its words in the order of their keys, so two checks never wait for
//!   each other in a circle. A thread that meets a locked word spins briefly and then yields. If
//!   the owner of a lock loses its processor, the others wait until it runs again.
//!
//! Waits are rare. A check of several narrow counters first reads them, and is denied without a
//! lock if a limit has too few units left. A thread could also finish the check of a lock's owner
//! instead of waiting. That is not built: each word would need a reference that must be reclaimed,
//! and no measurement shows that locks matter.
//!
//! | to read, in order | what it owns |
//! | --- | --- |
//! | `slot` | one slot: its words, and each state that it can be in |
//! | `array`, `probe`, `segment` | an array of slots, and how a key is found in it |
//! | `shard`, `grow` | a shard's arrays, and how counters move to a larger one during checks |
//! | `check` | the choice of a way to decide a check, and the ways that wait for no lock |
//! | `all_locked` | the way that waits for locks; refunds and overruns of reservations |
//! | `locked` | one locked counter, and buckets whose quota has changed |
//! | `charges` | what those ways have in common |
//! | `read`, `prefetch` | reading without a charge, and prefetching counters before their checks |
//! | `pool`, `cells`, `rings`, `stakes`, `heap` | the memory of wide counters |
//! | `permits` | permits: give, release, renew, let expire |
//! | `count` | caps on the number of counters |
//! | `maintenance` | sweeping, shrinking, the horizon of narrow buckets, and memory accounting |
//! | `snapshot`, `before_images`, `load` | snapshots while checks go on, and loading them |
//! | `disown` | how counters give up the number of a removed limit |
//! | `set_clock` | a copy of the table for another wall time |
//!
//! [narrow]: crate::kinds#narrow-and-wide
//! [fresh]: crate::kinds#fresh-counters

// The only unsafe code of the engine is in this folder: arrays that are freed while other threads
// may read them, memory from pools, uninitialized memory, and prefetch.
#![allow(unsafe_code)]
// The models build the engine without the code that writes and loads snapshots.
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

/// The most shards of a table. A power of two.
const SHARDS_MAX: usize = 256;

/// How many counters a shard should have. The number of shards follows from it.
const KEYS_PER_SHARD: u64 = 65_536;

/// The most limits whose counters are counted and capped separately. All
/// [inline limits](crate::charge::LimitId::INLINE) count as one.
pub const LIMITS_MAX: usize = 4096;

/// All counters of an instance.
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
    /// The number of the next permit.
    next_permit: AtomicU64,
    horizon: Horizon,
    /// See [`Table::set_keeps_units`].
    keeps_units: AtomicBool,
    /// See [`Table::set_hashes_limits`].
    hashes_limits: AtomicBool,
    /// See [`Table::has_loaded_rates`].
    has_loaded_rates: AtomicBool,
    /// While `shrink` has closed blocks: a flag that tells whether all threads have left the table
    /// since. No check takes this lock.
    closing: Mutex<Option<Arc<AtomicU64>>>,
}

/// How keys are spread over shards.
#[derive(Clone, Copy, Debug)]
struct ShardLayout {
    /// There are `1 << shard_bits` shards.
    shard_bits: u32,
}

/// How much the table holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableUsage {
    /// Counters that are not fresh, and [stakes](crate::permit::Permit) of permits, as of the last
    /// sweep.
    pub keys: u64,
    /// The most of them that the table takes.
    pub keys_max: u64,
    /// Slots in all arrays, vacant ones included.
    pub slots: u64,
    /// Bytes of these slots and of the memory beside them.
    pub bytes: u64,
}

/// The time of a decision, and a function that reads the clock again. A check that had to wait for
/// another thread is decided at the time after the wait.
pub struct DecisionClock<F> {
    now: Now,
    read: F,
}

impl DecisionClock<()> {
    /// A stamp whose clock stands still. All of them have one type, so that the functions of the
    /// table are compiled once for them, and not for each caller.
    pub fn at(now: Now) -> DecisionClock<impl FnMut() -> Now> {
        DecisionClock::new(move || now)
    }
}

impl<F: FnMut() -> Now> DecisionClock<F> {
    /// Reads the clock once.
    pub fn new(mut read: F) -> Self {
        Self { now: read(), read }
    }

    /// The time that was read last.
    #[inline]
    pub fn now(&self) -> Now {
        self.now
    }

    /// Reads the clock again. Neither of the two times goes back.
    pub fn refresh(&mut self) -> Now {
        let read = (self.read)();
        self.now = self.now.advanced_to(read);
        self.now
    }
}

/// A table in use by one thread. Memory that other threads free meanwhile is kept until this is
/// dropped, so keep it for one batch of checks, not longer.
///
/// A thread is *in the table* while it has an epoch guard, as this does.
pub struct Pinned<'t> {
    table: &'t Table,
    guard: Guard,
}

impl Table {
    /// An empty table that takes at most `keys_max` counters and stakes of permits. The ids of
    /// permits derive from `seed`.
    pub fn new(keys_max: u64, seed: &Seed) -> Self {
        let shards = keys_max.div_ceil(KEYS_PER_SHARD).clamp(1, SHARDS_MAX as u64) as usize;
        Self::with_shape(keys_max, seed, shards.next_power_of_two(), probe::SLOTS_MIN)
    }

    /// A table of `shards` shards, a power of two, whose arrays have at least `slots_min` slots.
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
            hashes_limits: AtomicBool::new(false),
            has_loaded_rates: AtomicBool::new(false),
            closing: Mutex::new(None),
        }
    }

    /// Numbers the next permit `number`, and later ones from there on. Numbers never go back, so no
    /// id is given twice. Replicas that number permits alike give the same ids.
    pub fn set_next_permit(&self, number: u64) {
        self.next_permit.fetch_max(number, Ordering::Relaxed);
    }

    /// Leaves out the next `count` numbers of permits.
    pub fn skip_permits(&self, count: u64) {
        self.set_next_permit(self.next_permit.load(Ordering::Relaxed).saturating_add(count));
    }

    /// Allows at most `keys_max` counters of `limit`. Without this only the table's own cap
    /// applies.
    pub fn set_limit_cap(&self, limit: LimitId, keys_max: u64) {
        self.counts.set_limit_cap(limit, keys_max);
    }

    /// Reserves capacity for the given number of counters of each limit. No other limit can take
    /// it. Limits that are not listed have no reserve. Together the reserves may be a fifth of the
    /// table.
    pub fn set_reserves(&self, reserves: &BTreeMap<LimitId, u64>) {
        self.counts.set_reserves(reserves);
    }

    /// Stops refusing new counters. The caller must respect the caps instead, by
    /// [`Table::check_capacity`]. Replicas need this: their counts differ, and their decisions must
    /// not.
    pub fn disable_cap_enforcement(&self) {
        self.counts.disable_cap_enforcement();
    }

    /// Copies the settings of another table: the caps and reserves of the limits, whether the
    /// caller enforces the caps, and whether buckets keep units.
    pub(super) fn copy_settings(&self, other: &Self) {
        self.set_keeps_units(other.keeps_units());
        self.set_hashes_limits(other.hashes_limits());
        self.counts.copy_caps(&other.counts);
    }

    /// Whether `more` new counters of `limit` fit.
    ///
    /// # Errors
    /// The cap that they would exceed.
    pub fn check_capacity(&self, limit: LimitId, more: u64) -> Result<(), Refusal> {
        self.counts.check_capacity(limit, more)
    }

    /// Whether `more` new counters fit for certain, on any limits. This only reads two numbers. If
    /// it says `false`, ask [`Table::check_capacity`].
    pub fn has_ample_capacity(&self, more: u64) -> bool {
        self.counts.has_ample_capacity(more)
    }

    /// Enters the table for a batch of checks.
    #[inline]
    pub fn pin(&self) -> Pinned<'_> {
        Pinned { table: self, guard: epoch::pin() }
    }

    /// The number of counters of `limit` that are not fresh, as of the last sweep.
    pub fn keys_of(&self, limit: LimitId) -> u64 {
        self.counts.keys_of(limit)
    }

    /// The most counters that `limit` may have.
    pub fn keys_max(&self, limit: LimitId) -> u64 {
        self.counts.keys_max_of(limit)
    }

    /// The number of all counters. Unlike [`Table::usage`], this visits no shard.
    pub fn keys(&self) -> u64 {
        self.counts.keys()
    }

    /// How much the table holds.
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
    /// The table that this thread has entered.
    #[inline]
    pub fn table(&self) -> &Table {
        self.table
    }
}
