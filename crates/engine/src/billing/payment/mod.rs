//! Payments: charges on split [chains](crate::chain) and prepaid balances.
//!
//! The counter table charges a whole cost to a counter, or nothing. That is not enough for a *split
//! chain*, in which several limits (*links*) may each pay part of one cost. Nor is it enough for a
//! balance, which is not in the table.
//!
//! To *book* a cost is to take it from counters and grants, and to add it to the totals.
//!
//! | event | rule | file |
//! | --- | --- | --- |
//! | a request arrives | It passes if it would fit after all open holds were booked. | `held.rs` |
//! | a check passes | Each link pays what it has, in order. | `check.rs` |
//! | a cost was already incurred | The same, and the rest is debt of the last link. | `book.rs` |
//! | a refund | The last link that paid in that window is refunded first. | `book.rs` |
//! | a refund races with a correction | The totals are right, or get a gap. | `refund_races.rs` |
//!
//! So [holds](crate::billing::holds) affect which requests pass, but never which links pay. That is
//! why no estimate changes a bill.
//!
//! A check has three steps, with its customers locked throughout. First the cost is divided among
//! the links, and translated into *plain charges* that the table understands. Then the table
//! decides the plain charges together with the request's other limits, all or nothing. Finally, if
//! the request is allowed, the balances pay their parts.

mod chains;

mod book;

mod refund_races;

mod held;

mod allocation;

mod drained;

mod check;

#[cfg(test)]
mod tests;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::credits::{CreditLedger, Draw};
use crate::billing::holds::{CustomerId, LockedCustomers};
use crate::billing::totals::{SeriesId, to_epoch_secs};
use crate::billing::totals_store::{Totals, TotalsWriter};
use crate::charge::Charge;
use crate::decision::{Reading, Refusal};
use crate::delay::MaxDelay;
use crate::growth_budget::GrowthBudget;
use crate::key::Key;
use crate::kinds::{Calendar, CounterStorage, Fill};
use crate::quota::Quota;
use crate::table::Pinned;
use crate::time::Now;

pub(crate) use allocation::{AllocationPurpose, CostAllocation};
pub(crate) use chains::{
    PositionSet, SplitChain, is_skipped_link, mark_as_correction, split_chains,
};
pub use chains::{has_payment, refund_by_link, refund_groups};
pub(crate) use drained::mark_drained_chains;
pub use held::Statement;

/// The context of one command's payments. The customers must be locked before anything is read or
/// booked.
pub(crate) struct Payments<'a> {
    pub(crate) pinned: &'a Pinned<'a>,
    pub(crate) ledger: &'a CreditLedger,
    pub(crate) totals: &'a TotalsWriter,
    pub(crate) growth_budget: GrowthBudget,
    /// The locks ensure that no link of these customers changes between being read and being
    /// charged.
    pub(crate) customers: LockedCustomers<'a>,
    /// For a reservation under `reservation/legacy.rs`, the draws that paid its estimate, by the
    /// key of their balance.
    pub(crate) draws: Option<BTreeMap<Key, Vec<Draw>>>,
}

impl<'a> Payments<'a> {
    #[inline]
    pub(crate) fn new(
        pinned: &'a Pinned<'a>,
        ledger: &'a CreditLedger,
        totals: &'a TotalsWriter,
        growth_budget: &GrowthBudget,
    ) -> Self {
        let customers = LockedCustomers::default();
        Self { pinned, ledger, totals, growth_budget: *growth_budget, customers, draws: None }
    }

    /// Releases any previous locks, and locks the customers of the payments in `charges`.
    #[inline]
    pub(crate) fn lock_payers(&mut self, charges: &[Charge]) {
        let totals = self.totals;
        let payments = charges.iter().filter(|charge| charge.is_payment());
        self.lock(payments.map(|charge| customer_of(charge, totals)));
    }

    /// Releases any previous locks, and locks `customers`.
    #[inline]
    pub(crate) fn lock(&mut self, customers: impl Iterator<Item = CustomerId>) {
        self.customers.lock(&self.ledger.holds, customers);
    }

    /// Reads a counter or a balance, ignoring holds. A balance reads as a level whose quota is the
    /// sum of its running grants.
    #[inline(always)]
    pub(crate) fn read(&self, charge: &Charge, now: Now) -> Result<Reading, Refusal> {
        let Charge { key, mut quota, cost, effect, .. } = *charge;
        let fill = match &mut quota {
            Quota::Prepaid(windows) => {
                let second = to_epoch_secs(now.calendar());
                let running = self.ledger.with_balance(key, |balance| balance.running(second));
                let breakdown = running.unwrap_or_default();
                *windows = Calendar::new(breakdown.granted, windows.period(), windows.boundaries());
                Fill::Level { used: breakdown.used }
            }
            other if other.storage() == CounterStorage::None => Fill::Stateless,
            _ => {
                self.pinned.table().advance_to(now);
                self.pinned.read(charge, now)?
            }
        };
        let fits = quota.fits(fill, cost);
        Ok(Reading {
            quota,
            fill,
            cost,
            fits,
            is_drained: false,
            effect,
            max_delay: MaxDelay::NONE,
        })
    }
}

/// Returns the customer that `link` belongs to. Every link has a series for as long as the link is
/// in the policy.
#[inline]
pub(crate) fn customer_of(link: &Charge, totals: &Totals) -> CustomerId {
    CustomerId::new(totals.series_of(link.limit).unwrap_or(SeriesId(0)), link.key)
}
