//! Simulates a year of a business on three nodes, which lose their leader every month. Invoices and
//! statements must equal those of a [`Calculator`], which never sees an estimate.
//!
//! Traffic runs on two nights each month, an hour before and an hour after midnight. Trials expire
//! at those midnights, the second of which ends the month, and calls stay open across them.
//! Requests are sent one at a time, so that the calculator knows their order.

#![allow(clippy::print_stdout, reason = "the figures are for people to read")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use jiff::civil::Date;
use jiff::{Timestamp, ToSpan};
use serde_json::{Value, json};
use tollkeeper_testkit::{Fleet, eventually};

use super::calculator::{Calculator, Statement, Terms, Tokens, month_of};
use super::callers::{Reply, pick, with_id};
use super::price_list::{Parts, balance_of};
use super::site::Site;
use super::totals::Totals;
use crate::cluster::chaos::Random;
use crate::support::link_proxies::NODES;

const SEED: u64 = 1;
const CUSTOMERS: usize = 6;
const STEPS_PER_SHIFT: usize = 100;
const FIRST_PRICE: i64 = 4;
const HOUR: Duration = Duration::from_secs(3600);

/// Each of these must happen, or the year proves too little.
const HARD_CASES: [&str; 12] = [
    "calls across a grant",
    "calls across a revocation",
    "calls across an expiry",
    "calls across a change of tier",
    "calls across a change of price",
    "calls across an override",
    "calls across the end of a month",
    "calls across a kill",
    "cancelled calls",
    "denied calls",
    "prolonged calls",
    "statements with debt",
];

fn policy(output_price: i64) -> String {
    let link = "per = ['account']\nmeter = 'price'\nkeep = '400day'\nwhen_unavailable = 'deny'";
    format!(
        "schema = 1
[api.bill]
tiers = ['free', 'pro']
tier_default = 'free'
subject.account = ['api_key']
log_attrs = ['account']
meter.price = {{ input = 1, output = {output_price} }}
[api.bill.limit.plan]
{link}
calendar.tier.free.attr.model = {{ large = '0/month', '*' = '1000/month' }}
calendar.tier.pro.attr.model = {{ large = '1500/month', '*' = '3000/month' }}
split = true
otherwise = 'credits'
[api.bill.limit.credits]
{link}
prepaid = true
otherwise = 'overage'
[api.bill.limit.overage]
{link}
calendar = '1000000000/month'
"
    )
}

#[test]
#[ignore = "takes minutes; .ci/long runs it"]
fn long_year_of_a_business_is_billed_as_by_a_calculator_without_estimates() {
    let fleet = Fleet::plan("ledger-year", &policy(FIRST_PRICE), NODES);
    let Some(site) = Site::from_fleet(fleet, Duration::from_secs(1)) else { return };
    let first_month = month_of(site.clock.now()) + 1.month();
    let mut business = Business::new(site);

    for month in first_month.series(1.month()).take(12) {
        let middle = midnight(month + 14.days());
        let end = midnight(month + 1.month());
        business.trade_through(middle, end);
        business.close_night();

        business.trade_through(end, end + HOUR * 24 * 14);
        business.lose_leader();
        business.close_night();
    }

    business.close_year();
    println!("{:#?}", business.counts);
    let wrong = &business.differences;
    assert!(wrong.is_empty(), "{} differ: {wrong:#?}", wrong.len());
    for case in HARD_CASES {
        assert!(business.counts.get(case) > Some(&0), "no {case}");
    }
}

#[derive(Default)]
struct Customer {
    name: String,
    is_pro: bool,
    /// The quota of an override.
    deal: Option<i64>,
    is_overage_blocked: bool,
    calculator: Calculator,
}

impl Customer {
    fn included(&self, model: &str) -> i64 {
        self.deal.unwrap_or(match model {
            "large" if self.is_pro => 1500,
            "large" => 0,
            _ if self.is_pro => 3000,
            _ => 1000,
        })
    }

    fn expired_units(&self, now: Timestamp) -> i64 {
        self.calculator.statement(now).grants.iter().map(|line| line.expired).sum()
    }
}

/// A call whose reservation is open.
struct Call {
    number: u64,
    customer: usize,
    reservation: Value,
    /// What it really uses, or `None` if it will be cancelled.
    tokens: Option<Tokens>,
    /// The [`HARD_CASES`] that it has met.
    cases: BTreeSet<&'static str>,
}

struct Business {
    site: Site,
    random: Random,
    customers: Vec<Customer>,
    output_price: i64,
    /// When a trial that is granted now expires.
    trial_end: Timestamp,
    /// A counter that numbers calls and grants, and selects the node to call.
    step: u64,
    calls: Vec<Call>,
    /// The rows as they were last judged.
    totals: Totals,
    counts: BTreeMap<&'static str, usize>,
    /// How each wrong invoice or statement first differed.
    differences: BTreeMap<String, String>,
}

impl Business {
    fn new(site: Site) -> Self {
        let customer = |number| Customer { name: format!("c{number}"), ..Customer::default() };
        Self {
            site,
            random: Random(SEED),
            customers: (0..CUSTOMERS).map(customer).collect(),
            output_price: FIRST_PRICE,
            trial_end: Timestamp::MAX,
            step: 0,
            calls: Vec::new(),
            totals: Totals::default(),
            counts: BTreeMap::new(),
            differences: BTreeMap::new(),
        }
    }

    fn trade_through(&mut self, midnight: Timestamp, next_midnight: Timestamp) {
        let evening = midnight - HOUR;
        self.site.step_wall_time_to(evening);
        self.trial_end = midnight;
        self.trade();

        self.site.step_wall_time_to(midnight + HOUR);
        self.trial_end = next_midnight;
        for call in &mut self.calls {
            let customer = &self.customers[call.customer];
            if customer.expired_units(midnight) > customer.expired_units(evening) {
                call.cases.insert("calls across an expiry");
            }
            if month_of(midnight) != month_of(evening) {
                call.cases.insert("calls across the end of a month");
            }
        }
        self.trade();
    }

    fn trade(&mut self) {
        for _ in 0..STEPS_PER_SHIFT {
            self.step += 1;
            let customer = self.random.below(CUSTOMERS as u64) as usize;
            match self.random.below(100) {
                0..42 => self.reserve(customer),
                42..72 => self.end_call(),
                72..82 => self.check(customer),
                82..86 => self.prolong(),
                86..90 => self.grant(customer, Some(self.trial_end)),
                90..93 => self.grant(customer, None),
                93..95 => self.revoke(customer),
                95..97 => self.change_tier(customer),
                97 => self.change_deal(customer),
                98 => self.switch_overage(customer),
                _ => self.change_price(),
            }
        }
    }

    /// Half of the calls end without that node, the first during the election. The node gets the
    /// other holds from its snapshot, or from its log.
    fn lose_leader(&mut self) {
        let leader = self.site.fleet.leader();
        if self.random.below(2) == 0 {
            self.site.fleet.admin_command(leader, &["cluster", "snapshot"]).assert_success();
        }
        self.site.fleet.kill(leader);
        self.tag_calls(None, "calls across a kill");
        for _ in 0..self.calls.len() / 2 {
            self.step += 1;
            self.end_call();
        }

        self.site.fleet.restart(&[leader]);
        self.site.fleet.await_ready();
        self.site.fleet.assert_tables_are_equal();
    }

    /// A statement counts holds as used, so all calls end first.
    fn close_night(&mut self) {
        while !self.calls.is_empty() {
            self.step += 1;
            self.end_call();
        }
        self.await_followers();
        self.judge_invoices();
        self.judge_statements();
    }

    fn close_year(&mut self) {
        self.site.step_wall_time_to(self.site.clock.now() + HOUR * 24 * 33);
        for addresses in &self.site.fleet.node_addresses {
            eventually(|| {
                let open = Totals::read(addresses.admin).rows.into_iter().find(|row| !row.is_final);
                open.map(Box::new).map_or(Ok(()), Err)
            });
        }
        self.close_night();
        let invoices = self.customers.iter().map(|customer| customer.calculator.invoices.len());
        self.counts.insert("invoices", invoices.sum());
    }

    fn check(&mut self, customer: usize) {
        let model = self.draw_model();
        let tokens = self.draw_tokens();
        let request = self.request(customer, model, tokens);
        if self.admit(customer, "/v1/check", &request).is_some() {
            self.begin(customer, model);
            self.customers[customer].calculator.end(self.step, tokens);
            self.count("checks");
        }
    }

    fn reserve(&mut self, customer: usize) {
        let model = self.draw_model();
        let estimate = self.draw_estimate();
        let mut request = self.request(customer, model, estimate);
        request["lease_ms"] = json!(12 * 3_600_000);
        let Some(mut answer) = self.admit(customer, "/v1/reserve", &request) else { return };

        let is_served = self.random.below(6) > 0;
        if is_served {
            self.begin(customer, model);
        }
        let tokens = is_served.then(|| self.draw_tokens());
        self.calls.push(Call {
            number: self.step,
            customer,
            reservation: answer["reservation"]["id"].take(),
            tokens,
            cases: BTreeSet::new(),
        });
    }

    /// Returns the answer, unless it is a denial.
    fn admit(&mut self, customer: usize, route: &str, request: &Value) -> Option<Value> {
        let answer = self.send(&self.site.http, route, request);
        if answer.is_none() {
            assert!(self.customers[customer].is_overage_blocked, "there is room for {request}");
            self.count("denied calls");
        }
        answer
    }

    fn begin(&mut self, customer: usize, model: &str) {
        let customer = &mut self.customers[customer];
        let terms = Terms {
            began: self.site.clock.now(),
            included: customer.included(model),
            has_overage: !customer.is_overage_blocked,
            output_price: self.output_price,
        };
        customer.calculator.begin(self.step, terms);
    }

    fn prolong(&mut self) {
        let Some(call) = self.draw_call() else { return };
        let estimate = self.draw_estimate();
        let body = json!({ "reservation": self.calls[call].reservation, "cost": cost(estimate) });
        if self.send(&self.site.http, "/v1/prolong", &body).unwrap()["state"] == "open" {
            self.calls[call].cases.insert("prolonged calls");
        }
    }

    fn end_call(&mut self) {
        let Some(call) = self.draw_call() else { return };
        let call = self.calls.swap_remove(call);
        let mut body = json!({ "reservation": call.reservation });
        let Some(tokens) = call.tokens else {
            self.send(&self.site.http, "/v1/cancel", &body);
            return self.count("cancelled calls");
        };

        body["cost"] = cost(tokens);
        self.send(&self.site.http, "/v1/settle", &body);
        self.customers[call.customer].calculator.end(call.number, tokens);
        self.count("settled calls");
        for case in call.cases {
            self.count(case);
        }
    }

    fn grant(&mut self, customer: usize, expires: Option<Timestamp>) {
        let id = format!("order-{}", self.step);
        let amount = pick(&mut self.random, &[50, 200, 600]);
        let mut body = balance_of(&self.customers[customer].name);
        body["id"] = json!(id);
        body["amount"] = json!(amount);
        body["expires"] = json!(expires.map(|time| time.to_string()));
        self.send_admin("/v1/credits/grant", &body);
        self.customers[customer].calculator.grant(id, amount, expires);
        self.tag_calls(Some(customer), "calls across a grant");
    }

    fn revoke(&mut self, customer: usize) {
        let statement = self.customers[customer].calculator.statement(self.site.clock.now());
        let Some(grant) = statement.grants.iter().find(|line| line.balance > 0) else { return };
        let body = json!({ "api": "bill", "limit": "credits", "id": grant.id });
        self.send_admin("/v1/credits/revoke", &body);
        self.customers[customer].calculator.revoke(&grant.id);
        self.tag_calls(Some(customer), "calls across a revocation");
    }

    fn change_tier(&mut self, customer: usize) {
        self.customers[customer].is_pro ^= true;
        let tier = if self.customers[customer].is_pro { "tier=pro" } else { "tier=free" };
        self.operate(&["identity", "put", &self.key(customer), tier]);
        self.tag_calls(Some(customer), "calls across a change of tier");
    }

    fn change_deal(&mut self, customer: usize) {
        let quota = pick(&mut self.random, &[300, 2000, 5000]);
        let deal = self.customers[customer].deal.is_none().then_some(quota);
        self.customers[customer].deal = deal;
        self.set_override(customer, "bill.plan", deal.map(|quota| format!("{quota}/month")));
    }

    fn switch_overage(&mut self, customer: usize) {
        self.customers[customer].is_overage_blocked ^= true;
        let block = self.customers[customer].is_overage_blocked.then(|| "block".to_owned());
        self.set_override(customer, "bill.overage", block);
    }

    fn set_override(&mut self, customer: usize, limit: &str, quota: Option<String>) {
        let key = self.key(customer);
        match quota {
            Some(quota) => self.operate(&["override", "set", limit, &key, &quota]),
            None => self.operate(&["override", "remove", limit, &key]),
        }
        self.tag_calls(Some(customer), "calls across an override");
    }

    fn change_price(&mut self) {
        self.output_price = self.output_price % 6 + 1;
        let file = self.site.fleet.directory.write("next.toml", &policy(self.output_price));
        self.operate(&["policy", "apply", &file]);
        self.tag_calls(None, "calls across a change of price");
    }

    fn judge_invoices(&mut self) {
        for addresses in &self.site.fleet.node_addresses {
            let totals = Totals::read(addresses.admin);
            totals.assert_well_formed(i64::MAX);
            assert!(totals.gaps.is_empty(), "{:?}", totals.gaps);
            for customer in &self.customers {
                let billed = invoices(&totals, &customer.name);
                let expected_invoices = &customer.calculator.invoices;
                for month in billed.keys().chain(expected_invoices.keys()) {
                    let billed = billed.get(month).copied().unwrap_or_default();
                    let expected_invoices =
                        expected_invoices.get(month).copied().unwrap_or_default();
                    if billed != expected_invoices {
                        let name = format!("invoice {month} {}", customer.name);
                        self.differences
                            .entry(name)
                            .or_insert(format!("{billed:?}, not {expected_invoices:?}"));
                    }
                }
            }
        }

        let totals = Totals::read(self.site.fleet.node_addresses[0].admin);
        totals.assert_keeps(&self.totals);
        self.totals = totals;
    }

    fn judge_statements(&mut self) {
        for customer in 0..CUSTOMERS {
            let Customer { name, calculator, .. } = &self.customers[customer];
            let mut expected = calculator.statement(self.site.clock.now());
            if expected.grants.is_empty() {
                continue;
            }
            self.step += 1;
            let answer = self.send_admin("/v1/credits/show", &balance_of(name));
            let found: Statement = serde_json::from_value(answer).unwrap();
            if found != expected {
                expected.grants.retain(|line| !found.grants.contains(line));
                let text = format!("has a balance of {}, and lacks {expected:?}", found.balance);
                self.differences.entry(format!("statement {name}")).or_insert(text);
            }
            self.count("statements");
            if expected.debt > 0 {
                self.count("statements with debt");
            }
        }
    }

    fn draw_model(&mut self) -> &'static str {
        pick(&mut self.random, &["small", "small", "large"])
    }

    fn draw_tokens(&mut self) -> Tokens {
        Tokens { input: 1 + self.random.below(100) as i64, output: self.random.below(40) as i64 }
    }

    /// An estimate has nothing to do with the real cost.
    fn draw_estimate(&mut self) -> Tokens {
        let factor = pick(&mut self.random, &[0, 1, 1, 3, 10, 1000]);
        let Tokens { input, output } = self.draw_tokens();
        Tokens { input: input * factor, output: output * factor }
    }

    fn draw_call(&mut self) -> Option<usize> {
        let count = self.calls.len() as u64;
        (count > 0).then(|| self.random.below(count) as usize)
    }

    fn key(&self, customer: usize) -> String {
        format!("account={}", self.customers[customer].name)
    }

    fn request(&self, customer: usize, model: &str, tokens: Tokens) -> Value {
        with_id(json!({
            "api": "bill",
            "method": "GET",
            "path": "/",
            "attributes": { "account": self.customers[customer].name, "model": model },
            "cost": cost(tokens),
        }))
    }

    /// Tries the nodes in order until the request is decided through the log. Returns `None` for a
    /// denial.
    fn send(&self, nodes: &[SocketAddr], route: &str, body: &Value) -> Option<Value> {
        let mut rotation = nodes.iter().cycle().skip(self.step as usize % NODES);
        eventually(|| match Reply::to(*rotation.next().unwrap(), route, body) {
            Reply::Allowed(answer) => Ok(Some(answer)),
            Reply::Denied => Ok(None),
            other => Err(other),
        })
    }

    fn send_admin(&self, route: &str, body: &Value) -> Value {
        let nodes: Vec<SocketAddr> =
            self.site.fleet.node_addresses.iter().map(|addresses| addresses.admin).collect();
        self.send(&nodes, route, body).unwrap()
    }

    /// Each node resolves the terms of its requests locally, so this waits until all nodes have the
    /// change.
    fn operate(&self, words: &[&str]) {
        eventually(|| {
            let output = self.site.fleet.leader_command(words);
            // A repeated removal finds nothing, and exits with 1.
            if output.code < 2 { Ok(()) } else { Err(output) }
        });
        self.await_followers();
    }

    fn await_followers(&self) {
        let leader = self.site.fleet.leader();
        for node in (0..NODES).filter(|node| *node != leader) {
            self.site.fleet.await_caught_up(node, leader);
        }
    }

    /// Tags the open calls of `customer` with `case`, or those of all customers if `None`.
    fn tag_calls(&mut self, customer: Option<usize>, case: &'static str) {
        for call in &mut self.calls {
            if customer.is_none_or(|customer| customer == call.customer) {
                call.cases.insert(case);
            }
        }
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

fn invoices(totals: &Totals, customer: &str) -> BTreeMap<Date, Parts> {
    let mut invoices: BTreeMap<Date, Parts> = BTreeMap::new();
    for row in totals.rows.iter().filter(|row| row.customer() == customer) {
        assert!(row.gaps.is_empty() && row.estimated == 0, "{row:?}");
        invoices.entry(month_of(row.window.from)).or_default().add(row);
    }
    invoices
}

fn cost(tokens: Tokens) -> Value {
    json!({ "input": tokens.input, "output": tokens.output })
}

fn midnight(day: Date) -> Timestamp {
    day.in_tz("UTC").unwrap().timestamp()
}
