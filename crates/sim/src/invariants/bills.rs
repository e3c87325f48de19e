//! Invariant: a customer's totals and credit statement match the reference model.
//!
//! In addition, each grant counts once, the credit ledger balances, and a customer within the plan
//! pays nothing extra. Debt is bounded by the usage beyond estimates, plus the holds that were open
//! when a grant was revoked or a call with different quotas was charged.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tollkeeper_engine::billing::credits::{Balance, Breakdown, CreditChangeOutcome};
use tollkeeper_engine::reservation::ReservationId;

use crate::invariants::billing_model::{BillingModel, CallTerms, LinkUnits, Quotas};
use crate::invariants::totals::TotalsViolation;

/// What one customer's bill must be, according to the responses that the customer received.
#[derive(Debug, Default)]
pub(crate) struct CustomerModel {
    pub(crate) stays_within_plan: bool,
    pub(crate) billing: BillingModel,
    /// The amount of each grant, by number. 0 if the grant was revoked before it arrived.
    amounts: BTreeMap<u64, u64>,
    /// The grants that were revoked before they expired.
    revoked: BTreeSet<u64>,
    holds: BTreeMap<ReservationId, Hold>,
    /// The upper bound on the overdrawn units.
    overdrawn_max: u64,
}

#[derive(Debug)]
struct Hold {
    units: u64,
    /// Whether `overdrawn_max` already includes these units.
    is_in_debt_bound: bool,
}

/// One customer's bill, as read from a node.
pub(crate) struct Bill {
    pub(crate) second: u32,
    pub(crate) days: [LinkUnits; 2],
    pub(crate) balance: Arc<Balance>,
    /// The statement's sums, in which held units count as used.
    pub(crate) statement_sum: Breakdown,
    pub(crate) held: u64,
}

pub(crate) fn grant_amount(grant_number: u64) -> u64 {
    40 - 4 * grant_number
}

impl CustomerModel {
    /// Records a grant, and checks that a retry is idempotent.
    pub(crate) fn grant(
        &mut self,
        grant_number: u64,
        outcome: CreditChangeOutcome,
        expires_at: Option<u32>,
        second: u32,
    ) -> Result<(), TotalsViolation> {
        let is_right = match self.amounts.get(&grant_number) {
            // `Replayed` is possible if the reply to an earlier attempt was lost.
            None => matches!(outcome, CreditChangeOutcome::Applied | CreditChangeOutcome::Replayed),
            Some(0) => outcome == CreditChangeOutcome::Void,
            Some(_) => outcome == CreditChangeOutcome::Replayed,
        };
        if !is_right {
            return Err(TotalsViolation(format!(
                "grant {grant_number} is {outcome:?} after {self:?}"
            )));
        }
        if let Entry::Vacant(new) = self.amounts.entry(grant_number) {
            new.insert(grant_amount(grant_number));
            self.billing.grant(grant_number, grant_amount(grant_number), expires_at, second);
        }
        Ok(())
    }

    /// Records a revocation, and checks its outcome.
    pub(crate) fn revoke(
        &mut self,
        grant_number: u64,
        outcome: CreditChangeOutcome,
    ) -> Result<(), TotalsViolation> {
        let amount = *self.amounts.entry(grant_number).or_default();
        match (amount, self.revoked.contains(&grant_number), outcome) {
            (0, _, CreditChangeOutcome::UnknownId) | (1.., false, CreditChangeOutcome::Expired) => {
            }
            (1.., false, CreditChangeOutcome::Applied)
            | (1.., _, CreditChangeOutcome::Replayed) => {
                if self.revoked.insert(grant_number) {
                    self.billing.revoke(grant_number);
                    self.add_holds_to_debt_bound(|_| true);
                }
            }
            _ => {
                return Err(TotalsViolation(format!(
                    "revocation {grant_number} is {outcome:?} after {self:?}"
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn reserve(&mut self, id: ReservationId, terms: CallTerms, estimate: u64) {
        self.billing.open.insert(id, terms);
        self.holds.insert(id, Hold { units: estimate * terms.price, is_in_debt_bound: false });
    }

    /// Ends a reservation. For a cancellation, `amount` is 0.
    pub(crate) fn settle(&mut self, id: ReservationId, amount: u64) -> LinkUnits {
        let terms = self.billing.open.remove(&id).unwrap();
        let hold = self.holds.remove(&id).unwrap();
        self.overdrawn_max += (amount * terms.price).saturating_sub(hold.units);
        self.charge(terms, amount)
    }

    pub(crate) fn charge(&mut self, terms: CallTerms, amount: u64) -> LinkUnits {
        if amount > 0 {
            self.add_holds_to_debt_bound(|quotas| quotas != terms.quotas);
        }
        self.billing.charge(terms, amount)
    }

    /// Raises the bound by each hold that may have lost the capacity it reserved.
    fn add_holds_to_debt_bound(&mut self, may_lose: impl Fn(Quotas) -> bool) {
        for (id, hold) in &mut self.holds {
            if !hold.is_in_debt_bound && may_lose(self.billing.open[id].quotas) {
                hold.is_in_debt_bound = true;
                self.overdrawn_max += hold.units;
            }
        }
    }

    /// Compares `bill` with the model. The customer must have no request in flight.
    pub(crate) fn check(&self, bill: &Bill) -> Result<(), TotalsViolation> {
        let Bill { second, days, ref balance, statement_sum, held } = *bill;
        let billing_model = &self.billing;
        let breakdown = balance.breakdown(second);
        let lines: Vec<_> = balance.grants().iter().map(|grant| grant.breakdown(second)).collect();
        let credits: u64 = days.iter().map(|day| day.credits).sum();
        let overage: u64 = days.iter().map(|day| day.overage).sum();
        let granted: u64 = self.amounts.values().sum();
        let estimated: u64 = self.holds.values().map(|hold| hold.units).sum();
        let revoked = balance.grants().iter().filter(|grant| grant.revoked_at.is_some()).count();

        let reason = if total_units(&days) != total_units(&billing_model.days) {
            "the totals differ from what the customer was told"
        } else if breakdown.granted != granted || revoked != self.revoked.len() {
            "an order is lost, or counts twice"
        } else if breakdown.used != credits {
            "the books differ from the totals"
        } else if !adds_up_to(breakdown, granted) || !adds_up_to(statement_sum, granted) {
            "the books do not balance"
        } else if statement_sum.used != credits + held || held > estimated {
            "the statement has units that are neither booked nor held"
        } else if days != billing_model.days
            || lines != billing_model.statement(second)
            || balance.debt() != billing_model.debt
        {
            "the bill differs from that of the calculator"
        } else if self.stays_within_plan && credits + overage > 0 {
            "a customer within the plan pays more"
        } else if billing_model.overdrawn > self.overdrawn_max {
            "debt is beyond its bound"
        } else {
            return Ok(());
        };
        Err(TotalsViolation(format!("{reason}: {days:?}, {lines:?}, {self:?}")))
    }
}

fn total_units(days: &[LinkUnits]) -> u64 {
    days.iter().map(|day| day.plan + day.credits + day.overage).sum()
}

/// Returns whether every granted unit is used, expired, revoked or still in the balance.
fn adds_up_to(breakdown: Breakdown, granted: u64) -> bool {
    let consumed = breakdown.used + breakdown.expired + breakdown.revoked;
    consumed.checked_add_signed(breakdown.balance) == Some(granted)
}
