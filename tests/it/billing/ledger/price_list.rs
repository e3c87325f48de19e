//! The policy for the tests of spillover billing: included units first, then prepaid credits, then
//! overage.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::{Value, json};

use super::callers::Clock;
use super::totals::{Row, Totals};

pub(super) const INCLUDED: i64 = 1000;
pub(super) const CEILING: i64 = 1_000_000;

/// What each link has paid for one customer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Parts {
    pub(super) plan: i64,
    pub(super) credits: i64,
    pub(super) overage: i64,
}

impl Parts {
    /// The parts of each customer, by a node's totals.
    pub(super) fn read(admin: SocketAddr) -> BTreeMap<String, Self> {
        let mut all: BTreeMap<String, Self> = BTreeMap::new();
        for row in Totals::read(admin).rows {
            all.entry(row.customer().to_owned()).or_default().add(&row);
        }
        all
    }

    pub(super) fn add(&mut self, row: &Row) {
        match row.limit.split('.').next() {
            Some("plan") => self.plan += row.units,
            Some("credits") => self.credits += row.units,
            Some("overage") => self.overage += row.units,
            _ => panic!("no link has {row:?}"),
        }
    }
}

/// Its day ends in about 12 hours, so a test stays in one window.
pub(super) fn policy() -> String {
    let hour = (Clock::default().now().as_second() / 3600 + 12) % 24;
    let anchor = format!("anchor = '{hour:02}:00'");
    let link = "per = ['account'], meter = 'price', keep = '9day', when_unavailable = 'deny'";
    format!(
        "schema = 1
[api.bill]
log_attrs = ['account']
meter.price = {{ input = 1, output = 6, cached = 0.1 }}
[api.bill.limit]
plan    = {{ {link}, calendar = '{INCLUDED}/day', {anchor}, split = true, otherwise = 'credits' }}
credits = {{ {link}, prepaid = true, otherwise = 'overage' }}
overage = {{ {link}, calendar = '{CEILING}/day', {anchor} }}
"
    )
}

pub(super) fn balance_of(account: &str) -> Value {
    json!({ "api": "bill", "limit": "credits", "key": { "account": account } })
}
