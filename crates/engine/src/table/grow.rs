//! Incremental resizing: moves a shard's counters to a new array while checks continue.
//!
//! Rehashing a shard in one go would stall its checks. Instead, a full array gets a successor, and
//! threads that use the shard each move a few slots before doing their own work. A thread that
//! finds a slot in the middle of a move finishes that move itself, so no thread waits for another
//! unless a slot is locked. The sweep uses the same mechanism to replace an array that is much too
//! large.
//!
//! A move *seals* vacant slots, so that nothing can be inserted into them. A slot is *retired* once
//! its counter has moved, or once it has no counter and can no longer get one. When all slots of an
//! array are retired, the array is unlinked from the shard, and is freed once no pinned thread can
//! still reach it.
//!
//! The successor may fill up before the first array is unlinked, and then gets its own successor.
//! The arrays therefore form a chain, which every search walks from the start.

use crate::key::Key;
use crate::sync::epoch::Guard;
use crate::sync::{Ordering, SpinWait};

use super::ShardLayout;
use super::array::Array;
use super::probe;
use super::segment::round_to_segments;
use super::shard::{KeySlot, Shard};
use super::slot::{Meta, Payload, Slot, Word, WordState};

/// The number of slots that a thread moves each time it helps.
const MOVES_PER_STEP: u32 = if cfg!(table_model) { 2 } else { 128 };

impl Shard {
    /// Counts a claimed slot, and begins a move if `array` is now too full.
    pub(super) fn count_claim(&self, array: &Array, guard: &Guard) {
        // Relaxed is enough, because the count publishes no other data.
        let claimed = array.claimed.fetch_add(1, Ordering::Relaxed) + 1;
        debug_assert!(claimed <= array.len(), "each slot is claimed at most once");
        if probe::is_full(claimed, array.len()) {
            self.begin_move(array, guard);
        }
    }

    /// Gives `array` a successor sized for the live counters, unless it has one.
    #[cold]
    pub(super) fn begin_move(&self, array: &Array, guard: &Guard) {
        if array.next(guard).is_none() {
            let live = self.live.load(Ordering::Relaxed);
            // Rounding makes the array at most a sixteenth smaller, which still leaves it far from
            // full.
            let slots = round_to_segments(probe::slots_after_move(live, self.initial_slots));
            let number = array.number.wrapping_add(1);
            array.try_set_next(Array::new(number, slots, &self.pool), guard);
        }
    }

    /// Moves a few slots if a move is in progress.
    ///
    /// The caller must hold no lock, because a step may wait for slots that other threads have
    /// locked.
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

        // Relaxed is enough, because the cursor only divides the work. `move_slot` is correct even
        // if two threads move the same slot.
        let first = array.cursor.fetch_add(MOVES_PER_STEP, Ordering::Relaxed).min(array.len());
        let end = first.saturating_add(MOVES_PER_STEP).min(array.len());
        for slot in array.slots().range(first as usize..end as usize) {
            self.move_slot(array, slot, layout, guard);
        }
    }

    /// Retires `slot`, first copying its counter, if any, to the next array. `array` must have a
    /// successor.
    ///
    /// Any number of threads may call this for the same slot. Only the thread whose final CAS
    /// succeeds counts the slot as retired.
    pub(super) fn move_slot(&self, array: &Array, slot: &Slot, layout: ShardLayout, guard: &Guard) {
        let next = array.next(guard).expect("only an array with a next one is moved");
        let mut backoff = SpinWait::new();
        loop {
            if slot.meta() == Meta::SEALED {
                return;
            }
            if slot.meta() == Meta::VACANT {
                // If sealing fails, another thread has just claimed or sealed the slot.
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
                // A fresh counter need not be copied. Its key gets a slot in the next array if it
                // is used again.
                WordState::Dead => Word::MOVED,
                // Copy before marking the slot: a thread that sees `MOVED` must find the counter in
                // the next array.
                WordState::Moving(payload) => {
                    self.move_into(next, slot.key(), slot.meta(), payload, layout, guard);
                    Word::MOVED
                }
                WordState::Locked => {
                    backoff.wait();
                    continue;
                }
                // Freeze the value, so that no charge can succeed on this slot and make the copy
                // stale.
                WordState::Live(payload) => {
                    slot.compare_and_swap(word, Word::moving(payload));
                    continue;
                }
                // Cancel the insert. The inserting thread retries and finds the next array.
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

    /// Inserts a moving counter into `next` or a later array, unless another thread has already
    /// done so.
    ///
    /// A slot keeps its key for the lifetime of its array. A late thread therefore finds the key
    /// and does nothing, whatever has happened to the counter since.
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

    /// Counts a retired slot, and unlinks `array` after its last one.
    pub(super) fn retire(&self, array: &Array, guard: &Guard) {
        // SeqCst pairs with the CAS and loads in `unlink`. If one thread retires an array's last
        // slot while another makes that array the head of the chain, at least one of them sees both
        // changes and unlinks the array.
        let retired = array.retired.fetch_add(1, Ordering::SeqCst) + 1;
        debug_assert!(retired <= array.len(), "each slot is retired once");
        if retired == array.len() {
            self.unlink(guard);
        }
    }

    /// Unlinks all fully retired arrays at the head of the chain.
    #[cold]
    fn unlink(&self, guard: &Guard) {
        loop {
            let current = self.current.load(Ordering::SeqCst, guard);
            let array = self.array_of(current);
            if array.retired.load(Ordering::SeqCst) < array.len() {
                return;
            }

            // This is never null. Every array has slots, and a thread retires a slot only after
            // seeing the successor, which never changes. The load of `retired` above synchronizes
            // with all those increments, so this thread sees the successor too.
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
                // SAFETY: This thread's CAS unlinked the array, so it is destroyed only once. No
                // new search can reach it, and every search that did holds a guard, which defers
                // the destruction.
                unsafe { guard.defer_destroy(current) };
                // Hand the array to the collector now. It is large, and would otherwise wait until
                // more garbage accumulates.
                guard.flush();
            }
        }
    }
}
