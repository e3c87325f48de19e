//! Says which rules for [totals] are in force, and keeps totals as 0.3.0 does.
//!
//! Replicas must stay equal, so a cluster follows the rules of its oldest member. The other files
//! ask here for each rule by its name. Once all members are upgraded, the answers never change
//! again. `totals/legacy/format_5.rs` has the arithmetic of 0.3.0.
//!
//! [totals]: crate::billing::totals::Total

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
    /// Whether totals are kept as 0.3.0 keeps them, because a member of the cluster may run that.
    #[inline]
    pub fn has_legacy_rules(&self) -> bool {
        self.has_legacy_rules.load(Ordering::Relaxed)
    }

    /// Keeps totals as 0.3.0 does, until the log says that all members are upgraded.
    pub fn enable_legacy_rules(&self) {
        self.has_legacy_rules.store(true, Ordering::Relaxed);
    }

    /// Ends the rules of 0.3.0 for good. All nodes of a cluster must do so at the same entry.
    pub fn disable_legacy_rules(&self) {
        self.has_legacy_rules.store(false, Ordering::Relaxed);
    }

    /// Whether all members know data format 7. It changes together with
    /// [`State::are_holds_enabled`](crate::state::State::are_holds_enabled).
    #[inline]
    fn has_format_7(&self) -> bool {
        self.has_format_7.load(Ordering::Relaxed)
    }

    pub(crate) fn set_format_7(&self, has_format_7: bool) {
        self.has_format_7.store(has_format_7, Ordering::Relaxed);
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

    /// Marks the open windows of the whole limit, because 0.3.0 has no gaps of single customers.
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

/// What has changed with data format 6, which ends the rules of 0.3.0.
impl Totals {
    /// Whether [marks](crate::billing::totals::Series::marks) on all customers of a limit stand for
    /// gaps, as in 0.3.0.
    #[inline]
    pub(crate) fn marks_whole_limits(&self) -> bool {
        self.has_legacy_rules()
    }

    /// Whether a series remembers changes of its `keep` and meter, and counts erased customers.
    #[inline]
    pub(super) fn records_edits_and_erasures(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Whether each [shareholder](crate::memory::Shareholder) has an
    /// [`UnflushedSpans`](crate::billing::totals::UnflushedSpans).
    #[inline]
    pub(super) fn tracks_unflushed_spans(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Whether late charges, refunds and reservations reach the totals of an [ended](super::ended)
    /// series.
    #[inline]
    pub(super) fn corrects_ended_series(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Whether a late charge knows its chain. For 0.3.0, each link is a limit by itself.
    #[inline]
    pub(crate) fn follows_chains_in_late_charges(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Whether a correction finds its window by its own time. 0.3.0 goes by the windows that its
    /// charge names.
    #[inline]
    pub(crate) fn dates_corrections(&self) -> bool {
        !self.has_legacy_rules()
    }

    /// Whether the units that a request has taken count in a total. 0.3.0 bills denials too.
    #[inline]
    pub(crate) fn bills(&self, charge: &Charge, verdict: Verdict) -> bool {
        is_billed(charge, verdict) || self.has_legacy_rules()
    }

    /// The note for a gap, in a form that all members can read.
    pub(crate) fn compatible_gap_event(&self, scope: GapScope, gap: Gap) -> TotalsEvent<'static> {
        if self.marks_whole_limits() {
            TotalsEvent::Mark(scope.limit, gap.span)
        } else {
            TotalsEvent::Gap(scope, self.compatible_gap(gap))
        }
    }
}

/// What has changed with data format 7, which ends the rules of 0.4.0.
impl Totals {
    /// Whether limits can be [strict](super::strict). 0.4.0 serves a request that gets no total.
    #[inline]
    pub(super) fn enforces_strict_limits(&self) -> bool {
        self.has_format_7()
    }

    /// Whether each member of a cluster has a [`Standing`](crate::billing::totals::Standing).
    #[inline]
    pub fn tracks_sync_states(&self) -> bool {
        self.has_format_7()
    }

    /// Whether the gap of a refused total says what was missed. 0.4.0 has one cause for all.
    #[inline]
    pub(super) fn records_causes_of_refusals(&self) -> bool {
        self.has_format_7()
    }

    /// Whether totals get the gaps of refused strangers if they are created out of order, or for
    /// an account that was recorded after the refusal.
    #[inline]
    pub(super) fn tracks_late_unknown_customers(&self) -> bool {
        self.has_format_7()
    }

    /// Whether an [ended](super::ended) series still gets gaps.
    #[inline]
    pub(super) fn records_gaps_of_ended_series(&self) -> bool {
        self.has_format_7()
    }

    /// Whether a balance or link that loses its `keep` still keeps its totals for that long.
    #[inline]
    pub(super) fn preserves_payment_retention(&self) -> bool {
        self.has_format_7()
    }

    /// Whether a link's first total takes its customer's name and gaps from the other links.
    #[inline]
    pub(super) fn knows_customers_across_links(&self) -> bool {
        self.has_format_7()
    }

    /// Whether [carried](super::booking) units record the window from which they came.
    #[inline]
    pub(super) fn traces_carried_units(&self) -> bool {
        self.has_format_7()
    }

    /// Whether an amendment changes the totals of a limit that is no longer kept.
    pub(super) fn corrects_unretained(&self, amend: Amend) -> bool {
        match amend {
            Amend::Late(_) | Amend::Refund { .. } => self.corrects_ended_series(),
            Amend::Subtract(_) => self.has_format_7(),
            Amend::Add(_) | Amend::AddCost | Amend::Set(_) => false,
        }
    }

    /// The gap with a cause that all members know.
    pub(crate) fn compatible_gap(&self, gap: Gap) -> Gap {
        if self.has_format_7() { gap } else { Gap { cause: gap.cause.in_format_6(), ..gap } }
    }
}
