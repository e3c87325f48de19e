//! A single reservation, and what each step does to its parts and holds.
//!
//! For example, a caller reserves 500 tokens, extends to 800, and settles at 650. A per-minute
//! limit has a part, which is charged 500 and 300, and refunded up to 150. A prepaid balance has a
//! hold, which grows from 500 to 800, and only the 650 are booked.

use alloc::vec::Vec;

use crate::billing::holds::CustomerId;
use crate::billing::payment::{Payments, customer_of, split_chains};
use crate::billing::totals::{Span, to_epoch_secs};
use crate::charge::{Charge, ChargeOn, LimitId};
use crate::decision::{Reading, Refusal, Verdict};
use crate::key::Key;
use crate::permit::PermitId;
use crate::quota::{Quota, UNITS_MAX};
use crate::rules;
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now, Timestamp};

use super::LIFETIME_MAX;
use super::amount::Amount;
use super::fit::{charge, fitted_charges};
use super::hold::Hold;
use super::legacy::{self, ChargedChain};
use super::part::ReservedPart;
use super::step::{PaidLink, Receipt, ReservationId, ReservationState, UnsettledAction};

/// An open reservation, or an expired one that can still be settled.
#[derive(Clone, Debug)]
pub struct Reservation {
    pub(super) id: ReservationId,
    pub(super) began_at: Timestamp,
    /// When the reservation expires or, if it has expired, when it is removed.
    pub(super) due_at: Timestamp,
    /// The default lease for extensions.
    pub(super) lease: Nanos,
    pub(super) has_expired: bool,
    /// The permit for the request's concurrency limits.
    pub(super) permit: Option<PermitId>,
    /// The granted amount of each meter.
    pub(super) amounts: Vec<Amount>,
    pub(super) parts: Vec<ReservedPart>,
    pub(super) holds: Vec<Hold>,
    /// The store's `set_serial` when this reservation was last inserted. Not persisted.
    pub(super) applied_set_serial: u64,
}

impl Reservation {
    /// Returns how much the reservation counts towards [`RECORDS_MAX`](super::RECORDS_MAX).
    pub fn records(&self) -> usize {
        1 + self.charges().count()
    }

    /// Returns the charges of the parts, followed by the links of the holds.
    pub fn charges(&self) -> impl Iterator<Item = &Charge> {
        self.parts.iter().map(|part| &part.charge).chain(self.held_links())
    }

    pub fn permit(&self) -> Option<PermitId> {
        self.permit
    }

    pub(super) fn held_links(&self) -> impl Iterator<Item = &Charge> {
        self.holds.iter().flat_map(|hold| &hold.links)
    }

    /// Returns whether the reservation has holds, which require data format 7.
    pub fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Locks every customer whose links a step may read or change.
    pub(super) fn lock_customers(&self, payments: &mut Payments<'_>) {
        let totals = payments.totals;
        let charged = self.parts.iter().filter(|part| part.charge.is_payment());
        let charged = charged.map(|part| customer_of(&part.charge, totals));
        payments.lock(charged.chain(self.holds.iter().map(|hold| hold.id.customer)));
    }

    /// Drops the parts that later steps do not need. `readings` has one entry for each part.
    pub(super) fn retain_needed_parts(&mut self, readings: &mut [Reading]) {
        let mut readings = readings.iter_mut();
        self.parts.retain_mut(|part| {
            let Some(reading) = readings.next() else { return false };
            if part.charge.is_payment() {
                // Undo `require_one_unit`.
                reading.cost = reading.cost.min(part.units(&self.amounts));
            }
            let is_needed = part.is_needed_later(reading);
            part.leave_chain();
            is_needed
        });
    }

    /// Replaces the parts of each split chain with a hold. `customers` must include every link.
    pub(super) fn open_holds(
        &mut self,
        customers: &[(Key, CustomerId)],
        payments: &mut Payments<'_>,
        now: Now,
    ) {
        let parts: Vec<ReservedPart> = self.parts.extract_if(.., |part| part.is_split()).collect();
        let links: Vec<Charge> =
            parts.iter().map(|part| Charge { cost: 0, ..part.charge }).collect();
        for position_set in split_chains(&links) {
            let ReservedPart { charge, terms, .. } = parts[position_set.first()].clone();
            let found = customers.iter().find(|(key, _)| *key == charge.key);
            let &(_, customer) = found.expect("each link has a customer");
            let links = position_set.select(&links);
            self.holds.push(Hold::open(customer, links, terms, &self.amounts, payments, now));
        }
        self.holds.shrink_to_fit();
    }

    /// Returns whether any part is on a split chain or a balance. Holds do not count.
    pub fn has_payments(&self) -> bool {
        self.parts.iter().any(ReservedPart::is_split)
    }

    /// Translates the limit ids to those of another policy.
    pub fn renumber(&mut self, number_of: impl Fn(LimitId) -> LimitId) {
        for part in &mut self.parts {
            part.charge.limit = number_of(part.charge.limit);
        }
        for link in self.holds.iter_mut().flat_map(|hold| &mut hold.links) {
            link.limit = number_of(link.limit);
        }
    }

    /// Runs `step`, and appends the net change of each calendar part to `changes`.
    pub(super) fn track_changes<T>(
        &mut self,
        changes: &mut Vec<(Charge, i64)>,
        step: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let first = changes.len();
        changes.extend(self.calendar_charges().map(|charge| (*charge, 0)));
        let result = step(self);
        for ((before, units), after) in changes[first..].iter_mut().zip(self.calendar_charges()) {
            *units = after.cost as i64 - before.cost as i64;
        }
        result
    }

    /// Excludes split chains, which book their own totals.
    fn calendar_charges(&self) -> impl Iterator<Item = &Charge> {
        self.parts
            .iter()
            .map(|part| &part.charge)
            .filter(|charge| is_calendar(charge) && !charge.is_payment())
    }

    /// Returns the reservation's amounts, with those in `named` replaced. Fails on a meter that was
    /// not reserved.
    pub(super) fn amounts_with(&self, named: &[Amount]) -> Result<Vec<Amount>, Refusal> {
        let mut amounts = self.amounts.clone();
        for new in named {
            let known = amounts.iter_mut().find(|known| known.meter == new.meter);
            let known = known.ok_or(Refusal::UnknownMeter)?;
            *known = Amount { amount: new.amount.min(UNITS_MAX), ..*new };
        }
        Ok(amounts)
    }

    /// Raises the amounts to the `requested` totals, on all limits or on none. Amounts never
    /// decrease.
    pub(super) fn raise<F: FnMut() -> Now>(
        &mut self,
        requested: &[Amount],
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<ReservationState, Refusal> {
        let mut amounts = self.amounts_with(requested)?;
        for (new, old) in amounts.iter_mut().zip(&self.amounts) {
            new.amount = new.amount.max(old.amount);
            new.at_least = new.at_least.max(old.amount);
        }

        let now = clock.now();
        if !legacy::fit(&self.parts, &mut amounts, payments, now)
            || !self.fit_holds(&mut amounts, payments, now)
        {
            return Ok(ReservationState::Denied);
        }

        let grows = |part: &&mut ReservedPart| {
            !part.is_split() && part.units(&amounts) > part.units(&self.amounts)
        };
        let mut parts: Vec<&mut ReservedPart> = self.parts.iter_mut().filter(grows).collect();
        // An outdated charge could reduce a bucket's debt or reopen a window.
        if parts.iter().any(|part| payments.pinned.is_outdated(&part.charge, clock)) {
            return Ok(ReservationState::Denied);
        }

        let readings = &mut Vec::new();
        let mut charges = fitted_charges(&parts, &mut amounts, payments, clock, readings)?;
        // An extension is not a new request, so a denial is never charged.
        for charge in &mut charges {
            charge.on = ChargeOn::Allow;
        }
        if charge(&mut parts, &charges, payments, clock, readings)?.verdict == Verdict::Deny {
            return Ok(ReservationState::Denied);
        }

        self.amounts = amounts;
        legacy::settle(&mut self.parts, &self.amounts, payments, clock.now());
        for hold in &self.holds {
            hold.resize(hold.terms.units(&self.amounts), payments);
        }
        Ok(ReservationState::Open)
    }

    /// Settles at the `used` amounts, and returns the links that paid for the holds. A meter that
    /// is not in `used` is settled at its estimate.
    pub(super) fn settle<F: FnMut() -> Now>(
        &mut self,
        used: &[Amount],
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<Vec<PaidLink>, Refusal> {
        let mut amounts = self.amounts_with(used)?;
        let held = self.holds.iter_mut().map(|hold| &mut hold.terms);
        let all_terms = self.parts.iter_mut().map(|part| &mut part.terms).chain(held);
        for terms in all_terms.filter(|terms| !terms.weights.is_empty()) {
            terms.choose_sum_or_parts(&mut amounts, used);
        }

        for part in self.parts.iter_mut().filter(|part| !part.is_split()) {
            part.settle(part.units(&amounts), payments.pinned, clock)?;
        }
        self.amounts = amounts;
        let now = clock.now();
        legacy::settle(&mut self.parts, &self.amounts, payments, now);
        if payments.ledger.rules_version() >= rules::UNCOUNTED_SETTLEMENTS {
            self.record_uncounted(payments, now);
        }

        let mut paid = Vec::new();
        for hold in &self.holds {
            paid.extend(hold.settle(&self.amounts, payments, now));
        }
        Ok(paid)
    }

    /// Reduces `amounts` to what the holds can grow to. Returns `false` if even the minimum does
    /// not fit.
    fn fit_holds(&self, amounts: &mut [Amount], payments: &Payments<'_>, now: Now) -> bool {
        let max_units: Vec<u64> =
            self.holds.iter().map(|hold| hold.units_max(&self.amounts, payments, now)).collect();
        for (hold, units_max) in self.holds.iter().zip(&max_units) {
            hold.terms.fit(amounts, units_max / hold.terms.unit_cost.max(1));
        }
        self.holds
            .iter()
            .zip(max_units)
            .all(|(hold, units_max)| hold.terms.units(amounts) <= units_max)
    }

    /// Records a gap in the totals for units that were settled on a blocked limit, which has no
    /// counter.
    fn record_uncounted(&self, payments: &Payments<'_>, now: Now) {
        let to = to_epoch_secs(now.calendar());
        let from = to.saturating_sub(now.time.since(self.began_at).as_secs_ceil() as u32);
        for ReservedPart { charge, .. } in &self.parts {
            if matches!(charge.quota, Quota::Blocked(_)) && charge.cost > 0 {
                payments.totals.record_uncounted(charge, Span { from, to }, now);
            }
        }
    }

    /// Books the `Kept` holds at their estimates, and marks the unsettled units as estimated in the
    /// totals. Call it once no settlement can arrive.
    pub(super) fn end_unsettled(&self, payments: &mut Payments<'_>, now: Now) {
        for part in &self.parts {
            payments.totals.record_estimate(&part.charge);
        }
        for hold in &self.holds {
            let units = match hold.terms.unsettled {
                UnsettledAction::Kept => hold.terms.units(&self.amounts),
                UnsettledAction::Returned => 0,
            };
            for link in hold.close(units, payments, now) {
                payments.totals.record_estimate(&link);
            }
        }
    }

    /// Restarts the lease of the reservation and its permit. `None` uses the original lease.
    pub(super) fn renew<F: FnMut() -> Now>(
        &mut self,
        lease: Option<Nanos>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        let lease = lease.unwrap_or(self.lease);
        if let Some(permit) = self.permit {
            // Cannot fail: every valid reservation lease is a valid permit lease.
            let _ = pinned.renew(permit, Some(lease), clock);
        }
        self.due_at = clock.now().time.after(lease).min(self.began_at.after(LIFETIME_MAX));
    }

    /// Refunds the parts for which `returns` is true.
    pub(super) fn refund_parts<F: FnMut() -> Now>(
        &mut self,
        returns: impl Fn(&ReservedPart) -> bool,
        payments: &mut Payments<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        for chain in ChargedChain::from_parts(&self.parts) {
            if returns(chain.first(&self.parts)) {
                chain.settle(&mut self.parts, 0, payments, clock.now());
            }
        }
        for part in self.parts.iter_mut().filter(|part| returns(part) && !part.is_split()) {
            // Cannot fail: settling at 0 only refunds, and the table never refuses a refund.
            let _ = part.settle(0, payments.pinned, clock);
        }
    }

    pub(super) fn release_permit<F: FnMut() -> Now>(
        &mut self,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        if let Some(permit) = self.permit.take() {
            pinned.release(permit, clock);
        }
    }

    pub(super) fn receipt(&self, state: ReservationState, now: Now) -> Receipt {
        let is_open = matches!(state, ReservationState::Open | ReservationState::Denied);
        Receipt {
            id: self.id,
            state,
            granted: self.amounts.iter().map(|granted| (granted.meter, granted.amount)).collect(),
            expires_after: if is_open { self.due_at.since(now.time) } else { Nanos::ZERO },
            paid: Vec::new(),
        }
    }
}

/// Returns whether the charge is on a calendar or prepaid limit, and so may have a usage total.
pub(super) fn is_calendar(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Calendar(_) | Quota::Prepaid(_))
}
