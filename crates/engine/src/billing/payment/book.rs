//! Books costs that were used already, and refunds. Neither is ever refused, or reads an estimate.
//!
//! Once a window has ended, its counters are gone. The same rules then apply to what the links have
//! paid in it, which their totals say.
//!
//! For example, a plan has 30 units left and an unused balance 10. Of a cost of 50, the plan pays
//! 30 and the balance 20, half of that as debt. A refund of 25 then returns 20 to the balance and 5
//! to the plan.

use smallvec::SmallVec;

use crate::billing::credits::Transfer;
use crate::billing::holds::QuotaUpgrade;
use crate::billing::totals::{Gap, GapCause, GapScope, Span, TotalsPosting, Window, to_epoch_secs};
use crate::billing::totals_store::TotalsDelta;
use crate::chain::LINKS_MAX;
use crate::charge::{Amend, Charge, PastCharge};
use crate::decision::Refusal;
use crate::kinds::Fill;
use crate::quota::{Kind, Quota, UNITS_MAX};
use crate::table::DecisionClock;
use crate::time::Now;

use super::Payments;
use super::chains::SplitChain;

/// One value for each link of a chain.
type ByLink<T> = SmallVec<[T; LINKS_MAX as usize]>;

/// What a booking has done to one link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkChange {
    /// What the link has paid. A refund is negative.
    pub(crate) units: i64,
    /// Where the totals have booked the units, if they have.
    pub(crate) posting: Option<TotalsPosting>,
}

impl Payments<'_> {
    /// Books units that were used already. If no link can have debt, it books nothing.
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

    /// Like [`Payments::book`], for a call that was served. What it cannot book leaves a gap.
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

    /// What each link would pay of a booking.
    pub(super) fn allocate_booking(
        &self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> ByLink<u64> {
        self.allocate_within(chain, units, |link| self.remaining(link, chain, now))
    }

    /// Divides units among the links in order. `left` says how many each can pay. The rest becomes
    /// debt of the last link that can have debt.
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

    /// Gives a counter to each link that would pay a part of these units.
    ///
    /// # Errors
    /// The table has no capacity for one.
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

    /// Takes a link's part from its [grants](crate::billing::credits::Grant) or its counter.
    fn charge_link(&mut self, link: &Charge, chain: &SplitChain<'_>, part: u64, now: Now) {
        if link.is_prepaid() {
            let ledger = self.ledger;
            return ledger
                .spend(self.transfer(link, part, chain.window, now), chain.requested_at(now));
        }

        self.customers.propagate_upgrade(self.quota_upgrade(link, chain, now));
        if chain.is_current(now) {
            self.pinned.overrun_beyond_caps(link, part, now);
        }
    }

    /// The quota that a booking on this link would pass to open holds.
    pub(super) fn quota_upgrade(
        &self,
        link: &Charge,
        chain: &SplitChain<'_>,
        now: Now,
    ) -> QuotaUpgrade {
        let used = self.used(link, chain, now);
        QuotaUpgrade { key: link.key, window: chain.window, used, units: link.quota.limit() }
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

    /// Gives units back, beginning with the last link that has paid. What no link has paid in the
    /// window comes off the first link that can have debt.
    pub(crate) fn refund(
        &mut self,
        chain: &SplitChain<'_>,
        units: u64,
        now: Now,
    ) -> ByLink<LinkChange> {
        let mut rest = units.min(UNITS_MAX);
        let mut parts = ByLink::from_elem(0, chain.links.len());
        for (part, link) in parts.iter_mut().zip(chain.links).rev() {
            *part = rest.min(self.paid(link, chain, now));
            rest -= *part;
        }
        let first_debtor = chain.links.iter().position(|link| self.can_have_debt(link));
        parts[first_debtor.unwrap_or(0)] += rest;

        let mut changes = ByLink::new();
        for (link, part) in chain.links.iter().zip(parts) {
            let returned = if part == 0 { 0 } else { self.refund_link(link, chain, part, now) };
            changes.push(self.add_to_total(link, chain, -returned.cast_signed(), now));
        }
        changes
    }

    /// Returns a link's part to its grants or its counter, and says how much its total loses.
    fn refund_link(&mut self, link: &Charge, chain: &SplitChain<'_>, part: u64, now: Now) -> u64 {
        if link.quota.kind() == Kind::Prepaid {
            let ledger = self.ledger;
            if ledger.refunds_by_totals() && ledger.with_balance(link.key, |_| ()).is_none() {
                // The balance was given up, but its total is still billed.
                return part.min(self.paid(link, chain, now));
            }
            let paid_later = chain.window.map_or(0, |window| self.paid_after(link, window));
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
        LinkChange { units, posting }
    }

    /// Whether a link can be overdrawn. A blocked one cannot, nor a prepaid one without a balance.
    pub(crate) fn can_have_debt(&self, link: &Charge) -> bool {
        match link.quota {
            Quota::Blocked(_) => false,
            Quota::Prepaid(_) => self.ledger.with_balance(link.key, |_| ()).is_some(),
            _ => true,
        }
    }

    /// What a link can still pay in the chain's window.
    pub(super) fn remaining(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> u64 {
        if !link.is_prepaid() {
            return link.quota.limit().saturating_sub(self.used(link, chain, now));
        }

        let second = to_epoch_secs(now.calendar());
        let left = self.ledger.with_balance(link.key, |balance| {
            let running = balance.running(second).balance.max(0).unsigned_abs();
            let payers = balance.paying_grants(chain.requested_at(now));
            let expired = payers.take_while(|grant| grant.has_ended(second));
            expired.fold(running, |sum, grant| sum.saturating_add(grant.unused()))
        });
        left.unwrap_or(0)
    }

    /// What counts against the quota of a calendar link in the chain's window.
    fn used(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> u64 {
        match self.counter_fill(link, chain, now) {
            Some(fill) => fill.used().unwrap_or(0),
            None => self.paid(link, chain, now),
        }
    }

    /// The counter of a link, while the chain's window runs. It is also `None` if the table refuses
    /// the read, because a booking must not fail.
    fn counter_fill(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> Option<Fill> {
        self.read(link, now).ok().filter(|_| chain.is_current(now)).map(|reading| reading.fill)
    }

    /// What a link has paid in the chain's window.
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

    /// What a balance has paid in the windows after this one. It remembers only the latest itself.
    fn paid_after(&self, link: &Charge, window: Window) -> u64 {
        let remembered = self.ledger.with_balance(link.key, |balance| balance.paid_after(window));
        let by_totals = self.totals.with_customer(link.key, |customer| customer.paid_after(window));
        remembered.max(by_totals.filter(|_| self.ledger.refunds_by_totals())).unwrap_or(0)
    }
}
