//! Detects refunds that arrive before their charge.
//!
//! A node in local fallback replicates its charges late, and meanwhile another node may refund one
//! of those requests. The link that pays may then differ from the one that would have paid in the
//! right order. In a cluster, a link's total therefore records its refunds, and a [late
//! charge](crate::charge::Amend::Late) checks the links before the one that it bills.
//!
//! For example, a plan is exhausted, so a partitioned node bills a request as overage. Another node
//! applies the refund first, and takes it off the plan because the overage has paid nothing yet.
//! When the late charge arrives, both totals get a [`Gap`].
//!
//! The totals do not record when a refund arrived, so an unrelated refund in the same window also
//! leaves a gap.

use alloc::vec::Vec;

use crate::billing::totals::{
    Customer, Gap, GapCause, GapScope, Span, TotalsPosting, UnitOrigins, Window, to_epoch_secs,
};
use crate::chain::are_linked;
use crate::charge::Charge;
use crate::growth_budget::GrowthBudget;
use crate::rules;
use crate::time::Now;

use super::{TotalKey, TotalsWriter, lock, saturating_signed};

impl TotalsWriter {
    /// Returns whether late charges can arrive. Sync states exist only in a cluster, and only from
    /// format 7 on.
    fn is_replicated(&self) -> bool {
        !lock(&self.head).sync_states.is_empty()
    }

    /// Returns whether a refund must allow for a late charge that has yet to arrive.
    pub(super) fn expects_early_refunds(&self) -> bool {
        self.rules_version() >= rules::EARLY_REFUNDS && self.is_replicated()
    }

    /// Records that `units` of a refund reached `link` because a later link had not paid them, and
    /// that they were carried or not returned.
    ///
    /// Creates the total if necessary, because a balance that has paid nothing takes no refund.
    pub(crate) fn record_passed_refund(
        &self,
        link: &Charge,
        window: Window,
        units: u64,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let key = link.key;
        let series = self.series_of_total(key, Some(window)).or(self.series_of(link.limit));
        let Some(series) = series.filter(|_| self.is_replicated()) else { return };

        let missed =
            Gap { cause: GapCause::InDoubt, span: Span::at(to_epoch_secs(now.calendar())) };
        let mut head = lock(&self.head);
        self.create_total(&mut head, TotalKey { series, key, window }, missed, now, growth_budget);
        self.update_customer(&mut head, key, |customer| {
            if let Some(origins) = customer.as_mut().and_then(|known| known.origins_mut(window)) {
                origins.refunded_next = origins.refunded_next.saturating_add_unsigned(units);
            }
        });
    }

    /// Records a gap on the split chain `links` if a late charge from `second` was billed to a link
    /// that a refund had passed over. `billed` has the units that each link was billed.
    pub(crate) fn record_split_chain_gaps(
        &self,
        links: &[Charge],
        billed: &[Charge],
        second: u32,
        now: Now,
    ) {
        let rank = |link: &Charge| link.on.chain_position().map(|position| position.rank);
        let is_billed =
            |link: &&Charge| billed.iter().any(|paid| paid.on == link.on && paid.cost > 0);
        let Some(payer) = links.iter().filter(is_billed).max_by_key(|link| rank(link)) else {
            return;
        };

        let window = self.window_at(payer, second);
        let mut earlier = links.iter().filter(|link| rank(link) < rank(payer));
        if earlier.any(|link| self.may_have_early_refund(link, window, second)) {
            self.record_doubt(links, window, second, now);
        }
    }

    /// Returns whether `link` may have received the refund of a request that a later link paid for
    /// at `second`.
    fn may_have_early_refund(&self, link: &Charge, window: Option<Window>, second: u32) -> bool {
        let found = self.with_customer(link.key, |customer| {
            // A refund for an ended window may have been carried to a later total.
            let mut since = customer.metadata.iter().filter(|known| known.window.ends_at > second);
            if since.any(|known| known.origins.refunded_next > 0) {
                return true;
            }

            // A link that is full now proves nothing, because its quota may have changed. After a
            // downgrade, for example, a refund can leave the plan at or above its quota.
            window.is_some_and(|window| customer.origins(window).refunded > 0)
        });
        found == Some(true)
    }

    /// Records that a request from `second` may be billed to the wrong links.
    ///
    /// The gap goes to the existing totals of `links` for `window`, and to their later totals that
    /// have carried units.
    #[cold]
    pub(crate) fn record_doubt(
        &self,
        links: &[Charge],
        window: Option<Window>,
        second: u32,
        now: Now,
    ) {
        let gap = Gap { cause: GapCause::InDoubt, span: Span::at(second) };
        let affected = |customer: &Customer| -> Vec<Window> {
            let windows = customer.totals.iter().map(|total| total.window);
            let has_carried =
                |known: Window| known.ends_at > second && customer.carried(known) != 0;
            windows.filter(|known| Some(*known) == window || has_carried(*known)).collect()
        };
        for link in links {
            for window in self.with_customer(link.key, affected).unwrap_or_default() {
                let scope = GapScope { limit: link.limit, total: Some((link.key, window)) };
                self.record_gap(scope, gap, now, &GrowthBudget::NONE);
            }
        }
    }
}

impl TotalsWriter {
    /// Records `posting` in the origins of the link's total, if the posting is a refund.
    pub(crate) fn record_refund(&self, link: &Charge, posting: Option<TotalsPosting>) {
        self.add_refund_to(link, posting, |origins| &mut origins.refunded);
    }

    /// Records a refund to a middle link in the total of the `first` link. Before format 8, a late
    /// charge on the last link carries only the first link, so it cannot check the middle one.
    pub(crate) fn record_next_link_refund(&self, first: &Charge, posting: Option<TotalsPosting>) {
        self.add_refund_to(first, posting, |origins| &mut origins.refunded_next);
    }

    /// Adds a refund to the field that `sum` selects. A posting of -5 units adds 5.
    fn add_refund_to(
        &self,
        link: &Charge,
        posting: Option<TotalsPosting>,
        sum: fn(&mut UnitOrigins) -> &mut i64,
    ) {
        let Some(TotalsPosting { window: Some(window), units: units @ ..0, is_carried: false }) =
            posting
        else {
            return;
        };

        if link.on.chain_position().is_none() || !self.is_replicated() {
            return;
        }
        self.update_customer(&mut lock(&self.head), link.key, |customer| {
            if let Some(origins) = customer.as_mut().and_then(|known| known.origins_mut(window)) {
                let sum = sum(origins);
                *sum = sum.saturating_sub(units);
            }
        });
    }

    /// Returns the refunded units that a counter reading `used` never got back, because it was at 0
    /// at the time. A late charge must discount them, or they would push later requests to the next
    /// link.
    ///
    /// For example, a refund of 5 takes the total from 0 to -5, but the counter stays at 0.
    pub(crate) fn unapplied_refunds(&self, charge: &Charge, second: u32, used: u64) -> u64 {
        let Some((paid, origins)) = self.paid_at(charge, second) else { return 0 };
        saturating_signed(used).saturating_sub(paid).min(origins.refunded).max(0).unsigned_abs()
    }

    /// Records a gap on each chain in which a late charge went to a later link although a refund
    /// had freed units on an earlier link. That refund may have been for the same request.
    ///
    /// From format 8 on, split chains are left to [`Self::record_split_chain_gaps`].
    pub(crate) fn record_early_refund_gaps(
        &self,
        billed: &[Charge],
        second: u32,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let gap = Gap { cause: GapCause::InDoubt, span: Span::at(second) };
        for first in
            billed.iter().filter(|link| link.on.chain_position().is_some_and(|link| link.rank == 0))
        {
            if first.on.split_chain().is_some() && self.rules_version() >= rules::EARLY_REFUNDS {
                continue;
            }
            let Some((paid, origins)) = self.paid_at(first, second) else { continue };
            let has_quota_left =
                origins.refunded > 0 && paid < saturating_signed(first.quota.limit());
            if !has_quota_left && origins.refunded_next == 0 {
                continue;
            }

            for link in billed.iter().filter(|link| are_linked(link, first)) {
                self.record_gap(GapScope::for_charge(link, second), gap, now, growth_budget);
            }
        }
    }

    fn paid_at(&self, charge: &Charge, second: u32) -> Option<(i64, UnitOrigins)> {
        let window = Window::charged_at(charge, second)?;
        self.with_customer(charge.key, |known| {
            Some((known.paid_in(window)?, known.origins(window)))
        })?
    }
}
