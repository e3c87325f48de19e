//! Posts the units of each command to the total of the right window.
//!
//! | command | units | window |
//! | --- | --- | --- |
//! | check | its cost, if it [is billed](crate::billing::totals::is_billed) | current |
//! | report, adjustment | as given | current |
//! | late charge, share holder's flush | its cost | that of the admission |
//! | refund | as given, even below zero | that of the charge |
//! | reservation step | the difference | the reservation's first |
//! | settlement of a hold | what the link pays | the reservation's first |
//! | set, clear, write-off | none | |
//!
//! Units for a closed window are carried to the current window. For example, with the default
//! `final_after` of 13 hours, a refund for Monday lowers Monday's total until 13:00 on Tuesday, and
//! Tuesday's total after that. Only a reservation stays with its window, whose total is not final
//! until the reservation ends.
//!
//! # Holds
//!
//! A [hold](crate::billing::holds) bills nothing until it is settled, but the capacity for its
//! totals is checked when the hold is created.

use alloc::borrow::Cow;

use crate::billing::holds::ChainLinks;
use crate::billing::totals::{
    Customer, Gap, GapCause, GapScope, SeriesId, Span, TotalsPosting, Window, page_of,
    to_epoch_secs, units_of_check,
};
use crate::chain::are_linked;
use crate::charge::{Amend, ChainPosition, Charge, ChargeOn, CostSharing};
use crate::decision::{Decision, Reading};
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::key::Key;
use crate::kinds::Boundaries;
use crate::quota::Quota;
use crate::rules;
use crate::time::{Nanos, Now, SECOND, Timestamp};

use super::{TotalKey, Totals, lock};

/// A change to a total, before finality and capacity are considered.
#[derive(Clone, Copy)]
pub(crate) struct TotalsDelta {
    /// The window that the units belong to, or `None` if it is unknown.
    pub(crate) window: Option<Window>,
    /// Negative for a refund.
    pub(crate) units: i64,
    /// Whether the units belong to a reservation. Such units are never carried, because a total is
    /// not final while it has an open reservation.
    pub(crate) is_reserved: bool,
}

pub(crate) fn saturating_signed(units: u64) -> i64 {
    i64::try_from(units).unwrap_or(i64::MAX)
}

impl Totals {
    /// Adds `units` to the customer's last total. Returns false, and adds nothing, unless that
    /// total is current and the customer's name matches `name_mask`.
    #[inline(never)]
    pub fn try_add_to_last_total(&self, key: Key, units: u64, now: u32, name_mask: u16) -> bool {
        let mut page = self.lock_page(page_of(key));
        if let Some(customer) = page.as_mut().and_then(|page| page.get_mut(&key))
            && customer.name_mask == Some(name_mask)
            && let Some(last) = customer.totals.last_mut().filter(|last| last.window.contains(now))
        {
            last.units = last.units.saturating_add_unsigned(units);
            return true;
        }
        false
    }

    /// Adds `units` to the current total of `charge`, if its limit is retained.
    #[inline(always)]
    pub fn post_charge(&self, charge: &Charge, units: u64, now: Now, growth_budget: &GrowthBudget) {
        if self.series_of(charge.limit).is_some()
            && let window @ Some(_) = Window::at(charge, to_epoch_secs(now.calendar()))
        {
            let added = TotalsDelta { window, units: saturating_signed(units), is_reserved: false };
            self.add(charge, added, now, growth_budget);
        }
    }

    #[inline(never)]
    pub(crate) fn post_check(
        &self,
        charges: &[Charge],
        readings: &[Reading],
        decision: &Decision,
        growth_budget: &GrowthBudget,
    ) {
        let Decision { verdict, now, .. } = *decision;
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

    /// Returns whether `charge` is a fallback link of a split chain, and has no customer record
    /// yet.
    #[inline]
    fn is_new_link(&self, charge: &Charge) -> bool {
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

    /// Posts the first charge of a fallback link. The customer counts as known if any link of the
    /// chain has totals.
    #[cold]
    fn post_new_link(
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

    /// Posts an amendment, and returns where its units went. `skipped` is how far wall time was
    /// stepped forward since the original charge.
    #[inline(never)]
    pub(crate) fn post_amendment(
        &self,
        charge: &Charge,
        amend: Amend,
        skipped: Nanos,
        at: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        let is_retained = self.series_of(charge.limit).is_some();
        if !is_retained && !self.corrects_unretained(amend) {
            return None;
        }

        let added = self.amendment_delta(charge, amend, skipped, at)?;
        if !is_retained && self.series_of_total(charge.key, added.window).is_none() {
            self.record_missed_correction(charge.key, amend, added, at);
            return None;
        }
        self.add(charge, added, at, growth_budget)
    }

    /// Returns the change that `amend` makes to totals, or `None` for a SET, which changes only the
    /// counter.
    pub(crate) fn amendment_delta(
        &self,
        charge: &Charge,
        amend: Amend,
        skipped: Nanos,
        at: Now,
    ) -> Option<TotalsDelta> {
        let now = to_epoch_secs(at.calendar());
        let (window, units) = match amend {
            Amend::Add(units) => (self.window_at(charge, now), saturating_signed(units)),
            Amend::AddCost => (self.window_at(charge, now), saturating_signed(charge.cost)),
            Amend::Subtract(units) => (self.window_at(charge, now), -saturating_signed(units)),
            Amend::Late(admitted) => (
                self.window_at(charge, to_epoch_secs(admitted.calendar)),
                saturating_signed(charge.cost),
            ),
            Amend::Refund { units, charged_second: Some(second), .. } => {
                let resolved =
                    Window::at(charge, second.get()).filter(|window| window.contains(second.get()));
                let window = resolved.or_else(|| self.stored_window_at(charge.key, second.get()));
                (window, -saturating_signed(units))
            }
            Amend::Refund { units, charged_at, charged_second: None } => {
                (self.window_of_charge(charge, charged_at, skipped, at), -saturating_signed(units))
            }
            Amend::Set(_) => return None,
        };
        Some(TotalsDelta { window, units, is_reserved: false })
    }

    /// Returns a reservation's `charges`, with each retained charge moved to the current window if
    /// its own has ended since it was resolved. All later steps of the reservation count in the
    /// returned windows.
    pub(crate) fn in_current_windows<'c>(
        &self,
        charges: &'c [Charge],
        now: Now,
    ) -> Cow<'c, [Charge]> {
        let mut moved = Cow::Borrowed(charges);
        let second = to_epoch_secs(now.calendar());
        for (index, charge) in charges.iter().enumerate() {
            if self.series_of(charge.limit).is_some()
                && let Some(window) =
                    Window::at(charge, second).filter(|window| window.contains(second))
                && Window::resolved_for(charge) != Some(window)
                && let Quota::Calendar(calendar) | Quota::Prepaid(calendar) =
                    &mut moved.to_mut()[index].quota
            {
                // The next window's end is approximate. No reservation stays open long enough for
                // that to matter.
                let Window { opens_at, ends_at } = window;
                let next_ends_at = ends_at.saturating_add(ends_at - opens_at);
                calendar.move_to(Boundaries { opens_at, ends_at, next_ends_at });
            }
        }
        moved
    }

    /// Posts changes to reserved units, each to the window that its charge was resolved for.
    #[inline(never)]
    pub(crate) fn post_reserved(
        &self,
        changes: impl Iterator<Item = (Charge, i64)>,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let accepts_unretained = self.is_in_use() && self.rules_version() >= rules::BILLING;
        for (charge, units) in changes {
            if accepts_unretained || self.series_of(charge.limit).is_some() {
                let added =
                    TotalsDelta { window: Window::resolved_for(&charge), units, is_reserved: true };
                self.add(&charge, added, now, growth_budget);
            }
        }
    }

    /// Posts the units that a share holder flushed, to the windows for which the holder resolved
    /// them.
    #[inline(never)]
    pub(crate) fn post_flushed(&self, charges: &[Charge], now: Now, growth_budget: &GrowthBudget) {
        for charge in charges.iter().filter(|charge| self.series_of(charge.limit).is_some()) {
            let totals_delta = TotalsDelta {
                window: Window::resolved_for(charge),
                units: saturating_signed(charge.cost),
                is_reserved: false,
            };
            self.add(charge, totals_delta, now, growth_budget);
        }
    }

    /// Returns the quota that is left in the window containing `second`, according to its total, or
    /// `u64::MAX` if the limit is not retained.
    ///
    /// Returns 0 if the window is unknown or closed. A closed window's total omits the units that
    /// were carried out of it.
    pub(crate) fn remaining_at(&self, charge: &Charge, second: u32, now: Now) -> u64 {
        let Some(id) = self.series_of(charge.limit) else { return u64::MAX };
        let now = to_epoch_secs(now.calendar());
        let closed_through =
            lock(&self.head).series.get(&id).map(|series| series.closed_through(now));
        let window =
            self.window_at(charge, second).filter(|window| Some(window.ends_at) > closed_through);
        let Some(window) = window else { return 0 };

        let used = self.with_customer(charge.key, |customer| {
            customer.units(window).unwrap_or(0).saturating_sub(customer.carried(window))
        });
        charge.quota.limit().saturating_sub(used.unwrap_or(0).max(0).unsigned_abs())
    }

    /// Returns the units that `charge`'s key paid in `window`, net of refunds, or `None` if there
    /// is no such total.
    pub(crate) fn paid_in(&self, charge: &Charge, window: Window, now: Now) -> Option<u64> {
        let series = self.series_of_total(charge.key, Some(window))?;
        let closed_through =
            lock(&self.head).series.get(&series)?.closed_through(to_epoch_secs(now.calendar()));

        self.with_customer(charge.key, |customer| {
            let mut paid = customer.paid_in(window)?;
            if window.ends_at <= closed_through {
                for later in customer.metadata.iter().filter(|metadata| metadata.window > window) {
                    // Refunds carried by release 0.4.0 have no recorded origin, so they all count
                    // against this window.
                    let untraced = later.carried.saturating_sub(later.origins.traced);
                    paid = paid.saturating_add(untraced.min(0));
                }
            }
            Some(paid.max(0).unsigned_abs())
        })?
    }

    pub(super) fn window_at(&self, charge: &Charge, second: u32) -> Option<Window> {
        if self.rules_version() < rules::CORRECTION_TIMES {
            return Window::at(charge, second);
        }
        Window::charged_at(charge, second).or_else(|| self.stored_window_at(charge.key, second))
    }

    fn stored_window_at(&self, key: Key, second: u32) -> Option<Window> {
        self.with_customer(key, |customer| customer.window_at(second))?
    }

    fn window_of_charge(
        &self,
        charge: &Charge,
        charged_at: Timestamp,
        skipped: Nanos,
        now: Now,
    ) -> Option<Window> {
        let second_before = |elapsed: Nanos| {
            let ago = elapsed.get().saturating_add(skipped.get());
            (now.calendar().as_nanos().saturating_sub(ago) / SECOND) as u32
        };
        let age = now.time.since(charged_at);
        let find = |customer: &Customer| customer.window_of_charge(charged_at, second_before(age));
        let stored = self.with_customer(charge.key, find).flatten();
        if self.rules_version() < rules::EARLY_REFUNDS || !self.is_replicated() {
            return stored;
        }

        // A late charge that has yet to arrive may be the first of its window. The customer's last
        // total then ended before the charge, and must not get the refund.
        let earliest = second_before(age.max_wall_elapsed());
        let resolved = Window::at(charge, earliest).filter(|window| window.contains(earliest));
        stored.filter(|window| window.ends_at > earliest).or(resolved)
    }

    /// Posts `added`, and returns where its units went, or `None` if nothing was posted. The fast
    /// path, for a customer's current total, locks only one page.
    #[inline(always)]
    pub(crate) fn add(
        &self,
        charge: &Charge,
        added: TotalsDelta,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        let TotalsDelta { window, units, .. } = added;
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
        if units == 0 { None } else { self.add_slow(charge, added, now, growth_budget) }
    }

    /// Posts `added` with the head locked, creating a total or carrying the units if necessary.
    #[inline(never)]
    fn add_slow(
        &self,
        charge: &Charge,
        added: TotalsDelta,
        at: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        let TotalsDelta { window, units, is_reserved } = added;
        let key = charge.key;
        debug_assert_ne!(units, 0, "a booking of nothing must not create a total");

        if self.rules_version() < rules::BILLING {
            let name = TotalKey { series: self.series_of(charge.limit)?, key, window: window? };
            return self.add_as_format_5(name, units, at, growth_budget.totals);
        }

        // A limit that has lost its `keep` still accepts corrections to its existing totals. If a
        // reservation's total was erased, the units that it returns are already gone.
        let series = match self.series_of_total(key, window) {
            None if is_reserved && units < 0 => return None,
            existing => existing.or(self.series_of(charge.limit))?,
        };

        let now = to_epoch_secs(at.calendar());
        let mut head = lock(&self.head);
        let closed_through =
            head.series.get(&series).map_or(0, |series| series.closed_through(now));
        let original_window =
            window.filter(|window| is_reserved || window.ends_at > closed_through);
        let window = original_window.or_else(|| self.window_at(charge, now));
        if let Some(window) = window {
            let growth_budget = &self.growth_budget_for(charge, growth_budget);
            // If there is no capacity for a refund, a total that is created later will be too high.
            let cause = if units < 0 { GapCause::InDoubt } else { GapCause::NoCapacity };
            let missed = Gap { cause, span: Span::at(now) };
            self.create_total(
                &mut head,
                TotalKey { series, key, window },
                missed,
                at,
                growth_budget,
            )?;
        }

        let posting = TotalsPosting { window, units, is_carried: original_window.is_none() };
        self.update_customer(&mut head, key, |customer| {
            let customer = customer.as_mut()?;
            customer.post(posting);
            if posting.is_carried && self.rules_version() >= rules::HOLDS {
                customer.record_carry_origin(posting, added.window);
            }
            if let Some(window) = window {
                customer.record_charge(window, at);
            }
            Some(())
        })?;
        Some(posting)
    }

    pub(crate) fn has_totals(&self, key: Key) -> bool {
        self.with_customer(key, |customer| customer.totals.is_empty()) == Some(false)
    }

    pub(super) fn series_of_total(&self, key: Key, window: Option<Window>) -> Option<SeriesId> {
        self.with_customer(key, |customer| customer.units(window?).map(|_| customer.series))?
    }
}

impl Totals {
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
