//! Memory management of the table: removes fresh counters, returns unused memory to the system,
//! advances the horizon of narrow buckets, and accounts for the bytes in use.
//!
//! # Sweeping
//!
//! Sweeping: removes counters that are [fresh] again, which frees capacity for new keys. No
//! decision depends on it, since a fresh counter and a missing one mean the same. It also moves
//! counters out of the memory that shrinking wants to give back.
//!
//! For example, a key uses one unit of 60 a minute, and never comes again. A second later its
//! bucket is refilled, and the next sweep of its slot removes it.
//!
//! [Narrow and wide counters] differ in how that is done. A narrow one takes one swap. Wide ones
//! are locked first, and their [rings] or [cells] go back to the pools.
//!
//! # Shrinking
//!
//! Shrinking: gives the memory of removed counters back to the system, while checks go on.
//!
//! A [pool] can only give back whole blocks, and the counters that outlive a flood lie in all of
//! them. So a pool with many free pieces gives up its last blocks, in four steps:
//!
//! 1. [`Table::shrink`] chooses those blocks, and returns free pieces to their blocks. New counters
//!    then get pieces of the first blocks.
//! 2. The sweep moves what is still in the chosen blocks: a [ring], a [cell] or a [stake] under its
//!    counter's lock, and slots with their whole array (see `grow`).
//! 3. A block of which no piece is taken is closed, so that nobody can take one any more.
//! 4. A thread may still read a piece whose number it found earlier. So the block is unmapped only
//!    when all threads that were [in the table] have left it.
//!
//! No decision and no hash depends on where a counter lies, so each replica shrinks by itself.
//!
//! # The horizon
//!
//! The horizon: the time until which the table's [narrow] buckets can be read.
//!
//! A narrow bucket stores only the low bits of the time at which it is refilled. That is
//! unambiguous as long as none has been refilled for more than [`NARROW_PAST`], seven years. The
//! *sweep* usually removes refilled buckets far sooner, but it skips busy slots, and
//! time may jump, as after years without power. So the horizon moves only after a walk
//! over all slots that waits for the busy ones, and so misses no refilled bucket.
//!
//! The sweep takes that walk every four years, while checks go on. Only after a jump must a check
//! take it, or wait for it. It changes no decision, so each replica moves its horizon when it
//! likes.
//!
//! For example, a new table's horizon is year 7 of cluster time. In year 4 it is `NEAR`. The walk
//! removes the buckets that were refilled a day before (`LAG`), and sets the horizon to year 11
//! less that day.
//!
//! # Memory accounting
//!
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
//! [fresh]: crate::kinds#fresh-counters
//! [rings]: crate::kinds::Ring
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [cells]: crate::kinds::Cell
//! [pool]: crate::table::pool::Pool
//! [cell]: crate::kinds::Cell
//! [ring]: crate::kinds::Ring
//! [stake]: crate::permit::Permit
//! [in the table]: crate::table::Pinned
//! [narrow]: crate::kinds#narrow-and-wide
//! [before-images]: crate::table::before_images

use core::array::from_fn;
use core::ops::Add;

use crate::charge::Charge;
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

/// How many slots have their rings prefetched together.
const STEP_SLOTS: usize = 64;

/// The sweep moves the horizon when it is nearer than this.
const ADVANCE_THRESHOLD: Nanos = Nanos::from_secs(3 * 365 * 86_400);

/// The walk leaves buckets that were in use this long ago. No other thread's time is so far behind.
const LAG: Nanos = Nanos::from_secs(86_400);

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
const PRECHARGED_PERMITS_MAX: u64 = 32;

const WIDTHS: [CountWidth; 3] = [CountWidth::Small, CountWidth::Medium, CountWidth::Large];

/// Where the next step of the sweep begins.
#[derive(Clone, Copy, Debug, Default)]
pub struct SweepCursor {
    shard: usize,
    slot: usize,
    /// Whether the shard is read a second time, to move its counters to a new array.
    is_moving: bool,
}

impl Table {
    /// Reads up to `slots_max` slots of one shard, from the cursor on, and removes counters that
    /// are fresh at `now`. Returns how many slots it has read.
    ///
    /// `now` must not be later than the time of any check that is still being decided. So it must
    /// lie further in the past than a batch of checks can take.
    pub fn sweep(&self, cursor: &mut SweepCursor, now: Now, slots_max: usize) -> usize {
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
                self.sweep_slot(&pinned, shard, slot, now);
            }
            // Without checks, nobody else would finish the move.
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

    /// Whether an array is much too large, or in the way of `shrink`.
    fn should_replace(&self, shard: &Shard, array: &Array) -> bool {
        let live = shard.live.load(Ordering::Relaxed);
        // While memory is tight, three slots for each counter are too many already. `is_sparse`
        // allows five, so count only three fifths of the counters.
        let live = if self.is_tight() { live - live / 5 * 2 } else { live };
        // No array is smaller than a segment. To move it again and again would keep its first
        // counters ahead of the sweep for ever.
        let at_first = shard.initial_slots.max(SEGMENT_SLOTS as u32 / 2);
        probe::is_sparse(live, array.len(), at_first) || array.slots().should_relocate()
    }

    /// Begins to load the slot's ring, if it has one.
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

    /// Removes the slot's counter if it is fresh.
    fn sweep_slot(&self, pinned: &Pinned<'_>, shard: &Shard, slot: &Slot, now: Now) {
        let word = slot.word();
        let WordState::Live(payload) = word.state() else { return };
        let meta = slot.meta();
        // The sweep removes a permit's stake when it sweeps the stake's counter.
        let SlotKind::Counter(kind) = meta.slot_kind() else {
            if let Some(record_id) = payload.cell() {
                pinned.relocate_permit_entry(slot, record_id);
            }
            return;
        };

        // A counter that is fresh now may not have been fresh when the active snapshot began.
        // Expired permits are saved before they are removed. Other counters stay until the snapshot
        // has read them.
        let needs_before_image = shard.needs_before_image(meta);
        if kind != Kind::Concurrent && needs_before_image {
            return;
        }

        if !payload.is_wide() {
            // If another thread charges the counter in between, the swap fails and the counter
            // stays.
            if self.narrow_is_fresh(kind, meta, payload, now)
                && slot.compare_and_swap(word, Word::DEAD)
            {
                self.uncount(shard, meta.limit());
            }
            return;
        }

        if !slot.compare_and_swap(word, Word::locked(payload)) {
            return;
        }
        let mut locked = LockedCounter::new(slot, payload);
        // `sweep_wide` saves permits for this snapshot before it removes them.
        locked.snapshot = pinned.active_snapshot();
        pinned.sweep_wide(&mut locked, kind, now);
        pinned.relocate_wide(&mut locked, kind);
        pinned.unlock(&locked, slot.key());
    }

    /// Whether a narrow counter is fresh at `now`, judged by its word and the length of its window.
    fn narrow_is_fresh(&self, kind: Kind, meta: Meta, payload: Payload, now: Now) -> bool {
        let window = || self.window_lengths.length(meta.window());
        match kind {
            Kind::Bucket => self.is_refilled_at(payload, now.time),
            Kind::Fixed => Fixed::narrow_is_fresh(payload.value(), window(), now),
            Kind::Calendar => Calendar::narrow_is_fresh(payload.value(), window(), now),
            // The units of a level stay until they are given back.
            _ => false,
        }
    }
}

impl Pinned<'_> {
    /// Frees the memory of a locked wide counter if the counter is fresh. For a concurrency limit,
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
    /// Does a step towards giving free memory back to the system. Each pool keeps an eighth more
    /// than it uses, and `spare_bytes`. Call it after each step of the sweep, from outside the
    /// table.
    pub fn shrink(&self, spare_bytes: u64) {
        // Arrays that have left their shards are freed only when threads enter and leave.
        epoch::pin().flush();

        // Poison is ignored: the flag is set only after blocks were closed, so it is valid even
        // after a panic.
        let mut all_left = self.closing.lock().unwrap_or_else(PoisonError::into_inner);
        if all_left.take_if(|flag| has_quiesced(flag)).is_some() {
            for pool in self.pools() {
                // Safety: the flag was made after the blocks were closed, and none was closed
                // since. The mutex keeps other threads out of this function.
                unsafe { pool.unmap_closed() };
            }
        }

        let [slots, others @ ..] = self.pools();
        // An array moves to a new one, which may be larger, before its own segments are free. So
        // keep twice the segments of an average shard.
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

    /// Whether more steps of the sweep and of [`Table::shrink`] will give memory back.
    pub fn is_shrinking(&self) -> bool {
        self.pools().into_iter().any(Shrinkable::is_shrinking)
    }

    /// All pools that can shrink. The pool of slots comes first.
    fn pools(&self) -> [&dyn Shrinkable; 6] {
        let [small, medium, large] = self.rings.shrinkable();
        let slots = &*self.shards[0].pool;
        [slots, self.cells.shrinkable(), self.permit_entries.shrinkable(), small, medium, large]
    }
}

impl Pinned<'_> {
    /// Moves the ring or cell of a locked counter out of a block that its pool gives up.
    fn relocate_wide(&self, locked: &mut LockedCounter<'_>, kind: Kind) {
        if kind.has_ring()
            && let Some(ring) = locked.payload.ring_id()
        {
            locked.payload = Payload::ring(self.table.rings.relocate(ring));
        } else if let Some(cell) = locked.payload.cell() {
            locked.payload = Payload::wide(self.table.cells.relocate(cell));
        }
    }

    /// Moves the record of a stake out of a block that its pool gives up. The caller has just read
    /// `record_id` from `slot`, and holds no lock.
    fn relocate_permit_entry(&self, slot: &Slot, record_id: RecordId) {
        let entries = &self.table.permit_entries;
        if !entries.should_relocate(record_id) {
            return;
        }

        let counter = entries.counter(record_id);
        let id = SlotId::counter(counter, Kind::Concurrent);
        let Some(mut locked) = self.lock_existing(id) else { return };

        // A stake's slot never returns to an earlier word. So if the swap succeeds, the record has
        // been this stake's all the time, and the lock is that of its counter.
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

pub(super) struct Horizon {
    /// The first cluster time at which narrow buckets cannot be read.
    nanos: AtomicU64,
    /// A lock, taken by the thread that moves the horizon.
    is_moving: AtomicBool,
}

impl Horizon {
    pub(super) fn new() -> Self {
        Self { nanos: AtomicU64::new(NARROW_PAST.get()), is_moving: AtomicBool::new(false) }
    }

    #[inline]
    fn get(&self) -> Timestamp {
        // Acquire pairs with the release in `move_horizon`: the buckets that it has removed are
        // gone.
        Timestamp::from_nanos(self.nanos.load(Ordering::Acquire))
    }
}

impl Table {
    /// Refuses a time at which buckets cannot be read yet.
    #[inline]
    pub(super) fn check_horizon(&self, now: Now) -> Result<(), Refusal> {
        if now.time < self.horizon.get() { Ok(()) } else { Err(Refusal::HorizonPassed) }
    }

    /// Makes `now` a time at which buckets can be read. If `now` has passed the horizon, this walks
    /// the whole table, so the caller must hold no counter's lock. Every later change of a counter
    /// must have a time `t > now - LAG`, where `LAG` is one day.
    #[inline]
    pub fn advance_to(&self, now: Now) {
        if self.check_horizon(now).is_err() {
            self.move_horizon(now.time, Nanos::ZERO);
        }
    }

    /// Moves the horizon if it is near.
    fn extend_horizon_if_near(&self, now: Now) {
        if now.time.after(ADVANCE_THRESHOLD) >= self.horizon.get() {
            self.move_horizon(now.time, ADVANCE_THRESHOLD);
        }
    }

    /// Tells a table that was just loaded at which time its counters were saved. The caller
    /// guarantees that all loaded buckets could be read at `time`. So the horizon may advance to
    /// `time` without a walk.
    pub fn set_loaded_at(&mut self, time: Timestamp) {
        let horizon = time.max(self.horizon.get());
        self.horizon.nanos.store(horizon.as_nanos(), Ordering::Relaxed);
        self.extend_horizon_if_near(Now { time, ..Now::default() });
    }

    /// Whether a narrow bucket of this table is refilled at `time`, however long ago that is. Ask
    /// after its word was read.
    #[inline]
    fn is_refilled_at(&self, bucket: Payload, time: Timestamp) -> bool {
        Bucket::narrow_is_refilled(bucket.value(), self.horizon.get(), time)
    }

    /// Removes the refilled buckets and moves the horizon, unless another thread has meanwhile
    /// moved it more than `ahead` beyond `time`.
    #[cold]
    fn move_horizon(&self, time: Timestamp, ahead: Nanos) {
        let mut backoff = SpinWait::new();
        // One thread at a time: a second one would judge new counters by the old horizon.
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
    /// Removes the slot's counter if it is a narrow bucket that is refilled at `time`. Returns
    /// `false` if another thread is changing or moving the counter, so that `for_each_slot` tries
    /// the slot again. `true`: the slot is done, whether or not its counter was removed.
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

/// The bytes in each pool of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    slots: u64,
    cells: u64,
    permit_entries: u64,
    /// In the order of [`WIDTHS`].
    rings: [u64; WIDTHS.len()],
}

impl Footprint {
    /// How many pools a table has.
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

    /// The form in which the members of a cluster tell each other.
    #[inline]
    pub fn to_words(self) -> [u64; Self::POOLS] {
        let [small, medium, large] = self.rings;
        [self.slots, self.cells, self.permit_entries, small, medium, large]
    }

    /// The inverse of [`Footprint::to_words`].
    #[inline]
    pub fn from_words(words: [u64; Self::POOLS]) -> Self {
        let [slots, cells, permit_entries, rings @ ..] = words;
        Self { slots, cells, permit_entries, rings }
    }

    /// The most bytes for each key that the table counts for a limit with a quota of `units`. A
    /// counter with permits counts as two keys at least.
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
    /// The bytes that the current counters may need. This is the same on all replicas with these
    /// counters.
    pub fn needed(&self) -> Footprint {
        self.needed_now() + Footprint::for_permit_entries(self.unused_precharged_permits())
    }

    /// Like [`Table::needed`], without the permits that are charged in advance.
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

    /// How many permits are charged in advance and not given yet.
    fn unused_precharged_permits(&self) -> u64 {
        let permit_counters = self.counts.permit_counters.load(Ordering::Relaxed);
        (permit_counters * self.precharged_permits()).saturating_sub(self.permit_entries.in_use())
    }

    fn precharged_permits(&self) -> u64 {
        self.counts.precharged_permits.load(Ordering::Relaxed)
    }

    /// Notes that a counter has got its first permit (1), or lost its last one (-1). The loom
    /// models leave that out.
    pub(super) fn adjust_permit_counters(&self, delta: i64) {
        if !cfg!(table_model) {
            self.counts.permit_counters.fetch_add(delta as u64, Ordering::Relaxed);
        }
    }

    /// Notes that a limit with a quota of `units` gives a permit. See [`PRECHARGED_PERMITS_MAX`].
    pub(super) fn precharge_permits(&self, units: u64) {
        let ahead = units.min(PRECHARGED_PERMITS_MAX);
        if !cfg!(table_model) && ahead > self.precharged_permits() {
            self.counts.precharged_permits.fetch_max(ahead, Ordering::Relaxed);
        }
    }

    /// The bytes that the pools have allocated, free pieces included.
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
        IMAGE_BYTES + widest.map_or(PermitEntries::RECORD_BYTES, |width| WIDTHS[width].bytes())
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
pub(crate) struct TableGrowth {
    pub(crate) bytes: Footprint,
    pub(crate) is_new_counter: bool,
}

impl Pinned<'_> {
    /// What it takes to add `units` to the charge's counter.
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
                let ahead = charge.quota.limit().min(PRECHARGED_PERMITS_MAX);
                Footprint::COUNTER
                    + Footprint::for_permit_entries(ahead.max(self.table.precharged_permits()))
            }
            (CounterStorage::Permits, false) if self.table.unused_precharged_permits() == 0 => {
                Footprint::for_permit_entries(1)
            }
            (_, true) => Footprint::COUNTER,
            (_, false) => Footprint::default(),
        };
        TableGrowth { bytes, is_new_counter: is_new }
    }

    /// Whether the charge's counter has fewer permits than were charged for it in advance.
    pub(crate) fn has_few_permits(&self, charge: &Charge, now: Now) -> bool {
        let used = || self.read(charge, now).ok()?.used();
        charge.quota.storage() == CounterStorage::Permits
            && used().is_some_and(|used| used < self.table.precharged_permits())
    }

    /// The width of the ring that would replace the counter's ring, if that cannot hold `units`
    /// more.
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
