//! Selects the rules for totals by the cluster's active format.
//!
//! Replicas must stay identical, so a cluster follows the rules of its oldest member. Each rule
//! that differs between releases has a named predicate here, whose result is fixed once all members
//! are upgraded. The arithmetic of release 0.3.0 is in `totals/legacy/format_5.rs`.

use crate::billing::totals::{
    Customer, Gap, GapScope, SavedTotals, Span, TotalsEvent, TotalsPosting, is_billed,
    to_epoch_secs,
};
use crate::charge::{Amend, Charge, LimitId};
use crate::decision::Verdict;
use crate::growth_budget::TotalsHeadroom;
use crate::sync::Ordering;
use crate::time::Now;

use super::{TotalKey, Totals, lock};

impl Totals {
    /// Returns whether the rules of format 5 apply, because a member may still run release 0.3.0.
    #[inline]
    pub fn has_legacy_rules(&self) -> bool {
        self.has_legacy_rules.load(Ordering::Relaxed)
    }

    pub fn enable_legacy_rules(&self) {
        self.has_legacy_rules.store(true, Ordering::Relaxed);
    }

    /// Permanently ends the rules of format 5. All nodes of a cluster must call this at the same
    /// log entry.
    pub fn disable_legacy_rules(&self) {
        self.has_legacy_rules.store(false, Ordering::Relaxed);
    }

    /// Returns whether all members support format 7. It changes together with
    /// `State::are_holds_enabled`.
    #[inline]
    fn has_format_7(&self) -> bool {
        self.has_format_7.load(Ordering::Relaxed)
    }

    pub(crate) fn set_format_7(&self, has_format_7: bool) {
        self.has_format_7.store(has_format_7, Ordering::Relaxed);
    }

    /// Returns whether the rules of format 8 apply. A standalone node always follows them, and a
    /// cluster once all members support them.
    #[inline]
    pub fn has_format_8(&self) -> bool {
        self.has_format_7() && self.has_format_8.load(Ordering::Relaxed)
    }

    /// Sets [`Self::has_format_8`]. All nodes of a cluster must call this at the same log entry.
    pub fn set_format_8(&self, has_format_8: bool) {
        self.has_format_8.store(has_format_8, Ordering::Relaxed);
    }

    pub(super) fn add_as_format_5(
        &self,
        name: TotalKey,
        units: i64,
        at: Now,
        headroom: TotalsHeadroom,
    ) -> Option<TotalsPosting> {
        let TotalKey { series, key, window } = name;
        let mut head = lock(&self.head);
        let mut has_capacity = units < 0;
        let changed = self.update_customer(&mut head, key, |customer| {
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
}

/// Rules that changed in format 6, after release 0.3.0.
impl Totals {
    #[inline]
    pub(crate) fn marks_whole_limits(&self) -> bool {
        self.has_legacy_rules()
    }

    /// Returns whether a series records changes to its `keep` and meter, and counts erasures.
    #[inline]
    pub(super) fn records_edits_and_erasures(&self) -> bool {
        !self.has_legacy_rules()
    }

    #[inline]
    pub(super) fn tracks_unflushed_spans(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Returns whether late charges, refunds and reservations can change the totals of an ended
    /// series.
    #[inline]
    pub(super) fn corrects_ended_series(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Returns whether a late charge follows its chain. Release 0.3.0 treats each link as a
    /// separate limit.
    #[inline]
    pub(crate) fn follows_chains_in_late_charges(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Returns whether a correction's own time determines its window. Release 0.3.0 uses the
    /// windows that the charge carries.
    #[inline]
    pub(crate) fn uses_time_of_correction(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Returns whether a request's units count towards the total. Release 0.3.0 also bills denials.
    #[inline]
    pub(crate) fn bills(&self, charge: &Charge, verdict: Verdict) -> bool {
        is_billed(charge, verdict) || self.has_legacy_rules()
    }

    pub(crate) fn compatible_gap_event(&self, scope: GapScope, gap: Gap) -> TotalsEvent<'static> {
        if self.marks_whole_limits() {
            TotalsEvent::Mark(scope.limit, gap.span)
        } else {
            TotalsEvent::Gap(scope, self.compatible_gap(gap))
        }
    }
}

/// Rules that changed in format 7, after release 0.4.0.
impl Totals {
    /// Returns whether limits can be strict. Release 0.4.0 serves a request even if it gets no
    /// total.
    #[inline]
    pub(super) fn enforces_strict_limits(&self) -> bool {
        self.has_format_7()
    }

    #[inline]
    pub fn tracks_sync_states(&self) -> bool {
        self.has_format_7()
    }

    /// Returns whether the gap of a refused total records what was missed. Release 0.4.0 uses one
    /// cause for all refusals.
    #[inline]
    pub(super) fn records_causes_of_refusals(&self) -> bool {
        self.has_format_7()
    }

    /// Returns whether a total inherits the refusals of unknown customers if it is created out of
    /// order, or for an account that was recorded after the refusal.
    #[inline]
    pub(super) fn tracks_late_unknown_customers(&self) -> bool {
        self.has_format_7()
    }

    #[inline]
    pub(super) fn records_gaps_of_ended_series(&self) -> bool {
        self.has_format_7()
    }

    /// Returns whether a balance or link that loses its `keep` continues to use that retention
    /// period.
    #[inline]
    pub(super) fn preserves_payment_retention(&self) -> bool {
        self.has_format_7()
    }

    /// Returns whether a link's first total takes its customer's name and gaps from the other
    /// links.
    #[inline]
    pub(super) fn knows_customers_across_links(&self) -> bool {
        self.has_format_7()
    }

    /// Returns whether carried units record their original window.
    #[inline]
    pub(super) fn traces_carried_units(&self) -> bool {
        self.has_format_7()
    }

    /// Returns whether `amend` applies to existing totals of a limit that is no longer retained.
    pub(super) fn corrects_unretained(&self, amend: Amend) -> bool {
        match amend {
            Amend::Late(_) | Amend::Refund { .. } => self.corrects_ended_series(),
            Amend::Subtract(_) => self.has_format_7(),
            Amend::Add(_) | Amend::AddCost | Amend::Set(_) => false,
        }
    }

    /// Returns `gap` with a cause that the active format can store.
    pub(crate) fn compatible_gap(&self, gap: Gap) -> Gap {
        if self.has_format_7() { gap } else { Gap { cause: gap.cause.in_format_6(), ..gap } }
    }
}

/// Rules that changed in format 8, after release 0.5.0.
impl Totals {
    /// Returns whether a late charge detects a refund that has overtaken it on any earlier link.
    /// Release 0.5.0 relies on the total of the first link.
    #[inline]
    pub(crate) fn detects_all_early_refunds(&self) -> bool {
        self.has_format_8()
    }

    /// Returns whether a node's correction leaves a gap if it cannot be applied exactly.
    #[inline]
    pub(crate) fn records_inexact_corrections(&self) -> bool {
        self.has_format_8()
    }

    /// Returns whether a balance keeps its draws and debt in the order of their windows. Release
    /// 0.5.0 keeps them in the order of their bookings.
    #[inline]
    pub(crate) fn orders_draws_by_window(&self) -> bool {
        self.has_format_8()
    }
}
