//! Computes what open [holds](crate::billing::holds) would take from each link.
//!
//! A link's *held* units are what it would pay if all open holds were booked now, oldest sum first
//! and each on its own terms. The units that it would have left are *free*.
//!
//! For example, a plan has 30 units left and a balance has 100. A hold of 50 holds all 30 of the
//! plan, and 20 of the balance. A check of 80 passes, and the plan still pays 30 of it.

use alloc::sync::Arc;
use alloc::vec::Vec;

use smallvec::SmallVec;

use crate::billing::credits::{Balance, Draw};
use crate::billing::holds::{ChainLinks, CustomerHolds, QuotaUpgrade};
use crate::billing::totals::{Window, to_epoch_secs};
use crate::charge::Charge;
use crate::decision::{Reading, Refusal};
use crate::key::Key;
use crate::time::Now;

use super::Payments;
use super::chains::SplitChain;

/// The units that open holds would take, by key and source.
#[derive(Default)]
pub(crate) struct HeldByLink(SmallVec<HeldUnits, 8>);

struct HeldUnits {
    key: Key,
    source: UnitSource,
    units: u64,
}

/// Where held units would be booked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnitSource {
    /// The current window of a calendar limit.
    Counter,
    EndedWindow(Option<Window>),
    Grant {
        number: u32,
        expires_at: Option<u32>,
    },
    /// The debt of a balance whose grants do not suffice.
    Debt,
}

/// A balance as it is shown to its customer.
pub struct Statement {
    /// The balance as if all holds were booked.
    pub balance: Arc<Balance>,
    /// The part of each grant's usage in `balance` that is only held.
    pub held: Vec<Draw>,
    /// The part of the debt in `balance` that is only held.
    pub held_debt: u64,
}

impl UnitSource {
    fn for_calendar(chain: &SplitChain<'_>, now: Now) -> Self {
        if chain.is_current(now) { Self::Counter } else { Self::EndedWindow(chain.window) }
    }

    /// Returns whether units held from this source reduce what a request at `second` can use.
    fn counts_at(self, second: u32) -> bool {
        match self {
            Self::Counter | Self::Debt => true,
            Self::EndedWindow(_) => false,
            Self::Grant { expires_at, .. } => expires_at.is_none_or(|at| second < at),
        }
    }
}

impl HeldByLink {
    /// Returns the held units that count against a request made now.
    #[inline]
    pub(crate) fn for_key(&self, key: Key, now: Now) -> u64 {
        self.sum(key, |source| source.counts_at(to_epoch_secs(now.calendar())))
    }

    /// Returns the held units that compete with a booking on the terms of `chain`.
    fn for_chain(&self, link: &Charge, chain: &SplitChain<'_>, now: Now) -> u64 {
        if link.is_prepaid() {
            let second = chain.requested_at(now);
            return self
                .sum(link.key, |source| source != UnitSource::Debt && source.counts_at(second));
        }
        self.sum(link.key, |source| source == UnitSource::for_calendar(chain, now))
    }

    #[inline]
    fn sum(&self, key: Key, counts: impl Fn(UnitSource) -> bool) -> u64 {
        let counted = self.0.iter().filter(|held| held.key == key && counts(held.source));
        counted.fold(0, |sum, held| sum.saturating_add(held.units))
    }

    fn add(&mut self, key: Key, source: UnitSource, units: u64) {
        match self.0.iter_mut().find(|held| held.key == key && held.source == source) {
            Some(held) => held.units = held.units.saturating_add(units),
            None => self.0.push(HeldUnits { key, source, units }),
        }
    }

    /// Divides `units` among the grants of `balance`, as spending them would.
    fn add_credits(&mut self, key: Key, balance: &Balance, mut units: u64, requested_at: u32) {
        for grant in balance.paying_grants(requested_at) {
            let source = UnitSource::Grant { number: grant.number, expires_at: grant.expires_at };
            let part = units.min(grant.unused() - self.sum(key, |known| known == source));
            self.add(key, source, part);
            units -= part;
            if units == 0 {
                return;
            }
        }
        self.add(key, UnitSource::Debt, units);
    }
}

impl Payments<'_> {
    /// Returns what the holds of the locked customers would take if they were booked now.
    #[inline]
    pub(crate) fn held(&self, now: Now) -> HeldByLink {
        let mut held = HeldByLink::default();
        for holds in self.customers.iter() {
            self.simulate_booking(holds, now, &mut held);
        }
        held
    }

    /// Records in `held` what [`Self::book`] would do to the links for each of one customer's sums.
    fn simulate_booking(&self, holds: &CustomerHolds, now: Now, held: &mut HeldByLink) {
        let mut upgrades: SmallVec<QuotaUpgrade, 8> = SmallVec::new();
        for sum in holds.sums() {
            let mut links = ChainLinks::from(&sum.terms.links[..]);
            for upgrade in &upgrades {
                upgrade.apply_to(&mut links);
            }

            let chain = &SplitChain::for_reservation(&links, sum.terms.reserved_at);
            let parts = self.allocate_within(chain, sum.units(), |link| {
                self.free_units_on(link, chain, held, now)
            });
            for (link, part) in links.iter().zip(parts).filter(|(_, part)| *part > 0) {
                if link.is_prepaid() {
                    self.ledger.with_balance(link.key, |balance| {
                        held.add_credits(link.key, balance, part, chain.requested_at(now));
                    });
                    continue;
                }

                if holds.sums().len() > 1 {
                    let mut upgrade = self.quota_upgrade(link, chain, now);
                    upgrade.used = upgrade.used.saturating_add(held.for_chain(link, chain, now));
                    upgrades.push(upgrade);
                }
                held.add(link.key, UnitSource::for_calendar(chain, now), part);
            }
        }
    }

    /// Returns the units that the chain has left after all holds.
    pub(crate) fn free_units(&self, chain: &SplitChain<'_>, now: Now) -> u64 {
        let held = self.held(now);
        let free = chain.links.iter().map(|link| self.free_units_on(link, chain, &held, now));
        free.fold(0, u64::saturating_add)
    }

    fn free_units_on(
        &self,
        link: &Charge,
        chain: &SplitChain<'_>,
        held: &HeldByLink,
        now: Now,
    ) -> u64 {
        self.remaining(link, chain, now).saturating_sub(held.for_chain(link, chain, now))
    }

    /// Reads a link as it is reported to callers, counting held units as used.
    pub(crate) fn read_with_holds(&self, link: &Charge, now: Now) -> Result<Reading, Refusal> {
        let mut reading = self.read(link, now)?;
        reading.count_as_used(self.held(now).for_key(link.key, now));
        Ok(reading)
    }

    /// Returns `None` if there is no balance at `key`. The customer must be locked.
    pub(crate) fn statement(&self, key: Key, now: Now) -> Option<Statement> {
        let mut held = Vec::new();
        let mut held_debt = 0;
        let of_balance = self.held(now).0.into_iter().filter(|held| held.key == key);
        for HeldUnits { source, units, .. } in of_balance {
            match source {
                UnitSource::Grant { number, .. } => held.push(Draw { grant: number, units }),
                _ => held_debt = units,
            }
        }

        let mut balance = self.ledger.with_balance(key, Arc::clone)?;
        if !held.is_empty() || held_debt > 0 {
            balance = Arc::new(balance.with_draws(&held, held_debt));
        }
        Some(Statement { balance, held, held_debt })
    }
}
