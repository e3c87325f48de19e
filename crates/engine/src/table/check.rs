//! Checks: deciding whether a request may pass, and charging its counters.
//!
//! A check tries these paths in order, until one decides it. A path that gives up has changed
//! nothing.
//!
//! | path | function | used for |
//! | --- | --- | --- |
//! | single CAS | `try_one_bucket`, `try_one_window` | one existing narrow counter |
//! | single try-lock | `try_one_wide` | one existing wide counter |
//! | CAS loop | `check_one_cas` | one narrow counter that is new or moving |
//! | try-lock all | `try_multi` | up to 8 narrow and 8 wide counters, none new |
//! | read only | `read_all` | several charges, of which one already denies |
//! | blocking | `check_locked` | everything else |
//!
//! The blocking path, in `all_locked.rs`, handles permits, [delays](crate::delay), [fallback
//! chains](crate::chain), lockouts, and buckets whose quota has changed. It also handles counters
//! that a snapshot has yet to read, and new or contended counters that are wide or are checked
//! together with others.
//!
//! # Several counters
//!
//! `try_multi` covers the typical request with several limits: all counters exist, and none is
//! locked. A counter may be missing if the check charges it nothing.
//!
//! 1. Read all words, and decide. A wide counter has to be locked to be read.
//! 2. If the request is denied, there is nothing to write.
//! 3. Lock each narrow word with a CAS from the value that was read. Once all words are locked, the
//!    decision is known to be still valid.
//! 4. Store the new values, which unlocks the words.
//!
//! If a CAS fails, the words locked so far are restored and the check falls back to the blocking
//! path. Restoring undoes no charge, because no other thread could change those words while they
//! were locked.
//!
//! The check is decided at the time that the caller passed, not at the time of locking. This cannot
//! over-admit: a counter that another thread charged at a later time shows at least as much usage
//! at the earlier time.
//!
//! # Wide counters
//!
//! Sliding windows, and counters whose numbers do not fit in the state word, can only be read under
//! their lock. The fast paths try the lock once and never wait, so they need no lock order. They
//! too decide at the caller's time. If another thread has already advanced the counter to a later
//! window or sub-window, they fall back to the blocking path, which reads the clock again.

use alloc::vec::Vec;
use core::hint::cold_path;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index, readings_at};
use crate::delay::MaxDelay;
use crate::kinds::{CounterStorage, Fill, NarrowCharge};
use crate::quota::{Align, Kind, Quota};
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

/// Checks with at most this many charges use smaller stack arrays.
const CHARGES_TYPICAL: usize = 4;

/// The maximum number of narrow counters, and of wide counters, in `try_multi`. Real APIs put fewer
/// limits on one request.
const COUNTERS_MAX: usize = 8;

enum SwapOutcome {
    Decided(Reading),
    /// The quota or counter needs the wide form, or the counter can only be changed under its lock.
    NeedsLock,
}

enum WriteOutcome {
    Written,
    /// Another thread charged, inserted, locked or moved the counter first. The caller retries.
    Raced,
    NeedsLock,
}

impl Pinned<'_> {
    /// Decides a check with a single charge, like [`Pinned::check`].
    ///
    /// This function returns neither a permit nor a delay, so the charge must not be for a
    /// concurrency limit or use [`ChargeOn::Delay`].
    ///
    /// # Errors
    ///
    /// See [`Refusal`]. On error, nothing is charged.
    #[inline]
    pub fn check_one<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        clock: &mut DecisionClock<F>,
    ) -> Result<Reading, Refusal> {
        if let Some(reading) = self.try_one_bucket(charge, clock.now()) {
            return Ok(reading);
        }
        if let Some(reading) = self.try_one_other(charge, clock.now()) {
            return Ok(reading);
        }
        self.check_one_slow(self.table.shard(charge.key), charge, clock)
    }

    /// Tries to decide a charge on an existing narrow bucket with one CAS. `None` means that
    /// nothing was charged, and the caller must use a slower path.
    ///
    /// `try_one_window` would give the same result. Buckets have their own function so that it can
    /// be inlined into every caller, which keeps the reading in registers.
    #[inline(always)]
    pub fn try_one_bucket(&self, charge: &Charge, now: Now) -> Option<Reading> {
        let Quota::Bucket(bucket) = &charge.quota else { return None };
        // Delaying buckets are excluded, so that other buckets do not pay for copying a maximum
        // delay.
        let is_charged_at_once = matches!(charge.on, ChargeOn::Allow | ChargeOn::Always);
        if !bucket.is_narrow() || !is_charged_at_once {
            return None;
        }
        // A cost of zero must not write, and a cost above the burst could overflow the ticks.
        if charge.cost == 0 || charge.cost > bucket.burst() {
            return None;
        }

        // The error can be dropped, because `check_one_slow` advances the horizon.
        self.table.check_horizon(now).ok()?;
        let shard = self.table.shard(charge.key);
        let (slot, from) = self.existing_narrow(shard, charge)?;
        let NarrowCharge { value, fill, fits } =
            bucket.charge_narrow(from.value(), charge.cost, now);

        // The CAS fails if another thread has charged, locked or moved the counter since it was
        // read. The slow path then starts over.
        let is_decided = if fits {
            slot.compare_and_swap(Word::live(from), Word::live(Payload::narrow(value)))
        } else {
            // A denial needs no CAS, but another thread may have converted the bucket since the
            // word was read.
            matches!(charge.on, ChargeOn::Allow) && slot.word() == Word::live(from)
        };
        is_decided.then(|| Reading { fits, max_delay: MaxDelay::NONE, ..reading(charge, fill) })
    }

    /// Like [`Pinned::try_one_bucket`], for all other existing counters except those of concurrency
    /// limits. These are less common, so this function is not inlined.
    #[inline(never)]
    pub fn try_one_other(&self, charge: &Charge, now: Now) -> Option<Reading> {
        let is_wide = charge.quota.is_wide();
        let is_window =
            matches!(charge.quota, Quota::Fixed(_) | Quota::Calendar(_) | Quota::Level(_));
        if !(is_wide || is_window) || charge.on.is_charged_after_serving() {
            return None;
        }

        // The error can be dropped, because `check_one_slow` tests both conditions again.
        self.table.check_horizon(now).and(check_window(charge, now)).ok()?;
        let shard = self.table.shard(charge.key);
        if is_wide {
            self.try_one_wide(shard, charge, now)
        } else {
            self.try_one_window(shard, charge, now)
        }
    }

    /// Tries to decide a charge on an existing narrow window or level with one CAS.
    #[inline]
    fn try_one_window(&self, shard: &Shard, charge: &Charge, now: Now) -> Option<Reading> {
        let (slot, from) = self.existing_narrow(shard, charge)?;
        let NarrowCharge { value, fill, fits } =
            charge.quota.charge_narrow(from.value(), charge.cost, now)?;
        if !fits && matches!(charge.on, ChargeOn::Always) {
            return None;
        }

        let is_charged = fits && charge.cost > 0;
        if is_charged
            && !slot.compare_and_swap(Word::live(from), Word::live(Payload::narrow(value)))
        {
            return None;
        }
        Some(Reading { fits, ..reading(charge, fill) })
    }

    /// Returns the slot and payload of a counter that a single CAS may update.
    ///
    /// The counter must be narrow and unlocked, with an unchanged quota, in a shard that is not
    /// being resized, and must not need a before-image.
    #[inline(always)]
    fn existing_narrow(&self, shard: &Shard, charge: &Charge) -> Option<(&Slot, Payload)> {
        let slot = shard.find_unless_growing(
            SlotId::for_charge(charge),
            self.table.layout,
            &self.guard,
        )?;
        // Load the word before `meta`. Its Acquire pairs with the Release of the last unlock, so
        // `meta` is at least as new as the word.
        let payload = slot.word().narrow_live()?;
        let meta = slot.meta();

        // Either condition can change before the caller's CAS without changing the word. Both races
        // are harmless:
        //
        // - If another thread converts the bucket, the word stays the same only if it has the same
        //   meaning under both quotas.
        // - If a snapshot begins, it includes this charge, because it waits for this thread to
        //   unpin (see `before_images`).
        let can_swap = !self.table.has_stale_quota(meta, charge) && !shard.needs_before_image(meta);
        can_swap.then_some((slot, payload))
    }

    /// Decides a single charge after the fast paths have given up. It is not `cold`, because it
    /// decides the first check of every key.
    #[inline(never)]
    fn check_one_slow<F: FnMut() -> Now>(
        &self,
        shard: &Shard,
        charge: &Charge,
        clock: &mut DecisionClock<F>,
    ) -> Result<Reading, Refusal> {
        debug_assert!(charge.quota.storage() != CounterStorage::Permits, "a permit would be lost");
        self.table.advance_to(clock.now());

        // A limit that is charged after serving only has to be read.
        if charge.on.is_charged_after_serving()
            && !charge.counts_denials()
            && let Some(fill) = self.fill_unlocked(charge, clock.now())?
        {
            let cost = required_units(charge, charge.cost);
            let fits = charge.quota.fits(fill, cost);
            return Ok(Reading { cost, fits, ..reading(charge, fill) });
        }

        match charge.quota.storage() {
            CounterStorage::None => return Ok(first_reading(charge)),
            CounterStorage::Numbers if !charge.on.is_charged_after_serving() => {
                shard.help_move(self.table.layout, &self.guard);
                if let SwapOutcome::Decided(reading) = self.check_one_cas(shard, charge, clock)? {
                    return Ok(reading);
                }
            }
            _ => shard.help_move(self.table.layout, &self.guard),
        }

        let mut readings = [first_reading(charge)];
        self.check_locked::<1, _>(core::slice::from_ref(charge), clock, &mut readings)?;
        let [read] = readings;
        Ok(read)
    }

    /// Decides a check atomically: either all charges are applied or none. Fills `readings` with
    /// one reading per charge, in order.
    ///
    /// Several charges may share a counter if their quotas are equal. Their costs are summed.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]. On error, nothing is charged.
    #[inline(always)]
    pub fn check<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        readings.truncate(charges.len());
        match self.try_check(charges, &clock.now(), readings_at(readings, 0, charges.len())) {
            Some(verdict) => {
                Ok(Decision::plain(verdict, binding_index(verdict, readings), clock.now()))
            }
            None => self.check_slow(charges, clock, readings),
        }
    }

    /// The first half of [`Pinned::check`], which neither waits nor inserts, and leaves payments to
    /// the caller. `None` means that nothing
    /// has changed, that the contents of `readings` are unspecified, and that the caller must use
    /// [`Pinned::check_slow`].
    #[inline(always)]
    pub(crate) fn try_check(
        &self,
        charges: &[Charge],
        now: &Now,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        match (charges, readings) {
            ([charge], [read]) if matches!(charge.on, ChargeOn::Allow | ChargeOn::Always) => {
                self.try_one(charge, now, read)
            }
            (_, readings) => self.try_multi(charges, now, readings),
        }
    }

    #[inline(always)]
    fn try_one(&self, charge: &Charge, now: &Now, read: &mut Reading) -> Option<Verdict> {
        match self.try_one_bucket(charge, *now) {
            Some(reading) => *read = reading,
            None => {
                *read = self.try_one_other(charge, *now)?;
            }
        }
        Some(if read.passes() { Verdict::Allow } else { Verdict::Deny })
    }

    /// The second half of [`Pinned::check`], which can decide any check.
    #[inline(never)]
    pub(crate) fn check_slow<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        readings.clear();
        if let [charge] = charges
            && charge.quota.storage() != CounterStorage::Permits
            && !matches!(charge.on, ChargeOn::Delay(_))
        {
            readings.push(self.check_one_slow(self.table.shard(charge.key), charge, clock)?);
            return Ok(decision(readings, clock.now()));
        }

        self.table.advance_to(clock.now());
        check_charge_count(charges)?;

        // One denying limit denies the whole check. Most denials therefore need no lock and no
        // write, unless a limit also counts denied requests.
        let is_denied = charges.iter().any(|charge| self.definitely_denies(charge, clock.now()))
            && !charges.iter().any(Charge::counts_denials);
        if charges.is_empty() || is_denied {
            let decision = self.read_all(charges, clock, readings, ReadPurpose::Check)?;
            if decision.verdict == Verdict::Deny || charges.is_empty() {
                return Ok(decision);
            }
            readings.clear();
        }

        self.help_moves(charges);
        readings.extend(charges.iter().map(first_reading));
        // The const parameter sizes the stack arrays, and most checks have few charges.
        let (permit, delay) = match charges.len() {
            0..=CHARGES_TYPICAL => {
                self.check_locked::<CHARGES_TYPICAL, _>(charges, clock, readings)?
            }
            _ => self.check_locked::<CHARGES_MAX, _>(charges, clock, readings)?,
        };
        Ok(Decision { permit, delay, ..decision(readings, clock.now()) })
    }

    /// Returns `true` if an unlocked read of an existing narrow counter shows that `charge` denies
    /// the request. `false` is inconclusive.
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

    /// Performs one resize step in each shard of `charges` that is being resized.
    ///
    /// The caller must hold no lock, because a step may wait for a locked slot.
    pub(super) fn help_moves(&self, charges: &[Charge]) {
        for charge in charges {
            if charge.quota.storage() != CounterStorage::None {
                self.table.shard(charge.key).help_move(self.table.layout, &self.guard);
            }
        }
    }

    /// Decides a charge on a narrow counter in a CAS loop. Inserts the counter if it is new,
    /// follows it if it is moving, and waits while it is locked.
    fn check_one_cas<F: FnMut() -> Now>(
        &self,
        shard: &Shard,
        charge: &Charge,
        clock: &mut DecisionClock<F>,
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
                // Finish the move, then continue in the next array.
                Some(WordState::Moving(_) | WordState::Moved) => {
                    search.follow(slot);
                    continue;
                }
                // Refresh the clock after waiting, because the lock holder may have charged at a
                // later time than this check's.
                Some(WordState::Locked) => {
                    backoff.wait();
                    clock.refresh();
                    continue;
                }
                // Cannot happen: a search only finds slots that have a key, and a slot never loses
                // its key.
                Some(WordState::Unpublished | WordState::Cancelled) => continue,
            };

            if self.is_stale_slot(slot, word, charge) || payload.is_wide() {
                return Ok(SwapOutcome::NeedsLock);
            }

            let now = clock.now();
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

    /// Returns whether the slot's metadata names another quota or limit than `charge`. `word` is
    /// `None` for a vacant slot.
    ///
    /// A dead slot keeps the metadata of its last counter, and metadata can only be changed under
    /// the lock.
    #[inline]
    fn is_stale_slot(&self, slot: &Slot, word: Option<Word>, charge: &Charge) -> bool {
        let meta = slot.meta();
        let Some(word) = word else { return false };
        self.table.has_stale_quota(meta, charge)
            || word == Word::DEAD && meta.limit() != charge.limit
    }

    /// Publishes the word `to` if the slot is unchanged. `from` is the live or dead word that was
    /// read, or `None` for a vacant slot.
    #[inline]
    fn write_narrow(
        &self,
        shard: &Shard,
        search: &Search<'_>,
        slot: &Slot,
        from: Option<Word>,
        to: Word,
        charge: &Charge,
    ) -> Result<WriteOutcome, Refusal> {
        // A vacant slot has no snapshot tag, so an insert also needs the lock during a snapshot.
        if shard.needs_before_image(slot.meta()) {
            return Ok(WriteOutcome::NeedsLock);
        }

        // Count a new counter before inserting it, so that no cap is ever exceeded.
        let is_inserted = match from {
            Some(Word::DEAD) => {
                // Without a registered window length, only the wide form can be decoded later.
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

/// Returns the fill of a counter after a check that consists of `charge` alone.
#[inline]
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

/// An update of a narrow counter, computed without a lock.
#[derive(Clone, Copy)]
struct PlannedWrite<'g> {
    slot: &'g Slot,
    /// The payload that the decision was based on.
    from: Payload,
    /// The payload to store if the check is allowed.
    to: Payload,
    /// The index of the charge.
    index: usize,
}

type PlannedWrites<'g> = StackVec<PlannedWrite<'g>, COUNTERS_MAX>;

/// Whether a charge's counter exists.
enum Presence {
    Present,
    Absent,
}

/// Locked wide counters, each with the index of its charge.
type WideCounters<'g> = StackVec<(WideCounter<'g>, usize), COUNTERS_MAX>;

impl Pinned<'_> {
    /// Implements [`Pinned::try_check`] for several charges.
    #[inline(never)]
    fn try_multi(
        &self,
        charges: &[Charge],
        now: &Now,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        // The slow path reports these errors.
        self.table.check_horizon(*now).and(check_charge_count(charges)).ok()?;
        let mut locked = StackVec::new();
        let verdict = self.decide_and_charge_narrow(charges, now, readings, &mut locked);
        for &(wide, index) in locked.as_slice() {
            match verdict {
                Some(verdict) => {
                    let is_charged = verdict == Verdict::Allow && wide.fits;
                    readings[index].fill =
                        self.finish_wide(wide, &charges[index], is_charged, *now);
                }
                None => wide.unlock(),
            }
        }
        verdict
    }

    /// Decides the check and charges its narrow counters.
    ///
    /// Wide counters are left locked and unchanged in `locked`, even if the result is `None`. The
    /// caller must unlock them and set the fill in their readings.
    #[inline]
    fn decide_and_charge_narrow<'g>(
        &'g self,
        charges: &[Charge],
        now: &Now,
        readings: &mut [Reading],
        locked: &mut WideCounters<'g>,
    ) -> Option<Verdict> {
        let mut writes = PlannedWrites::new();
        let mut allow = true;
        let mut any_absent = false;

        for (index, (charge, read)) in charges.iter().zip(readings.iter_mut()).enumerate() {
            match self.plan_ordinary(charge, now, read) {
                Some((slot, from, to)) => writes.push(PlannedWrite { slot, from, to, index })?,
                None => {
                    cold_path();
                    let presence =
                        self.plan_charge(charge, index, now, read, &mut writes, locked)?;
                    any_absent |= matches!(presence, Presence::Absent);
                }
            }
            allow &= read.passes();
        }

        let writes = writes.as_slice();
        if !allow {
            return self.deny_multi(charges, writes, *now, readings);
        }
        // Charges on the same counter must be summed, which this path does not do. For an existing
        // counter the second lock attempt fails, but a missing counter needs this explicit test.
        if any_absent && has_duplicate_key(charges) {
            return None;
        }
        self.lock_and_write(charges, writes)
    }

    /// The fast path of `plan_charge`, for an existing narrow bucket or window that is charged if the
    /// request is allowed. Returns the counter's slot, with the payload before and after the charge.
    #[inline(always)]
    fn plan_ordinary(
        &self,
        charge: &Charge,
        now: &Now,
        read: &mut Reading,
    ) -> Option<(&Slot, Payload, Payload)> {
        if !matches!(charge.on, ChargeOn::Allow) {
            return None;
        }

        match &charge.quota {
            Quota::Bucket(bucket)
                if bucket.is_narrow() && (1..=bucket.burst()).contains(&charge.cost) =>
            {
                let (slot, from) = self.find_narrow(charge, Kind::Bucket)?;
                Some((
                    slot,
                    from,
                    record_narrow(
                        charge,
                        bucket.charge_narrow(from.value(), charge.cost, *now),
                        read,
                    ),
                ))
            }
            Quota::Calendar(calendar) => {
                let (slot, from) = self.find_narrow(charge, Kind::Calendar)?;
                Some((
                    slot,
                    from,
                    record_narrow(
                        charge,
                        calendar.add_narrow(from.value(), charge.cost, *now)?,
                        read,
                    ),
                ))
            }
            Quota::Fixed(fixed) => {
                let (slot, from) = self.find_narrow(charge, Kind::Fixed)?;
                let charged = fixed.charge_narrow(from.value(), charge.cost, *now)?;
                Some((slot, from, record_narrow(charge, charged, read)))
            }
            _ => None,
        }
    }

    /// Returns the slot and payload of an unlocked narrow counter. `kind` must be the charge's.
    #[inline(always)]
    fn find_narrow(&self, charge: &Charge, kind: Kind) -> Option<(&Slot, Payload)> {
        let (shard, id) = (self.table.shard(charge.key), SlotId::counter(charge.key, kind));
        let slot = shard.find_unless_growing(id, self.table.layout, &self.guard)?;
        Some((slot, slot.word().narrow_live()?))
    }

    /// Reads the counter of the charge at `index` into `read`.
    ///
    /// A narrow counter is added to `writes`. A wide counter is locked and added to `locked`.
    /// Returns `None` if the check needs the blocking path.
    #[inline(never)]
    fn plan_charge<'g>(
        &'g self,
        charge: &Charge,
        index: usize,
        &now: &Now,
        read: &mut Reading,
        writes: &mut PlannedWrites<'g>,
        locked: &mut WideCounters<'g>,
    ) -> Option<Presence> {
        let is_charged_even_if_denied =
            matches!(charge.on, ChargeOn::Retroactive) && charge.cost > 0;
        let needs_locks = charge.quota.storage() == CounterStorage::Permits
            || charge.is_payment()
            || charge.on.chain_position().is_some();
        if is_charged_even_if_denied || needs_locks {
            return None;
        }
        if charge.quota.storage() == CounterStorage::None {
            *read = first_reading(charge);
            return Some(Presence::Present);
        }
        // The slow path reports this error.
        check_window(charge, now).ok()?;

        *read = reading(charge, Fill::Stateless);
        let cost = charged_units(charge, charge.cost);
        read.cost = required_units(charge, charge.cost);
        let presence = match self.slot_and_word(charge)? {
            Some((slot, word)) if let Some(from) = word.narrow_live() => {
                let NarrowCharge { value, fill, fits } =
                    charge.quota.charge_narrow(from.value(), cost, now)?;
                if !fits && charge.on.may_charge_over_limit() {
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
            // The counter is missing. Nothing is charged to it, so a concurrent insert does not
            // matter.
            _ if cost == 0 => {
                read.fill = charge.quota.fill_narrow(0, now);
                Presence::Absent
            }
            _ => return None,
        };

        // Such a limit was evaluated with a cost of zero above. If its required units are not
        // available, the slow path computes the retry time.
        if charge.on.is_charged_after_serving() && !charge.quota.fits(read.fill, read.cost) {
            return None;
        }
        Some(presence)
    }

    /// Charges the narrow counters of an allowed check (steps 3 and 4 in the module docs).
    ///
    /// Returns `None`, with nothing charged, if a counter has changed since it was read or a
    /// snapshot is active.
    #[inline]
    fn lock_and_write(&self, charges: &[Charge], writes: &[PlannedWrite<'_>]) -> Option<Verdict> {
        for (position, write) in writes.iter().enumerate() {
            // The CAS acquires the previous holder's writes. It pairs with the Release in
            // `Slot::unlock`.
            let is_locked =
                write.slot.compare_and_swap(Word::live(write.from), Word::locked(write.from));
            // Test the quota under the lock, because a conversion may have left the word unchanged.
            if !is_locked || self.table.has_stale_quota(write.slot.meta(), &charges[write.index]) {
                let locked_count = if is_locked { position + 1 } else { position };
                return unlock_unchanged(&writes[..locked_count]);
            }
        }

        // Test this only once all counters are locked, so that a snapshot sees all of the check or
        // none of it (see `before_images`). The blocking path saves the before-images.
        if self.active_snapshot() != SnapshotTag::NONE {
            return unlock_unchanged(writes);
        }

        // The stores become visible one by one, but no thread can read or charge a counter that is
        // still locked, so the check appears atomic.
        // The known maximum lets the compiler unroll the loop without a remainder.
        for write in writes.iter().take(COUNTERS_MAX) {
            write.slot.unlock(Word::live(write.to));
        }
        Some(Verdict::Allow)
    }

    /// Returns `None` if the shard is being resized, and `Some(None)` if the key has no slot.
    #[inline]
    fn slot_and_word(&self, charge: &Charge) -> Option<Option<(&Slot, Word)>> {
        let home = self.table.shard(charge.key).home(charge.key, self.table.layout, &self.guard);
        Some(match home.locate_unless_growing(SlotId::for_charge(charge), &self.guard)? {
            ProbeResult::Found(slot) => Some((slot, slot.word())),
            _ => None,
        })
    }

    /// Finishes a denied check, resetting the readings to the uncharged fills.
    ///
    /// Returns `None` if the blocking path must decide instead, because a limit also counts denied
    /// requests, two charges share a counter, or a bucket's quota has changed.
    #[inline(never)]
    fn deny_multi(
        &self,
        charges: &[Charge],
        writes: &[PlannedWrite<'_>],
        now: Now,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        let always = charges.iter().any(|charge| matches!(charge.on, ChargeOn::Always));
        if always || has_duplicate_key(charges) {
            return None;
        }

        for &PlannedWrite { slot, index, from, to } in writes {
            // A bucket whose quota has changed must be converted under its lock.
            if self.table.is_stale_word(slot, Word::live(from), &charges[index]) {
                return None;
            }
            if to != from {
                readings[index].fill = charges[index].quota.fill_narrow(from.value(), now);
            }
        }
        Some(Verdict::Deny)
    }
}

/// Stores the result of an ordinary charge in `read`, and returns the counter's new payload.
#[inline]
fn record_narrow(charge: &Charge, charged: NarrowCharge, read: &mut Reading) -> Payload {
    let NarrowCharge { value, fill, fits } = charged;
    *read = Reading { fits, max_delay: MaxDelay::NONE, ..reading(charge, fill) };
    Payload::narrow(value)
}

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

/// Unlocks `writes` with their original values. Always returns `None`, for the caller to pass on.
#[cold]
fn unlock_unchanged<T>(writes: &[PlannedWrite<'_>]) -> Option<T> {
    for write in writes {
        write.slot.unlock(Word::live(write.from));
    }
    None
}

/// A wide counter that a fast path has locked but not yet changed.
#[derive(Clone, Copy)]
struct WideCounter<'g> {
    slot: &'g Slot,
    payload: Payload,
    fits: bool,
}

impl WideCounter<'_> {
    #[inline]
    pub(super) fn unlock(self) {
        self.slot.unlock(Word::live(self.payload));
    }
}

impl Pinned<'_> {
    /// Tries to decide a charge on an existing wide counter. `None` means that nothing was charged.
    #[inline]
    fn try_one_wide(&self, shard: &Shard, charge: &Charge, now: Now) -> Option<Reading> {
        let slot = shard.find_unless_growing(
            SlotId::for_charge(charge),
            self.table.layout,
            &self.guard,
        )?;
        let wide = self.try_lock_wide(slot, charge, now)?;

        // This must be tested under the lock (see `before_images`). The blocking path saves the
        // before-image.
        if self.active_snapshot() != SnapshotTag::NONE {
            wide.unlock();
            return None;
        }

        let fill = self.finish_wide(wide, charge, wide.fits, now);
        Some(Reading { fits: wide.fits, ..reading(charge, fill) })
    }

    /// Tries to lock a wide counter, and evaluates `charge` on it.
    ///
    /// Returns `None`, without holding the lock, if the counter is not wide, is already locked, or
    /// needs the blocking path.
    #[inline(always)]
    fn try_lock_wide<'g>(
        &self,
        slot: &'g Slot,
        charge: &Charge,
        now: Now,
    ) -> Option<WideCounter<'g>> {
        let payload = slot.word().wide_live()?;
        // The CAS pairs with the Release in `Slot::unlock`, so this thread sees the previous
        // holder's writes to the cell or ring.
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

    /// Returns whether `charge` fits, or `None` if the blocking path must decide.
    ///
    /// That is the case if the counter was last charged at a later time or under another quota, or
    /// if the charge may start a lockout.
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

    /// Charges the counter if `is_charged`, unlocks it, and returns its fill.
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
