//! Posts reports, adjustments, late charges and refunds.
//!
//! This module determines the units of an amendment, and the window that they belong to. `posting`
//! then adds them to that window's total, or carries them if the window is closed. On a split chain
//! or a balance, [`payment`](crate::billing::payment) first divides the units among the links.
//!
//! # Refunds
//!
//! A refund subtracts all its units, even if the total becomes negative. Its window depends on what
//! the caller says about the original charge:
//!
//! | amendment | the caller gives | window |
//! | --- | --- | --- |
//! | `Subtract` | nothing | the current one |
//! | `Refund` | the calendar second | the one that contains that second |
//! | `Refund` | only the cluster time | the one that the customer's totals show for that time |
//!
//! If no such window is found, the refund is carried, as for a closed window.
//!
//! # Limits without `keep`
//!
//! A limit that has lost its `keep` counts no new usage, but refunds and late charges still correct
//! its existing totals, and are carried as usual if such a total is closed. A correction that finds
//! no total leaves a gap, unless its window is unknown or it refunds a customer who has no totals.

use crate::billing::totals::{Customer, TotalsPosting, Window, to_epoch_secs};
use crate::charge::{Amend, Charge};
use crate::growth_budget::GrowthBudget;
use crate::rules;
use crate::time::{Nanos, Now, SECOND, Timestamp};

use super::{TotalsDelta, TotalsWriter, saturating_signed};

impl TotalsWriter {
    /// Posts an amendment. Returns where its units went, or `None` if nothing was posted.
    ///
    /// `stepped` is how far wall time was stepped forward since the original charge.
    #[inline(never)]
    pub(crate) fn post_amendment(
        &self,
        charge: &Charge,
        amend: Amend,
        stepped: Nanos,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        if self.rules_version() < rules::BILLING {
            return self.post_amendment_as_format_5(charge, amend, stepped, now, growth_budget);
        }

        let has_keep = self.series_of(charge.limit).is_some();
        if !has_keep && !self.corrects_ended_series(amend) {
            return None;
        }

        let delta = self.amendment_delta(charge, amend, stepped, now);
        if !has_keep && self.series_of_total(charge.key, delta.window).is_none() {
            self.record_missed_correction(charge.key, amend, delta, now);
            return None;
        }
        // The charge has got no total, so there is nothing to refund. Only the total of a past window
        // may have existed and been deleted.
        if matches!(amend, Amend::Refund { is_correction: true, .. })
            && delta.window.is_some_and(|window| to_epoch_secs(now.calendar()) < window.ends_at)
            && self.series_of_total(charge.key, delta.window).is_none()
        {
            return None;
        }
        self.add(charge, delta, now, growth_budget)
    }

    /// Returns the units that `amend` adds to totals, and the window that they belong to.
    pub(crate) fn amendment_delta(
        &self,
        charge: &Charge,
        amend: Amend,
        stepped: Nanos,
        now: Now,
    ) -> TotalsDelta {
        let units = match amend {
            Amend::Add(units) => saturating_signed(units),
            Amend::AddCost | Amend::Late(_) => saturating_signed(charge.cost),
            Amend::Subtract(units) | Amend::Refund { units, .. } => -saturating_signed(units),
            // A SET changes only the counter.
            Amend::Set(_) => 0,
        };
        let window = match amend {
            Amend::Refund { charged_second: Some(second), .. } => {
                self.window_by_calendar_second(charge, second.get())
            }
            Amend::Refund { charged_at, .. } => {
                self.window_by_cluster_time(charge, charged_at, stepped, now)
            }
            Amend::Late(admitted) => self.window_at(charge, to_epoch_secs(admitted.calendar)),
            Amend::Add(_) | Amend::AddCost | Amend::Subtract(_) | Amend::Set(_) => {
                self.window_at(charge, to_epoch_secs(now.calendar()))
            }
        };
        TotalsDelta { window, units, is_reserved: false }
    }

    /// Returns the window that contains `second`: one of the two that `charge` carries, or else one
    /// in which the customer has a total.
    fn window_by_calendar_second(&self, charge: &Charge, second: u32) -> Option<Window> {
        Window::containing(charge, second).or_else(|| self.stored_window_at(charge.key, second))
    }

    /// Returns the window of a charge that was made at the cluster time `charged_at`.
    ///
    /// A charge that is no older than the customer's last total belongs to that total. For an older
    /// charge, the calendar second is estimated from its age and the steps of wall time.
    fn window_by_cluster_time(
        &self,
        charge: &Charge,
        charged_at: Timestamp,
        stepped: Nanos,
        now: Now,
    ) -> Option<Window> {
        let second_before = |elapsed: Nanos| {
            let ago = elapsed.get().saturating_add(stepped.get());
            (now.calendar().as_nanos().saturating_sub(ago) / SECOND) as u32
        };
        let age = now.time.since(charged_at);
        let find = |customer: &Customer| customer.window_of_charge(charged_at, second_before(age));
        let stored = self.with_customer(charge.key, find).flatten();
        if !self.expects_early_refunds() {
            return stored;
        }

        // In a cluster, a refund can overtake its late charge, which may be the first charge of its
        // window. The customer's last total then ended before the charge, and must not be refunded.
        let earliest = second_before(age.max_wall_elapsed());
        stored.filter(|window| window.ends_at > earliest).or(Window::containing(charge, earliest))
    }

    /// Returns whether `amend` applies to the totals of a limit that has lost its `keep`.
    fn corrects_ended_series(&self, amend: Amend) -> bool {
        match amend {
            Amend::Late(_) | Amend::Refund { .. } => true,
            Amend::Subtract(_) => self.rules_version() >= rules::ENDED_SERIES_SUBTRACTIONS,
            Amend::Add(_) | Amend::AddCost | Amend::Set(_) => false,
        }
    }
}
