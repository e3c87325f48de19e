//! A reference model of one customer's bill, for a fallback chain of plan, prepaid credits and
//! overage.
//!
//! The invariant of holds is that a bill does not depend on estimates. The model therefore never
//! sees an estimate: it charges each call once, when the actual usage is known.

use std::collections::BTreeMap;

use tollkeeper_engine::billing::credits::Breakdown;
use tollkeeper_engine::reservation::ReservationId;

/// The quotas under which a call was admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quotas {
    /// 0 before the run's midnight, and 1 after.
    pub(crate) day: usize,
    /// The units that the plan includes per day.
    pub(crate) included: u64,
    /// The maximum overage per day. `None` if the chain ends at the credits.
    pub(crate) ceiling: Option<u64>,
}

/// The terms that a call is billed under, fixed at its admission.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallTerms {
    pub(crate) quotas: Quotas,
    pub(crate) price: u64,
    /// Unix time of the admission.
    pub(crate) second: u32,
}

/// The units charged to each link of the chain.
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
    /// The calls that are reserved and not yet finalized.
    pub(crate) open: BTreeMap<ReservationId, CallTerms>,
    /// Oldest first.
    grants: Vec<Grant>,
    pub(crate) debt: u64,
    /// The units that no link had capacity for.
    pub(crate) overdrawn: u64,
}

impl BillingModel {
    /// Adds a grant, which first pays off any debt.
    pub(crate) fn grant(&mut self, number: u64, amount: u64, expires_at: Option<u32>, second: u32) {
        let expires_at = expires_at.unwrap_or(u32::MAX);
        self.grants.push(Grant { number, amount, used: 0, expires_at, is_revoked: false });
        self.debt -= self.spend(self.debt, second);
    }

    pub(crate) fn revoke(&mut self, grant_number: u64) {
        self.grants.iter_mut().find(|grant| grant.number == grant_number).unwrap().is_revoked =
            true;
    }

    /// Charges the plan, then the credits, then the overage, and returns each link's part. The last
    /// link takes any units that fit nowhere.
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

    /// Raises the included quota of the day's open calls that have not exhausted their own.
    fn upgrade_quota(&mut self, day: usize, included: u64) {
        for CallTerms { quotas, .. } in self.open.values_mut() {
            if quotas.day == day && self.days[day].plan < quotas.included {
                quotas.included = quotas.included.max(included);
            }
        }
    }

    /// Draws up to `units` from the grants that are valid at `second`, earliest expiry first.
    /// Returns the units drawn.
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

    /// Returns the breakdown of each grant at Unix time `second`, oldest grant first.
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
