//! Adds units to totals.
//!
//! Each command says which window its units belong to:
//!
//! | command | units | window | module |
//! | --- | --- | --- | --- |
//! | check | its cost, if it [is billed](crate::billing::totals::is_billed) | current | this one |
//! | share holder's flush | its cost | that of the admission | this one |
//! | report, adjustment | as given | current | `amendments` |
//! | late charge | its cost | that of the admission | `amendments` |
//! | refund | as given, even below zero | that of the charge | `amendments` |
//! | reservation step | the difference | the reservation's first | `reservations` |
//! | settlement of a hold | what the link pays | the reservation's first | `reservations` |
//! | set, clear, write-off | none | | |
//!
//! `add` chooses the `Destination` of the units, unless a check only extends its customer's current
//! total. For example, with the default `final_after` of 13 hours, a refund for Monday lowers
//! Monday's total until 13:00 on Tuesday. Monday is then *closed*, and the refund is *carried* to
//! Tuesday's total.
//!
//! `add` creates a missing total, even for a refund, except that a reservation returns no units to
//! an erased total. If there is no capacity for the total, nothing is posted, and the series records
//! a gap. `amendments` has the rules for a limit that has lost its `keep`.
//!
//! These are the current rules. `legacy` has those of release 0.3.0, and [`crate::rules`] says which
//! release introduced each later rule.

use crate::billing::totals::{
    Gap, GapCause, SeriesId, Span, TotalsPosting, Window, page_of, to_epoch_secs, units_of_check,
};
use crate::charge::Charge;
use crate::decision::{Reading, Verdict};
use crate::growth_budget::GrowthBudget;
use crate::rules;
use crate::time::Now;

use super::{TotalKey, TotalsWriter, lock};

/// A change to a total, before finality and capacity are considered.
#[derive(Clone, Copy)]
pub(crate) struct TotalsDelta {
    /// The window that the units belong to, or `None` if it is unknown.
    pub(crate) window: Option<Window>,
    /// Negative for a refund.
    pub(crate) units: i64,
    /// Whether the units belong to a reservation.
    pub(crate) is_reserved: bool,
}

/// The total that receives the units of a [`TotalsDelta`].
#[derive(Clone, Copy)]
enum Destination {
    /// The window that the units belong to, which is not closed yet. A reservation's units go there
    /// even if it is closed, because the total is not final until the reservation ends.
    Own(Window),
    /// The current window, because the units' own window is closed or unknown. The total reports
    /// the units as carried.
    Carried(Window),
    /// The customer's next total, because the units must be carried but the limit has no current
    /// window, as with a quota of 0. Nothing is posted if the customer is unknown.
    Pending,
}

pub(crate) fn saturating_signed(units: u64) -> i64 {
    i64::try_from(units).unwrap_or(i64::MAX)
}

impl TotalsWriter {
    /// Adds `units` to the current total of `charge`, if its limit is retained.
    #[inline(always)]
    pub(crate) fn post_charge(
        &self,
        charge: &Charge,
        units: u64,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        if self.series_of(charge.limit).is_some()
            && let window @ Some(_) = Window::at(charge, to_epoch_secs(now.calendar()))
        {
            let delta = TotalsDelta { window, units: saturating_signed(units), is_reserved: false };
            self.add(charge, delta, now, growth_budget);
        }
    }

    #[inline(never)]
    pub(crate) fn post_check(
        &self,
        charges: &[Charge],
        readings: &[Reading],
        verdict: Verdict,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        for (charge, reading) in charges.iter().zip(readings) {
            let units = units_of_check(charge, reading, verdict);
            if units == 0 || !self.bills(charge, verdict) {
                continue;
            }
            if self.is_new_link(charge) {
                self.post_new_link(charge, charges, units, now, growth_budget);
            } else {
                self.post_charge(charge, units, now, growth_budget);
            }
        }
    }

    /// Posts the units that a share holder flushed, to the windows for which the holder resolved
    /// them.
    #[inline(never)]
    pub(crate) fn post_flushed(&self, charges: &[Charge], now: Now, growth_budget: &GrowthBudget) {
        for charge in charges.iter().filter(|charge| self.series_of(charge.limit).is_some()) {
            let delta = TotalsDelta {
                window: Window::resolved_for(charge),
                units: saturating_signed(charge.cost),
                is_reserved: false,
            };
            self.add(charge, delta, now, growth_budget);
        }
    }

    /// Posts `delta`. Returns where its units went, or `None` if nothing was posted.
    ///
    /// Adding to the customer's current total is the fast path, and locks only one page.
    #[inline(always)]
    pub(crate) fn add(
        &self,
        charge: &Charge,
        delta: TotalsDelta,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        let TotalsDelta { window, units, .. } = delta;
        if units > 0
            && let mut page = self.lock_page(page_of(charge.key))
            && let Some(customer) = page.as_mut().and_then(|page| page.get_mut(&charge.key))
            && let Some(last) = customer.totals.last_mut()
            && Some(last.window) == window
            && to_epoch_secs(now.calendar()) < last.window.ends_at
        {
            last.units = last.units.saturating_add(units);
            return Some(TotalsPosting { window, units, is_carried: false });
        }
        if units == 0 { None } else { self.add_slow(charge, delta, now, growth_budget) }
    }

    /// Posts `delta` with the head locked, creating a total or carrying the units if necessary.
    #[inline(never)]
    fn add_slow(
        &self,
        charge: &Charge,
        delta: TotalsDelta,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        debug_assert_ne!(delta.units, 0, "a booking of nothing must not create a total");
        if self.rules_version() < rules::BILLING {
            return self.add_as_format_5(charge, delta, now, growth_budget.totals);
        }

        let key = charge.key;
        let second = to_epoch_secs(now.calendar());
        let series = self.series_for(charge, delta)?;
        let mut head = lock(&self.head);
        let closed_through =
            head.series.get(&series).map_or(0, |series| series.closed_through(second));
        let destination = match delta.window {
            Some(own) if own.ends_at > closed_through || delta.is_reserved => Destination::Own(own),
            _ => self.window_at(charge, second).map_or(Destination::Pending, Destination::Carried),
        };
        let posting = destination.posting(delta.units);

        if let Some(window) = posting.window {
            // Without capacity, a lost charge makes a later total too low, and a lost refund makes
            // it too high.
            let cause = if delta.units < 0 { GapCause::InDoubt } else { GapCause::NoCapacity };
            let missed = Gap { cause, span: Span::at(second) };
            let total = TotalKey { series, key, window };
            let growth_budget = &self.growth_budget_for(charge, growth_budget);
            self.create_total(&mut head, total, missed, now, growth_budget)?;
        }

        self.update_customer(&mut head, key, |customer| {
            let customer = customer.as_mut()?;
            customer.post(posting);
            if posting.is_carried && self.rules_version() >= rules::CARRY_ORIGINS {
                customer.record_carry_origin(posting, delta.window);
            }
            if let Some(window) = posting.window {
                customer.record_charge(window, now);
            }
            Some(posting)
        })
    }

    /// Returns the series that takes `delta`, if any does.
    fn series_for(&self, charge: &Charge, delta: TotalsDelta) -> Option<SeriesId> {
        match self.series_of_total(charge.key, delta.window) {
            // An existing total takes corrections even if its limit has lost its `keep`.
            Some(series) => Some(series),
            // The reservation's total was erased, so the units that it returns are already gone.
            None if delta.is_reserved && delta.units < 0 => None,
            None => self.series_of(charge.limit),
        }
    }
}

impl Destination {
    fn posting(self, units: i64) -> TotalsPosting {
        match self {
            Self::Own(window) => TotalsPosting { window: Some(window), units, is_carried: false },
            Self::Carried(window) => {
                TotalsPosting { window: Some(window), units, is_carried: true }
            }
            Self::Pending => TotalsPosting { window: None, units, is_carried: true },
        }
    }
}
