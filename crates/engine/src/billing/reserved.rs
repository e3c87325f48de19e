//! What [totals](crate::totals::Total) do for [reservations](crate::reservation), besides counting
//! their units.
//!
//! For example, a new customer reserves 500 tokens, and settles 320 a minute later. A
//! [hold](crate::holds) bills nothing until then, but whether there is memory for its totals is
//! decided when it begins.

use crate::allowance::{Allowance, TotalsHeadroom};
use crate::charge::Charge;
use crate::key::Key;
use crate::time::Now;
use crate::totals::{Cause, Concerned, Customer, Gap, SeriesId, Span, Window, seconds_of};

use super::booking::signed;
use super::opening::TotalName;
use super::{Totals, lock};

impl Totals {
    /// Says whether there is memory for the totals that the settlement of a new hold may need.
    ///
    /// The customer's name comes with the reservation, and not with the settlement. So if no link
    /// knows the customer, this adds a [`Customer`] without totals for the first link. No export
    /// shows it.
    pub(crate) fn admit_hold(&self, links: &[Charge], allowance: &Allowance) -> bool {
        let Some(first) = links.first() else { return false };
        let Some(series) = self.series_of(first.limit) else { return false };
        let is_known = links.iter().any(|link| self.has_totals(link.key));
        let is_stranger = !is_known && !allowance.is_for_account;
        // `TotalsHeadroom` sorts from the emptiest memory to the fullest.
        let fullest_allowed = if is_stranger { TotalsHeadroom::Any } else { TotalsHeadroom::Known };

        // All links belong to one API, and so have the same memory.
        let mut head = lock(&self.head);
        let has_capacity = links.iter().any(|link| self.is_strict(link))
            || self.headroom_of(&mut head, series, allowance) <= fullest_allowed;
        if has_capacity && !is_known {
            let generation = head.series.get(&series).map_or(0, |series| series.record.erasures);
            self.change(&mut head, first.key, |customer| {
                customer.get_or_insert_with(|| Customer::new(series, generation));
            });
        }
        has_capacity
    }

    /// Creates a total in a [series](crate::totals::Series) that has [ended](super::ended).
    pub(crate) fn create_total_in(
        &self,
        series: SeriesId,
        key: Key,
        window: Window,
        now: Now,
        allowance: &Allowance,
    ) {
        let name = TotalName { series, key, window };
        let missed = Gap { cause: Cause::NoCapacity, span: Span::at(seconds_of(now.calendar())) };
        self.create_total(&mut lock(&self.head), name, missed, now, allowance);
    }

    /// Notes that a reservation was never settled, so that the cost of this charge is only an
    /// estimate. The total has those units already.
    pub(crate) fn note_estimate(&self, charge: &Charge) {
        let Some(window) = Window::first(charge) else { return };
        if charge.cost > 0 && self.has_totals(charge.key) {
            self.change(&mut lock(&self.head), charge.key, |customer| {
                if let Some(customer) = customer {
                    customer.note_estimate(window, signed(charge.cost));
                }
            });
        }
    }

    /// Leaves a gap for units that were settled on a quota of 0, which has no window to count them.
    pub(crate) fn note_uncounted(&self, charge: &Charge, span: Span, now: Now) {
        let window = self.with_customer(charge.key, |customer| customer.window_at(span.from));
        let total = window.flatten().map(|window| (charge.key, window));
        let gap = Gap { cause: Cause::Uncounted, span };
        self.note_gap(Concerned { limit: charge.limit, total }, gap, now, &Allowance::NONE);
    }
}
