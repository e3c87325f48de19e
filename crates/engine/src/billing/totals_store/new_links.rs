//! Creates the first total of a later link of a split chain.
//!
//! Most customers never reach the later links, so a check carries no name for them. When a link
//! first pays, the other links of its chain supply the name, and show whether the customer is
//! known.

use alloc::vec::Vec;

use crate::billing::holds::ChainLinks;
use crate::billing::totals::{Gap, Window, to_epoch_secs};
use crate::chain::are_linked;
use crate::charge::{ChainPosition, Charge, ChargeOn, CostSharing};
use crate::growth_budget::GrowthBudget;
use crate::key::Key;
use crate::rules;
use crate::time::Now;

use super::{Totals, TotalsWriter, lock};

impl Totals {
    /// Returns whether `charge` is a fallback link of a split chain, and has no customer record
    /// yet.
    #[inline(always)]
    pub(super) fn is_new_link(&self, charge: &Charge) -> bool {
        matches!(
            charge.on,
            ChargeOn::Chain(ChainPosition { rank: 1.., sharing: CostSharing::Split, .. })
        ) && self.rules_version() >= rules::LINKED_CUSTOMERS
            && self.with_customer(charge.key, |_| ()).is_none()
    }

    /// Returns whether `charge` will get its name from another link, so that the check need not
    /// carry the name. Most customers never reach the later links of their chain.
    pub fn inherits_name(&self, charge: &Charge, charges: &[Charge], name_mask: u16) -> bool {
        let mut links = charges.iter().filter(|other| are_linked(other, charge));
        self.is_new_link(charge) && links.any(|link| self.is_named(link.key, name_mask))
    }
}

impl TotalsWriter {
    /// Posts the first charge of a fallback link. The customer counts as known if any link of the
    /// chain has totals.
    #[cold]
    pub(super) fn post_new_link(
        &self,
        charge: &Charge,
        charges: &[Charge],
        units: u64,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let links: ChainLinks =
            charges.iter().filter(|other| are_linked(other, charge)).copied().collect();
        let is_known =
            growth_budget.is_for_account || links.iter().any(|link| self.has_totals(link.key));
        self.post_charge(
            charge,
            units,
            now,
            &GrowthBudget { is_for_account: is_known, ..*growth_budget },
        );
        self.copy_name(charge.key, &links);

        if !growth_budget.is_for_account
            && let Some(window) = Window::at(charge, to_epoch_secs(now.calendar()))
        {
            self.inherit_refusals(charge.key, window, &links);
        }
    }

    /// Gives the total of `key` the gaps of refused unknown customers, unless another link shows
    /// that the customer was known.
    fn inherit_refusals(&self, key: Key, window: Window, links: &[Charge]) {
        let Some(series) = self.series_of_total(key, Some(window)) else { return };
        if links.iter().any(|link| self.was_known(link, window)) {
            return;
        }

        let mut head = lock(&self.head);
        let Some(series) = head.series.get(&series) else { return };
        let gaps: Vec<Gap> = series.record.refused_unknown.within(window).collect();
        self.update_customer(&mut head, key, |customer| {
            if let Some(customer) = customer {
                for gap in gaps {
                    customer.record_gap(window, gap);
                }
            }
        });
    }

    /// Returns whether `link` shows that its customer cannot have been refused as unknown in
    /// `window`.
    fn was_known(&self, link: &Charge, window: Window) -> bool {
        let pays_first = link.on.chain_position().is_some_and(|link| link.rank == 0);
        let was_known = self.with_customer(link.key, |customer| {
            let is_first_link_without_gaps = pays_first && customer.own_gaps(window).is_empty();
            customer
                .totals
                .first()
                .is_some_and(|first| first.window < window || is_first_link_without_gaps)
        });
        was_known == Some(true)
    }
}
