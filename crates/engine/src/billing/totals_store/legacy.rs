//! The rules for totals that only older [rules versions](crate::rules) have. The arithmetic of
//! release 0.3.0 is in `totals/legacy/format_5.rs`.

use crate::billing::totals::{
    Customer, Gap, SavedTotals, Span, TotalsPosting, Window, is_billed, to_epoch_secs,
};
use crate::charge::{Amend, Charge, LimitId};
use crate::decision::Verdict;
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::rules;
use crate::time::{Nanos, Now};

use super::{Totals, TotalsDelta, TotalsWriter, lock};

impl TotalsWriter {
    /// Posts an amendment as release 0.3.0 does. A limit without `keep` takes no corrections, and
    /// only a refund can reach a window that its charge does not carry.
    ///
    /// Payments need no such variant, because no entry has any before [`rules::BILLING`].
    pub(super) fn post_amendment_as_format_5(
        &self,
        charge: &Charge,
        amend: Amend,
        stepped: Nanos,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        self.series_of(charge.limit)?;
        let delta = self.amendment_delta(charge, amend, stepped, now);
        let window = match amend {
            Amend::Refund { .. } => delta.window,
            Amend::Late(admitted) => Window::at(charge, to_epoch_secs(admitted.calendar)),
            _ => Window::at(charge, to_epoch_secs(now.calendar())),
        };
        self.add(charge, TotalsDelta { window, ..delta }, now, growth_budget)
    }

    pub(super) fn add_as_format_5(
        &self,
        charge: &Charge,
        TotalsDelta { window, units, .. }: TotalsDelta,
        at: Now,
        headroom: TotalsHeadroom,
    ) -> Option<TotalsPosting> {
        let series = self.series_of(charge.limit)?;
        let window = window?;
        let mut head = lock(&self.head);
        let mut has_capacity = units < 0;
        let changed = self.update_customer(&mut head, charge.key, |customer| {
            if units > 0 && headroom == TotalsHeadroom::Any {
                customer.get_or_insert_with(|| Customer::new(series, 0));
            }
            let customer = customer.as_mut()?;
            let before = customer.units(window).unwrap_or(0);
            has_capacity = customer.add_as_format_5(window, units, at, headroom);
            Some(customer.units(window)?.saturating_sub(before))
        });

        if !has_capacity && let Some(series) = head.series.get_mut(&series) {
            let now = to_epoch_secs(at.calendar());
            series.mark_open_windows(Span::at(now).clamp_to(window), now);
        }
        changed.map(|units| TotalsPosting { window: Some(window), units, is_carried: false })
    }

    /// Marks the open windows of the whole limit, because format 5 has no per-customer gaps.
    pub(super) fn record_gap_as_format_5(
        &self,
        head: &mut SavedTotals,
        limit: LimitId,
        gap: Gap,
        now: Now,
    ) {
        let current_series = self.series_of(limit);
        if let Some(id) = current_series {
            self.record_gap_in_predecessors(head, id, gap);
        }

        match current_series.and_then(|id| head.series.get_mut(&id)) {
            Some(series) => series.mark_open_windows(gap.span, to_epoch_secs(now.calendar())),
            None => self.record_gap_in_ended_series(head, None, gap),
        }
    }

    /// Returns whether a request's units count towards the total. Release 0.3.0 also bills denials.
    #[inline]
    pub(crate) fn bills(&self, charge: &Charge, verdict: Verdict) -> bool {
        is_billed(charge, verdict) || self.rules_version() < rules::BILLING
    }
}

impl Totals {
    /// Returns `gap` with a cause that the active format can store.
    pub(crate) fn compatible_gap(&self, gap: Gap) -> Gap {
        if self.rules_version() >= rules::GAP_CAUSES {
            gap
        } else {
            Gap { cause: gap.cause.in_format_6(), ..gap }
        }
    }
}
