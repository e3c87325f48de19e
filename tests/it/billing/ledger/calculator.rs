//! A reference model that computes a customer's bill from the price list.
//!
//! The model sees only served calls and their actual costs, never estimates or cancelled calls.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::Date;
use serde::Deserialize;

use super::price_list::Parts;

/// What applied to a call when it began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) began: Timestamp,
    pub(super) included: i64,
    pub(super) has_overage: bool,
    /// The units for a token of output. One of input costs 1.
    pub(super) output_price: i64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Tokens {
    pub(super) input: i64,
    pub(super) output: i64,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(super) struct Statement {
    pub(super) balance: i64,
    pub(super) debt: i64,
    reserved: i64,
    pub(super) grants: Vec<GrantLine>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(super) struct GrantLine {
    pub(super) id: String,
    used: i64,
    pub(super) expired: i64,
    pub(super) revoked: i64,
    pub(super) balance: i64,
}

struct Grant {
    id: String,
    expires: Timestamp,
    left: i64,
    used: i64,
    revoked: i64,
}

#[derive(Default)]
pub(super) struct Calculator {
    /// By the first day of the month.
    pub(super) invoices: BTreeMap<Date, Parts>,
    grants: Vec<Grant>,
    debt: i64,
    running: BTreeMap<u64, Terms>,
}

impl Calculator {
    pub(super) fn grant(&mut self, id: String, amount: i64, expires: Option<Timestamp>) {
        let used = self.debt.min(amount);
        self.debt -= used;
        let expires = expires.unwrap_or(Timestamp::MAX);
        self.grants.push(Grant { id, expires, left: amount - used, used, revoked: 0 });
    }

    pub(super) fn revoke(&mut self, id: &str) {
        let grant = self.grants.iter_mut().find(|grant| grant.id == id).unwrap();
        grant.revoked += grant.left;
        grant.left = 0;
    }

    pub(super) fn begin(&mut self, call: u64, terms: Terms) {
        self.running.insert(call, terms);
    }

    pub(super) fn end(&mut self, call: u64, tokens: Tokens) {
        let terms = self.running.remove(&call).unwrap();
        let month = month_of(terms.began);
        let mut invoice = self.invoices.get(&month).copied().unwrap_or_default();
        let cost = tokens.input + tokens.output * terms.output_price;

        let included = (terms.included - invoice.plan).clamp(0, cost);
        if included > 0 {
            self.pass_on_quota(terms, invoice.plan);
        }
        let prepaid = self.use_grants(cost - included, terms.began);
        invoice.plan += included;
        invoice.credits += prepaid;

        let rest = cost - included - prepaid;
        if terms.has_overage {
            invoice.overage += rest;
        } else if self.grants.is_empty() {
            invoice.plan += rest;
        } else {
            invoice.credits += rest;
            self.debt += rest;
        }
        self.invoices.insert(month, invoice);
    }

    /// Running calls that still have capacity get the larger quota of a call that takes from it.
    fn pass_on_quota(&mut self, taker: Terms, used: i64) {
        for terms in self.running.values_mut() {
            if month_of(terms.began) == month_of(taker.began) && used < terms.included {
                terms.included = terms.included.max(taker.included);
            }
        }
    }

    /// Returns how many of the units the grants have paid.
    fn use_grants(&mut self, units: i64, began: Timestamp) -> i64 {
        let mut payers: Vec<&mut Grant> = self.grants.iter_mut().collect();
        payers.retain(|grant| grant.expires > began);
        payers.sort_by_key(|grant| grant.expires);

        let mut paid = 0;
        for grant in payers {
            let part = grant.left.min(units - paid);
            grant.left -= part;
            grant.used += part;
            paid += part;
        }
        paid
    }

    pub(super) fn statement(&self, now: Timestamp) -> Statement {
        let grants: Vec<GrantLine> = self.grants.iter().map(|grant| grant.line(now)).collect();
        let left: i64 = grants.iter().map(|line| line.balance).sum();
        Statement { balance: left - self.debt, debt: self.debt, reserved: 0, grants }
    }
}

impl Grant {
    fn line(&self, now: Timestamp) -> GrantLine {
        let expired = if self.expires <= now { self.left } else { 0 };
        GrantLine {
            id: self.id.clone(),
            used: self.used,
            expired,
            revoked: self.revoked,
            balance: self.left - expired,
        }
    }
}

/// The first day of the month, in UTC.
pub(super) fn month_of(time: Timestamp) -> Date {
    time.in_tz("UTC").unwrap().date().first_of_month()
}
