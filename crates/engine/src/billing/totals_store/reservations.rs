//! Posts the units of reservations.
//!
//! Every step of a reservation, including the refund of an unused estimate, counts in the window in
//! which the reservation began. That window's total is not final until the reservation ends.
//!
//! A [hold](crate::billing::holds) bills nothing until it is settled, but the capacity for its
//! totals is checked when the hold is created.

use crate::billing::totals::{
    Customer, Gap, GapCause, GapScope, SeriesId, Span, Window, to_epoch_secs,
};
use crate::charge::Charge;
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::key::Key;
use crate::rules;
use crate::time::Now;

use super::{TotalKey, TotalsDelta, TotalsWriter, lock, saturating_signed};

impl TotalsWriter {
    /// Posts changes to reserved units, each to the window that its charge was resolved for.
    #[inline(never)]
    pub(crate) fn post_reserved(
        &self,
        changes: impl Iterator<Item = (Charge, i64)>,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let accepts_unretained =
            self.is_in_use() && self.rules_version() >= rules::ENDED_SERIES_CORRECTIONS;
        for (charge, units) in changes {
            if accepts_unretained || self.series_of(charge.limit).is_some() {
                let added =
                    TotalsDelta { window: Window::resolved_for(&charge), units, is_reserved: true };
                self.add(&charge, added, now, growth_budget);
            }
        }
    }

    /// Returns whether there is capacity for the totals that settling a new hold on `links` may
    /// need.
    ///
    /// The customer's name arrives with the reservation, not the settlement. So if no link knows
    /// the customer, this adds a [`Customer`] without totals on the first link. Exports do not show
    /// it.
    pub(crate) fn admit_hold(&self, links: &[Charge], growth_budget: &GrowthBudget) -> bool {
        let Some(first) = links.first() else { return false };
        let Some(series) = self.series_of(first.limit) else { return false };
        let is_known = links.iter().any(|link| self.has_totals(link.key));
        let is_unknown = !is_known && !growth_budget.is_for_account;
        // `TotalsHeadroom` is ordered from emptiest to fullest.
        let fullest_allowed = if is_unknown { TotalsHeadroom::Any } else { TotalsHeadroom::Known };

        // All links belong to one API, so checking one series is enough.
        let mut head = lock(&self.head);
        let has_capacity = links.iter().any(|link| self.is_strict(link))
            || self.headroom_for(&mut head, series, growth_budget) <= fullest_allowed;
        if has_capacity && !is_known {
            let generation = head.series.get(&series).map_or(0, |series| series.record.erasures);
            self.update_customer(&mut head, first.key, |customer| {
                customer.get_or_insert_with(|| Customer::new(series, generation));
            });
        }
        has_capacity
    }

    /// Creates a total in a series that has ended, and so cannot be found by limit id.
    pub(crate) fn create_total_in(
        &self,
        series: SeriesId,
        key: Key,
        window: Window,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let name = TotalKey { series, key, window };
        let missed =
            Gap { cause: GapCause::NoCapacity, span: Span::at(to_epoch_secs(now.calendar())) };
        self.create_total(&mut lock(&self.head), name, missed, now, growth_budget);
    }

    /// Records that the cost of `charge` is the estimate of an unsettled reservation. The units
    /// must already be posted.
    pub(crate) fn record_estimate(&self, charge: &Charge) {
        let Some(window) = Window::resolved_for(charge) else { return };
        if charge.cost > 0 && self.has_totals(charge.key) {
            self.update_customer(&mut lock(&self.head), charge.key, |customer| {
                if let Some(customer) = customer {
                    customer.record_estimate(window, saturating_signed(charge.cost));
                }
            });
        }
    }

    /// Records a gap for units that were settled on a quota of 0, which has no window to count them
    /// in.
    pub(crate) fn record_uncounted(&self, charge: &Charge, span: Span, now: Now) {
        let window = self.with_customer(charge.key, |customer| customer.window_at(span.from));
        let total = window.flatten().map(|window| (charge.key, window));
        let gap = Gap { cause: GapCause::Uncounted, span };
        self.record_gap(GapScope { limit: charge.limit, total }, gap, now, &GrowthBudget::NONE);
    }
}
