//! Growth: moves a shard's counters to a new array, slot by slot, while checks go on.
//!
//! An array gets a next one when it is full. (The sweep also replaces an array that is much too
//! large.) From then on every thread that enters the shard moves a few slots before it does its own
//! work. A thread that meets a slot on the move finishes that move itself. So no thread waits for
//! the progress of another, unless a slot is locked.
//!
//! A move *seals* [vacant] slots against inserts. A slot is *retired* when its counter has moved,
//! or when it had none and can get none any more. When all slots of an array are retired, the array
//! leaves the shard. It is freed once no thread can still be in it.
//!
//! The next array may itself fill up before the first one has left. It then gets a next one too. So
//! the arrays form a chain, and every search walks it from the first.
//!
//! [vacant]: crate::table::slot::Slot

use crate::key::Key;
use crate::sync::epoch::Guard;
use crate::sync::{Ordering, SpinWait};

use super::ShardLayout;
use super::array::Array;
use super::probe;
use super::segment::round_to_segments;
use super::shard::{KeySlot, Shard};
use super::slot::{Meta, Payload, Slot, Word, WordState};

/// Slots that a thread moves when it enters a shard that grows.
const MOVES_PER_STEP: u32 = if cfg!(table_model) { 2 } else { 128 };

impl Shard {
    /// Counts a claimed slot. If the array is full now, begins to move its counters.
    pub(super) fn count_claim(&self, array: &Array, guard: &Guard) {
        // Relaxed: the number publishes no other data.
        let claimed = array.claimed.fetch_add(1, Ordering::Relaxed) + 1;
        debug_assert!(claimed <= array.len(), "each slot is claimed at most once");
        if probe::is_full(claimed, array.len()) {
            self.begin_move(array, guard);
        }
    }

    /// Gives `array` a next one if it has none yet. Its size fits the shard's live counters.
    #[cold]
    pub(super) fn begin_move(&self, array: &Array, guard: &Guard) {
        if array.next(guard).is_none() {
            let live = self.live.load(Ordering::Relaxed);
            // Rounding down makes it at most a sixteenth smaller, which is still far from full.
            let slots = round_to_segments(probe::slots_after_move(live, self.initial_slots));
            let number = array.number.wrapping_add(1);
            array.try_set_next(Array::new(number, slots, &self.pool), guard);
        }
    }

    /// Moves a few slots if the shard is growing. The caller must have locked no slot: a step may
    /// wait for slots that other threads have locked.
    #[inline]
    pub(super) fn help_move(&self, layout: ShardLayout, guard: &Guard) {
        let array = self.array(guard);
        if array.next(guard).is_some() {
            self.step_move(array, layout, guard);
        }
    }

    #[cold]
    fn step_move(&self, array: &Array, layout: ShardLayout, guard: &Guard) {
        if array.cursor.load(Ordering::Relaxed) >= array.len() {
            return;
        }

        // Relaxed: the cursor only divides the work. `move_slot` is correct even if two threads
        // move the same slot.
        let first = array.cursor.fetch_add(MOVES_PER_STEP, Ordering::Relaxed).min(array.len());
        let end = first.saturating_add(MOVES_PER_STEP).min(array.len());
        for slot in array.slots().range(first as usize..end as usize) {
            self.move_slot(array, slot, layout, guard);
        }
    }

    /// Retires one slot of an array that has a next: moves its counter, or makes the slot unusable.
    /// Any number of threads may do this to one slot at the same time. Only the one whose last swap
    /// succeeds counts the slot as retired.
    pub(super) fn move_slot(&self, array: &Array, slot: &Slot, layout: ShardLayout, guard: &Guard) {
        let next = array.next(guard).expect("only an array with a next one is moved");
        let mut backoff = SpinWait::new();
        loop {
            if slot.meta() == Meta::SEALED {
                return;
            }
            if slot.meta() == Meta::VACANT {
                // If the seal fails, an insert has just claimed the slot. Look again.
                if slot.seal() {
                    return self.retire(array, guard);
                }
                continue;
            }

            let word = slot.word();
            let retired = match word.state() {
                WordState::Moved => return,
                WordState::Cancelled if word == Word::CANCELLED_RETIRED => return,
                WordState::Cancelled => Word::CANCELLED_RETIRED,
                // A fresh counter need not move. Its key gets a new slot in the next array when it
                // comes back.
                WordState::Dead => Word::MOVED,
                // Copy first, then say "moved": a thread that sees MOVED must find the counter in
                // the next array.
                WordState::Moving(payload) => {
                    self.move_into(next, slot.key(), slot.meta(), payload, layout, guard);
                    Word::MOVED
                }
                // Another thread may be changing the counter. Wait until it unlocks the slot.
                WordState::Locked => {
                    backoff.wait();
                    continue;
                }
                // Freeze the value. From here on no charge succeeds on this slot, and the copy
                // cannot become stale.
                WordState::Live(payload) => {
                    slot.compare_and_swap(word, Word::moving(payload));
                    continue;
                }
                // Cancel the insert. Its thread starts over and finds the next array.
                WordState::Unpublished => {
                    slot.compare_and_swap(word, Word::CANCELLED);
                    continue;
                }
            };

            if slot.compare_and_swap(word, retired) {
                return self.retire(array, guard);
            }
        }
    }

    /// Inserts a moving counter into `next` or an array after it, unless another thread has already
    /// done so. A slot keeps its key as long as its array exists. So a thread that comes late finds
    /// the key there and does nothing, whatever has happened to the counter since.
    fn move_into(
        &self,
        next: &Array,
        key: Key,
        meta: Meta,
        payload: Payload,
        layout: ShardLayout,
        guard: &Guard,
    ) {
        let mut search = self.search_from(next, meta.slot_id(key), layout, guard);
        while let KeySlot::Vacant(slot) = search.locate() {
            if search.insert(slot, meta, Word::live(payload)) {
                return;
            }
        }
    }

    /// Counts a retired slot. If it was the last one, removes the array from the shard.
    pub(super) fn retire(&self, array: &Array, guard: &Guard) {
        // Sequentially consistent, like the exchange in `unlink`. One thread may retire an array's
        // last slot while another makes this array the first. At least one of them then sees both,
        // and removes the array.
        let retired = array.retired.fetch_add(1, Ordering::SeqCst) + 1;
        debug_assert!(retired <= array.len(), "each slot is retired once");
        if retired == array.len() {
            self.unlink(guard);
        }
    }

    /// Removes arrays whose slots are all retired from the front of the chain.
    #[cold]
    fn unlink(&self, guard: &Guard) {
        loop {
            let current = self.current.load(Ordering::SeqCst, guard);
            let array = self.array_of(current);
            if array.retired.load(Ordering::SeqCst) < array.len() {
                return;
            }

            // Never null, or the next search would begin at no array. Every array has slots, and
            // whoever retires one has seen a next array before. The load of `retired` reads all of
            // these threads' additions, so what they saw is seen here too. A next array stays.
            let next = array.next_shared(guard);
            debug_assert!(!next.is_null(), "a retired array has a next one");

            let exchange = self.current.compare_exchange(
                current,
                next,
                Ordering::SeqCst,
                Ordering::SeqCst,
                guard,
            );
            if exchange.is_ok() {
                // Safety: no new search begins at this array, and each search that began there
                // holds a guard. The array is freed after the last of them is gone.
                unsafe { guard.defer_destroy(current) };
                // Pass the array to the collector now. An array is large, and would otherwise wait
                // until there is more garbage.
                guard.flush();
            }
        }
    }
}
