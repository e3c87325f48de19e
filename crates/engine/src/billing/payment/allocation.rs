//! Divides a request's cost among its links, without changing any state.
//!
//! The table does not understand payments, so it gets *plain* charges in their place. A link that
//! neither pays nor denies is on *standby*.
//!
//! For example, a plan has 30 units left and a balance has 100. For a cost of 50, the table gets a
//! charge of 30 on the plan. If the table allows the check, the balance pays 20. For a cost of 140,
//! the table gets `DENIAL`, and neither link pays.

use alloc::vec::Vec;

use smallvec::SmallVec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::kinds::Cap;
use crate::quota::{Kind, Quota};
use crate::rules;
use crate::time::Now;

use super::Payments;
use super::chains::{PositionSet, SplitChain, split_chains};
use super::held::HeldByLink;

/// A charge that the table always denies. It stands in for a chain that cannot pay.
const DENIAL: Charge = Charge { quota: Quota::Blocked(Kind::Cap), cost: 1, ..Charge::PLACEHOLDER };

/// What happens to the links' parts if the request passes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllocationPurpose {
    /// The parts are booked.
    Check,
    /// The parts are only reported.
    Peek,
    /// The parts are held, after all earlier holds.
    Hold,
}

/// The division of a request's cost, and the plain charges that implement it. Uses the heap only
/// for a request with unusually many limits.
#[derive(Default)]
pub(crate) struct CostAllocation {
    /// The charges for the table to decide.
    pub(crate) plain: SmallVec<Charge, 16>,
    /// The positions in the check that `plain` corresponds to.
    plain_positions: PositionSet,
    pub(super) links: SmallVec<LinkPart, 9>,
}

/// The part that one link or balance has in a check.
#[derive(Clone, Copy)]
pub(super) struct LinkPart {
    /// The index into the check's charges.
    pub(super) position: usize,
    /// The link before the request, counting held units as used. If the link pays, the reading's
    /// cost is its part.
    pub(super) reading: Reading,
    /// The units used before the check, without holds.
    pub(super) booked: u64,
    /// The units left, ignoring holds.
    remaining: u64,
    /// The units left after holds.
    free: u64,
    /// What the request takes from `remaining`. This determines the bill.
    paid: u64,
    /// What the request takes from `free`. This determines whether the request passes.
    claimed: u64,
}

impl CostAllocation {
    /// Expands the readings of the plain charges to one reading for each of `charges`.
    #[inline]
    pub(crate) fn expand_readings(&self, charges: &[Charge], readings: &mut Vec<Reading>) {
        let mut unplaced = readings.len();
        readings.resize(charges.len(), self.links[0].reading);
        for position in (0..charges.len()).rev().filter(|at| self.plain_positions.contains(*at)) {
            unplaced -= 1;
            readings[position] = readings[unplaced];
        }

        for link in &self.links {
            let displayed = &mut readings[link.position];
            let Reading { effect, fits, .. } = *displayed;
            *displayed = link.reading;
            if charges[link.position].on.split_chain().is_none() {
                // In a chain that does not split, the table has chosen the link that pays.
                displayed.effect = effect;
                displayed.fits = fits;
            } else if self.plain_positions.contains(link.position) {
                displayed.fits &= fits;
            }
        }
    }

    /// Sets the decision's binding limit.
    ///
    /// In a split chain, only the last link that the request reaches can bind. A link that is
    /// exhausted or held denies nothing while a later link has units.
    #[inline]
    pub(crate) fn choose_binding(
        &self,
        decision: &mut Decision,
        charges: &[Charge],
        readings: &mut [Reading],
    ) {
        // These links are toggled to or from standby only while the binding limit is chosen.
        let mut switched = PositionSet::default();
        let mut bound_chain = None;
        for link in self.links.iter().rev() {
            let charge = &charges[link.position];
            let pays = readings[link.position].is_payer();
            let is_claimed = link.claimed > 0 && decision.verdict == Verdict::Allow;
            let chain = charge.on.split_chain();
            if chain.is_some() && (pays || is_claimed) {
                let binds = core::mem::replace(&mut bound_chain, chain) != chain;
                if binds == readings[link.position].is_on_standby() {
                    switched.insert(link.position);
                }
            }
        }

        toggle_standby(switched, charges, readings);
        decision.binding = binding_index(decision.verdict, readings);
        toggle_standby(switched, charges, readings);
    }
}

#[inline]
fn toggle_standby(position_set: PositionSet, charges: &[Charge], readings: &mut [Reading]) {
    for position in position_set {
        let reading = &mut readings[position];
        reading.effect =
            if reading.is_on_standby() { charges[position].effect } else { Effect::Standby };
    }
}

impl LinkPart {
    fn is_balance(&self) -> bool {
        matches!(self.reading.quota, Quota::Prepaid(_))
    }

    /// Returns what the table must decide for this link, or `None` if the table is not involved.
    #[inline]
    fn plain_charge(&self, charge: &Charge, purpose: AllocationPurpose) -> Option<Charge> {
        let cost = self.reading.cost;
        if charge.on.split_chain().is_none() {
            return Some(Charge { quota: Quota::Cap(Cap::new(self.free)), cost, ..*charge });
        }
        if self.reading.is_on_standby() {
            return None;
        }
        if !self.reading.fits {
            return (!self.reading.passes()).then_some(DENIAL);
        }
        let is_counted = purpose == AllocationPurpose::Check && self.paid > 0 && !self.is_balance();
        is_counted.then_some(Charge { cost, on: ChargeOn::Allow, ..*charge })
    }
}

impl Payments<'_> {
    /// Computes what each link would pay now. `charges` must have a payment, and `cost_allocation`
    /// must be empty.
    pub(crate) fn allocate(
        &self,
        charges: &[Charge],
        purpose: AllocationPurpose,
        now: Now,
        cost_allocation: &mut CostAllocation,
    ) -> Result<(), Refusal> {
        if charges.len() > CHARGES_MAX {
            return Err(Refusal::TooManyCharges { found: charges.len() });
        }

        let held = self.held(now);
        for position_set in split_chains(charges) {
            let from = cost_allocation.links.len();
            for position in position_set {
                self.add_link(charges, position, &held, now, cost_allocation)?;
            }
            self.allocate_chain(
                &charges[position_set.first()],
                purpose,
                &mut cost_allocation.links[from..],
            );
        }

        for (position, charge) in charges.iter().enumerate() {
            if charge.is_prepaid() && charge.on.split_chain().is_none() {
                self.add_whole_balance(charges, position, &held, now, cost_allocation)?;
            }
            let plain = match cost_allocation.links.iter().find(|link| link.position == position) {
                Some(link) => link.plain_charge(charge, purpose),
                None => Some(*charge),
            };
            if let Some(plain) = plain {
                cost_allocation.plain.push(plain);
                cost_allocation.plain_positions.insert(position);
            }
        }
        Ok(())
    }

    /// Returns the charges for which a check may need counters, at the positions of `charges`. The
    /// other positions have a placeholder.
    pub(crate) fn plain_charges(
        &self,
        charges: &[Charge],
        now: Now,
    ) -> Result<Vec<Charge>, Refusal> {
        let mut cost_allocation = CostAllocation::default();
        self.allocate(charges, AllocationPurpose::Check, now, &mut cost_allocation)?;
        let mut plain = vec![Charge::PLACEHOLDER; charges.len()];
        for (position, charge) in cost_allocation.plain_positions.zip(&cost_allocation.plain) {
            plain[position] = *charge;
        }

        for position_set in
            split_chains(charges).filter(|at| charges[at.first()].on.is_retroactive())
        {
            let links = position_set.select(charges);
            let parts =
                self.allocate_booking(&SplitChain::current(&links, now), links[0].cost, now);
            for ((position, link), cost) in position_set.zip(links).zip(parts) {
                if cost > 0 && !link.is_prepaid() {
                    plain[position] =
                        Charge { cost, effect: Effect::Shadow, on: ChargeOn::Retroactive, ..link };
                }
            }
        }
        Ok(plain)
    }

    /// Reads a link, and adds it with nothing paid or claimed yet.
    #[inline(always)]
    fn add_link(
        &self,
        charges: &[Charge],
        position: usize,
        held: &HeldByLink,
        now: Now,
        cost_allocation: &mut CostAllocation,
    ) -> Result<(), Refusal> {
        let key = charges[position].key;
        let mut reading = self.read(&charges[position], now)?;
        let booked = reading.fill.used().unwrap_or(0);
        let held = held.for_key(key, now);
        let mut remaining = reading.limit().saturating_sub(booked);
        let mut free = remaining.saturating_sub(held);
        reading.count_as_used(held);

        // Several chains of one check may be for the same customer, and must not spend the same
        // units twice.
        for earlier in cost_allocation.links.iter().filter(|link| charges[link.position].key == key)
        {
            remaining = remaining.saturating_sub(earlier.paid);
            free = free.saturating_sub(earlier.claimed);
        }
        cost_allocation.links.push(LinkPart {
            position,
            reading,
            booked,
            remaining,
            free,
            paid: 0,
            claimed: 0,
        });
        Ok(())
    }

    /// Adds a balance that is not in a split chain, and so pays the whole cost or nothing. The
    /// table sees the balance as a cap of its free units.
    #[inline(never)]
    fn add_whole_balance(
        &self,
        charges: &[Charge],
        position: usize,
        held: &HeldByLink,
        now: Now,
        cost_allocation: &mut CostAllocation,
    ) -> Result<(), Refusal> {
        self.add_link(charges, position, held, now, cost_allocation)?;
        let link = cost_allocation.links.last_mut().expect("it was just added");
        if link.reading.effect == Effect::Enforce && self.is_in_debt(link) {
            link.reading.cost = link.reading.cost.max(1);
        } else if link.reading.fits {
            link.paid = link.reading.cost;
            link.claimed = link.reading.cost;
        }
        Ok(())
    }

    /// Decides one split chain, and divides the cost among its `links`.
    #[inline]
    fn allocate_chain(
        &self,
        first_link: &Charge,
        purpose: AllocationPurpose,
        links: &mut [LinkPart],
    ) {
        // A retroactive cost is booked whatever the verdict. The check passes while one unit is
        // left after holds.
        let cost = if first_link.on.is_retroactive() { 1 } else { first_link.cost };
        let free = links.iter().fold(0, |sum, link| link.free.saturating_add(sum));
        let is_short = free < cost || (free == 0 && links.iter().any(|link| self.is_in_debt(link)));
        let ends_in_shadow = links.last().is_some_and(|link| link.reading.effect == Effect::Shadow);
        if is_short && !ends_in_shadow {
            return choose_denying_link(links, cost.max(1));
        }

        let mut unpaid = cost;
        let mut unclaimed = cost;
        for link in links.iter_mut() {
            let claimed = unclaimed.min(link.free);
            let paid = if purpose == AllocationPurpose::Hold {
                claimed
            } else {
                unpaid.min(link.remaining)
            };
            unclaimed -= claimed;
            unpaid -= paid;

            link.reading.cost = if paid > 0 { paid } else { cost };
            link.reading.fits = paid > 0 || claimed > 0 || (link.reading.fits && cost <= link.free);
            if paid == 0 {
                link.reading.effect = Effect::Standby;
            }
            if first_link.on.is_retroactive() {
                link.reading.fits = link.remaining > 0;
            } else {
                link.paid = paid;
                link.claimed = claimed;
            }
        }

        if let [.., shadow] = links
            && ends_in_shadow
            && (unpaid > 0 || cost == 0)
        {
            // A link in shadow mode is asked for the whole remainder. If that does not fit, a check
            // still passes but the link does not pay. A hold is settled whatever its estimate was.
            shadow.reading.cost = core::mem::take(&mut shadow.paid) + unpaid;
            shadow.reading.fits = cost == 0 || purpose == AllocationPurpose::Hold;
            shadow.reading.effect = Effect::Shadow;
        } else if unpaid > 0 {
            // This happens only if an earlier chain of the same check, with other links, has taken
            // the units.
            choose_denying_link(links, cost);
        } else if cost == 0 {
            // No link pays, so the response shows the link that would pay next.
            let next = links.iter().position(|link| link.reading.remaining() > 0).unwrap_or(0);
            links[next].reading.effect = Effect::Enforce;
            links[next].reading.fits = true;
        }
    }

    /// Returns whether `link` is overdrawn, so that not even a cost of 0 fits.
    fn is_in_debt(&self, link: &LinkPart) -> bool {
        link.booked > link.reading.limit()
            && self.ledger.rules_version() >= rules::DEBT_DENIES_ZERO_COST
    }
}

/// Chooses the link that reports a denial, and puts the others on standby.
///
/// The choice tells the caller what would help: the next window, a grant, or nothing.
fn choose_denying_link(links: &mut [LinkPart], cost: u64) {
    let mut in_next_window = 0_u64;
    for link in links.iter_mut() {
        link.reading = Reading { cost, fits: false, effect: Effect::Standby, ..link.reading };
        let available =
            if link.is_balance() { link.reading.remaining() } else { link.reading.limit() };
        in_next_window = in_next_window.saturating_add(available);
    }

    let renewed = links
        .iter()
        .position(|link| !link.is_balance() && link.reading.remaining() < link.reading.limit());
    let decider = match renewed.filter(|_| cost <= in_next_window) {
        Some(index) => {
            links[index].reading.cost = cost.min(links[index].reading.limit());
            index
        }
        None => links.iter().position(LinkPart::is_balance).unwrap_or(0),
    };
    links[decider].reading.effect = Effect::Enforce;
}
