//! The blocking path: locks all counters of a command in key order, then checks, reads or amends
//! them atomically.
//!
//! This path waits for other threads' locks, and can decide any check. The fast paths in `check.rs`
//! fall back to it when they find a locked counter.
//!
//! A charge's cost determines several amounts. For a cost of 5:
//!
//! | amount | meaning | normal limit | charged by reports | retroactive |
//! | --- | --- | --- | --- | --- |
//! | `required_units` | must be available to pass | 5 | 5 | 1 |
//! | `charged_units` | charged if the check is allowed | 5 | 0 | 0 |
//! | `retroactive_units` | charged whatever the verdict | 0 | 0 | 5 |
//!
//! Fallback chains add a fourth amount, `paid_units`. It is 5 for the link (a limit in the chain)
//! that [`chain::choose_links`] selects, and 0 for the other links.
//!
//! Charges and readings are in the caller's order, and are indexed by `charge_index` or `first`.
//! Counters are deduplicated and in key order, and are indexed by `index`.
//!
//! # Settling reservations
//!
//! Settling a [reservation](crate::reservation) corrects its counters. Suppose that 100 units were
//! reserved. If 70 were used, up to 30 are refunded. If 120 were used, the *overrun* of 20 is
//! charged even if that exceeds the quota.
//!
//! The charge carries the quota from the time of the reservation, which may be out of date. Unlike
//! a check, a correction therefore never converts a bucket.

use alloc::vec::Vec;
use core::convert::Infallible;

use crate::chain;
use crate::charge::{Amend, CHARGES_MAX, Charge, ChargeOn, LimitId, PastCharge};
use crate::decision::{Reading, Refusal};
use crate::kinds::{CounterStorage, Fill};
use crate::permit::Permit;
use crate::quota::Quota;
use crate::sync::Ordering;
use crate::time::{Nanos, Now};

use super::charges::{
    charged_units, check_charge_count, check_window, first_reading, reading, required_units,
    total_cost,
};
use super::locked::{CounterChange, LockedCounter, PreviousQuota};
use super::permits::NewPermit;
use super::read::ReadPurpose;
use super::slot::{SlotId, SnapshotTag};
use super::{DecisionClock, Pinned};

const _: () = assert!(CHARGES_MAX <= u64::BITS as usize, "a mask has one bit for each charge");

impl Pinned<'_> {
    /// Locks the existing counters of `charges` and reads them, without charging.
    ///
    /// All counters are read at the same time, after the last lock, so their retry times are
    /// comparable.
    pub(super) fn read_locked<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
        purpose: ReadPurpose,
    ) -> Result<(), Refusal> {
        readings.clear();
        readings.extend(charges.iter().map(first_reading));

        let never_inserts = |_: &Charge, _| false;
        self.with_all_locked::<CHARGES_MAX, _, _>(charges, clock, never_inserts, |counters| {
            if purpose == ReadPurpose::Check {
                counters.catch_up();
            }
            for index in 0..counters.len() {
                let fill = counters.fill(index);
                let fits = counters.charge(index).fits(fill, counters.costs[index]);
                counters.set_readings(readings, index, fill, fits);
            }
            Ok(())
        })
    }

    /// Applies `amend` to the counters of `charges` atomically. Returns the number of counters and
    /// the time of the change.
    ///
    /// A counter that occurs several times is amended once, and [`Amend::AddCost`] adds the sum of
    /// the costs. Caps have no counter and are skipped. A concurrency counter can only be set to
    /// zero, which releases all its permits; amendments other than `Set` leave it unchanged.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]. On error, nothing is amended.
    pub fn amend<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<(usize, Now), Refusal> {
        self.amend_with_wall_step(
            charges,
            amend,
            &|_| Nanos::ZERO,
            clock,
            readings,
            &mut Vec::new(),
        )
    }

    /// Like [`Pinned::amend`], but accounts for steps of wall time and reports the previous state.
    ///
    /// For a refund, `wall_step` returns how far wall time has stepped forward between the original
    /// charge and the given time. It is a callback because the clock is read again once the
    /// counters are locked. For an adjustment, `before` receives the readings from before the
    /// change.
    pub(crate) fn amend_with_wall_step<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        wall_step: &dyn Fn(Now) -> Nanos,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
        before: &mut Vec<Reading>,
    ) -> Result<(usize, Now), Refusal> {
        readings.clear();
        self.table.advance_to(clock.now());
        check_charge_count(charges)?;
        if let Amend::Set(used @ 1..) = amend
            && charges.iter().any(|charge| charge.quota.storage() == CounterStorage::Permits)
        {
            return Err(Refusal::PermitsCannotBeSet { used });
        }

        let charges: Vec<Charge> =
            charges.iter().filter_map(|charge| charge_to_amend(charge, amend)).collect();
        self.help_moves(&charges);
        readings.extend(charges.iter().map(first_reading));

        self.with_all_locked::<CHARGES_MAX, _, _>(
            &charges,
            clock,
            |charge, _| charge.on != ChargeOn::Clear,
            |counters| {
                counters.catch_up();
                let wall_step = wall_step(counters.now);
                // An amendment cannot be denied.
                let fits = true;
                if amend.is_adjustment() {
                    before.extend_from_slice(readings);
                    for index in 0..counters.len() {
                        counters.set_readings(before, index, counters.fill(index), fits);
                    }
                }

                for index in 0..counters.len() {
                    let clears = counters.charge(index).on == ChargeOn::Clear;
                    let amend = if clears { Amend::Set(0) } else { amend };
                    let fill = match counters.counters[index] {
                        Some(_) => {
                            counters.apply_change(index, CounterChange::Amend(amend, wall_step))
                        }
                        None => counters.fill(index),
                    };
                    counters.set_readings(readings, index, fill, fits);
                }
                Ok((counters.len(), counters.now))
            },
        )
    }

    /// Decides a check with all its counters locked. Returns the permit, if any, and the delay.
    ///
    /// If no enforced limit denies, every limit whose cost fits is charged. Otherwise only the
    /// limits that also count denied requests are charged.
    ///
    /// There must be at most `N` charges, and `readings` must hold the `first_reading` of each.
    pub(super) fn check_locked<const N: usize, F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut [Reading],
    ) -> Result<(Option<Permit>, Nanos), Refusal> {
        debug_assert!(charges.len() <= N, "the stack has space for all counters");
        debug_assert_eq!(readings.len(), charges.len(), "each charge has a reading");

        let has_choice = chain::has_choice(charges);
        // A chain link gets a counter only once it is known to pay, so unused links need no
        // capacity. `payers` has a bit for each charge that is known to pay. Each retry sets at
        // least one more bit, so the loop terminates.
        let mut payers = 0_u64;
        let (permit, delay) = loop {
            let is_charged = |charge: &Charge, cost| match charge.on {
                ChargeOn::Chain(_) if has_choice => is_counter_of_payer(charge, charges, payers),
                _ => charged_units(charge, cost) > 0 || retroactive_units(charges, charge) > 0,
            };
            let decide = |counters: &mut LockedCounters<N>| counters.check(readings, has_choice);
            match self.with_all_locked::<N, _, _>(charges, clock, is_charged, decide)? {
                LockedCheckOutcome::Decided { permit, delay } => break (permit, delay),
                LockedCheckOutcome::Absent(links) => payers |= links,
            }
        };

        // Callers help with resizing before the check, but a permit has since inserted slots for
        // its entries. Helping is not allowed while holding a lock, so do it now.
        if permit.is_some() {
            self.help_moves(charges);
        }
        Ok((permit, delay))
    }

    /// Locks the counters of at most `N` charges in key order, reads the clock, runs `work`, and
    /// unlocks the counters.
    ///
    /// `inserts` decides whether to insert a missing counter, given the counter's first charge and
    /// total cost. `work` must not change a counter that is still missing.
    fn with_all_locked<const N: usize, F: FnMut() -> Now, R>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        inserts: impl Fn(&Charge, u64) -> bool,
        work: impl FnOnce(&mut LockedCounters<'_, '_, N>) -> Result<R, Refusal>,
    ) -> Result<R, Refusal> {
        check_charge_count(charges)?;

        let mut order = [0; N];
        let order = first_charges_by_key(charges, &mut order);
        let has_duplicates = order.len() < charges.len();
        let mut costs = [0; N];
        for (cost, &first) in costs.iter_mut().zip(order) {
            let charge = &charges[first];
            *cost = if has_duplicates {
                total_cost(charges, charge)?
            } else {
                required_units(charge, charge.cost)
            };
        }

        let mut counters: [Option<LockedCounter<'_>>; N] = [const { None }; N];
        // All threads lock in key order, which prevents deadlock.
        let all_locked = order.iter().enumerate().try_for_each(|(index, &first)| {
            let charge = &charges[first];
            counters[index] = if inserts(charge, costs[index]) {
                Some(self.lock(charge)?)
            } else {
                self.lock_existing(SlotId::for_charge(charge))
            };
            Ok(())
        });

        let result = all_locked.and_then(|()| {
            // Read the clock after the last lock. Other threads may have charged these counters
            // while this thread waited, and this check's time must not be earlier than theirs.
            let now = clock.refresh();
            // Read the tag once, after the last lock, so that the whole check is either before or
            // after the snapshot (see `before_images`).
            let snapshot = self.active_snapshot();
            self.table.check_horizon(now)?;
            for &first in order {
                check_window(&charges[first], now)?;
            }

            work(&mut LockedCounters {
                pinned: self,
                charges,
                order,
                has_duplicates,
                costs: &costs,
                counters: &mut counters,
                snapshot,
                now,
            })
        });

        // This also runs after an error, when only some counters may be locked.
        for (locked, &first) in counters.iter().zip(order) {
            if let Some(locked) = locked {
                self.unlock(locked, charges[first].key);
            }
        }
        result
    }
}

/// Returns whether `charge` shares a counter with a charge in the bit mask `payers`.
#[inline]
fn is_counter_of_payer(charge: &Charge, charges: &[Charge], payers: u64) -> bool {
    charges.iter().enumerate().any(|(charge_index, other)| {
        let pays = payers >> charge_index & 1 == 1;
        pays && chain::have_same_counter(other, charge)
    })
}

enum LockedCheckOutcome {
    Decided {
        permit: Option<Permit>,
        delay: Nanos,
    },
    /// Nothing was charged, because some paying links have no counter yet. The mask has a bit for
    /// each such charge. The caller inserts the counters and retries.
    Absent(u64),
}

/// The distinct counters of one operation, all locked. An `index` argument is a position in
/// `order`.
struct LockedCounters<'a, 'g, const N: usize> {
    pinned: &'a Pinned<'a>,
    charges: &'a [Charge],
    /// The index in `charges` of each counter's first charge, in key order.
    order: &'a [usize],
    /// Whether any counter has more than one charge.
    has_duplicates: bool,
    /// The `total_cost` of each counter.
    costs: &'a [u64; N],
    /// `None` for a missing counter, which reads as fresh.
    counters: &'a mut [Option<LockedCounter<'g>>; N],
    snapshot: SnapshotTag,
    now: Now,
}

impl<'a, 'g, const N: usize> LockedCounters<'a, 'g, N> {
    fn len(&self) -> usize {
        self.order.len()
    }

    fn charge(&self, index: usize) -> &'a Charge {
        &self.charges[self.order[index]]
    }

    fn locked_mut(&mut self, index: usize) -> &mut LockedCounter<'g> {
        self.counters[index].as_mut().expect("a counter that changes was inserted")
    }

    /// Evaluates every counter, then applies the charges that the verdict calls for.
    #[inline(always)]
    fn check(
        &mut self,
        readings: &mut [Reading],
        has_choice: bool,
    ) -> Result<LockedCheckOutcome, Refusal> {
        let is_link = |charge: &Charge| has_choice && charge.on.chain_position().is_some();
        self.catch_up();
        let absent = if has_choice { self.choose_links(readings) } else { 0 };

        // Read the counters that `choose_links` has not read, and decide.
        let mut allow = readings.iter().all(Reading::passes);
        let mut delay = Nanos::ZERO;
        let mut seen = [(Fill::Stateless, false); N];
        // Only the first `entry_count` elements are used. `INLINE` is just filler.
        let mut entry_limits = [LimitId::INLINE; N];
        let mut entry_count = 0;
        for (index, seen) in seen.iter_mut().enumerate().take(self.len()) {
            let charge = self.charge(index);
            let cost = self.costs[index];
            if is_link(charge) {
                continue;
            }
            let fill = self.fill(index);
            let fits = charge.fits(fill, cost);
            *seen = (fill, fits);
            let read = Reading { cost, fits, ..reading(charge, fill) };
            allow &= read.passes();
            delay = delay.max(read.delay());
            if self.gets_permit_entry(index, fits) {
                entry_limits[entry_count] = charge.limit;
                entry_count += 1;
            }
        }
        if !allow {
            delay = Nanos::ZERO;
        } else if absent != 0 {
            return Ok(LockedCheckOutcome::Absent(absent));
        }

        // Reserve capacity for the permit before charging, so that a full table leaves nothing to
        // undo.
        let mut new_permit = if entry_count > 0 && allow {
            Some(self.pinned.begin_permit(&entry_limits[..entry_count])?)
        } else {
            None
        };

        for (index, &(fill, fits)) in seen.iter().enumerate().take(self.len()) {
            if is_link(self.charge(index)) {
                if allow {
                    self.charge_link(index, readings);
                }
                continue;
            }
            let fill = self.charge_counter(index, fill, fits, allow, delay, &mut new_permit);
            self.set_readings(readings, index, fill, fits);
        }

        if !allow {
            for (charge, reading) in self.charges.iter().zip(readings) {
                reading.record_denial(charge);
            }
        }

        let permit = new_permit.map(|new_permit| new_permit.permit(self.pinned));
        Ok(LockedCheckOutcome::Decided { permit, delay })
    }

    /// Applies the verdict to one counter, which was read as `fill`, and returns the new fill.
    ///
    /// `fits` refers to this counter alone, and `allow` to the whole check.
    #[inline]
    fn charge_counter(
        &mut self,
        index: usize,
        fill: Fill,
        fits: bool,
        allow: bool,
        delay: Nanos,
        new_permit: &mut Option<NewPermit>,
    ) -> Fill {
        let charge = self.charge(index);
        let cost = self.costs[index];
        let is_admitted = allow && fits;
        match (is_admitted, charge.on) {
            (_, ChargeOn::Retroactive) => match retroactive_units(self.charges, charge) {
                0 => fill,
                units => self.apply_change(index, CounterChange::Overrun(units)),
            },
            _ if charged_units(charge, cost) == 0 => fill,
            (true, ChargeOn::Delay(_)) => {
                self.apply_change(index, CounterChange::ChargeAfter(cost, delay))
            }
            (true, _) => match new_permit {
                Some(new_permit) if self.gets_permit_entry(index, fits) => {
                    self.acquire(index, new_permit)
                }
                _ => self.apply_change(index, CounterChange::Charge(cost)),
            },
            (false, ChargeOn::Always) => self.apply_change(index, CounterChange::Saturate(cost)),
            (false, _) => fill,
        }
    }

    /// Reads all chain links and chooses the payers. Returns a mask with a bit for each paying
    /// charge that has no counter.
    #[inline(never)]
    fn choose_links(&self, readings: &mut [Reading]) -> u64 {
        let links =
            || (0..self.len()).filter(|index| self.charge(*index).on.chain_position().is_some());
        for index in links() {
            let fill = self.fill(index);
            let fits = self.charge(index).fits(fill, self.costs[index]);
            self.set_readings(readings, index, fill, fits);
        }
        chain::choose_links(self.charges, readings);

        let mut absent = 0;
        for index in links() {
            if self.counters[index].is_none() && self.paid_units(index, readings) > 0 {
                absent |= 1 << self.order[index];
            }
        }
        absent
    }

    /// Returns the units that the chosen links pay on one counter.
    fn paid_units(&self, index: usize, readings: &[Reading]) -> u64 {
        let mut units = 0_u64;
        for (charge, reading) in self.charges.iter().zip(readings) {
            if reading.is_payer() && chain::have_same_counter(charge, self.charge(index)) {
                units = units.saturating_add(charge.cost);
            }
        }
        units
    }

    #[inline(never)]
    fn charge_link(&mut self, index: usize, readings: &mut [Reading]) {
        let units = self.paid_units(index, readings);
        if units == 0 {
            return;
        }

        let fill = self.apply_change(index, CounterChange::Charge(units));
        for (charge, reading) in self.charges.iter().zip(readings) {
            if chain::have_same_counter(charge, self.charge(index)) {
                reading.fill = fill;
            }
        }
    }

    /// Brings all counters up to date. Every check does this, even if it is then denied.
    fn catch_up(&mut self) {
        for (locked, &first) in self.counters.iter_mut().zip(self.order) {
            if let Some(locked) = locked {
                let charge = &self.charges[first];
                self.pinned.save_before_change(locked, charge.key, self.snapshot);
                self.pinned.catch_up(locked, charge, self.now);
            }
        }
    }

    /// Returns the fill that a counter has after `catch_up`.
    fn fill(&self, index: usize) -> Fill {
        let charge = self.charge(index);
        let cost = self.costs[index];
        let now = self.now;
        match &self.counters[index] {
            Some(locked) => self.pinned.fill_after_catch_up(locked, charge, cost, now),
            None => charge.quota.fill_narrow(0, now),
        }
    }

    fn apply_change(&mut self, index: usize, change: CounterChange) -> Fill {
        let charge = self.charge(index);
        let cost = self.costs[index];
        let pinned = self.pinned;
        let now = self.now;
        pinned.apply_change(self.locked_mut(index), charge, change, cost, now)
    }

    /// Returns whether an allowed check acquires a permit on this counter.
    fn gets_permit_entry(&self, index: usize, fits: bool) -> bool {
        let charge = self.charge(index);
        let is_charged = charged_units(charge, self.costs[index]) > 0;
        charge.quota.storage() == CounterStorage::Permits && is_charged && fits
    }

    /// Adds an entry for `new_permit` to this counter, and returns the new fill.
    fn acquire(&mut self, index: usize, new_permit: &mut NewPermit) -> Fill {
        let charge = self.charge(index);
        let cost = self.costs[index];
        let pinned = self.pinned;
        let now = self.now;
        if let Quota::Concurrent(concurrent) = &charge.quota {
            pinned.acquire(new_permit, self.locked_mut(index), charge, concurrent, cost, now);
        }
        self.fill(index)
    }

    /// Sets the reading of every charge on one counter.
    fn set_readings(&self, readings: &mut [Reading], index: usize, fill: Fill, fits: bool) {
        let first = self.charge(index);
        let cost = self.costs[index];
        let id = SlotId::for_charge(first);
        readings[self.order[index]] = Reading { cost, fits, ..reading(first, fill) };
        if !self.has_duplicates {
            return;
        }

        for (charge, entry) in self.charges.iter().zip(readings) {
            if charge.quota.storage() != CounterStorage::None && SlotId::for_charge(charge) == id {
                *entry = Reading { cost, fits, ..reading(charge, fill) };
            }
        }
    }
}

/// Returns `charge` normalized for `amend`, or `None` if `amend` does not apply to its kind.
#[inline]
fn charge_to_amend(charge: &Charge, amend: Amend) -> Option<Charge> {
    let can_amend = match charge.quota.storage() {
        CounterStorage::Numbers | CounterStorage::Ring => true,
        CounterStorage::Permits => amend == Amend::Set(0),
        CounterStorage::None => false,
    };
    if !can_amend {
        return None;
    }

    let cost = if matches!(amend, Amend::AddCost | Amend::Late(_)) { charge.cost } else { 0 };
    // A report arrives as `AddCost`, and resets the counters that are marked `ChargeOn::Clear`.
    let clears = amend == Amend::AddCost && charge.on == ChargeOn::Clear;
    let on = if clears { charge.on } else { ChargeOn::default() };
    Some(Charge { cost, on, ..*charge })
}

/// Returns the units charged on the counter of `target` whatever the verdict. This is 0 unless
/// `target` is retroactive.
fn retroactive_units(charges: &[Charge], target: &Charge) -> u64 {
    if target.on != ChargeOn::Retroactive {
        return 0;
    }
    let on_counter =
        charges.iter().filter(|charge| SlotId::for_charge(charge) == SlotId::for_charge(target));
    on_counter.fold(0, |sum, charge| sum.saturating_add(charge.cost))
}

/// Returns the index of each counter's first charge, sorted by key, which is the global lock order.
/// Uses `order` as the buffer.
fn first_charges_by_key<'a>(charges: &[Charge], order: &'a mut [usize]) -> &'a [usize] {
    let mut len = 0;
    for (charge_index, charge) in charges.iter().enumerate() {
        if charge.quota.storage() == CounterStorage::None {
            continue;
        }

        let id = SlotId::for_charge(charge);
        let position =
            order[..len].partition_point(|&other| SlotId::for_charge(&charges[other]) < id);
        if position < len && SlotId::for_charge(&charges[order[position]]) == id {
            continue;
        }

        order.copy_within(position..len, position + 1);
        order[position] = charge_index;
        len += 1;
    }

    debug_assert!(
        order[..len].is_sorted_by(|&left, &right| SlotId::for_charge(&charges[left])
            < SlotId::for_charge(&charges[right])),
        "each counter is locked once, in key order"
    );
    &order[..len]
}

impl Pinned<'_> {
    /// Refunds as many of an earlier charge's `units` as still count against the quota.
    pub fn refund<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        units: u64,
        past: PastCharge,
        clock: &mut DecisionClock<F>,
    ) {
        self.table.advance_to(clock.now());
        if has_units(charge)
            && let Some(locked) = self.lock_existing(SlotId::for_charge(charge))
        {
            self.settle_and_unlock(
                locked,
                charge,
                CounterChange::Refund(units, past),
                clock.refresh(),
            );
        }
    }

    /// Charges `units` that have already been used, however much debt that creates.
    ///
    /// # Errors
    ///
    /// Fails if the counter is new and the table has no capacity for it.
    pub fn overrun<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        units: u64,
        clock: &mut DecisionClock<F>,
    ) -> Result<(), Refusal> {
        self.table.advance_to(clock.now());
        if has_units(charge) {
            self.help_moves(core::slice::from_ref(charge));
            let locked = self.lock(charge)?;
            self.settle_and_unlock(locked, charge, CounterChange::Overrun(units), clock.refresh());
        }
        Ok(())
    }

    /// Like [`Pinned::overrun`], but inserts a missing counter even beyond the caps.
    ///
    /// This is for a link of a split chain. Without a counter the link would always read as fresh,
    /// and would pay for every request.
    pub fn overrun_beyond_caps(&self, charge: &Charge, units: u64, now: Now) {
        self.table.advance_to(now);
        if has_units(charge) {
            self.help_moves(core::slice::from_ref(charge));
            let Ok(locked) = self.lock_counting(charge, |shard| {
                self.table.counts.add_unchecked(charge.limit, 1);
                shard.increment_live();
                Ok::<_, Infallible>(())
            });
            self.settle_and_unlock(locked, charge, CounterChange::Overrun(units), now);
        }
    }

    /// Returns whether `charge` is too old for a check: its calendar windows are no longer current,
    /// or its bucket is in use under another quota.
    pub fn is_outdated<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        let now = clock.now();
        let is_bucket = matches!(charge.quota, Quota::Bucket(_));
        !self.is_valid_at(charge, now) || (is_bucket && self.has_other_quota(charge, now))
    }

    /// Returns whether the bucket of `charge` is in use under another quota.
    pub(super) fn has_other_quota(&self, charge: &Charge, now: Now) -> bool {
        let Some(locked) = self.lock_existing(SlotId::for_charge(charge)) else { return false };
        let is_other = !matches!(self.quota_in_use(&locked, charge, now), PreviousQuota::Same);
        self.unlock(&locked, charge.key);
        is_other
    }

    /// Allocates a serial number for a permit or reservation.
    pub fn next_serial(&self) -> u64 {
        // Relaxed is enough, because the number only has to be unique.
        self.table.next_permit.fetch_add(1, Ordering::Relaxed)
    }

    /// Applies a refund or overrun, and unlocks the counter. Changes nothing if `charge` is not
    /// valid at `now`.
    fn settle_and_unlock(
        &self,
        mut locked: LockedCounter<'_>,
        charge: &Charge,
        change: CounterChange,
        now: Now,
    ) {
        if self.is_valid_at(charge, now) {
            self.save_before_change(&mut locked, charge.key, self.active_snapshot());
            let quota = match self.quota_in_use(&locked, charge, now) {
                PreviousQuota::Same => {
                    self.catch_up(&mut locked, charge, now);
                    Some(charge.quota)
                }
                // A bucket that is in use under another quota gets no refund, but is charged an
                // overrun.
                _ if !matches!(change, CounterChange::Overrun(_)) => None,
                PreviousQuota::Rate(bucket) => Some(Quota::Bucket(bucket)),
                PreviousQuota::Other => Some(charge.quota),
            };
            if let Some(quota) = quota {
                self.apply_change(&mut locked, &Charge { quota, ..*charge }, change, 0, now);
            }
        }
        self.unlock(&locked, charge.key);
    }

    /// Like `previous_quota`, but returns `Same` for a refilled bucket. Some replicas may already
    /// have swept such a bucket, and all replicas must decide alike.
    fn quota_in_use(&self, locked: &LockedCounter<'_>, charge: &Charge, now: Now) -> PreviousQuota {
        match self.previous_quota(locked, charge) {
            PreviousQuota::Same => PreviousQuota::Same,
            _ if self.fill(locked, &charge.quota, 0, now).is_fresh() => PreviousQuota::Same,
            past => past,
        }
    }

    /// Returns whether `now` is before the horizon and, for a calendar charge, within a window that
    /// the charge knows. Only a clock jump leads to an unknown window.
    fn is_valid_at(&self, charge: &Charge, now: Now) -> bool {
        let is_unknown_window =
            matches!(charge.quota, Quota::Calendar(calendar) if !calendar.is_valid_at(now));
        self.table.check_horizon(now).is_ok() && !is_unknown_window
    }
}

/// Returns whether the counter of `charge` supports refunds and overruns.
fn has_units(charge: &Charge) -> bool {
    matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
}
