//! Reading counters without charging them, for a peek or for a check that is certain to be denied.
//!
//! Narrow counters are read without locks. If any counter of a request needs its lock, all of the
//! request's counters are locked and read again.
//!
//! # Prefetching
//!
//! In a large table, a check would spend most of its time on cache misses: finding a slot takes
//! three dependent loads and an address translation. The CPU overlaps these misses only if they
//! occur in one short loop, so a batch is prefetched several counters at a time. Requests that are
//! queued first, as in a cluster, are not yet in a batch and are prefetched one by one. Prefetching
//! never affects a decision.

use alloc::vec::Vec;

use crate::chain;
use crate::charge::Charge;
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::key::Key;
use crate::kinds::{CounterStorage, Fill};
use crate::quota::Quota;
use crate::sync::AtomicU64;
use crate::time::{Nanos, Now};

use super::charges::{check_charge_count, check_window, decision, reading, total_cost};
use super::prefetch::prefetch;
use super::slot::{Payload, SlotId, WordState};
use super::stack_vec::StackVec;
use super::{DecisionClock, Pinned, probe};

/// The number of charges that are prefetched together.
const STEP: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// A check that is expected to be denied. It may remove expired permits, and convert buckets
    /// whose quota has changed.
    Check,
    /// A peek, which must change nothing, because replicas serve different peeks and must stay
    /// equal.
    Peek,
}

impl Pinned<'_> {
    /// Returns what [`Pinned::check`] would decide, without charging anything.
    ///
    /// If no counter needs its lock, the readings are not atomic: other threads may charge in
    /// between.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]. A full table is not an error for a peek.
    pub fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        self.read_all(charges, clock, readings, ReadPurpose::Peek)
    }

    /// Returns the charges that may need a new key, with their indices.
    ///
    /// Omits only those limits of a fallback chain that would not be charged at `now`. If the peek
    /// that determines this fails, nothing is omitted.
    pub fn charges_needing_capacity<'c>(
        &self,
        charges: &'c [Charge],
        now: Now,
    ) -> impl Iterator<Item = (usize, &'c Charge)> + use<'c> {
        let mut readings = Vec::new();
        if chain::has_choice(charges)
            && self.peek(charges, &mut DecisionClock::at(now), &mut readings).is_err()
        {
            readings.clear();
        }

        let is_on_standby =
            move |index: usize| readings.get(index).is_some_and(Reading::is_on_standby);
        charges.iter().enumerate().filter(move |(index, _)| !is_on_standby(*index))
    }

    /// Reads all counters at the same timestamp and returns the decision, without charging.
    pub(super) fn read_all<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
        purpose: ReadPurpose,
    ) -> Result<Decision, Refusal> {
        self.table.check_horizon(clock.now())?;
        check_charge_count(charges)?;

        if !self.read_unlocked(charges, clock.now(), readings)? {
            self.read_locked(charges, clock, readings, purpose)?;
        }
        if chain::has_choice(charges) {
            chain::choose_links(charges, readings);
        }

        let decision = decision(readings, clock.now());
        let delay = if decision.verdict == Verdict::Allow {
            readings.iter().map(Reading::delay).max().unwrap_or_default()
        } else {
            Nanos::ZERO
        };
        Ok(Decision { delay, ..decision })
    }

    /// Fills `readings` without locks. Returns `false` if some counter needs its lock.
    fn read_unlocked(
        &self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<bool, Refusal> {
        readings.clear();
        for charge in charges {
            let cost = total_cost(charges, charge)?;
            let Some(fill) = self.fill_unlocked(charge, now)? else { return Ok(false) };
            let fits = charge.fits(fill, cost);
            readings.push(Reading { cost, fits, ..reading(charge, fill) });
        }
        Ok(true)
    }

    /// Returns one counter's fill at `now`, for a check of the charge's cost. Changes nothing.
    ///
    /// # Errors
    ///
    /// See [`Refusal`].
    #[inline]
    pub fn read(&self, charge: &Charge, now: Now) -> Result<Fill, Refusal> {
        self.table.check_horizon(now)?;
        if let Some(fill) = self.fill_unlocked(charge, now)? {
            return Ok(fill);
        }
        let Some(locked) = self.lock_existing(SlotId::for_charge(charge)) else {
            return Ok(charge.quota.fill_narrow(0, now));
        };
        let fill = self.fill_after_catch_up(&locked, charge, charge.cost, now);
        self.unlock(&locked, charge.key);
        Ok(fill)
    }

    /// Reads a counter without locking it.
    ///
    /// Returns `None` if the lock is needed: the counter is wide, its quota has changed, or another
    /// thread holds the lock and may charge it at a later timestamp.
    pub(super) fn fill_unlocked(&self, charge: &Charge, now: Now) -> Result<Option<Fill>, Refusal> {
        if charge.quota.storage() == CounterStorage::None {
            return Ok(Some(Fill::Stateless));
        }
        check_window(charge, now)?;

        let shard = self.table.shard(charge.key);
        let id = SlotId::for_charge(charge);
        let mut search = shard.search(id, self.table.layout, &self.guard);
        while let Some(slot) = search.find() {
            let word = slot.word();
            match word.state() {
                WordState::Dead => break,
                WordState::Moved => search.follow(slot),
                // A `Moving` payload is still current, because nothing charges it until it has
                // moved.
                WordState::Live(payload) | WordState::Moving(payload)
                    if !payload.is_wide() && !self.table.is_stale_word(slot, word, charge) =>
                {
                    return Ok(Some(charge.quota.fill_narrow(payload.value(), now)));
                }
                WordState::Live(_) | WordState::Moving(_) | WordState::Locked => return Ok(None),
                WordState::Unpublished | WordState::Cancelled => {
                    unreachable!("a search ends at slots that have a key")
                }
            }
        }

        // A missing counter is fresh.
        Ok(Some(charge.quota.fill_narrow(0, now)))
    }

    /// Returns whether the charge's counter occupies a key. It may be fresh but not yet swept.
    pub fn has_counter(&self, charge: &Charge) -> bool {
        let shard = self.table.shard(charge.key);
        let mut search = shard.search(SlotId::for_charge(charge), self.table.layout, &self.guard);
        while let Some(slot) = search.find() {
            match slot.word().state() {
                WordState::Moved => search.follow(slot),
                state => return !matches!(state, WordState::Dead),
            }
        }
        false
    }

    /// Returns a slot's payload, or `None` if the slot is missing, dead or locked.
    pub(super) fn payload(&self, key: Key, id: SlotId) -> Option<Payload> {
        let mut search = self.table.shard(key).search(id, self.table.layout, &self.guard);
        loop {
            let slot = search.find()?;
            match slot.word().state() {
                WordState::Live(payload) | WordState::Moving(payload) => return Some(payload),
                WordState::Moved => search.follow(slot),
                _ => return None,
            }
        }
    }
}

/// The progress of prefetching through a batch. Slots are prefetched first, and the wide state that
/// they point to one step later.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lookahead {
    /// Charges before this index are fully prefetched.
    ready: usize,
    /// The first charge whose slot has not been prefetched.
    next: usize,
    /// Whether the most recent step had a charge with wide state.
    has_wide: bool,
}

impl Pinned<'_> {
    /// Prefetches the slots at which a search for `key` starts.
    #[inline]
    pub fn prefetch(&self, key: Key) {
        self.table.shard(key).home(key, self.table.layout, &self.guard).prefetch();
    }

    /// Prefetches all counters of a short batch.
    #[inline(never)]
    pub fn prefetch_all(&self, batch: &[Charge], now: Now) {
        // A single charge has no other cache miss to overlap with.
        if batch.len() > 1 && self.prefetch_slots(batch) {
            batch.chunks(STEP).for_each(|step| self.prefetch_wide(step, now));
        }
    }

    /// Returns whether some of the counters have wide state.
    #[inline(always)]
    fn prefetch_slots(&self, charges: &[Charge]) -> bool {
        // The compiler would load these again after each atomic load.
        let (shards, layout) = (&*self.table.shards, self.table.layout);
        let mut has_wide = false;
        for charge in charges {
            // A charge without a counter has a key too, and is too rare to be worth a test.
            let shard = &shards[probe::shard(charge.key.high, layout.shard_bits)];
            shard.home(charge.key, layout, &self.guard).prefetch();
            has_wide |= charge.quota.is_wide();
        }
        has_wide
    }

    /// Prefetches the counters of a long batch that is decided in order. Call it before each check, with
    /// `end` as the index in `batch` at which that check's charges end.
    #[inline]
    pub fn look_ahead(&self, batch: &[Charge], end: usize, ahead: &mut Lookahead, now: Now) {
        // A single charge has no other cache miss to overlap with.
        while ahead.ready < end && batch.len() > 1 {
            self.prefetch_step(batch, ahead, now);
        }
    }

    /// Prefetches the slots of one step, and the wide state of the previous step, whose slots
    /// should be in cache by now.
    #[inline(never)]
    fn prefetch_step(&self, batch: &[Charge], ahead: &mut Lookahead, now: Now) {
        let step = |from: usize| batch.get(from..batch.len().min(from + STEP)).unwrap_or_default();
        let has_wide = self.prefetch_slots(step(ahead.next));
        let previous = ahead.next.saturating_sub(STEP);
        if ahead.has_wide {
            self.prefetch_wide(step(previous), now);
        }
        *ahead = Lookahead { ready: previous, next: ahead.next + STEP, has_wide };
    }

    /// Prefetches wide state without locking. If the state is freed meanwhile, the prefetch is only
    /// wasted.
    #[inline(never)]
    fn prefetch_wide(&self, step: &[Charge], now: Now) {
        // Collect the addresses first, to keep the prefetch loop short.
        let mut addresses: StackVec<_, STEP> = StackVec::new();
        for charge in step.iter().filter(|charge| charge.quota.is_wide()) {
            if let Some(words) = self.wide_words(charge, now) {
                addresses.push(words);
            }
        }
        for word in addresses.as_slice().as_flattened() {
            prefetch(*word);
        }
    }

    /// Returns the words of a cell or ring that a charge will access.
    #[inline]
    fn wide_words(&self, charge: &Charge, now: Now) -> Option<[&AtomicU64; 3]> {
        let table = self.table;
        let shard = table.shard(charge.key);
        let slot =
            shard.find_unless_growing(SlotId::for_charge(charge), table.layout, &self.guard)?;
        let payload = slot.word().wide_live()?;

        Some(match &charge.quota {
            Quota::Sliding(sliding) => {
                table.rings.get(payload.ring_id()?).words_to_charge(sliding, now)
            }
            _ => [table.cells.first_word(payload.cell()?); 3],
        })
    }
}
