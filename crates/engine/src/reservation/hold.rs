//! A reservation's side of its [hold](crate::billing::holds) on one split chain or balance.
//!
//! For example, a caller reserves 500 tokens. [`Hold::open`] keeps other requests from using them,
//! but books nothing. The call then uses 320, so [`Hold::settle`] drops the hold and books those
//! 320 on the links of the [chain](crate::chain).

use alloc::vec::Vec;

use crate::billing::holds::{ChainLinks, CustomerId, HoldId, HoldTerms};
use crate::billing::payment::{Payments, SplitChain};
use crate::billing::totals::to_epoch_secs;
use crate::charge::{Charge, Effect};
use crate::growth_budget::GrowthBudget;
use crate::time::Now;

use super::amount::Amount;
use super::step::{PaidLink, ReservationTerms};

/// The estimate of a reservation on one [split chain](crate::billing::payment) or balance. Its
/// customer must be locked for each step.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub(super) id: HoldId,
    /// The links with the quotas that they had at first. Their costs are 0.
    pub(super) links: Vec<Charge>,
    pub(super) terms: ReservationTerms,
    /// The calendar second at which the reservation was made.
    pub(super) reserved_at: u32,
    /// Whether there was memory for the links' totals. The settlement then gets them however full
    /// the memory is, because it frees more than they take.
    pub(super) has_admitted_totals: bool,
}

impl Hold {
    /// Holds the units of these amounts, which must be free.
    pub(super) fn open(
        customer: CustomerId,
        links: ChainLinks,
        terms: ReservationTerms,
        amounts: &[Amount],
        payments: &mut Payments<'_>,
        now: Now,
    ) -> Self {
        let reserved_at = to_epoch_secs(now.calendar());
        let expiries = links.iter().filter(|link| link.is_prepaid()).filter_map(|link| {
            payments.ledger.with_balance(link.key, |balance| balance.last_expiry_until(reserved_at))
        });
        let last_expiry = expiries.max().unwrap_or(0);

        let hold_terms = HoldTerms { links: links.clone(), reserved_at, last_expiry };
        let units = terms.units(amounts);
        let number = payments.customers.update(customer, |holds| holds.add(hold_terms, units));

        let has_admitted_totals = payments.totals.admit_hold(&links, &payments.growth_budget);
        let id = HoldId { customer, number };
        Self { id, links: links.to_vec(), terms, reserved_at, has_admitted_totals }
    }

    /// The most units that it could hold, if it now holds those of `amounts`.
    pub(super) fn units_max(&self, amounts: &[Amount], payments: &Payments<'_>, now: Now) -> u64 {
        if self.links.iter().any(|link| link.effect == Effect::Shadow) {
            return u64::MAX;
        }
        let links = self.current_links(payments);
        payments.free_units(&self.chain(&links), now).saturating_add(self.terms.units(amounts))
    }

    pub(super) fn resize(&self, units: u64, payments: &mut Payments<'_>) {
        payments.customers.update(self.id.customer, |holds| holds.resize(self.id.number, units));
    }

    /// Drops the hold, and books `units` on its terms. Returns the links that have paid, each with
    /// its part as its cost.
    pub(super) fn close(&self, units: u64, payments: &mut Payments<'_>, now: Now) -> ChainLinks {
        let mut links = self.current_links(payments);
        payments.customers.update(self.id.customer, |holds| holds.remove(self.id.number));

        // The allowance is replaced for this one booking. The default sets no bound on memory.
        let growth_budget = payments.growth_budget;
        payments.growth_budget =
            if self.has_admitted_totals { GrowthBudget::default() } else { growth_budget };
        payments.growth_budget.may_be_for_account = true;
        let changes = payments.book_served(&self.chain(&links), units, now);
        payments.growth_budget = growth_budget;

        for (link, change) in links.iter_mut().zip(changes) {
            link.cost = change.units.unsigned_abs();
        }
        links.retain(|link| link.cost > 0);
        links
    }

    /// Closes it with the cost of these amounts.
    pub(super) fn settle(
        &self,
        amounts: &[Amount],
        payments: &mut Payments<'_>,
        now: Now,
    ) -> impl Iterator<Item = PaidLink> {
        let is_running = self.chain(&self.links).is_current(now);
        self.close(self.terms.units(amounts), payments, now).into_iter().map(move |link| {
            let reading = payments.read(&link, now).ok().filter(|_| is_running);
            let series = self.id.customer.series_of(link.key);
            PaidLink { limit: link.limit, series, key: link.key, units: link.cost, reading }
        })
    }

    /// The links, with the larger quotas that bookings have passed to the hold.
    fn current_links(&self, payments: &Payments<'_>) -> ChainLinks {
        let mut links = ChainLinks::from_slice(&self.links);
        if let Some(holds) = payments.customers.get(self.id.customer)
            && let Some(terms) = holds.terms_of(self.id.number)
        {
            for (link, held) in links.iter_mut().zip(&terms.links) {
                link.quota = held.quota;
            }
        }
        links
    }

    fn chain<'l>(&self, links: &'l [Charge]) -> SplitChain<'l> {
        let customer = Some(self.id.customer);
        SplitChain { customer, ..SplitChain::for_reservation(links, self.reserved_at) }
    }
}
