//! Reads counters without charging them: for a peek, and for a check that is sure to be denied.
//!
//! [Narrow](crate::kinds#narrow-and-wide) counters are read without a lock. If one counter of a
//! check needs its lock, all of them are locked and read again.
//!
//! # Prefetching
//!
//! Loads counters into the processor's cache before their checks are decided. With many keys, a
//! check would otherwise spend most of its time waiting for memory. No decision depends on it.
//!
//! To find a slot takes three loads, one after the other, and then the address of its page. The
//! processor overlaps these waits only for counters that are prefetched in one short loop. So a
//! batch is prefetched in steps of several counters. Requests that are stored first, as in a
//! cluster, have no batch yet, and are prefetched one by one.
//!
//! See also [narrow and wide counters].
//!
//! [narrow and wide counters]: crate::kinds#narrow-and-wide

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
use super::{DecisionClock, Pinned};

/// How many charges are prefetched together.
const STEP: usize = 8;

/// Why counters are read without being charged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// A real check that is expected to be denied. It may remove permits that have expired, and
    /// convert buckets whose quota has changed.
    Check,
    /// A peek, which must change nothing: replicas that answer different peeks must stay equal.
    Peek,
}

impl Pinned<'_> {
    /// Says what [`Pinned::check`] would decide, and charges nothing. If no counter is locked for
    /// it, other threads may charge between two readings.
    ///
    /// # Errors
    /// See [`Refusal`]. A full table is no error here.
    pub fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        self.read_all(charges, decision_clock, readings, ReadPurpose::Peek)
    }

    /// The charges of a check that may need capacity now, each with its index. This leaves out only
    /// the links of a chain that would not pay. If the peek fails, the payers are unknown, so no
    /// charge is left out.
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

    /// Reads all limits as of the same time and decides, without charging.
    ///
    /// `purpose` says whether counters may be brought up to date on the way.
    pub(super) fn read_all<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
        purpose: ReadPurpose,
    ) -> Result<Decision, Refusal> {
        self.table.check_horizon(decision_clock.now())?;
        check_charge_count(charges)?;

        if !self.read_unlocked(charges, decision_clock.now(), readings)? {
            self.read_locked(charges, decision_clock, readings, purpose)?;
        }
        if chain::has_choice(charges) {
            chain::choose_links(charges, readings);
        }

        let decision = decision(readings, decision_clock.now());
        let delay = if decision.verdict == Verdict::Allow {
            readings.iter().map(Reading::delay).max().unwrap_or_default()
        } else {
            Nanos::ZERO
        };
        Ok(Decision { delay, ..decision })
    }

    /// Reads all counters without a lock. Returns false if one of them must be locked to be read.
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

    /// The fill of one counter at `now`, for a check of the charge's cost. It changes nothing.
    ///
    /// # Errors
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

    /// The fill of a counter at `now`. `None`: it must be locked to be read, because it is wide,
    /// its quota has changed, or another thread has locked it and may charge it at a later time.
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
                // The counter is in the next array.
                WordState::Moved => search.follow(slot),
                // A value on the move is still the current one: nobody charges it before it has
                // arrived.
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

        // The key has no counter, so nothing is charged.
        Ok(Some(charge.quota.fill_narrow(0, now)))
    }

    /// Whether the table counts a counter for this charge. It may be fresh, and not swept yet.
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

    /// Reads a slot's payload without a lock. `None`: there is no such slot, or another thread has
    /// locked it.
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

/// How far the charges of a batch are prefetched. Their slots come first. A step later, the slots
/// say where the memory of the wide counters is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lookahead {
    /// The charges before this one can be decided.
    ready: usize,
    /// The first charge whose slot is not prefetched.
    next: usize,
    /// Whether the last step had wide counters.
    has_wide: bool,
}

impl Pinned<'_> {
    /// Begins to load the cache lines that most likely hold the key's counter.
    #[inline(always)]
    pub fn prefetch(&self, key: Key) {
        self.table.shard(key).home(key, self.table.layout, &self.guard).prefetch();
    }

    /// Prefetches the counters of a batch that is decided in order. Call it before each check,
    /// whose charges end at index `end` of `batch`.
    #[inline(always)]
    pub fn look_ahead(&self, batch: &[Charge], end: usize, ahead: &mut Lookahead, now: Now) {
        // A single counter has no other that could be loaded meanwhile.
        while ahead.ready < end && batch.len() > 1 {
            self.prefetch_step(batch, ahead, now);
        }
    }

    #[inline(never)]
    fn prefetch_step(&self, batch: &[Charge], ahead: &mut Lookahead, now: Now) {
        let step = |from: usize| batch.get(from..batch.len().min(from + STEP)).unwrap_or_default();
        let mut has_wide = false;
        for charge in step(ahead.next) {
            if charge.quota.storage() != CounterStorage::None {
                self.prefetch(charge.key);
                has_wide |= charge.quota.is_wide();
            }
        }

        let previous = ahead.next.saturating_sub(STEP);
        if ahead.has_wide {
            self.prefetch_wide(step(previous), now);
        }
        *ahead = Lookahead { ready: previous, next: ahead.next + STEP, has_wide };
    }

    /// Begins to load the memory that the slots of wide counters refer to. This takes no lock: if a
    /// counter leaves that memory meanwhile, only the load is wasted.
    #[inline(never)]
    fn prefetch_wide(&self, step: &[Charge], now: Now) {
        // All addresses first, so that the loop that waits for memory is short.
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

    /// The words beside its slot that a charge on a wide counter will touch.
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
