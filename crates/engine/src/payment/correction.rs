//! Overruns and refunds on a split chain. They are never refused, and they book their own totals.
//!
//! Once a window has ended, its counters are gone. Corrections for it then follow the same rules on
//! what the links have paid in it.
//!
//! A *chain* is a list of limits, its *links*, that pay in order, and a *split* chain may divide
//! one cost among them (`payment/mod.rs`). An *overrun* is a cost that was used already, and so
//! cannot be denied. A *total* is what one key, a *customer*, has used of a limit in one calendar
//! window (`totals/mod.rs`).
//!
//! For example, a plan has 30 units left and an unused balance 10. Of an overrun of 50, the plan
//! pays 30 and the balance 20, half of that as debt. A refund of 25 then returns 20 to the balance
//! and 5 to the plan.

use alloc::vec::Vec;

use crate::billing::Units;
use crate::charge::{Charge, PastCharge};
use crate::credits::Draw;
use crate::kinds::Fill;
use crate::quota::{Kind, Quota, UNITS_MAX};
use crate::table::Stamp;
use crate::time::Now;
use crate::totals::{Booking, Window, seconds_of};

use super::Payments;

/// One customer's split chain in one window.
pub(crate) struct SplitChain {
    /// The links in the order of their ranks. The costs in these charges are ignored.
    pub(crate) links: Vec<Charge>,
    /// The window of the charge that is corrected. `None`: it is not known, and has ended.
    window: Option<Window>,
    /// Whether a reservation keeps the totals of that window open.
    pub(crate) is_reserved: bool,
    /// For each link, the grants that have paid for that reservation.
    pub(crate) draws: Vec<Vec<Draw>>,
}

/// What a correction has done to one link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkChange {
    /// What the link has paid. A refund is negative.
    pub(crate) units: i64,
    /// Where the totals have booked the units, if they have.
    pub(crate) total: Option<Booking>,
}

impl SplitChain {
    pub(crate) fn new(links: Vec<Charge>, window: Option<Window>) -> Self {
        Self { draws: vec![Vec::new(); links.len()], links, window, is_reserved: false }
    }

    fn is_running(&self, now: Now) -> bool {
        self.window.is_some_and(|window| seconds_of(now.calendar()) < window.ends_at)
    }
}

impl Payments<'_> {
    /// What all links together can still pay.
    pub(crate) fn available(&self, chain: &SplitChain, now: Now) -> u64 {
        chain.links.iter().fold(0, |sum, link| sum.saturating_add(self.left(link, chain, now)))
    }

    /// Charges units that were used already. If no link can have debt, what does not fit is
    /// dropped.
    pub(crate) fn overrun(
        &mut self,
        chain: &mut SplitChain,
        units: u64,
        now: Now,
    ) -> Vec<LinkChange> {
        let parts = self.parts_of_overrun(chain, units, now);

        let second = seconds_of(now.calendar());
        let mut changes = vec![LinkChange::default(); parts.len()];
        for (rank, part) in parts.into_iter().enumerate().filter(|(_, part)| *part > 0) {
            let link = chain.links[rank];
            if link.is_prepaid() {
                self.credits.spend(link.key, part, chain.window, second, &mut chain.draws[rank]);
            } else if chain.is_running(now) {
                // If the table has no capacity for the counter, the total still gets the units.
                let _ = self.pinned.overrun(&link, part, &mut Stamp::at(now));
            }
            changes[rank] = self.book(&link, chain, part.cast_signed(), now);
        }
        changes
    }

    /// What each link would pay of an overrun.
    pub(super) fn parts_of_overrun(&self, chain: &SplitChain, units: u64, now: Now) -> Vec<u64> {
        let mut rest = units.min(UNITS_MAX);
        let mut parts = vec![0; chain.links.len()];
        for (part, link) in parts.iter_mut().zip(&chain.links) {
            *part = rest.min(self.left(link, chain, now));
            rest -= *part;
        }

        if let Some(debtor) = chain.links.iter().rposition(|link| self.can_have_debt(link)) {
            parts[debtor] += rest;
        }
        parts
    }

    /// Gives units back, beginning with the last link that has paid. What no link has paid in the
    /// window comes off the first link that can have debt.
    pub(crate) fn refund(
        &mut self,
        chain: &mut SplitChain,
        units: u64,
        now: Now,
    ) -> Vec<LinkChange> {
        let mut rest = units.min(UNITS_MAX);
        let mut parts = vec![0; chain.links.len()];
        for (part, link) in parts.iter_mut().zip(&chain.links).rev() {
            *part = rest.min(self.paid(link, chain, now));
            rest -= *part;
        }
        let first_debtor = chain.links.iter().position(|link| self.can_have_debt(link));
        parts[first_debtor.unwrap_or(0)] += rest;

        let second = seconds_of(now.calendar());
        let mut changes = vec![LinkChange::default(); parts.len()];
        for (rank, mut part) in parts.into_iter().enumerate().filter(|(_, part)| *part > 0) {
            let link = chain.links[rank];
            if link.quota.kind() == Kind::Prepaid {
                let draws = &mut chain.draws[rank];
                part = self.credits.refund(link.key, part, chain.window, second, draws);
            } else if let Some(Fill::Window { opened, .. }) = self.counter(&link, chain, now) {
                let past = PastCharge { units: part, at: now.time, window: Some(opened) };
                self.pinned.refund(&link, part, past, &mut Stamp::at(now));
            }
            changes[rank] = self.book(&link, chain, -part.cast_signed(), now);
        }
        changes
    }

    /// Adds a link's part of a correction to its total.
    fn book(&self, link: &Charge, chain: &SplitChain, units: i64, now: Now) -> LinkChange {
        let added = Units { window: chain.window, units, is_reserved: chain.is_reserved };
        let total = self.totals.add(link, added, now, &self.allowance);
        self.totals.copy_name(link.key, &chain.links);
        LinkChange { units, total }
    }

    /// Whether a link can be overdrawn. A blocked one cannot, nor a prepaid one without a balance.
    pub(crate) fn can_have_debt(&self, link: &Charge) -> bool {
        match link.quota {
            Quota::Blocked(_) => false,
            Quota::Prepaid(_) => self.credits.balances().get(link.key).is_some(),
            _ => true,
        }
    }

    /// The counter of a link, while the chain's window runs. It is also `None` if the table refuses
    /// the read, because a correction must not fail.
    fn counter(&self, link: &Charge, chain: &SplitChain, now: Now) -> Option<Fill> {
        self.read(link, now).ok().filter(|_| chain.is_running(now)).map(|reading| reading.fill)
    }

    /// What a link can still pay in the chain's window.
    fn left(&self, link: &Charge, chain: &SplitChain, now: Now) -> u64 {
        match self.read(link, now) {
            Ok(reading) if link.is_prepaid() || chain.is_running(now) => reading.remaining(),
            _ => link.quota.limit().saturating_sub(self.paid(link, chain, now)),
        }
    }

    /// What a link has paid in the chain's window.
    fn paid(&self, link: &Charge, chain: &SplitChain, now: Now) -> u64 {
        let Some(window) = chain.window else { return 0 };
        let by_total = self.totals.paid_in(link, window, now);
        let paid = match self.credits.balances().get(link.key) {
            Some(balance) => balance.paid_in(window).or(by_total),
            // There may have been no memory for a total.
            None => by_total.or_else(|| self.counter(link, chain, now)?.used()),
        };
        paid.unwrap_or(0)
    }
}
