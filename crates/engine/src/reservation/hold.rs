//! A reservation's [hold](crate::billing::holds) on a split chain or a prepaid balance.
//!
//! If an estimate were charged and partly refunded, it could push other requests onto a later link
//! of the chain and change the bill. A hold only keeps other requests from using the units. The
//! settlement books the actual cost, on the terms that applied when the reservation was made.
//!
//! For example, a caller reserves 500 tokens, and nothing is booked. The call uses 320, so the
//! settlement drops the hold and books 320 on the chain's links.

use alloc::vec::Vec;

use crate::billing::holds::{ChainLinks, CustomerId, HoldId, HoldTerms};
use crate::billing::payment::{Payments, SplitChain};
use crate::billing::totals::to_epoch_secs;
use crate::charge::{Charge, Effect};
use crate::growth_budget::GrowthBudget;
use crate::time::Now;

use super::amount::Amount;
use super::step::{PaidLink, ReservationTerms};

/// The data needed to resize and settle one hold. The held units are in the customer's ledger, and
/// the caller must lock that customer for every operation.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub(super) id: HoldId,
    /// The chain's limits in order, as resolved when the reservation was made. Their costs are 0.
    pub(super) links: Vec<Charge>,
    pub(super) terms: ReservationTerms,
    /// Calendar time, in Unix seconds.
    pub(super) reserved_at: u32,
    /// Whether memory for the links' totals was secured when the hold was opened. If so, the
    /// settlement creates them even when memory is full, because it frees more than they use.
    pub(super) has_admitted_totals: bool,
}

impl Hold {
    /// Holds the units for `amounts`. The caller must have checked that they are free.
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

    /// Returns the units that the hold could grow to. `amounts` are the reservation's current
    /// amounts.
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

    /// Removes the hold and books `units`. Returns the links that paid, with their units as the
    /// cost.
    pub(super) fn close(&self, units: u64, payments: &mut Payments<'_>, now: Now) -> ChainLinks {
        let mut links = self.current_links(payments);
        payments.customers.update(self.id.customer, |holds| holds.remove(self.id.number));

        // Override the budget for this one booking. The default budget is unlimited.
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

    /// Closes the hold at the cost of `amounts`, and returns the links that paid.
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

    /// Returns the links with the ledger's quotas, which later bookings may have raised.
    fn current_links(&self, payments: &Payments<'_>) -> ChainLinks {
        let mut links = ChainLinks::from(&self.links[..]);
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
