//! Books costs that were already incurred, and refunds. Neither is ever refused, or depends on an
//! estimate.
//!
//! For example, a plan has 30 units left and an unused balance has 10. Of a cost of 50, the plan
//! pays 30 and the balance 20, half of that as debt. A refund of 25 then returns 20 to the balance
//! and 5 to the plan.
//!
//! Once a window has ended, its counters are gone. The same rules then apply to the links' totals
//! for that window.

use smallvec::SmallVec;

use crate::billing::credits::{PaidLater, Transfer};
use crate::billing::holds::QuotaUpgrade;
use crate::billing::totals::{Gap, GapCause, GapScope, Span, TotalsPosting, Window, to_epoch_secs};
use crate::billing::totals_store::TotalsDelta;
use crate::chain::LINKS_MAX;
use crate::charge::{Amend, Charge, PastCharge};
use crate::decision::Refusal;
use crate::kinds::Fill;
use crate::quota::{Kind, Quota, UNITS_MAX};
use crate::rules;
use crate::table::DecisionClock;
use crate::time::Now;

use super::Payments;
use super::chains::SplitChain;

type ByLink<T> = SmallVec<T, { LINKS_MAX as usize }>;

/// What a booking or refund has changed on one link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkChange {
    /// Negative for a refund.
    pub(crate) units: i64,
    /// `None` if no total has changed.
    pub(crate) posting: Option<TotalsPosting>,
    /// The units of a refund that went to this link although no link had paid them.
    pub(super) excess: u64,
    /// The units of a refund that went to this link, but that its balance could not take back.
    pub(super) unreturned: u64,
}

impl Payments<'_> {
    /// Charges `units` to the links in order, ignoring holds, and adds them to the totals. Books
    /// nothing if no link can have debt.
    pub(crate) fn book(
        &mut self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> ByLink<LinkChange> {
        let mut changes = ByLink::new();
        for (link, part) in chain.links.iter().zip(self.allocate_booking(chain, units, now)) {
            if part > 0 {
                self.charge_link(link, chain, part, now);
            }
            changes.push(self.add_to_total(link, chain, part.cast_signed(), now));
        }
        changes
    }

    /// Like [`Self::book`], for a call that was served. Units that cannot be booked leave a gap.
    pub(crate) fn book_served(
        &mut self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> ByLink<LinkChange> {
        if units > 0 && !chain.links.iter().any(|link| self.can_have_debt(link)) {
            let gap = Gap { cause: GapCause::Uncounted, span: Span::at(chain.requested_at(now)) };
            for link in chain.links {
                let total = chain.window.map(|window| (link.key, window));
                let scope = GapScope { limit: link.limit, total };
                self.totals.record_gap(scope, gap, now, &self.growth_budget);
                self.totals.copy_name(link.key, chain.links);
            }
        }
        self.book(chain, units, now)
    }

    /// Returns what [`Self::book`] would charge to each link.
    pub(super) fn allocate_booking(
        &self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> ByLink<u64> {
        self.allocate_within(chain, units, |link| self.remaining(link, chain, now))
    }

    /// Divides `units` among the links in order, given how many units each has `left`. The
    /// remainder goes to the last link that can have debt.
    pub(super) fn allocate_within(
        &self,
        chain: &SplitChain<'_>,
        units: u64,
        left: impl Fn(&Charge) -> u64,
    ) -> ByLink<u64> {
        let mut rest = units.min(UNITS_MAX);
        let mut parts = ByLink::new();
        for link in chain.links {
            let part = if rest == 0 { 0 } else { rest.min(left(link)) };
            parts.push(part);
            rest -= part;
        }

        if rest > 0
            && let Some(debtor) = chain.links.iter().rposition(|link| self.can_have_debt(link))
        {
            parts[debtor] += rest;
        }
        parts
    }

    /// Creates the counters that booking `units` would need.
    ///
    /// # Errors
    ///
    /// Fails if the table has no capacity for one of them.
    pub(crate) fn ensure_counters(
        &self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> Result<(), Refusal> {
        for (link, part) in chain.links.iter().zip(self.allocate_booking(chain, units, now)) {
            if part > 0
                && matches!(link.quota, Quota::Calendar(_))
                && !self.pinned.has_counter(link)
            {
                self.pinned.amend(
                    &[*link],
                    Amend::Add(0),
                    &mut DecisionClock::at(now),
                    &mut vec![],
                )?;
            }
        }
        Ok(())
    }

    fn charge_link(&mut self, link: &Charge, chain: &SplitChain<'_>, part: u64, now: Now) {
        if link.is_prepaid() {
            let ledger = self.ledger;
            let is_late =
                !chain.is_current(now) && self.totals.rules_version() >= rules::DRAWS_BY_WINDOW;
            let ended_window = chain.window.filter(|_| is_late);
            let paid_later = ended_window.map_or(0, |window| self.paid_after(link, window));
            let transfer = self.transfer(link, part, chain.window, now);
            return ledger.spend(transfer, chain.requested_at(now), paid_later);
        }

        self.customers.propagate_upgrade(self.quota_upgrade(link, chain, now));
        if chain.is_current(now) {
            self.pinned.overrun_beyond_caps(link, part, now);
        }
    }

    /// Returns the quota that a booking on `link` would pass on to open holds.
    pub(super) fn quota_upgrade(
        &self,
        link: &Charge,
        chain: &SplitChain<'_>,
        now: Now,
    ) -> QuotaUpgrade {
        let used = self.used(link, chain, now);
        QuotaUpgrade { key: link.key, window: chain.window, used, quota: link.quota.limit() }
    }

    #[inline]
    pub(super) fn transfer(
        &mut self,
        link: &Charge,
        units: u64,
        window: Option<Window>,
        now: Now,
    ) -> Transfer<'_> {
        let draws = self.draws.as_mut().map(|draws| draws.entry(link.key).or_default());
        Transfer { key: link.key, units, window, now: to_epoch_secs(now.calendar()), draws }
    }

    /// Refunds `units`, starting with the last link that paid in the chain's window. Any excess
    /// over what was paid comes off the first link that can have debt.
    pub(crate) fn refund(
        &mut self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> ByLink<LinkChange> {
        let mut rest = units.min(UNITS_MAX);
        let mut parts = ByLink::<u64>::from_elem(0, chain.links.len());
        for (part, link) in parts.iter_mut().zip(chain.links).rev() {
            *part = rest.min(self.paid(link, chain, now));
            rest -= *part;
        }
        let first_debtor = chain.links.iter().position(|link| self.can_have_debt(link));
        let first_debtor = first_debtor.unwrap_or(0);
        parts[first_debtor] += rest;

        let mut changes = ByLink::new();
        for (link, part) in chain.links.iter().zip(parts) {
            let returned = if part == 0 { 0 } else { self.refund_link(link, chain, part, now) };
            let change = self.add_to_total(link, chain, -returned.cast_signed(), now);
            changes.push(LinkChange { unreturned: part - returned, ..change });
        }
        changes[first_debtor].excess = rest;
        changes
    }

    /// Refunds `part` to the link's grants or counter. Returns the units to subtract from its
    /// total.
    fn refund_link(&mut self, link: &Charge, chain: &SplitChain<'_>, part: u64, now: Now) -> u64 {
        if link.quota.kind() == Kind::Prepaid {
            let ledger = self.ledger;
            if ledger.rules_version() >= rules::REFUNDS_BY_TOTALS
                && ledger.with_balance(link.key, |_| ()).is_none()
            {
                // The balance was deleted, but its total is still billed.
                return part.min(self.paid(link, chain, now));
            }
            let paid_later = PaidLater {
                units: chain.window.map_or(0, |window| self.paid_after(link, window)),
                includes_debt: self.totals.rules_version() >= rules::DRAWS_BY_WINDOW,
            };
            return ledger.refund(self.transfer(link, part, chain.window, now), paid_later);
        }

        if let Some(Fill::Window { opened, .. }) = self.counter_fill(link, chain, now) {
            let past = PastCharge { units: part, at: now.time, window: Some(opened) };
            self.pinned.refund(link, part, past, &mut DecisionClock::at(now));
        }
        part
    }

    fn add_to_total(
        &self,
        link: &Charge,
        chain: &SplitChain<'_>,
        units: i64,
        now: Now,
    ) -> LinkChange {
        if units == 0 {
            return LinkChange::default();
        }
        if let Some((customer, window)) = chain.customer.zip(chain.window)
            && self.totals.series_of(link.limit).is_none()
        {
            let series = customer.series_of(link.key);
            self.totals.create_total_in(series, link.key, window, now, &self.growth_budget);
        }

        let added =
            TotalsDelta { window: chain.window, units, is_reserved: chain.reserved_at.is_some() };
        let posting = self.totals.add(link, added, now, &self.growth_budget);
        self.totals.copy_name(link.key, chain.links);
        LinkChange { units, posting, ..LinkChange::default() }
    }

    /// Returns `false` for a blocked link, and for a prepaid link that has no balance.
    pub(crate) fn can_have_debt(&self, link: &Charge) -> bool {
        match link.quota {
            Quota::Blocked(_) => false,
            Quota::Prepaid(_) => self.ledger.with_balance(link.key, |_| ()).is_some(),
            _ => true,
        }
    }

    /// Returns the units that `link` can pay on the terms of `chain`, ignoring holds.
    pub(super) fn remaining(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> u64 {
        if !link.is_prepaid() {
            return link.quota.limit().saturating_sub(self.used(link, chain, now));
        }

        let second = to_epoch_secs(now.calendar());
        let left = self.ledger.with_balance(link.key, |balance| {
            let running = balance.running(second).balance.max(0).unsigned_abs();
            // Grants that have expired since the reservation was made can still pay for it.
            let payers = balance.paying_grants(chain.requested_at(now));
            let expired = payers.take_while(|grant| grant.has_ended(second));
            expired.fold(running, |sum, grant| sum.saturating_add(grant.unused()))
        });
        left.unwrap_or(0)
    }

    /// Returns the units that count against a calendar link's quota in the chain's window.
    fn used(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> u64 {
        match self.counter_fill(link, chain, now) {
            Some(fill) => fill.used().unwrap_or(0),
            None => self.paid(link, chain, now),
        }
    }

    /// Reads the link's counter. Returns `None` if the chain's window has ended, and also if the
    /// table refuses the read, because a booking must not fail.
    fn counter_fill(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> Option<Fill> {
        self.read(link, now).ok().filter(|_| chain.is_current(now)).map(|reading| reading.fill)
    }

    /// Returns what `link` has paid in the chain's window, net of refunds.
    fn paid(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> u64 {
        let Some(window) = chain.window else { return 0 };
        let by_total = self.totals.paid_in(link, window, now);
        let paid = match self.ledger.with_balance(link.key, |balance| balance.paid_in(window)) {
            Some(by_balance) => by_balance.or(by_total),
            // There may have been no memory for a total.
            None => by_total.or_else(|| self.counter_fill(link, chain, now)?.used()),
        };
        paid.unwrap_or(0)
    }

    /// Returns what the balance has paid in the windows after `window`. The balance itself
    /// remembers only its latest windows, so the totals are consulted too.
    fn paid_after(&self, link: &Charge, window: Window) -> u64 {
        let remembered = self.ledger.with_balance(link.key, |balance| balance.paid_after(window));
        let by_totals = self.totals.with_customer(link.key, |customer| customer.paid_after(window));
        remembered
            .max(by_totals.filter(|_| self.ledger.rules_version() >= rules::REFUNDS_BY_TOTALS))
            .unwrap_or(0)
    }
}
