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
//! [wide]: crate::kinds#narrow-and-wide
//! [chains]: crate::chain
//! [turns]: crate::turn
//! [fresh counters]: crate::kinds#fresh-counters

use alloc::vec::Vec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding};
use crate::kinds::{CounterStorage, Fill, NarrowCharge};
use crate::quota::Quota;
use crate::sync::SpinWait;
use crate::time::Now;
use crate::turn::MaxDelay;

use super::charges::{decision, first_reading, needed, reading, within_charges, within_window};
use super::read::ReadPurpose;
use super::shard::{KeySlot, Search, Shard};
use super::slot::{Payload, Slot, SlotId, Word, WordState};
use super::{Pinned, Stamp};

/// Most checks have no more charges than this.
const CHARGES_USUAL: usize = 4;

/// What came of [`Pinned::check_one_swapping`].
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
        stamp: &mut Stamp<F>,
    ) -> Result<Reading, Refusal> {
        if let Some(reading) = self.try_one_bucket(charge, stamp.now()) {
            return Ok(reading);
        }
        if let Some(reading) = self.try_one_other(charge, stamp.now()) {
            return Ok(reading);
        }
        self.check_one_slow(self.table.shard(charge.key), charge, stamp)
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
        self.table.within_horizon(now).ok()?;
        let shard = self.table.shard(charge.key);
        let (slot, from) = self.existing_narrow(shard, charge)?;
        let NarrowCharge { value, fill, fits } =
            bucket.charge_narrow(from.value(), charge.cost, now);

        // The swap succeeds only if the word still is what the decision was made from. If another
        // thread charged, locked or moved the counter meanwhile, the slow way starts over.
        let is_decided = if fits {
            slot.swap(Word::live(from), Word::live(Payload::narrow(value)))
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
        if charge.on.is_afterwards() {
            return None;
        }

        // The error is dropped, because `check_one_slow` tests both conditions again.
        self.table.within_horizon(now).and(within_window(charge, now)).ok()?;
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
        if is_charged && !slot.swap(Word::live(from), Word::live(Payload::narrow(value))) {
            return None;
        }
        Some(Reading { fits, ..reading(charge, fill) })
    }

    /// Finds the charge's counter and reads its word, if one swap may change it: the counter exists
    /// in narrow form, no thread has locked it, its shard is not growing, its quota has not
    /// changed, and no snapshot needs to save it first.
    #[inline(always)]
    fn existing_narrow(&self, shard: &Shard, charge: &Charge) -> Option<(&Slot, Payload)> {
        let slot = shard.find_unless_growing(SlotId::of(charge), self.table.layout, &self.guard)?;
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
        stamp: &mut Stamp<F>,
    ) -> Result<Reading, Refusal> {
        debug_assert!(charge.quota.storage() != CounterStorage::Permits, "a permit would be lost");
        self.table.reach(stamp.now());

        // A limit that is charged afterwards only has to be read.
        if charge.on.is_afterwards()
            && !charge.counts_denials()
            && let Some(fill) = self.fill_unlocked(charge, stamp.now())?
        {
            let cost = needed(charge, charge.cost);
            let fits = charge.quota.fits(fill, cost);
            return Ok(Reading { cost, fits, ..reading(charge, fill) });
        }

        match charge.quota.storage() {
            CounterStorage::None => return Ok(first_reading(charge)),
            CounterStorage::Numbers if !charge.on.is_afterwards() => {
                shard.help_move(self.table.layout, &self.guard);
                if let SwapOutcome::Decided(reading) =
                    self.check_one_swapping(shard, charge, stamp)?
                {
                    return Ok(reading);
                }
            }
            _ => shard.help_move(self.table.layout, &self.guard),
        }

        let mut readings = [first_reading(charge)];
        self.check_locked::<1, _>(core::slice::from_ref(charge), stamp, &mut readings)?;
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
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if let [charge] = charges
            && charge.quota.storage() != CounterStorage::Permits
            && !matches!(charge.on, ChargeOn::Turn(_))
        {
            return self.check_single(charge, stamp, readings);
        }

        self.table.reach(stamp.now());
        if let Err(refusal) = within_charges(charges) {
            readings.clear();
            return Err(refusal);
        }

        if !charges.is_empty()
            && let Some(verdict) = self.try_several(charges, stamp.now(), readings)
        {
            return Ok(Decision::plain(verdict, binding(verdict, readings), stamp.now()));
        }

        self.check_several_slow(charges, stamp, readings)
    }

    /// [`Pinned::check_one`], with the results of [`Pinned::check`].
    #[inline(never)]
    fn check_single<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        readings.clear();
        readings.push(self.check_one(charge, stamp)?);
        Ok(decision(readings, stamp.now()))
    }

    /// Decides a check for which [`Pinned::try_several`] has no answer.
    #[inline(never)]
    fn check_several_slow<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        readings.clear();

        // One limit that denies is enough to deny the check. So most denials need no lock and
        // change nothing, unless some limit is charged for denied requests too.
        let is_denied = charges.iter().any(|charge| self.surely_denies(charge, stamp.now()))
            && !charges.iter().any(Charge::counts_denials);
        if charges.is_empty() || is_denied {
            let decision = self.read_all(charges, stamp, readings, ReadPurpose::Check)?;
            if decision.verdict == Verdict::Deny || charges.is_empty() {
                return Ok(decision);
            }
            readings.clear();
        }

        self.help_moves(charges);
        readings.extend(charges.iter().map(first_reading));
        // Reserves stack space for as many counters as there may be. Most checks have few.
        let (permit, delay) = match charges.len() {
            0..=CHARGES_USUAL => self.check_locked::<CHARGES_USUAL, _>(charges, stamp, readings)?,
            _ => self.check_locked::<CHARGES_MAX, _>(charges, stamp, readings)?,
        };
        Ok(Decision { permit, delay, ..decision(readings, stamp.now()) })
    }

    /// Whether a limit denies the request, judged from a narrow counter that exists and is not
    /// locked. `false` means "perhaps not".
    #[inline]
    fn surely_denies(&self, charge: &Charge, now: Now) -> bool {
        let decides_alone = charge.effect == Effect::Enforce && charge.on.link().is_none();
        if !decides_alone || charge.quota.storage() != CounterStorage::Numbers {
            return false;
        }

        let shard = self.table.shard(charge.key);
        let Some(slot) =
            shard.find_unless_growing(SlotId::of(charge), self.table.layout, &self.guard)
        else {
            return false;
        };
        let Some(payload) = slot.word().narrow_live() else { return false };
        if self.table.has_stale_quota(slot.meta(), charge) {
            return false;
        }

        let fill = charge.quota.fill_narrow(payload.value(), now);
        !charge.fits(fill, needed(charge, charge.cost))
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
    fn check_one_swapping<F: FnMut() -> Now>(
        &self,
        shard: &Shard,
        charge: &Charge,
        stamp: &mut Stamp<F>,
    ) -> Result<SwapOutcome, Refusal> {
        let Charge { ref quota, cost, .. } = *charge;
        let mut search = shard.search(SlotId::of(charge), self.table.layout, &self.guard);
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
                    stamp.renew();
                    continue;
                }
                // A search ends only at slots that have a key, and a key never leaves its slot.
                Some(WordState::Unpublished | WordState::Cancelled) => continue,
            };

            if self.is_stale_slot(slot, word, charge) || payload.is_wide() {
                return Ok(SwapOutcome::NeedsLock);
            }

            let now = stamp.now();
            self.table.within_horizon(now).and(within_window(charge, now))?;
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
                slot.swap(Word::DEAD, to)
            }
            Some(live) => {
                let is_swapped = slot.swap(live, to);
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
