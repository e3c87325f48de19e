//! The links of a split chain have what their customer was told, in the order of the price list. Each
//! order counts once, and the books balance. The model knows nothing of the log.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::credits::{Balance, Ordered};

use crate::invariants::totals::WrongTotal;

/// What one customer was told.
#[derive(Debug, Default)]
pub(crate) struct Purchases {
    /// Whether it has one lasting grant, and does nothing else while a reservation is open. Otherwise a
    /// grant, or a refund for yesterday, may rightly leave credits beside overage.
    pub(crate) is_steady: bool,
    /// The costs of its checks and settlements.
    pub(crate) used: u64,
    /// The amount of each order. It is 0 if the revocation came first.
    pub(crate) amounts: BTreeMap<u64, u64>,
    /// The orders that were revoked before their expiry.
    pub(crate) revoked: BTreeSet<u64>,
}

/// What each link has paid in one day.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parts {
    pub(crate) plan: i64,
    pub(crate) credits: i64,
    pub(crate) overage: i64,
}

impl Parts {
    fn sum(&self) -> i64 {
        self.plan + self.credits + self.overage
    }
}

pub(crate) fn amount_of(order: u64) -> u64 {
    40 - 4 * order
}

impl Purchases {
    pub(crate) fn grant(&mut self, order: u64, ordered: Ordered) -> Result<(), WrongTotal> {
        let is_right = match self.amounts.get(&order) {
            // The answer to an earlier attempt may be lost.
            None => matches!(ordered, Ordered::Done | Ordered::Repeated),
            Some(0) => ordered == Ordered::Void,
            Some(_) => ordered == Ordered::Repeated,
        };
        if !is_right {
            return Err(WrongTotal(format!("grant {order} is {ordered:?} after {self:?}")));
        }
        self.amounts.entry(order).or_insert(amount_of(order));
        Ok(())
    }

    pub(crate) fn revoke(&mut self, order: u64, ordered: Ordered) -> Result<(), WrongTotal> {
        let amount = *self.amounts.entry(order).or_default();
        match (amount, self.revoked.contains(&order), ordered) {
            (0, _, Ordered::UnknownId) | (1.., false, Ordered::Expired) => {}
            (1.., false, Ordered::Done) | (1.., _, Ordered::Repeated) => {
                self.revoked.insert(order);
            }
            _ => {
                return Err(WrongTotal(format!(
                    "revocation {order} is {ordered:?} after {self:?}"
                )));
            }
        }
        Ok(())
    }

    /// Compares it with the server's numbers, once all reservations have ended.
    pub(crate) fn check(
        &self,
        days: &[Parts],
        included: i64,
        balance: &Balance,
        now: u32,
    ) -> Result<(), WrongTotal> {
        let ledger = balance.ledger(now);
        let used: i64 = days.iter().map(Parts::sum).sum();
        let credits: i64 = days.iter().map(|day| day.credits).sum();
        let granted: u64 = self.amounts.values().sum();
        let gone = ledger.used + ledger.expired + ledger.revoked;
        let revoked = balance.grants().iter().filter(|grant| grant.revoked_at.is_some()).count();
        let has_overage = days.iter().any(|day| day.overage > 0);

        let why = if used != self.used.cast_signed() {
            "the totals differ from what the customer was told"
        } else if days.iter().any(|day| day.credits < 0 || day.overage < 0) {
            "a link has refunded more than it has paid"
        } else if days.iter().any(|day| day.plan != day.sum().min(included)) {
            "the plan has not paid first"
        } else if self.is_steady && has_overage && ledger.balance > 0 {
            "overage is billed while credits are left"
        } else if ledger.granted != granted || revoked != self.revoked.len() {
            "an order is lost, or counts twice"
        } else if ledger.used.cast_signed() != credits {
            "the books differ from the totals"
        } else if gone.checked_add_signed(ledger.balance) != Some(granted) {
            "the books do not balance"
        } else if balance.debt() > 0 {
            "the balance has debt, which belongs to the last link"
        } else {
            return Ok(());
        };
        Err(WrongTotal(format!("{why}: {self:?}, {days:?}, {ledger:?}")))
    }
}
