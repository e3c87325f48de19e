//! Memory management of the table: sweeping, shrinking, the horizon, and accounting.
//!
//! # Sweeping
//!
//! The *sweep* removes counters that have become fresh again, which frees capacity for new keys.
//! For example, a key that uses one unit of 60 per minute is refilled a second later, and the next
//! sweep of its slot removes it. A fresh counter is equivalent to a missing one, so sweeping never
//! changes a decision.
//!
//! A narrow counter is removed with one CAS. A wide counter is locked first, and its ring or cell
//! is returned to the pool.
//!
//! # Shrinking
//!
//! *Shrinking* returns the memory of removed counters to the operating system while checks
//! continue. A pool can only release whole blocks, and the counters that outlive a flood of keys
//! are scattered over all blocks. A pool with many free pieces therefore compacts itself:
//!
//! 1. [`Table::shrink`] selects the pool's last blocks, and returns free pieces to their blocks.
//!    New counters are then allocated from the first blocks.
//! 2. The sweep relocates whatever remains in the selected blocks. A ring, cell or permit entry is
//!    moved under its counter's lock. Slots are moved with their whole array (see `grow`).
//! 3. A block with no allocated pieces is *closed*, so that nothing can be allocated from it.
//! 4. A thread may still read a piece whose number it loaded earlier, so the block is unmapped only
//!    after all threads that were pinned have unpinned.
//!
//! Neither decisions nor hashes depend on where a counter is stored, so replicas shrink
//! independently.
//!
//! # The horizon
//!
//! A narrow bucket stores only the low bits of its refill time. That is unambiguous as long as no
//! bucket in the table has been refilled for longer than `NARROW_PAST`, seven years. The *horizon*
//! is the time until which this is guaranteed.
//!
//! The sweep normally removes refilled buckets much sooner, but it skips busy slots, and time can
//! jump, for example after years of downtime. The horizon therefore advances only after a full walk
//! that waits for busy slots, and so misses no refilled bucket. The sweep does this walk every four
//! years, while checks continue. Only after a jump does a check have to do the walk, or wait for
//! it. The walk changes no decision, so replicas advance their horizons independently.
//!
//! For example, a new table's horizon is year 7 of cluster time. In year 4 the horizon is within
//! `ADVANCE_THRESHOLD`. The walk removes the buckets that were already refilled a day earlier
//! (`LAG`), and sets the horizon to year 11 minus that day.
//!
//! # Memory accounting
//!
//! `state::headroom` admits new counters based on the bytes that counters use, and the bytes that a
//! charge would add. A pool keeps its freed pieces until it shrinks, and other pools cannot use
//! them. Each pool therefore has two sizes: what its counters may *need*, and what it has
//! *allocated*. The first is the same on all replicas with the same counters. The second depends on
//! each replica's history.
//!
//! Memory for permits is *precharged*, which affects bytes only and not quota units. If the largest
//! concurrency limit that has issued a permit allows 10, a counter with one permit counts as
//! needing memory for 10.

use core::array::from_fn;
use core::ops::Add;

use crate::charge::{Charge, LimitId};
use crate::decision::Refusal;
use crate::kinds::{Bucket, Calendar, Cell, CounterStorage, DEBT_FACTOR, Fixed, NARROW_PAST};
use crate::quota::Kind;
use crate::sync::{AtomicBool, AtomicU64, Ordering, PoisonError, SpinWait, epoch};
use crate::time::{Nanos, Now, Timestamp};

use super::array::Array;
use super::before_images::IMAGE_BYTES;
use super::locked::LockedCounter;
use super::permit_entries::{PermitEntries, RecordId};
use super::pool::Shrinkable;
use super::prefetch::prefetch;
use super::rings::CountWidth;
use super::segment::{SEGMENT_SLOTS, SlotSegment};
use super::shard::Shard;
use super::slot::{Meta, Payload, Slot, SlotId, SlotKind, Word, WordState};
use super::snapshot::{has_quiesced, quiescence_flag};
use super::{Pinned, Table, probe};

/// The number of slots whose rings are prefetched together.
const STEP_SLOTS: usize = 64;

/// The sweep advances the horizon once it is closer than this.
const ADVANCE_THRESHOLD: Nanos = Nanos::from_secs(3 * 365 * 86_400);

/// The horizon walk keeps buckets that were still in use this long ago. No other thread's time lags
/// by that much.
const LAG: Nanos = Nanos::from_secs(86_400);

/// The size of a slot, plus its share of the vacant slots and of a growing shard's second array.
const SLOT_BYTES: u64 = 64;

/// The size of each shard of an empty table. This counts as fixed process overhead, not as state.
const FIRST_ARRAY_BYTES: u64 = 16 << 10;

/// Every counter without a ring is accounted a cell, because a narrow counter may become wide at
/// any time.
const CELL_BYTES: u64 = size_of::<Cell>() as u64;

/// The maximum number of permits precharged per counter.
///
/// Precharging keeps the keys of a flood from returning for more permits and using up the memory
/// that existing customers need for theirs.
const PRECHARGED_PERMITS_MAX: u64 = 32;

const WIDTHS: [CountWidth; 3] = [CountWidth::Small, CountWidth::Medium, CountWidth::Large];

/// The position of an incremental sweep.
#[derive(Clone, Copy, Debug, Default)]
pub struct SweepCursor {
    shard: usize,
    slot: usize,
    /// Whether the shard is being swept a second time, to move its counters to a new array.
    is_moving: bool,
}

impl Table {
    /// Visits the next `slots_max` slots of one shard, or fewer at its end, and removes the
    /// counters that are fresh at `now`. Returns the number of slots visited.
    ///
    /// `now` must not be later than the time of any check that is still being decided. It must
    /// therefore lag the clock by more than a batch of checks can take.
    pub fn sweep(&self, cursor: &mut SweepCursor, now: Now, slots_max: usize) -> usize {
        self.sweep_with(cursor, now, slots_max, &mut |_, _| {})
    }

    /// Like [`Table::sweep`], and calls `on_visit` with the limit of each counter and whether the
    /// counter was removed.
    pub fn sweep_with(
        &self,
        cursor: &mut SweepCursor,
        now: Now,
        slots_max: usize,
        on_visit: &mut dyn FnMut(LimitId, bool),
    ) -> usize {
        self.extend_horizon_if_near(now);
        let pinned = self.pin();
        let guard = &pinned.guard;
        let shard = &self.shards[cursor.shard % self.shards.len()];
        shard.help_move(self.layout, guard);

        let array = shard.array(guard);
        let len = array.slots().len();
        let end = cursor.slot.saturating_add(slots_max).min(len);
        let slots = cursor.slot.min(end)..end;
        let swept = slots.len();
        let has_rings = self.rings.bytes() > 0;

        for from in slots.step_by(STEP_SLOTS) {
            let step = || array.slots().range(from..end.min(from + STEP_SLOTS));
            if has_rings {
                for slot in step() {
                    self.prefetch_ring(slot);
                }
            }
            for slot in step() {
                if let Some((limit, is_removed)) = self.sweep_slot(&pinned, shard, slot, now) {
                    on_visit(limit, is_removed);
                }
            }
            // Help with the move, which would never finish in a shard that gets no checks.
            if array.next(guard).is_some() {
                for slot in step() {
                    shard.move_slot(array, slot, self.layout, guard);
                }
            }
        }

        cursor.slot = end;
        if end == len {
            let is_moving = !cursor.is_moving && self.should_replace(shard, array);
            if is_moving {
                shard.begin_move(array, guard);
            }
            let next = if is_moving { cursor.shard } else { cursor.shard + 1 };
            *cursor = SweepCursor { shard: next % self.shards.len(), slot: 0, is_moving };
        }
        swept
    }

    /// Returns whether `array` is much too large, or uses blocks that `shrink` is releasing.
    fn should_replace(&self, shard: &Shard, array: &Array) -> bool {
        let live = shard.live.load(Ordering::Relaxed);
        // When memory is tight, three slots per counter are already too many. `is_sparse` allows
        // five, so count only three fifths of the counters.
        let live = if self.is_tight() { live - live / 5 * 2 } else { live };
        // No array is smaller than a segment. Replacing such an array again and again would keep
        // its first counters ahead of the sweep forever.
        let min_slots = shard.initial_slots.max(SEGMENT_SLOTS as u32 / 2);
        probe::is_sparse(live, array.len(), min_slots) || array.slots().should_relocate()
    }

    #[inline]
    fn prefetch_ring(&self, slot: &Slot) {
        if let Some(id) = slot.word().wide_live().and_then(Payload::ring_id)
            && slot.meta().slot_kind() == SlotKind::Counter(Kind::Sliding)
        {
            for word in self.rings.get(id).words_to_sweep() {
                prefetch(word);
            }
        }
    }

    /// Removes the slot's counter if it is fresh, and otherwise relocates its storage if necessary.
    /// Returns the counter's limit and whether it was removed, or `None` if the slot was skipped.
    fn sweep_slot(
        &self,
        pinned: &Pinned<'_>,
        shard: &Shard,
        slot: &Slot,
        now: Now,
    ) -> Option<(LimitId, bool)> {
        let word = slot.word();
        let WordState::Live(payload) = word.state() else { return None };
        let meta = slot.meta();
        // A permit entry is removed when its counter is swept.
        let SlotKind::Counter(kind) = meta.slot_kind() else {
            if let Some(record_id) = payload.cell() {
                pinned.relocate_permit_entry(slot, record_id);
            }
            return None;
        };

        // A counter that is fresh now may not have been fresh when the active snapshot began.
        // Expired permits are saved before they are removed. Other counters stay until the snapshot
        // has read them.
        let needs_before_image = shard.needs_before_image(meta);
        if kind != Kind::Concurrent && needs_before_image {
            return None;
        }

        if !payload.is_wide() {
            // If another thread charges the counter in between, the CAS fails and the counter
            // stays.
            let is_removed = self.narrow_is_fresh(kind, meta, payload, now)
                && slot.compare_and_swap(word, Word::DEAD);
            if is_removed {
                self.uncount(shard, meta.limit());
            }
            return Some((meta.limit(), is_removed));
        }

        if !slot.compare_and_swap(word, Word::locked(payload)) {
            return None;
        }
        let mut locked = LockedCounter::new(slot, payload);
        // `sweep_wide` saves permits for this snapshot before removing them.
        locked.snapshot = pinned.active_snapshot();
        pinned.sweep_wide(&mut locked, kind, now);
        pinned.relocate_wide(&mut locked, kind);
        pinned.unlock(&locked, slot.key());
        Some((meta.limit(), locked.payload.is_fresh()))
    }

    fn narrow_is_fresh(&self, kind: Kind, meta: Meta, payload: Payload, now: Now) -> bool {
        let window = || self.window_lengths.length(meta.window());
        match kind {
            Kind::Bucket => self.is_refilled_at(payload, now.time),
            Kind::Fixed => Fixed::narrow_is_fresh(payload.value(), window(), now),
            Kind::Calendar => Calendar::narrow_is_fresh(payload.value(), window(), now),
            // A level does not decay. Its units stay until they are released.
            _ => false,
        }
    }
}

impl Pinned<'_> {
    /// Frees the storage of a wide counter if the counter is fresh. For a concurrency limit,
    /// removes expired permits first.
    fn sweep_wide(&self, locked: &mut LockedCounter<'_>, kind: Kind, now: Now) {
        let table = self.table;
        if kind == Kind::Concurrent {
            let mut heap = self.heap(locked);
            if self.remove_expired(locked, &mut heap, now) {
                self.write_heap(locked, heap);
            }
        } else if kind == Kind::Sliding {
            if let Some(id) = locked.payload.ring_id()
                && table.rings.get(id).is_fresh(now)
            {
                locked.payload = Payload::FRESH;
                table.rings.free(id);
            }
        } else if let Some(cell) = locked.payload.cell() {
            let words = table.cells.read(cell);
            let is_fresh = match kind {
                Kind::Bucket => Bucket::wide_is_fresh(words, now),
                Kind::Fixed => Fixed::wide_is_fresh(words, now),
                Kind::Calendar => Calendar::wide_is_fresh(words, now),
                _ => false,
            };
            if is_fresh {
                locked.payload = Payload::FRESH;
                table.cells.free(cell);
            }
        }
    }
}

impl Table {
    /// Performs one step of returning unused pool memory to the operating system.
    ///
    /// Each pool keeps an eighth more than it uses, plus `spare_bytes`. Call this after each step
    /// of the sweep, from a thread that is not pinned.
    pub fn shrink(&self, spare_bytes: u64) {
        // Unlinked arrays are freed only when threads pin and unpin.
        epoch::pin().flush();

        // Poisoning can be ignored. The flag is stored only after blocks were closed, so it is
        // valid even after a panic.
        let mut all_left = self.pending_unmap.lock().unwrap_or_else(PoisonError::into_inner);
        if all_left.take_if(|flag| has_quiesced(flag)).is_some() {
            for pool in self.pools() {
                // SAFETY: The flag was created after the blocks were closed, so every thread that
                // could still read them has unpinned. No block has been closed since, and the mutex
                // excludes concurrent calls.
                unsafe { pool.unmap_closed() };
            }
        }

        let [slots, others @ ..] = self.pools();
        // A move allocates the new array, which may be larger, before the old array's segments are
        // freed. Keep twice the segments of an average shard.
        let spare_segments = 2 * self.shards[0].pool.in_use() / self.shards.len() as u64;
        slots.choose_blocks(spare_bytes + spare_segments * size_of::<SlotSegment>() as u64);
        for pool in others {
            pool.choose_blocks(spare_bytes);
        }

        if all_left.is_none() {
            let mut has_closed = false;
            for pool in self.pools() {
                has_closed |= pool.close_empty();
            }
            if has_closed {
                *all_left = Some(quiescence_flag());
            }
        }
    }

    /// Returns whether further calls of [`Table::sweep`] and [`Table::shrink`] will release memory.
    pub fn is_shrinking(&self) -> bool {
        self.pools().into_iter().any(Shrinkable::is_shrinking)
    }

    /// Returns all pools that can shrink, with the slot pool first.
    fn pools(&self) -> [&dyn Shrinkable; 6] {
        let [small, medium, large] = self.rings.shrinkable();
        let slots = &*self.shards[0].pool;
        [slots, self.cells.shrinkable(), self.permit_entries.shrinkable(), small, medium, large]
    }
}

impl Pinned<'_> {
    /// Moves a counter's ring or cell out of a block that is being released.
    fn relocate_wide(&self, locked: &mut LockedCounter<'_>, kind: Kind) {
        if kind.has_ring()
            && let Some(ring) = locked.payload.ring_id()
        {
            locked.payload = Payload::ring(self.table.rings.relocate(ring));
        } else if let Some(cell) = locked.payload.cell() {
            locked.payload = Payload::wide(self.table.cells.relocate(cell));
        }
    }

    /// Moves a permit entry's record out of a block that is being released.
    ///
    /// The caller must have just read `record_id` from `slot`, and must hold no lock.
    fn relocate_permit_entry(&self, slot: &Slot, record_id: RecordId) {
        let entries = &self.table.permit_entries;
        if !entries.should_relocate(record_id) {
            return;
        }

        let counter = entries.counter(record_id);
        let id = SlotId::counter(counter, Kind::Concurrent);
        let Some(mut locked) = self.lock_existing(id) else { return };

        // A permit entry's slot never returns to an earlier word, so there is no ABA problem. If
        // the CAS succeeds, the record has belonged to this entry all along, and the locked counter
        // is the right one.
        let word = |record_id| Word::live(Payload::wide(record_id));
        let mut heap = self.heap(&locked);
        if let Some(top) = entries
            .relocate(heap.top, record_id, |to| slot.compare_and_swap(word(record_id), word(to)))
        {
            heap.top = top;
            self.write_heap(&mut locked, heap);
        }
        self.unlock(&locked, counter);
    }
}

/// The time up to which narrow buckets can be decoded unambiguously. See the module docs.
pub(super) struct Horizon {
    /// The first cluster time at which narrow buckets cannot be decoded.
    nanos: AtomicU64,
    /// A spin lock, held by the thread that advances the horizon.
    is_moving: AtomicBool,
}

impl Horizon {
    pub(super) fn new() -> Self {
        Self { nanos: AtomicU64::new(NARROW_PAST.get()), is_moving: AtomicBool::new(false) }
    }

    #[inline]
    fn get(&self) -> Timestamp {
        // Acquire pairs with the store in `move_horizon`, so the buckets that it removed are seen
        // as gone.
        Timestamp::from_nanos(self.nanos.load(Ordering::Acquire))
    }
}

impl Table {
    /// Fails if `now` has reached the horizon.
    #[inline]
    pub(super) fn check_horizon(&self, now: Now) -> Result<(), Refusal> {
        if now.time < self.horizon.get() { Ok(()) } else { Err(Refusal::HorizonPassed) }
    }

    /// Advances the horizon if `now` has reached it.
    ///
    /// That walks the whole table, so the caller must hold no counter's lock. Every later change to
    /// a counter must have a time later than one day (`LAG`) before `now`.
    #[inline]
    pub fn advance_to(&self, now: Now) {
        if self.check_horizon(now).is_err() {
            self.move_horizon(now.time, Nanos::ZERO);
        }
    }

    fn extend_horizon_if_near(&self, now: Now) {
        if now.time.after(ADVANCE_THRESHOLD) >= self.horizon.get() {
            self.move_horizon(now.time, ADVANCE_THRESHOLD);
        }
    }

    /// Sets the time at which the counters of a newly loaded table were saved.
    ///
    /// The caller guarantees that all loaded buckets could be decoded at `time`, so the horizon can
    /// advance to `time` without a walk.
    pub fn set_loaded_at(&mut self, time: Timestamp) {
        let horizon = time.max(self.horizon.get());
        self.horizon.nanos.store(horizon.as_nanos(), Ordering::Relaxed);
        self.extend_horizon_if_near(Now { time, ..Now::default() });
    }

    /// Returns whether a narrow bucket is refilled at `time`, however long ago it refilled. Call
    /// this after loading the bucket's word.
    #[inline]
    fn is_refilled_at(&self, bucket: Payload, time: Timestamp) -> bool {
        Bucket::narrow_is_refilled(bucket.value(), self.horizon.get(), time)
    }

    /// Removes refilled buckets and advances the horizon, unless another thread has already moved
    /// it more than `ahead` beyond `time`.
    #[cold]
    fn move_horizon(&self, time: Timestamp, ahead: Nanos) {
        let mut backoff = SpinWait::new();
        // Only one thread may walk at a time, because a second would decode new counters with the
        // old horizon. Acquire pairs with the Release store that clears the flag below.
        while self.horizon.is_moving.swap(true, Ordering::Acquire) {
            backoff.wait();
        }

        if time.after(ahead) >= self.horizon.get() {
            let until = Timestamp::from_nanos(time.as_nanos().saturating_sub(LAG.get()));
            self.for_each_slot(|pinned, slot| pinned.remove_if_refilled(slot, until));
            self.horizon.nanos.store(until.after(NARROW_PAST).as_nanos(), Ordering::Release);
        }

        self.horizon.is_moving.store(false, Ordering::Release);
    }
}

impl Pinned<'_> {
    /// Removes the slot's counter if it is a narrow bucket that is refilled at `time`.
    ///
    /// Returns `false` if another thread is changing or moving the counter, so that `for_each_slot`
    /// retries. Returns `true` otherwise, whether or not a counter was removed.
    fn remove_if_refilled(&self, slot: &Slot, time: Timestamp) -> bool {
        let word = slot.word();
        if matches!(word.state(), WordState::Locked | WordState::Moving(_)) {
            return false;
        }
        let Some(payload) = word.narrow_live() else { return true };
        let is_bucket = slot.meta().slot_kind() == SlotKind::Counter(Kind::Bucket);
        if !is_bucket || !self.table.is_refilled_at(payload, time) {
            return true;
        }

        if !slot.compare_and_swap(word, Word::locked(payload)) {
            return false;
        }
        let mut locked = LockedCounter::new(slot, payload);
        self.save_before_change(&mut locked, slot.key(), self.active_snapshot());
        locked.payload = Payload::FRESH;
        self.unlock(&locked, slot.key());
        true
    }
}

/// A number of bytes for each pool of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    slots: u64,
    cells: u64,
    permit_entries: u64,
    /// In the order of `WIDTHS`.
    rings: [u64; WIDTHS.len()],
}

impl Footprint {
    pub const POOLS: usize = 6;

    const SLOT: Self =
        Self { slots: SLOT_BYTES, cells: 0, permit_entries: 0, rings: [0; WIDTHS.len()] };
    const COUNTER: Self = Self { cells: CELL_BYTES, ..Self::SLOT };

    const fn for_permit_entries(count: u64) -> Self {
        Self {
            slots: count * SLOT_BYTES,
            permit_entries: count * PermitEntries::RECORD_BYTES,
            ..Self::SLOT
        }
    }

    fn for_ring(width: CountWidth) -> Self {
        let mut footprint = Self::default();
        footprint.rings[width as usize] = width.bytes();
        footprint
    }

    /// Returns the representation that cluster members exchange.
    #[inline]
    pub fn to_words(self) -> [u64; Self::POOLS] {
        let [small, medium, large] = self.rings;
        [self.slots, self.cells, self.permit_entries, small, medium, large]
    }

    #[inline]
    pub fn from_words(words: [u64; Self::POOLS]) -> Self {
        let [slots, cells, permit_entries, rings @ ..] = words;
        Self { slots, cells, permit_entries, rings }
    }

    /// Returns the maximum bytes per key for a limit with a quota of `units`. A counter with
    /// permits counts as at least two keys.
    pub fn key_bytes(kind: Kind, units: u64) -> u64 {
        match kind {
            Kind::Sliding => {
                SLOT_BYTES + CountWidth::for_max_count(units.saturating_mul(DEBT_FACTOR)).bytes()
            }
            Kind::Concurrent => {
                (Self::COUNTER + Self::for_permit_entries(units.clamp(1, PRECHARGED_PERMITS_MAX)))
                    .total()
                    / 2
            }
            _ => Self::COUNTER.total(),
        }
    }

    pub fn total(self) -> u64 {
        self.to_words().into_iter().fold(0, u64::saturating_add)
    }

    /// Returns the maximum for each pool.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            slots: self.slots.max(other.slots),
            cells: self.cells.max(other.cells),
            permit_entries: self.permit_entries.max(other.permit_entries),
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
            permit_entries: self.permit_entries + other.permit_entries,
            rings: from_fn(|width| self.rings[width] + other.rings[width]),
        }
    }
}

impl Table {
    /// Returns the bytes that the current counters may need. The result is the same on all replicas
    /// that have these counters.
    pub fn needed(&self) -> Footprint {
        self.needed_now() + Footprint::for_permit_entries(self.unused_precharged_permits())
    }

    /// Like [`Table::needed`], but without the unused precharged permits.
    pub(crate) fn needed_now(&self) -> Footprint {
        let keys = self.counts.keys();
        let permit_entries = self.permit_entries.in_use();
        let pools = self.rings.pools();
        let rings: u64 = pools.iter().map(|pool| pool.rings).sum();
        let cells = keys.saturating_sub(permit_entries + rings);

        Footprint {
            slots: keys * SLOT_BYTES,
            cells: cells * CELL_BYTES,
            permit_entries: permit_entries * PermitEntries::RECORD_BYTES,
            rings: from_fn(|width| pools[width].rings * WIDTHS[width].bytes()),
        }
    }

    fn unused_precharged_permits(&self) -> u64 {
        let permit_counters = self.counts.permit_counters.load(Ordering::Relaxed);
        (permit_counters * self.precharged_permits()).saturating_sub(self.permit_entries.in_use())
    }

    fn precharged_permits(&self) -> u64 {
        self.counts.precharged_permits.load(Ordering::Relaxed)
    }

    /// Records that a counter has gained its first permit (1) or lost its last (-1). The loom
    /// models skip this.
    pub(super) fn adjust_permit_counters(&self, delta: i64) {
        if !cfg!(table_model) {
            self.counts.permit_counters.fetch_add(delta as u64, Ordering::Relaxed);
        }
    }

    /// Records that a limit with a quota of `units` is issuing a permit. See
    /// `PRECHARGED_PERMITS_MAX`.
    pub(super) fn precharge_permits(&self, units: u64) {
        let precharged = units.min(PRECHARGED_PERMITS_MAX);
        if !cfg!(table_model) && precharged > self.precharged_permits() {
            self.counts.precharged_permits.fetch_max(precharged, Ordering::Relaxed);
        }
    }

    /// Returns the bytes that the pools have allocated, including free pieces.
    pub fn allocated(&self) -> Footprint {
        let rings = self.rings.pools().map(|pool| pool.bytes);
        let empty = self.shards.len() as u64 * FIRST_ARRAY_BYTES;
        let slots = self.shards[0].pool.bytes().saturating_sub(empty);
        Footprint {
            slots,
            cells: self.cells.bytes(),
            permit_entries: self.permit_entries.bytes(),
            rings,
        }
    }

    /// Waits until all unlinked arrays have been freed. The calling thread must not be pinned.
    ///
    /// All tables share one epoch collector, so other tests can delay the freeing and inflate the
    /// pool.
    #[cfg(all(any(test, feature = "testing"), not(table_model)))]
    pub fn await_freed_arrays(&self) {
        use crate::sync::{SpinWait, epoch};

        // Each shard and each array holds one reference to the pool.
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

    /// Returns the bytes that the before-image pools have allocated.
    pub fn before_images_allocated(&self) -> u64 {
        self.snapshots.bytes()
    }

    /// Returns the maximum size of a before-image of any current counter.
    pub(crate) fn before_image_bytes(&self) -> u64 {
        let widest = self.rings.pools().iter().rposition(|pool| pool.rings > 0);
        IMAGE_BYTES + widest.map_or(PermitEntries::RECORD_BYTES, |width| WIDTHS[width].bytes())
    }

    /// Returns whether memory was so scarce at the last measurement that each new counter must pass
    /// admission control.
    #[inline]
    pub fn is_tight(&self) -> bool {
        self.counts.is_tight.load(Ordering::Relaxed)
    }

    /// Sets [`Table::is_tight`]. Checks read the flag's cache line, so it is written only if it
    /// changes.
    pub(crate) fn set_tight(&self, is_tight: bool) {
        if self.is_tight() != is_tight {
            self.counts.is_tight.store(is_tight, Ordering::Relaxed);
        }
    }
}

/// The memory that a charge adds to the table.
#[derive(Default)]
pub(crate) struct TableGrowth {
    pub(crate) bytes: Footprint,
    pub(crate) is_new_counter: bool,
}

impl Pinned<'_> {
    /// Returns the memory needed to add `units` to the counter of `charge`.
    pub(crate) fn growth_for(&self, charge: &Charge, units: u64, now: Now) -> TableGrowth {
        let storage = charge.quota.storage();
        if storage == CounterStorage::None || units == 0 {
            return TableGrowth::default();
        }

        let is_new = !self.has_counter(charge);
        let deepest = charge.quota.limit().saturating_mul(DEBT_FACTOR);
        let bytes = match (storage, is_new) {
            (CounterStorage::Ring, true) => {
                Footprint::SLOT + Footprint::for_ring(CountWidth::for_max_count(deepest))
            }
            (CounterStorage::Ring, false) => {
                let wider = self.wider_ring(charge, units.min(deepest), now);
                wider.map_or_else(Footprint::default, Footprint::for_ring)
            }
            (CounterStorage::Permits, true) => {
                let precharged = charge.quota.limit().min(PRECHARGED_PERMITS_MAX);
                Footprint::COUNTER
                    + Footprint::for_permit_entries(precharged.max(self.table.precharged_permits()))
            }
            (CounterStorage::Permits, false) if self.table.unused_precharged_permits() == 0 => {
                Footprint::for_permit_entries(1)
            }
            (_, true) => Footprint::COUNTER,
            (_, false) => Footprint::default(),
        };
        TableGrowth { bytes, is_new_counter: is_new }
    }

    /// Returns whether the counter of `charge` holds fewer permits than were precharged for it.
    pub(crate) fn has_precharged_permit_left(&self, charge: &Charge, now: Now) -> bool {
        let used = || self.read(charge, now).ok()?.used();
        charge.quota.storage() == CounterStorage::Permits
            && used().is_some_and(|used| used < self.table.precharged_permits())
    }

    /// Returns the width that the counter's ring must grow to for `units` more, or `None` if the
    /// current width is enough.
    fn wider_ring(&self, charge: &Charge, units: u64, now: Now) -> Option<CountWidth> {
        let widest = CountWidth::for_max_count(charge.quota.limit().saturating_mul(DEBT_FACTOR));
        if widest == CountWidth::Small {
            return None;
        }
        let width = self.payload(charge.key, SlotId::for_charge(charge))?.ring_id()?.width;
        if width >= widest {
            return None;
        }

        let used = self.read(charge, now).ok()?.used()?;
        let needed = CountWidth::for_max_count(used.saturating_add(units));
        (needed > width).then_some(needed)
    }
}
