//! Tests that each limit in a chain of plan, credits and overage is billed according to the price
//! list while leaders crash.
//!
//! Concurrent callers cannot tell whether a grant or a settlement came first. Each customer
//! therefore receives all grants before its first call, and new customers are added throughout.

#![allow(clippy::print_stdout, reason = "the figures are for people to read")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tollkeeper_testkit::{Fleet, eventually, reserve, until};

use super::callers::Reply;
use super::price_list::{INCLUDED, Parts, balance_of, policy};
use super::site::{back_up, restore};
use crate::cluster::chaos::Random;

const NODES: usize = 3;
const CALLERS: usize = 50;
const GRANTS: [i64; 3] = [100, 200, 400];

/// Each round has new customers, who share its calls.
const CUSTOMERS_PER_ROUND: u64 = 10;
const CALLS_PER_ROUND: u64 = 250;

/// With calls of up to these costs, customers end in the plan, in their credits and in overage.
const COSTS_MAX: [u64; 3] = [40, 110, 240];

/// The calls of a round at which a leader dies: one among settlements, and one among grants.
const KILLS_AT: [u64; 2] = [CALLS_PER_ROUND / 2, CUSTOMERS_PER_ROUND];

#[test]
#[ignore = "slow; .ci/run runs it"]
fn plan_credits_and_overage_equal_the_ledger_after_two_kills_and_a_restore() {
    let mut fleet = Fleet::plan("ledger-plans", &policy(), NODES).with_long_election_timeout();
    let http = reserve(NODES);
    for (environment, address) in fleet.environment.iter_mut().zip(&http) {
        environment.extend([("TOLLKEEPER_HTTP".to_owned(), address.to_string())]);
    }
    fleet.init(NODES);

    let began = Instant::now();
    let nodes = fleet.node_addresses.iter().map(|addresses| addresses.admin).collect();
    let shop = Shop { nodes, http, ..Shop::default() };

    scope(|scope| {
        // The callers stop when this is dropped, also if the test fails.
        let running = Arc::new(());
        for _ in 0..CALLERS {
            let running = Arc::downgrade(&running);
            let shop = &shop;
            scope.spawn(move || {
                while running.strong_count() > 0 {
                    shop.call();
                }
            });
        }

        for call in KILLS_AT {
            let leader = fleet.leader();
            shop.await_call_of_next_round(call);
            fleet.kill(leader);
            fleet.leader();
            fleet.restart(&[leader]);
            fleet.await_ready();
        }
        shop.await_call_of_next_round(CALLS_PER_ROUND / 2);
    });

    let ledger = shop.ledger();
    shop.print_stats(&ledger);
    assert!(ledger.values().any(|parts| parts.credits == 0));
    assert!(ledger.values().any(|parts| parts.credits > 0 && parts.overage == 0));
    assert!(ledger.values().any(|parts| parts.overage > 0));
    shop.assert_nodes_have(&ledger);
    fleet.assert_tables_are_equal();

    let backup = back_up(&fleet);
    restore(&mut fleet, &backup);
    for grant in ledger.keys().flat_map(|account| grants_of(account)) {
        assert_eq!(shop.send(&shop.nodes, "/v1/credits/grant", &grant)["outcome"], "repeated");
    }
    shop.assert_nodes_have(&ledger);
    println!("all nodes agree with the ledger, also after a restore; {:.1?}", began.elapsed());
}

/// What the callers share.
#[derive(Default)]
struct Shop {
    /// The admin ports.
    nodes: Vec<SocketAddr>,
    http: Vec<SocketAddr>,
    customers: Mutex<BTreeMap<String, Arc<Customer>>>,
    calls: AtomicU64,
    overruns: AtomicU64,
    retries: AtomicU64,
}

struct Customer {
    purchase: Once,
    /// The sum of the acknowledged settlements.
    used: AtomicI64,
}

impl Shop {
    /// Reserves, and settles at another node and another cost.
    fn call(&self) {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let number = call / CALLS_PER_ROUND * CUSTOMERS_PER_ROUND + call % CUSTOMERS_PER_ROUND;
        let account = format!("customer-{number}");
        let customer = self.customer(&account);
        customer.purchase.call_once(|| self.buy_credits(&account));

        let mut random = Random(call);
        let cost_max = COSTS_MAX[number as usize % COSTS_MAX.len()];
        let estimate = 1 + random.below(2 * cost_max);
        let used = 1 + random.below(cost_max);
        let mut nodes = self.http.clone();
        nodes.rotate_left(call as usize % NODES);

        let request = json!({
            "api": "bill",
            "method": "GET",
            "path": "/",
            "attributes": { "account": account },
            "cost": { "input": estimate },
            "request_id": call.to_string(),
        });
        let answer = self.send(&nodes, "/v1/reserve", &request);
        let id = &answer["reservation"]["id"];
        assert!(id.is_string(), "{answer}");

        // The call's work, which shuffles the settlements.
        sleep(Duration::from_millis(random.below(300)));
        nodes.rotate_left(1);
        self.send(&nodes, "/v1/settle", &json!({ "reservation": id, "cost": { "input": used } }));
        customer.used.fetch_add(used.cast_signed(), Ordering::Relaxed);
        self.overruns.fetch_add(u64::from(used > estimate), Ordering::Relaxed);
    }

    fn customer(&self, account: &str) -> Arc<Customer> {
        let new = Customer { purchase: Once::new(), used: AtomicI64::new(0) };
        let mut customers = self.customers.lock().unwrap();
        Arc::clone(customers.entry(account.to_owned()).or_insert_with(|| Arc::new(new)))
    }

    /// Has every node acknowledge each grant.
    fn buy_credits(&self, account: &str) {
        let mut nodes = self.nodes.clone();
        for grant in grants_of(account) {
            // This may be a repeat too, if an answer was lost.
            self.send(&nodes[..1], "/v1/credits/grant", &grant);
            for &node in &nodes[1..] {
                let receipt = self.send(&[node], "/v1/credits/grant", &grant);
                assert_eq!(receipt["outcome"], "repeated", "{receipt}");
            }
            nodes.rotate_left(1);
        }
    }

    /// Tries the nodes in order until one allows or acknowledges the request.
    fn send(&self, nodes: &[SocketAddr], route: &str, body: &Value) -> Value {
        let mut rotation = nodes.iter().cycle();
        eventually(|| match Reply::to(*rotation.next().unwrap(), route, body) {
            Reply::Allowed(answer) => Ok(answer),
            Reply::Denied => panic!("the overage has room for {body}"),
            other => {
                self.retries.fetch_add(1, Ordering::Relaxed);
                Err(other)
            }
        })
    }

    fn await_call_of_next_round(&self, call: u64) {
        let round = self.calls.load(Ordering::Relaxed) / CALLS_PER_ROUND + 1;
        let awaited = round * CALLS_PER_ROUND + call;
        until("the callers go on", || self.calls.load(Ordering::Relaxed) >= awaited);
    }

    /// What the price list makes of each customer's settlements.
    fn ledger(&self) -> BTreeMap<String, Parts> {
        let granted: i64 = GRANTS.iter().sum();
        let mut ledger = BTreeMap::new();
        for (account, customer) in self.customers.lock().unwrap().iter() {
            let used = customer.used.load(Ordering::Relaxed);
            let plan = used.min(INCLUDED);
            let credits = (used - plan).min(granted);
            ledger.insert(account.clone(), Parts { plan, credits, overage: used - plan - credits });
        }
        ledger
    }

    fn assert_nodes_have(&self, ledger: &BTreeMap<String, Parts>) {
        for &node in &self.nodes {
            eventually(|| {
                let mut found = Parts::read(node);
                let mut missing = ledger.clone();
                missing.retain(|account, parts| found.get(account) != Some(&*parts));
                found.retain(|account, parts| ledger.get(account) != Some(&*parts));
                if found.is_empty() && missing.is_empty() {
                    return Ok(());
                }
                Err(format!("{node} has {found:?} in place of {missing:?}"))
            });
        }

        let granted: i64 = GRANTS.iter().sum();
        for ((account, parts), &node) in ledger.iter().zip(self.nodes.iter().cycle()) {
            let statement = self.send(&[node], "/v1/credits/show", &balance_of(account));
            assert_eq!(statement["granted"], granted, "{statement}");
            assert_eq!(statement["used"], parts.credits, "{statement}");
            assert_eq!(statement["balance"], granted - parts.credits, "{statement}");
            assert_eq!(statement["reserved"], 0, "{statement}");
        }
    }

    fn print_stats(&self, ledger: &BTreeMap<String, Parts>) {
        let Self { calls, overruns, retries, .. } = self;
        println!(
            "{CALLERS} callers: {calls:?} reservations, {overruns:?} overruns, {retries:?} retries"
        );
        println!(
            "{} customers with {} grants each: plan {}, credits {}, overage {}",
            ledger.len(),
            GRANTS.len(),
            ledger.values().map(|parts| parts.plan).sum::<i64>(),
            ledger.values().map(|parts| parts.credits).sum::<i64>(),
            ledger.values().map(|parts| parts.overage).sum::<i64>(),
        );
    }
}

fn grants_of(account: &str) -> [Value; 3] {
    GRANTS.map(|amount| {
        let mut grant = balance_of(account);
        grant["id"] = json!(format!("{account}-{amount}"));
        grant["amount"] = json!(amount);
        grant
    })
}
