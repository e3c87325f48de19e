//! Sweeping: removes counters that are [fresh] again, which frees capacity for new keys. No
//! decision depends on it, since a fresh counter and a missing one mean the same. It also moves
//! counters out of the memory that `shrink.rs` wants to give back.
//!
//! For example, a key uses one unit of 60 a minute, and never comes again. A second later its
//! bucket is refilled, and the next sweep of its slot removes it.
//!
//! [Narrow and wide counters] differ in how that is done. A narrow one takes one swap. Wide ones
//! are locked first, and their [rings] or [cells] go back to the pools.
//!
//! [fresh]: crate::kinds#fresh-counters
//! [rings]: crate::kinds::Ring
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [cells]: crate::kinds::Cell

use crate::kinds::{Bucket, Calendar, Fixed};
use crate::quota::Kind;
use crate::sync::Ordering;
use crate::time::Now;

use super::array::Array;
use super::locked::LockedCounter;
use super::prefetch::prefetch;
use super::probe;
use super::segment::SEGMENT_SLOTS;
use super::shard::Shard;
use super::slot::{Meta, Payload, Slot, SlotKind, Word, WordState};
use super::{Pinned, Table};

/// How many slots have their rings prefetched together.
const STEP_SLOTS: usize = 64;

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
        self.keep_horizon_far(now);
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
        let at_first = shard.slots_at_first.max(SEGMENT_SLOTS as u32 / 2);
        probe::is_sparse(live, array.len(), at_first) || array.slots().should_move()
    }

    /// Begins to load the slot's ring, if it has one.
    #[inline]
    fn prefetch_ring(&self, slot: &Slot) {
        if let Some(id) = slot.word().wide_live().and_then(Payload::ring_id)
            && slot.meta().contents() == SlotKind::Counter(Kind::Sliding)
        {
            for word in self.rings.at(id).words_to_sweep() {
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
        let SlotKind::Counter(kind) = meta.contents() else {
            if let Some(record_id) = payload.cell() {
                pinned.move_stake_down(slot, record_id);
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
            if self.narrow_is_fresh(kind, meta, payload, now) && slot.swap(word, Word::DEAD) {
                self.uncount(shard, meta.limit());
            }
            return;
        }

        if !slot.swap(word, Word::locked(payload)) {
            return;
        }
        let mut locked = LockedCounter::new(slot, payload);
        // `sweep_wide` saves permits for this snapshot before it removes them.
        locked.snapshot = pinned.active_snapshot();
        pinned.sweep_wide(&mut locked, kind, now);
        pinned.move_wide_down(&mut locked, kind);
        pinned.unlock(&locked, slot.key());
    }

    /// Whether a narrow counter is fresh at `now`, judged by its word and the length of its window.
    fn narrow_is_fresh(&self, kind: Kind, meta: Meta, payload: Payload, now: Now) -> bool {
        let window = || self.windows.length(meta.window());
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
                && table.rings.at(id).is_fresh(now)
            {
                locked.payload = Payload::FRESH;
                table.rings.put_back(id);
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
                table.cells.put_back(cell);
            }
        }
    }
}
