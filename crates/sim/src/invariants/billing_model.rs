//! The law of holds: a bill does not depend on estimates. This calculator makes one customer's bill
//! from the real costs and the orders. It is never told an estimate.

use std::collections::BTreeMap;

use tollkeeper_engine::billing::credits::Breakdown;
use tollkeeper_engine::reservation::ReservationId;

/// The links and the window of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quotas {
    /// It is 0 before midnight, and 1 after it.
    pub(crate) day: usize,
    pub(crate) included: u64,
    /// `None`: the chain ends with the credits.
    pub(crate) ceiling: Option<u64>,
}

/// What was in force when a call was admitted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallTerms {
    pub(crate) quotas: Quotas,
    pub(crate) price: u64,
    pub(crate) second: u32,
}

/// What each link has paid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkUnits {
    pub(crate) plan: u64,
    pub(crate) credits: u64,
    pub(crate) overage: u64,
}

#[derive(Debug)]
struct Grant {
    number: u64,
    amount: u64,
    used: u64,
    expires_at: u32,
    is_revoked: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BillingModel {
    pub(crate) days: [LinkUnits; 2],
    pub(crate) open: BTreeMap<ReservationId, CallTerms>,
    /// The oldest first.
    grants: Vec<Grant>,
    /// What the balance owes now.
    pub(crate) debt: u64,
    /// All units that ever fitted no link.
    pub(crate) overdrawn: u64,
}

impl BillingModel {
    pub(crate) fn grant(&mut self, number: u64, amount: u64, expires_at: Option<u32>, second: u32) {
        let expires_at = expires_at.unwrap_or(u32::MAX);
        self.grants.push(Grant { number, amount, used: 0, expires_at, is_revoked: false });
        self.debt -= self.spend(self.debt, second);
    }

    pub(crate) fn revoke(&mut self, order: u64) {
        self.grants.iter_mut().find(|grant| grant.number == order).unwrap().is_revoked = true;
    }

    /// Takes the cost of an amount from the links in order. The last link pays what fits none.
    pub(crate) fn charge(&mut self, terms: CallTerms, amount: u64) -> LinkUnits {
        let Quotas { day, included, ceiling } = terms.quotas;
        let cost = amount * terms.price;
        let plan = cost.min(included.saturating_sub(self.days[day].plan));
        if plan > 0 {
            self.upgrade_quota(day, included);
        }
        let credits = self.spend(cost - plan, terms.second);
        let rest = cost - plan - credits;
        let capacity = ceiling.unwrap_or(0).saturating_sub(self.days[day].overage);
        self.overdrawn += rest.saturating_sub(capacity);

        let paid = if ceiling.is_some() {
            LinkUnits { plan, credits, overage: rest }
        } else {
            self.debt += rest;
            LinkUnits { plan, credits: credits + rest, overage: 0 }
        };
        self.days[day].plan += paid.plan;
        self.days[day].credits += paid.credits;
        self.days[day].overage += paid.overage;
        paid
    }

    /// Gives a larger quota to the open calls that still have room in the plan.
    fn upgrade_quota(&mut self, day: usize, included: u64) {
        for CallTerms { quotas, .. } in self.open.values_mut() {
            if quotas.day == day && self.days[day].plan < quotas.included {
                quotas.included = quotas.included.max(included);
            }
        }
    }

    /// Takes up to `units` from the grants that had not expired at `second`, and says how many.
    fn spend(&mut self, units: u64, second: u32) -> u64 {
        let mut payers: Vec<&mut Grant> = self.grants.iter_mut().collect();
        payers.retain(|grant| !grant.is_revoked && second < grant.expires_at);
        payers.sort_by_key(|grant| grant.expires_at);

        let mut spent = 0;
        for grant in payers {
            let part = (units - spent).min(grant.amount - grant.used);
            grant.used += part;
            spent += part;
        }
        spent
    }

    /// The line of each grant, the oldest first.
    pub(crate) fn statement(&self, second: u32) -> Vec<Breakdown> {
        let line = |grant: &Grant| {
            let unused = grant.amount - grant.used;
            let line =
                Breakdown { granted: grant.amount, used: grant.used, ..Breakdown::default() };
            if grant.is_revoked {
                Breakdown { revoked: unused, ..line }
            } else if grant.expires_at <= second {
                Breakdown { expired: unused, ..line }
            } else {
                Breakdown { balance: unused.cast_signed(), ..line }
            }
        };
        self.grants.iter().map(line).collect()
    }
}
