//! Decides a request that has payments, together with its other limits, all or nothing.
//!
//! The request's customers must be locked. [Retroactive
//! costs](crate::charge::ChargeOn::Retroactive) are booked whatever the verdict.

use alloc::vec::Vec;

use crate::billing::holds::QuotaUpgrade;
use crate::billing::totals::{Window, to_epoch_secs};
use crate::charge::Charge;
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::kinds::Fill;
use crate::table::DecisionClock;
use crate::time::Now;

use super::Payments;
use super::allocation::{AllocationPurpose, CostAllocation};
use super::chains::{SplitChain, has_payment, split_chains};
use super::drained::mark_drained_chains;

impl Payments<'_> {
    /// Decides a check without charging anything.
    pub(crate) fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if !has_payment(charges) {
            return self.pinned.peek(charges, clock, readings);
        }

        let now = clock.now();
        let mut cost_allocation = CostAllocation::default();
        self.allocate(charges, AllocationPurpose::Peek, now, &mut cost_allocation)?;
        let mut decision =
            self.pinned.peek(&cost_allocation.plain, &mut DecisionClock::at(now), readings)?;
        cost_allocation.expand_readings(charges, readings);
        cost_allocation.choose_binding(&mut decision, charges, readings);
        Ok(decision)
    }

    /// Decides a check, and charges it if it passes. Adds retroactive costs to the totals, and
    /// leaves the other units for the caller to add.
    #[inline]
    pub(crate) fn check<F: FnMut() -> Now>(
        &mut self,
        charges: &[Charge],
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if has_payment(charges) {
            // Read the clock only once, or a window could end between the allocation and the
            // charge.
            return self.decide(charges, AllocationPurpose::Check, clock.now(), readings);
        }
        self.pinned.check(charges, clock, readings)
    }

    /// Decides a request that has a payment, and replaces `readings` with one reading for each
    /// charge.
    ///
    /// For [`AllocationPurpose::Hold`], only the request's other limits are charged. The links stay
    /// unchanged, and the caller adds the holds.
    pub(crate) fn decide(
        &mut self,
        charges: &[Charge],
        purpose: AllocationPurpose,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        let mut cost_allocation = CostAllocation::default();
        self.allocate(charges, purpose, now, &mut cost_allocation)?;
        let has_retroactive = charges.iter().any(|charge| charge.on.is_retroactive());
        if has_retroactive || purpose == AllocationPurpose::Hold {
            self.admit_later_bookings(charges, purpose, &cost_allocation, now)?;
        }

        readings.clear();
        let mut decision = match *cost_allocation.plain {
            [] => Decision::plain(Verdict::Allow, None, now),
            ref plain => self.pinned.check(plain, &mut DecisionClock::at(now), readings)?,
        };
        cost_allocation.expand_readings(charges, readings);

        let has_holds = self.customers.iter().next().is_some();
        let is_booked = decision.verdict == Verdict::Allow && purpose == AllocationPurpose::Check;
        if decision.verdict == Verdict::Allow {
            count_parts_as_used(charges, &cost_allocation, readings);
        }
        if is_booked {
            self.book_parts(charges, &cost_allocation, readings, now);
        }
        if has_retroactive {
            self.book_retroactive(charges, decision, readings);
        }
        if has_retroactive || (is_booked && has_holds) {
            self.refresh_readings(charges, now, readings);
        }
        if has_retroactive && decision.verdict == Verdict::Deny {
            mark_drained_chains(charges, readings);
        }

        cost_allocation.choose_binding(&mut decision, charges, readings);
        Ok(decision)
    }

    /// Refuses a retroactive cost or a hold that would need a new counter, if the table has no
    /// capacity. The booking itself would create the counter even beyond the table's caps.
    fn admit_later_bookings(
        &self,
        charges: &[Charge],
        purpose: AllocationPurpose,
        cost_allocation: &CostAllocation,
        now: Now,
    ) -> Result<(), Refusal> {
        let passes = cost_allocation.links.iter().all(|link| link.reading.passes());
        for position_set in split_chains(charges) {
            let links = position_set.select(charges);
            if links[0].on.is_retroactive() || (purpose == AllocationPurpose::Hold && passes) {
                self.ensure_counters(&SplitChain::current(&links, now), links[0].cost, now)?;
            }
        }
        Ok(())
    }

    /// Spends from the balances of an allowed check, and passes its quotas on to open holds. The
    /// table has already charged the counters.
    #[inline]
    fn book_parts(
        &mut self,
        charges: &[Charge],
        cost_allocation: &CostAllocation,
        readings: &[Reading],
        now: Now,
    ) {
        let ledger = self.ledger;
        let second = to_epoch_secs(now.calendar());
        for link in &cost_allocation.links {
            let charge = &charges[link.position];
            let reading = &readings[link.position];
            if !reading.is_payer() || charge.on.is_retroactive() {
                continue;
            }

            let window = Window::at(charge, second);
            if charge.is_prepaid() {
                ledger.spend(self.transfer(charge, reading.cost, window, now), second, 0);
            } else if reading.cost > 0 {
                let quota = reading.limit();
                let upgrade = QuotaUpgrade { key: charge.key, window, used: link.booked, quota };
                self.customers.propagate_upgrade(upgrade);
            }
        }
    }

    /// Books the costs of retroactive chains, whatever the verdict.
    fn book_retroactive(
        &mut self,
        charges: &[Charge],
        decision: Decision,
        readings: &mut [Reading],
    ) {
        let now = decision.now;
        for position_set in
            split_chains(charges).filter(|at| charges[at.first()].on.is_retroactive())
        {
            let links = position_set.select(charges);
            let changes = self.book(&SplitChain::current(&links, now), links[0].cost, now);
            for (position, change) in position_set.zip(changes) {
                let is_shown = change.units > 0 || readings[position].is_payer();
                if decision.verdict == Verdict::Allow && is_shown {
                    let cost = change.units.unsigned_abs();
                    let effect = charges[position].effect;
                    readings[position] = Reading { cost, fits: true, effect, ..readings[position] };
                }
            }
        }
    }

    /// Reads the fills of the links again, counting held units as used. The request is already
    /// decided, so a link that cannot be read keeps its old fill.
    pub(crate) fn refresh_readings(&self, charges: &[Charge], now: Now, readings: &mut [Reading]) {
        let held = self.held(now);
        for (charge, reading) in charges.iter().zip(readings) {
            if charge.is_payment()
                && let Ok(mut after) = self.read(charge, now)
            {
                after.count_as_used(held.for_key(charge.key, now));
                reading.fill = after.fill;
            }
        }
    }
}

/// Adds each link's part to its readings. The links were read before the request, but the response
/// shows what is left after it.
#[inline]
fn count_parts_as_used(
    charges: &[Charge],
    cost_allocation: &CostAllocation,
    readings: &mut [Reading],
) {
    for payer in &cost_allocation.links {
        if !readings[payer.position].is_payer() {
            continue;
        }

        let key = charges[payer.position].key;
        for link in cost_allocation.links.iter().filter(|link| charges[link.position].key == key) {
            if let Fill::Window { used, .. } | Fill::Level { used } =
                &mut readings[link.position].fill
            {
                *used = used.saturating_add(payer.reading.cost);
            }
        }
    }
}
