//! Checks: decides whether a request may pass, and charges its counters.
//!
//! A check takes the first of these ways that gives an answer. A way that gives up has changed
//! nothing.
//!
//! | way | function | taken when |
//! | --- | --- | --- |
//! | one swap | `try_one_bucket`, `try_one_window` | one charge, on a counter that exists |
//! | one lock, no wait | `try_one_wide` | one charge, on a wide counter that exists |
//! | swap until it succeeds | `check_one_swapping` | one charge; the counter is new or moves |
//! | lock all, wait for none | `try_several` | up to 8 narrow and 8 wide counters, none new |
//! | read only | `read_all` | several charges, and one limit denies already |
//! | lock all, wait for each | `check_locked` | everything else |
//!
//! A *swap* is one compare-and-swap on the slot's state word. "Everything else" is: permits,
//! delays, [chains], lockouts, a new counter that is [wide] or beside others, a bucket whose quota
//! has changed, a counter that a snapshot has yet to read, and a wide counter or one of several
//! that another thread has locked.
//!
//! See also [turns] and [fresh counters].
//!
//! # Several counters
//!
//! Checks of several counters that wait for no other thread. This is the common case of a request
//! with several limits: all counters exist, and no other thread has locked one of them. A counter
//! may be missing if the check charges it nothing.
//!
//! 1. Read all words, and decide. A wide counter is locked to be read (see below).
//! 2. If the request is denied, nothing needs to change.
//! 3. Lock each [narrow] word by a compare-and-swap from the value that was read. Once all are
//!    locked, they still say what the decision was made from.
//! 4. Write the new values, which unlocks them.
//!
//! If a lock fails, the words locked so far get their old values back. That undoes no charge, since
//! no other thread could change them meanwhile. The caller then takes [the way that waits],
//! [`Pinned::check_locked`].
//!
//! The check is decided at the time it came with, not at the time of its locks. That admits nothing
//! too much: if another thread has charged a counter at a later time, the counter shows as much use
//! as it had then, or more.
//!
//! # Wide counters
//!
//! Charges on wide counters that wait for no other thread: sliding windows, and numbers that do not
//! fit the state word. The counter must exist, and no other thread may have locked it.
//!
//! A wide counter can only be read under its lock. A check here takes the lock by one swap or gives
//! up, so it needs no order of keys. It is decided at the time it came with, like a check of
//! [narrow] counters. If another thread has moved the counter on to a later window or sub-window,
//! it gives up too: [the way that waits] reads the clock again.
//!
//! [wide]: crate::kinds#narrow-and-wide
//! [chains]: crate::chain
//! [turns]: crate::delay
//! [fresh counters]: crate::kinds#fresh-counters
//! [narrow]: crate::kinds#narrow-and-wide
//! [the way that waits]: crate::table::all_locked

use alloc::vec::Vec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::delay::MaxDelay;
use crate::kinds::{CounterStorage, Fill, NarrowCharge};
use crate::quota::{Align, Quota};
use crate::sync::SpinWait;
use crate::time::Now;

use super::array::ProbeResult;
use super::charges::{
    charged_units, check_charge_count, check_window, decision, first_reading, reading,
    required_units,
};
use super::locked::{CounterChange, LockedCounter, PreviousQuota};
use super::read::ReadPurpose;
use super::shard::{KeySlot, Search, Shard};
use super::slot::{Payload, Slot, SlotId, SnapshotTag, Word, WordState};
use super::stack_vec::StackVec;
use super::{DecisionClock, Pinned};

/// Most checks have no more charges than this.
const CHARGES_TYPICAL: usize = 4;

/// The most narrow counters that a check may have here, and the most wide ones. Real APIs put fewer
/// limits on one request.
const COUNTERS_MAX: usize = 8;

/// A placeholder for a reading that is yet to be written.
const PLACEHOLDER: Reading = Reading {
    quota: Charge::PLACEHOLDER.quota,
    fill: Fill::Stateless,
    cost: 0,
    fits: true,
    is_drained: false,
    effect: Charge::PLACEHOLDER.effect,
    max_delay: Charge::PLACEHOLDER.on.max_delay(),
};

/// What came of [`Pinned::check_one_cas`].
enum SwapOutcome {
    Decided(Reading),
    /// The quota or the counter needs the wide form, or the counter must be locked to be changed.
    NeedsLock,
}

/// What came of [`Pinned::write_narrow`].
enum WriteOutcome {
    Written,
    /// Another thread charged, inserted, locked or moved the counter first.
    Raced,
    /// Only a thread that has locked the slot may write this counter.
    NeedsLock,
}

impl Pinned<'_> {
    /// Decides a check of one charge, like [`Pinned::check`]. The charge must not be on a
    /// concurrency limit or wait for its turn, since this function returns no permit and no delay.
    ///
    /// # Errors
    /// See [`Refusal`]. Nothing is charged then.
    #[inline(always)]
    pub fn check_one<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        decision_clock: &mut DecisionClock<F>,
    ) -> Result<Reading, Refusal> {
        if let Some(reading) = self.try_one_bucket(charge, decision_clock.now()) {
            return Ok(reading);
        }
        if let Some(reading) = self.try_one_other(charge, decision_clock.now()) {
            return Ok(reading);
        }
        self.check_one_slow(self.table.shard(charge.key), charge, decision_clock)
    }

    /// The first way of [`Pinned::check_one`]: charges a narrow bucket that exists, by one swap.
    /// `None`: no answer, and nothing was charged.
    ///
    /// `try_one_window` would give the same answer. Buckets have a function of their own because it
    /// is inlined into every caller, so that the reading needs no memory.
    #[inline(always)]
    pub fn try_one_bucket(&self, charge: &Charge, now: Now) -> Option<Reading> {
        let Quota::Bucket(bucket) = &charge.quota else { return None };
        // Buckets that delay are left out, so that the others do not pay for copying a maximum
        // delay.
        let is_charged_at_once = matches!(charge.on, ChargeOn::Allow | ChargeOn::Always);
        if !bucket.is_narrow() || !is_charged_at_once {
            return None;
        }
        // A cost of zero must write nothing, and one above the burst could overflow the ticks.
        if charge.cost == 0 || charge.cost > bucket.burst() {
            return None;
        }

        // The error is dropped, because `check_one_slow` moves the horizon.
        self.table.check_horizon(now).ok()?;
        let shard = self.table.shard(charge.key);
        let (slot, from) = self.existing_narrow(shard, charge)?;
        let NarrowCharge { value, fill, fits } =
            bucket.charge_narrow(from.value(), charge.cost, now);

        // The swap succeeds only if the word still is what the decision was made from. If another
        // thread charged, locked or moved the counter meanwhile, the slow way starts over.
        let is_decided = if fits {
            slot.compare_and_swap(Word::live(from), Word::live(Payload::narrow(value)))
        } else {
            // A denial needs no swap. But another thread may have converted the bucket since the
            // word was read.
            charge.on == ChargeOn::Allow && slot.word() == Word::live(from)
        };
        is_decided.then(|| Reading { fits, max_delay: MaxDelay::NONE, ..reading(charge, fill) })
    }

    /// Like [`Pinned::try_one_bucket`], for all other counters that exist, except permits. These
    /// are rarer, so the function is not inlined.
    #[inline(never)]
    pub fn try_one_other(&self, charge: &Charge, now: Now) -> Option<Reading> {
        if charge.on.is_charged_after_serving() {
            return None;
        }

        // The error is dropped, because `check_one_slow` tests both conditions again.
        self.table.check_horizon(now).and(check_window(charge, now)).ok()?;
        let shard = self.table.shard(charge.key);
        if charge.quota.is_wide() {
            return self.try_one_wide(shard, charge, now);
        }
        match charge.quota {
            Quota::Fixed(_) | Quota::Calendar(_) | Quota::Level(_) => {
                self.try_one_window(shard, charge, now)
            }
            _ => None,
        }
    }

    /// Charges a narrow window or level by one swap.
    #[inline(always)]
    fn try_one_window(&self, shard: &Shard, charge: &Charge, now: Now) -> Option<Reading> {
        let (slot, from) = self.existing_narrow(shard, charge)?;
        let NarrowCharge { value, fill, fits } =
            charge.quota.charge_narrow(from.value(), charge.cost, now)?;
        if !fits && charge.on == ChargeOn::Always {
            return None;
        }

        // A check that is denied or costs nothing writes nothing.
        let is_charged = fits && charge.cost > 0;
        if is_charged
            && !slot.compare_and_swap(Word::live(from), Word::live(Payload::narrow(value)))
        {
            return None;
        }
        Some(Reading { fits, ..reading(charge, fill) })
    }

    /// Finds the charge's counter and reads its word, if one swap may change it: the counter exists
    /// in narrow form, no thread has locked it, its shard is not growing, its quota has not
    /// changed, and no snapshot needs to save it first.
    #[inline(always)]
    fn existing_narrow(&self, shard: &Shard, charge: &Charge) -> Option<(&Slot, Payload)> {
        let slot = shard.find_unless_growing(
            SlotId::for_charge(charge),
            self.table.layout,
            &self.guard,
        )?;
        // The word is read before `meta`. Its acquire pairs with the release of the last unlock, so
        // `meta` is at least as new as the word.
        let payload = slot.word().narrow_live()?;
        let meta = slot.meta();

        // Both conditions can change before the caller swaps, and the word can stay the same:
        //
        // - Another thread changes the bucket's quota. The word stays only if it means the same by
        //   both quotas.
        // - A snapshot begins. Then this charge belongs to the snapshot, which waits until this
        //   thread has left the table (see `before_images`).
        let can_swap = !self.table.has_stale_quota(meta, charge) && !shard.needs_before_image(meta);
        can_swap.then_some((slot, payload))
    }

    /// Decides a check of one charge whose first swap gave no answer.
    #[cold]
    fn check_one_slow<F: FnMut() -> Now>(
        &self,
        shard: &Shard,
        charge: &Charge,
        decision_clock: &mut DecisionClock<F>,
    ) -> Result<Reading, Refusal> {
        debug_assert!(charge.quota.storage() != CounterStorage::Permits, "a permit would be lost");
        self.table.advance_to(decision_clock.now());

        // A limit that is charged afterwards only has to be read.
        if charge.on.is_charged_after_serving()
            && !charge.counts_denials()
            && let Some(fill) = self.fill_unlocked(charge, decision_clock.now())?
        {
            let cost = required_units(charge, charge.cost);
            let fits = charge.quota.fits(fill, cost);
            return Ok(Reading { cost, fits, ..reading(charge, fill) });
        }

        match charge.quota.storage() {
            CounterStorage::None => return Ok(first_reading(charge)),
            CounterStorage::Numbers if !charge.on.is_charged_after_serving() => {
                shard.help_move(self.table.layout, &self.guard);
                if let SwapOutcome::Decided(reading) =
                    self.check_one_cas(shard, charge, decision_clock)?
                {
                    return Ok(reading);
                }
            }
            _ => shard.help_move(self.table.layout, &self.guard),
        }

        let mut readings = [first_reading(charge)];
        self.check_locked::<1, _>(core::slice::from_ref(charge), decision_clock, &mut readings)?;
        let [read] = readings;
        Ok(read)
    }

    /// Decides a check: makes all of its charges, or none. `readings` becomes one reading for each
    /// charge, in order. Several charges may be on one counter if their quotas are equal. Their
    /// costs add up.
    ///
    /// # Errors
    /// See [`Refusal`]. Nothing is charged then.
    #[inline(always)]
    pub fn check<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if let [charge] = charges
            && charge.quota.storage() != CounterStorage::Permits
            && !matches!(charge.on, ChargeOn::Delay(_))
        {
            return self.check_single(charge, decision_clock, readings);
        }

        self.table.advance_to(decision_clock.now());
        if let Err(refusal) = check_charge_count(charges) {
            readings.clear();
            return Err(refusal);
        }

        if !charges.is_empty()
            && let Some(verdict) = self.try_multi(charges, decision_clock.now(), readings)
        {
            return Ok(Decision::plain(
                verdict,
                binding_index(verdict, readings),
                decision_clock.now(),
            ));
        }

        self.check_multi_slow(charges, decision_clock, readings)
    }

    /// [`Pinned::check_one`], with the results of [`Pinned::check`].
    #[inline(never)]
    fn check_single<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        readings.clear();
        readings.push(self.check_one(charge, decision_clock)?);
        Ok(decision(readings, decision_clock.now()))
    }

    /// Decides a check for which [`Pinned::try_multi`] has no answer.
    #[inline(never)]
    fn check_multi_slow<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        readings.clear();

        // One limit that denies is enough to deny the check. So most denials need no lock and
        // change nothing, unless some limit is charged for denied requests too.
        let is_denied =
            charges.iter().any(|charge| self.definitely_denies(charge, decision_clock.now()))
                && !charges.iter().any(Charge::counts_denials);
        if charges.is_empty() || is_denied {
            let decision = self.read_all(charges, decision_clock, readings, ReadPurpose::Check)?;
            if decision.verdict == Verdict::Deny || charges.is_empty() {
                return Ok(decision);
            }
            readings.clear();
        }

        self.help_moves(charges);
        readings.extend(charges.iter().map(first_reading));
        // Reserves stack space for as many counters as there may be. Most checks have few.
        let (permit, delay) = match charges.len() {
            0..=CHARGES_TYPICAL => {
                self.check_locked::<CHARGES_TYPICAL, _>(charges, decision_clock, readings)?
            }
            _ => self.check_locked::<CHARGES_MAX, _>(charges, decision_clock, readings)?,
        };
        Ok(Decision { permit, delay, ..decision(readings, decision_clock.now()) })
    }

    /// Whether a limit denies the request, judged from a narrow counter that exists and is not
    /// locked. `false` means "perhaps not".
    #[inline]
    fn definitely_denies(&self, charge: &Charge, now: Now) -> bool {
        let decides_alone =
            charge.effect == Effect::Enforce && charge.on.chain_position().is_none();
        if !decides_alone || charge.quota.storage() != CounterStorage::Numbers {
            return false;
        }

        let shard = self.table.shard(charge.key);
        let Some(slot) =
            shard.find_unless_growing(SlotId::for_charge(charge), self.table.layout, &self.guard)
        else {
            return false;
        };
        let Some(payload) = slot.word().narrow_live() else { return false };
        if self.table.has_stale_quota(slot.meta(), charge) {
            return false;
        }

        let fill = charge.quota.fill_narrow(payload.value(), now);
        !charge.fits(fill, required_units(charge, charge.cost))
    }

    /// Helps each shard of these charges to grow, one step each. The caller must hold no lock: a
    /// step may wait for a locked slot.
    pub(super) fn help_moves(&self, charges: &[Charge]) {
        for charge in charges {
            if charge.quota.storage() != CounterStorage::None {
                self.table.shard(charge.key).help_move(self.table.layout, &self.guard);
            }
        }
    }

    /// Decides a check of one narrow counter. Inserts the counter if it is new, follows it if it
    /// moves, and waits while it is locked. Repeats the swap until no other thread changes the
    /// counter first.
    fn check_one_cas<F: FnMut() -> Now>(
        &self,
        shard: &Shard,
        charge: &Charge,
        decision_clock: &mut DecisionClock<F>,
    ) -> Result<SwapOutcome, Refusal> {
        let Charge { ref quota, cost, .. } = *charge;
        let mut search = shard.search(SlotId::for_charge(charge), self.table.layout, &self.guard);
        let mut backoff = SpinWait::new();

        loop {
            let (slot, word) = match search.locate() {
                KeySlot::Found(slot) => (slot, Some(slot.word())),
                KeySlot::Vacant(slot) => (slot, None),
            };
            let payload = match word.map(Word::state) {
                Some(WordState::Live(payload)) => payload,
                None | Some(WordState::Dead) => Payload::FRESH,
                // A thread is moving the counter to a larger array. Finish the move, then look
                // there.
                Some(WordState::Moving(_) | WordState::Moved) => {
                    search.follow(slot);
                    continue;
                }
                // Decide at the time after the wait: the lock's owner may have charged at a later
                // time than ours.
                Some(WordState::Locked) => {
                    backoff.wait();
                    decision_clock.refresh();
                    continue;
                }
                // A search ends only at slots that have a key, and a key never leaves its slot.
                Some(WordState::Unpublished | WordState::Cancelled) => continue,
            };

            if self.is_stale_slot(slot, word, charge) || payload.is_wide() {
                return Ok(SwapOutcome::NeedsLock);
            }

            let now = decision_clock.now();
            self.table.check_horizon(now).and(check_window(charge, now))?;
            let fill = quota.fill_narrow(payload.value(), now);
            let fits = quota.fits(fill, cost);
            let charged = fill_after_check(charge, fill, fits);
            if charged == fill {
                if !payload.is_fresh()
                    && self.table.is_stale_word(slot, Word::live(payload), charge)
                {
                    continue;
                }
                return Ok(SwapOutcome::Decided(Reading { fits, ..reading(charge, fill) }));
            }

            let Some(value) = quota.narrow(charged, now) else {
                return Ok(SwapOutcome::NeedsLock);
            };
            let to = Word::live(Payload::narrow(value));
            match self.write_narrow(shard, &search, slot, word, to, charge)? {
                WriteOutcome::Written => {
                    return Ok(SwapOutcome::Decided(Reading { fits, ..reading(charge, charged) }));
                }
                WriteOutcome::NeedsLock => return Ok(SwapOutcome::NeedsLock),
                WriteOutcome::Raced => {}
            }
        }
    }

    /// Whether the slot records another quota or limit than the charge has. A dead slot still
    /// records those of its last counter, and they can only change under the lock. `word` is `None`
    /// if the slot is vacant.
    #[inline(always)]
    fn is_stale_slot(&self, slot: &Slot, word: Option<Word>, charge: &Charge) -> bool {
        let meta = slot.meta();
        let Some(word) = word else { return false };
        self.table.has_stale_quota(meta, charge)
            || word == Word::DEAD && meta.limit() != charge.limit
    }

    /// Publishes the word `to`, but only if the slot is still as it was read. `from` is the live or
    /// dead word that was read, or `None` if the slot was vacant.
    #[inline(always)]
    fn write_narrow(
        &self,
        shard: &Shard,
        search: &Search<'_>,
        slot: &Slot,
        from: Option<Word>,
        to: Word,
        charge: &Charge,
    ) -> Result<WriteOutcome, Refusal> {
        // A vacant slot has no snapshot tag, so a new counter needs the lock too while a snapshot
        // runs.
        if shard.needs_before_image(slot.meta()) {
            return Ok(WriteOutcome::NeedsLock);
        }

        // A new counter is counted before it exists, so that no cap is exceeded.
        let is_inserted = match from {
            Some(Word::DEAD) => {
                // If the slot's window length has no number, only the wide form can be read again.
                if !slot.meta().can_be_narrow() {
                    return Ok(WriteOutcome::NeedsLock);
                }
                self.table.count_new_counter(shard, charge.limit)?;
                slot.compare_and_swap(Word::DEAD, to)
            }
            Some(live) => {
                let is_swapped = slot.compare_and_swap(live, to);
                return Ok(if is_swapped { WriteOutcome::Written } else { WriteOutcome::Raced });
            }
            None => {
                let Some(meta) = self.table.meta_narrow(charge) else {
                    return Ok(WriteOutcome::NeedsLock);
                };
                self.table.count_new_counter(shard, charge.limit)?;
                search.insert(slot, meta, to)
            }
        };

        if !is_inserted {
            self.table.uncount(shard, charge.limit);
            return Ok(WriteOutcome::Raced);
        }
        Ok(WriteOutcome::Written)
    }
}

/// The fill of a counter after a check that has only this charge.
#[inline(always)]
fn fill_after_check(charge: &Charge, fill: Fill, fits: bool) -> Fill {
    if charge.cost == 0 {
        fill
    } else if fits {
        charge.quota.charged(fill, charge.cost)
    } else if matches!(charge.on, ChargeOn::Always) {
        charge.quota.saturated(fill, charge.cost)
    } else {
        fill
    }
}

/// A counter that the check is going to charge.
#[derive(Clone, Copy)]
struct PlannedWrite<'g> {
    slot: &'g Slot,
    /// The counter as the check has read it.
    from: Payload,
    /// The counter after the charge, if the check is allowed.
    to: Payload,
    /// The index of its charge.
    index: usize,
}

/// The narrow counters that a check has read.
type PlannedWrites<'g> = StackVec<PlannedWrite<'g>, COUNTERS_MAX>;

/// Whether a charge's counter exists.
enum Presence {
    Present,
    Absent,
}

/// The wide counters that a check has locked, each with the index of its charge.
type WideCounters<'g> = StackVec<(WideCounter<'g>, usize), COUNTERS_MAX>;

impl Pinned<'_> {
    /// Decides a check of several charges and gives each its reading, in order. `None`: no answer.
    /// Then nothing has changed, and the contents of `readings` mean nothing.
    fn try_multi(
        &self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Verdict> {
        let needs_locks = |charge: &Charge| {
            charge.quota.storage() == CounterStorage::Permits
                || charge.on.chain_position().is_some()
        };
        if charges.iter().any(needs_locks) {
            return None;
        }

        let mut locked = StackVec::new();
        let verdict = self.decide_and_charge_narrow(charges, now, readings, &mut locked);
        for &(wide, index) in locked.as_slice() {
            match verdict {
                Some(verdict) => {
                    let is_charged = verdict == Verdict::Allow && wide.fits;
                    readings[index].fill = self.finish_wide(wide, &charges[index], is_charged, now);
                }
                None => wide.unlock(),
            }
        }
        verdict
    }

    /// Decides the check, and charges its narrow counters. The wide ones stay locked and unchanged
    /// in `locked`, also if there is no answer, and their readings lack the fill.
    #[inline(always)]
    fn decide_and_charge_narrow<'g>(
        &'g self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
        locked: &mut WideCounters<'g>,
    ) -> Option<Verdict> {
        let mut writes = PlannedWrites::new();
        let mut allow = true;
        let mut any_absent = false;

        // The readings are written in place: one that is put together elsewhere is copied twice.
        if readings.len() != charges.len() {
            readings.resize(charges.len(), PLACEHOLDER);
        }
        for (index, (charge, read)) in charges.iter().zip(readings.iter_mut()).enumerate() {
            read.quota = charge.quota;
            read.max_delay = charge.on.max_delay();
            read.fill = Fill::Stateless;
            read.fits = true;
            read.is_drained = false;
            read.effect = charge.effect;

            if charge.quota.storage() == CounterStorage::None {
                let first = first_reading(charge);
                read.cost = first.cost;
                read.fits = first.fits;
            } else {
                match self.plan_charge(charge, index, now, read, &mut writes, locked)? {
                    Presence::Present => {}
                    Presence::Absent => any_absent = true,
                }
            }
            allow &= read.passes();
        }

        let writes = writes.as_slice();
        if !allow {
            return self.deny_multi(charges, writes, now, readings);
        }
        // Two charges on one counter must be added up, which this way does not do. If the counter
        // exists, its second lock fails. If it does not exist, nothing would notice.
        if any_absent && has_duplicate_key(charges) {
            return None;
        }
        self.lock_and_write(charges, writes)
    }

    /// Reads the counter of the charge at `index`, and fills in its reading. Adds a narrow counter
    /// to `writes`. Locks a wide one, and adds it to `locked`. `None`: the check must take the way
    /// that waits.
    #[inline(always)]
    fn plan_charge<'g>(
        &'g self,
        charge: &Charge,
        index: usize,
        now: Now,
        read: &mut Reading,
        writes: &mut PlannedWrites<'g>,
        locked: &mut WideCounters<'g>,
    ) -> Option<Presence> {
        // The way that waits returns this error to the caller.
        check_window(charge, now).ok()?;
        let is_charged_even_if_denied = charge.on == ChargeOn::Retroactive && charge.cost > 0;
        if is_charged_even_if_denied {
            return None;
        }

        let cost = charged_units(charge, charge.cost);
        read.cost = required_units(charge, charge.cost);
        let presence = match self.slot_and_word(charge)? {
            Some((slot, word)) if let Some(from) = word.narrow_live() => {
                let NarrowCharge { value, fill, fits } =
                    charge.quota.charge_narrow(from.value(), cost, now)?;
                if !fits && charge.on.may_charge_over_limit() {
                    return None;
                }
                // A bucket whose quota has changed must be converted under its lock.
                if self.table.is_stale_word(slot, word, charge) {
                    return None;
                }
                read.fill = fill;
                read.fits = fits;
                writes.push(PlannedWrite { slot, from, to: Payload::narrow(value), index })?;
                Presence::Present
            }
            Some((slot, word)) if word != Word::DEAD => {
                let wide = self.try_lock_wide(slot, charge, now)?;
                if locked.push((wide, index)).is_none() {
                    wide.unlock();
                    return None;
                }
                read.fits = wide.fits;
                return Some(Presence::Present);
            }
            // There is no counter. If the check takes nothing, it does not matter whether another
            // thread inserts one.
            _ if cost == 0 => {
                read.fill = charge.quota.fill_narrow(0, now);
                Presence::Absent
            }
            _ => return None,
        };

        // A check takes nothing from a limit that is charged by reports. If the units that it needs
        // are not left, the way that waits finds out when they will be.
        if charge.on.is_charged_after_serving() && !charge.quota.fits(read.fill, read.cost) {
            return None;
        }
        Some(presence)
    }

    /// Charges the narrow counters of an allowed check: steps 3 and 4 above. `None`: a counter has
    /// changed since it was read, or a snapshot runs. Nothing is charged then.
    #[inline(always)]
    fn lock_and_write(&self, charges: &[Charge], writes: &[PlannedWrite<'_>]) -> Option<Verdict> {
        for (position, write) in writes.iter().enumerate() {
            // Acquire and release: the lock sees all that the last owner wrote, and the next owner
            // sees ours.
            let is_locked =
                write.slot.compare_and_swap(Word::live(write.from), Word::locked(write.from));
            // The quota is looked at again: another thread may have changed it and left the word as
            // it was. Under the lock it cannot change any more.
            if !is_locked || self.table.has_stale_quota(write.slot.meta(), &charges[write.index]) {
                let locked_count = if is_locked { position + 1 } else { position };
                return unlock_unchanged(&writes[..locked_count]);
            }
        }

        // Ask only now that all are locked, so that a snapshot sees the whole check or nothing of
        // it (see `before_images`). If a snapshot runs, the way that waits saves the counters
        // first.
        if self.active_snapshot() != SnapshotTag::NONE {
            return unlock_unchanged(writes);
        }

        // Other threads see the charges one after the other, but nobody can charge or read a
        // counter that is still locked.
        for write in writes {
            write.slot.unlock(Word::live(write.to));
        }
        Some(Verdict::Allow)
    }

    /// The slot of a charge's counter and its word. `Some(None)`: the key has no slot. `None`: the
    /// shard is growing.
    #[inline(always)]
    fn slot_and_word(&self, charge: &Charge) -> Option<Option<(&Slot, Word)>> {
        let home = self.table.shard(charge.key).home(charge.key, self.table.layout, &self.guard);
        Some(match home.locate_unless_growing(SlotId::for_charge(charge), &self.guard)? {
            ProbeResult::Found(slot) => Some((slot, slot.word())),
            _ => None,
        })
    }

    /// Finishes a check that is denied, with readings of the counters as they were. `None`: the
    /// check must be decided again under locks, because a limit is charged for denied requests too,
    /// or because two charges on one counter must be added up.
    #[inline(never)]
    fn deny_multi(
        &self,
        charges: &[Charge],
        writes: &[PlannedWrite<'_>],
        now: Now,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        let always = charges.iter().any(|charge| charge.on == ChargeOn::Always);
        if always || has_duplicate_key(charges) {
            return None;
        }

        for PlannedWrite { index, from, .. } in writes {
            readings[*index].fill = charges[*index].quota.fill_narrow(from.value(), now);
        }
        Some(Verdict::Deny)
    }
}

/// Whether two charges are on one counter.
fn has_duplicate_key(charges: &[Charge]) -> bool {
    let has_counter = |charge: &Charge| charge.quota.storage() != CounterStorage::None;
    for (index, charge) in charges.iter().enumerate() {
        if !has_counter(charge) {
            continue;
        }
        let id = SlotId::for_charge(charge);
        if charges[..index]
            .iter()
            .any(|other| has_counter(other) && SlotId::for_charge(other) == id)
        {
            return true;
        }
    }
    false
}

/// Gives locked words their old values back. Always returns `None`, since the check has no answer.
#[cold]
fn unlock_unchanged<T>(writes: &[PlannedWrite<'_>]) -> Option<T> {
    for write in writes {
        write.slot.unlock(Word::live(write.from));
    }
    None
}

/// A wide counter that this thread has locked for a charge, and not changed.
#[derive(Clone, Copy)]
struct WideCounter<'g> {
    slot: &'g Slot,
    payload: Payload,
    /// Whether the charge fits.
    fits: bool,
}

impl WideCounter<'_> {
    /// Ends the lock without a change.
    #[inline]
    pub(super) fn unlock(self) {
        self.slot.unlock(Word::live(self.payload));
    }
}

impl Pinned<'_> {
    /// Decides a check of one wide counter. `None`: no answer, and nothing was charged.
    #[inline(always)]
    fn try_one_wide(&self, shard: &Shard, charge: &Charge, now: Now) -> Option<Reading> {
        let slot = shard.find_unless_growing(
            SlotId::for_charge(charge),
            self.table.layout,
            &self.guard,
        )?;
        let wide = self.try_lock_wide(slot, charge, now)?;

        // Ask under the lock (see `before_images`). The way that waits saves the counter first.
        if self.active_snapshot() != SnapshotTag::NONE {
            wide.unlock();
            return None;
        }

        let fill = self.finish_wide(wide, charge, wide.fits, now);
        Some(Reading { fits: wide.fits, ..reading(charge, fill) })
    }

    /// Locks the counter in a slot, and finds out whether the charge fits. `None`: the counter is
    /// not wide, another thread has it, or the charge needs the way that waits. It is not locked
    /// then.
    #[inline(always)]
    fn try_lock_wide<'g>(
        &self,
        slot: &'g Slot,
        charge: &Charge,
        now: Now,
    ) -> Option<WideCounter<'g>> {
        let payload = slot.word().wide_live()?;
        // Acquire and release, see `Slot::compare_and_swap`: this thread now sees what the last owner wrote to
        // the counter's wide form.
        if !slot.compare_and_swap(Word::live(payload), Word::locked(payload)) {
            return None;
        }

        let fits = self.fits_wide(&LockedCounter::new(slot, payload), charge, now);
        let wide = WideCounter { slot, payload, fits: fits == Some(true) };
        if !wide.fits && (fits.is_none() || charge.on.may_charge_over_limit()) {
            wide.unlock();
            return None;
        }
        Some(wide)
    }

    /// Whether a charge fits. `None`: the counter was last charged at a later time or by another
    /// quota, or the charge may begin a lockout's block.
    #[inline(always)]
    fn fits_wide(&self, locked: &LockedCounter<'_>, charge: &Charge, now: Now) -> Option<bool> {
        let quota = &charge.quota;
        let cost = required_units(charge, charge.cost);
        if let Quota::Sliding(sliding) = quota {
            return self.table.rings.get(locked.payload.ring_id()?).fits(sliding, cost, now);
        }

        let fill = self.fill(locked, quota, cost, now);
        let needs_slow_path = match (quota, fill) {
            (Quota::Fixed(fixed), Fill::Window { opened, .. }) => {
                fixed.align() == Align::First && opened > now.time.as_nanos()
            }
            (Quota::Bucket(_), _) => {
                self.table.has_stale_quota(locked.slot.meta(), charge)
                    || !matches!(self.previous_quota(locked, charge), PreviousQuota::Same)
            }
            _ => false,
        };
        (!needs_slow_path).then(|| quota.fits(fill, cost))
    }

    /// Makes the charge if `is_charged`, and ends the lock. Returns the fill of the counter then.
    #[inline(always)]
    fn finish_wide(
        &self,
        wide: WideCounter<'_>,
        charge: &Charge,
        is_charged: bool,
        now: Now,
    ) -> Fill {
        let mut locked = LockedCounter::new(wide.slot, wide.payload);
        let cost = required_units(charge, charge.cost);
        if !is_charged || charged_units(charge, cost) == 0 {
            let fill = self.fill(&locked, &charge.quota, cost, now);
            wide.unlock();
            return fill;
        }

        let rings = &self.table.rings;
        if let Quota::Sliding(sliding) = &charge.quota
            && let Some(id) = wide.payload.ring_id()
            && let Some(fill) = rings.get(id).try_charge(sliding, cost, now)
        {
            wide.unlock();
            return fill;
        }

        let fill = self.apply_change(&mut locked, charge, CounterChange::Charge(cost), cost, now);
        self.unlock(&locked, charge.key);
        fill
    }
}
