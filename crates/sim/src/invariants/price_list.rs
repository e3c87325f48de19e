//! Totals and statements are those that the calculator makes of what their customer was told. Each
//! order counts once, the books balance, and whoever stays within the plan pays nothing more.
//!
//! Debt has a bound: the overruns, and the holds that were open when a grant was revoked or when a
//! call with other quotas was booked.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tollkeeper_engine::billing::credits::{Balance, Breakdown, Ordered};
use tollkeeper_engine::reservation::ReservationId;

use crate::invariants::calculator::{Calculator, Parts, Quotas, Terms};
use crate::invariants::totals::WrongTotal;

pub(crate) const BROKEN_LAW: &str = "the bill differs from that of the calculator";

/// What one customer was told.
#[derive(Debug, Default)]
pub(crate) struct Purchases {
    pub(crate) stays_within_plan: bool,
    pub(crate) calculator: Calculator,
    /// The amount of each order. It is 0 if the revocation came first.
    amounts: BTreeMap<u64, u64>,
    /// The orders that were revoked before their expiry.
    revoked: BTreeSet<u64>,
    holds: BTreeMap<ReservationId, Hold>,
    /// The bound of all debt so far.
    overdrawn_max: u64,
}

#[derive(Debug)]
struct Hold {
    units: u64,
    /// Whether the bound has its units.
    is_exposed: bool,
}

/// What a node has for one customer.
pub(crate) struct Bill {
    pub(crate) second: u32,
    pub(crate) days: [Parts; 2],
    pub(crate) balance: Arc<Balance>,
    /// The sum of the statement, in which holds count as used.
    pub(crate) shown: Breakdown,
    /// What the statement says is only held.
    pub(crate) held: u64,
}

pub(crate) fn amount_of(order: u64) -> u64 {
    40 - 4 * order
}

impl Purchases {
    pub(crate) fn grant(
        &mut self,
        order: u64,
        ordered: Ordered,
        expires_at: Option<u32>,
        second: u32,
    ) -> Result<(), WrongTotal> {
        let is_right = match self.amounts.get(&order) {
            // The answer to an earlier attempt may be lost.
            None => matches!(ordered, Ordered::Done | Ordered::Repeated),
            Some(0) => ordered == Ordered::Void,
            Some(_) => ordered == Ordered::Repeated,
        };
        if !is_right {
            return Err(WrongTotal(format!("grant {order} is {ordered:?} after {self:?}")));
        }
        if let Entry::Vacant(new) = self.amounts.entry(order) {
            new.insert(amount_of(order));
            self.calculator.grant(order, amount_of(order), expires_at, second);
        }
        Ok(())
    }

    pub(crate) fn revoke(&mut self, order: u64, ordered: Ordered) -> Result<(), WrongTotal> {
        let amount = *self.amounts.entry(order).or_default();
        match (amount, self.revoked.contains(&order), ordered) {
            (0, _, Ordered::UnknownId) | (1.., false, Ordered::Expired) => {}
            (1.., false, Ordered::Done) | (1.., _, Ordered::Repeated) => {
                if self.revoked.insert(order) {
                    self.calculator.revoke(order);
                    self.expose(|_| true);
                }
            }
            _ => {
                return Err(WrongTotal(format!(
                    "revocation {order} is {ordered:?} after {self:?}"
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn reserve(&mut self, id: ReservationId, terms: Terms, estimate: u64) {
        self.calculator.open.insert(id, terms);
        self.holds.insert(id, Hold { units: estimate * terms.price, is_exposed: false });
    }

    /// Ends a reservation. A cancelled one has an amount of 0.
    pub(crate) fn conclude(&mut self, id: ReservationId, amount: u64) -> Parts {
        let terms = self.calculator.open.remove(&id).unwrap();
        let hold = self.holds.remove(&id).unwrap();
        self.overdrawn_max += (amount * terms.price).saturating_sub(hold.units);
        self.book(terms, amount)
    }

    pub(crate) fn book(&mut self, terms: Terms, amount: u64) -> Parts {
        if amount > 0 {
            self.expose(|quotas| quotas != terms.quotas);
        }
        self.calculator.book(terms, amount)
    }

    /// Adds to the bound the holds that may lose what they have counted on.
    fn expose(&mut self, may_lose: impl Fn(Quotas) -> bool) {
        for (id, hold) in &mut self.holds {
            if !hold.is_exposed && may_lose(self.calculator.open[id].quotas) {
                hold.is_exposed = true;
                self.overdrawn_max += hold.units;
            }
        }
    }

    /// Compares it with the server's numbers, while no request of the customer is unanswered.
    pub(crate) fn check(&self, bill: &Bill) -> Result<(), WrongTotal> {
        let Bill { second, days, ref balance, shown, held } = *bill;
        let calculator = &self.calculator;
        let breakdown = balance.breakdown(second);
        let lines: Vec<_> = balance.grants().iter().map(|grant| grant.breakdown(second)).collect();
        let credits: u64 = days.iter().map(|day| day.credits).sum();
        let overage: u64 = days.iter().map(|day| day.overage).sum();
        let granted: u64 = self.amounts.values().sum();
        let estimated: u64 = self.holds.values().map(|hold| hold.units).sum();
        let revoked = balance.grants().iter().filter(|grant| grant.revoked_at.is_some()).count();

        let why = if units_of(&days) != units_of(&calculator.days) {
            "the totals differ from what the customer was told"
        } else if breakdown.granted != granted || revoked != self.revoked.len() {
            "an order is lost, or counts twice"
        } else if breakdown.used != credits {
            "the books differ from the totals"
        } else if !adds_up_to(breakdown, granted) || !adds_up_to(shown, granted) {
            "the books do not balance"
        } else if shown.used != credits + held || held > estimated {
            "the statement has units that are neither booked nor held"
        } else if days != calculator.days
            || lines != calculator.statement(second)
            || balance.debt() != calculator.debt
        {
            BROKEN_LAW
        } else if self.stays_within_plan && credits + overage > 0 {
            "a customer within the plan pays more"
        } else if calculator.overdrawn > self.overdrawn_max {
            "debt is beyond its bound"
        } else {
            return Ok(());
        };
        Err(WrongTotal(format!("{why}: {days:?}, {lines:?}, {self:?}")))
    }
}

fn units_of(days: &[Parts]) -> u64 {
    days.iter().map(|day| day.plan + day.credits + day.overage).sum()
}

fn adds_up_to(breakdown: Breakdown, granted: u64) -> bool {
    let gone = breakdown.used + breakdown.expired + breakdown.revoked;
    gone.checked_add_signed(breakdown.balance) == Some(granted)
}
