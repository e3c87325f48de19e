//! Payments: charges on split [chains] and prepaid balances. The table knows neither.
//!
//! In a *split* chain, several links may each pay a part of one cost. To *book* a cost is to take
//! it from counters and [grants](crate::billing::credits::Grant), and to add it to totals.
//!
//! | what happens | the rule | file |
//! | --- | --- | --- |
//! | a request asks | It passes if it would fit after all open holds were booked. | `held.rs` |
//! | a check passes | Each link pays what it has, in order. | `check.rs` |
//! | a cost was used already | The same, and the rest is debt of the last link. | `booking.rs` |
//! | a refund | The last link that has paid in that window gets it first. | `booking.rs` |
//!
//! So [holds](crate::billing::holds) decide who passes, and never who pays. That is why no estimate
//! changes a bill.
//!
//! [chains]: crate::chain

mod chains;

mod book;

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
use crate::billing::totals_store::Totals;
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
pub(crate) use chains::{PositionSet, SplitChain, split_chains};
pub use chains::{has_payment, refund_by_link, refund_groups, unsplit_shadowed};
pub(crate) use drained::mark_drained_chains;
pub use held::Statement;

/// All that the payments of one command read and change.
pub(crate) struct Payments<'a> {
    pub(crate) pinned: &'a Pinned<'a>,
    pub(crate) ledger: &'a CreditLedger,
    pub(crate) totals: &'a Totals,
    pub(crate) growth_budget: GrowthBudget,
    /// No link of these customers changes between being read and being charged.
    pub(crate) customers: LockedCustomers<'a>,
    /// For a reservation of `reservation/legacy.rs`, the grants that have paid its estimate, by the
    /// keys of their balances.
    pub(crate) draws: Option<BTreeMap<Key, Vec<Draw>>>,
}

impl<'a> Payments<'a> {
    /// No customer is locked yet.
    #[inline]
    pub(crate) fn new(
        pinned: &'a Pinned<'a>,
        ledger: &'a CreditLedger,
        totals: &'a Totals,
        growth_budget: &GrowthBudget,
    ) -> Self {
        let customers = LockedCustomers::default();
        Self { pinned, ledger, totals, growth_budget: *growth_budget, customers, draws: None }
    }

    /// Locks the customers of the payments among these charges, in place of any others.
    #[inline]
    pub(crate) fn lock_payers(&mut self, charges: &[Charge]) {
        let totals = self.totals;
        let payments = charges.iter().filter(|charge| charge.is_payment());
        self.lock(payments.map(|charge| customer_of(charge, totals)));
    }

    /// Locks these customers, in place of any others.
    #[inline]
    pub(crate) fn lock(&mut self, customers: impl Iterator<Item = CustomerId>) {
        self.customers.lock(&self.ledger.holds, customers);
    }

    /// Reads what is booked on one link. A balance reads as a level whose quota is its running
    /// grants.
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

/// Whose link a charge is. Each link has a [series](crate::billing::totals::Series) for as long as
/// the policy has that link.
#[inline]
pub(crate) fn customer_of(link: &Charge, totals: &Totals) -> CustomerId {
    CustomerId::new(totals.series_of(link.limit).unwrap_or(SeriesId(0)), link.key)
}
