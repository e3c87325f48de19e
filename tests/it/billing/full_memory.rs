//! Tests that billing data takes priority when memory runs short, by comparing the nodes' totals
//! with a ledger of the responses that callers received.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::json;
use tollkeeper_testkit::{Daemon, Directory, Fleet, avoid_midnight, command, http, run};

use crate::billing::billing_day::go_to;
use crate::frontends::http_and_redis::serve_policy;

const SHOP: &str = "schema = 1\n[api.shop]\nlog_attrs = ['account']\n[api.shop.limit]\n";

const FLOODED: &str = "
plan = { per = ['account'], calendar = '10/month', keep = '400day', split = true, otherwise = 'overage', when_unavailable = 'deny' }
overage = { per = ['account'], calendar = '900/month', keep = '400day', when_unavailable = 'deny' }
[api.bank.limit]
credits = { per = ['account'], prepaid = true }
[api.chat.limit]
tokens = { per = ['user'], level = 1000000, when_unavailable = 'deny' }
";

/// Sends commands to the Redis port, and returns whether each check among them was allowed.
fn send(daemon: &Daemon, commands: impl Iterator<Item = String>) -> Vec<bool> {
    let mut verdicts = Vec::new();
    for some in Vec::from_iter(commands).chunks(100) {
        let text = some.join("\r\n") + "\r\nQUIT\r\n";
        let replies = http::send(daemon.address_for("resp"), text.as_bytes());
        let decisions = replies.lines().filter(|line| ["allow", "deny"].contains(line));
        verdicts.extend(decisions.map(|decision| decision == "allow"));
    }
    verdicts
}

fn account(number: u32) -> String {
    format!("customer-{number:015}")
}

fn grant(daemon: &Daemon, api: &str, customer: u32, order: u32) {
    let key = json!({ "account": account(customer) });
    let id = format!("order-{customer}-{order}");
    let body = json!({ "api": api, "limit": "credits", "key": key, "id": id, "amount": 9 });
    let answer = http::post(daemon.admin, "/v1/credits/grant", &body.to_string());
    assert_eq!(answer.status, 200, "{answer:?}");
}

/// The units that each account was told it may use.
#[derive(Default)]
struct Ledger(BTreeMap<String, u64>);

impl Ledger {
    /// Sends a check for each customer, and returns how many were denied.
    fn buy(&mut self, daemon: &Daemon, customers: Range<u32>, cost: u64) -> usize {
        let accounts = customers.map(account);
        let checks = accounts
            .clone()
            .map(|name| format!("TOLL.CHECK shop GET / account {name} @cost {cost}"));
        let verdicts = send(daemon, checks);
        assert_eq!(verdicts.len(), accounts.len());
        for (name, is_allowed) in accounts.zip(&verdicts) {
            if *is_allowed {
                *self.0.entry(name).or_default() += cost;
            }
        }
        verdicts.iter().filter(|is_allowed| !**is_allowed).count()
    }

    fn assert_billed(&self, daemon: &Daemon) {
        let export =
            daemon.admin_command(&["history", "totals", "shop", "--json"]).assert_success();
        assert!(!export.stderr.contains("no_room"), "{}", export.stderr);
        let mut billed = BTreeMap::new();
        for row in export.json() {
            assert_eq!(row["complete"], true, "{row}");
            let name = row["key"]["account"].as_str().unwrap_or_else(|| panic!("{row}"));
            *billed.entry(name.to_owned()).or_default() += row["units"].as_u64().unwrap();
        }
        assert_eq!(billed.len(), self.0.len());
        for (name, units) in &self.0 {
            assert_eq!(billed.get(name), Some(units), "{name}");
        }
    }
}

/// Takes all the memory that reservations, keys of Redis clients, ids and counters can get.
fn flood(daemon: &Daemon) {
    let fill = |command: &str| {
        let is_refused = |round: u32| {
            let commands =
                (0..300).map(|number| command.replace('#', &format!("{round}-{number}")));
            send(daemon, commands).contains(&false)
        };
        assert!((0..300).any(is_refused), "{command}");
    };
    fill("TOLL.RESERVE chat GET / user u @lease 3600000");
    send(daemon, (0..500).map(|number| format!("SET {number:0200} 1")));
    fill("TOLL.CHECK chat GET / user # @request_id #");
}

/// Regression: after a flood of another API, known customers were served without a total, and
/// neither a paid order nor the block of the flood's cause was taken.
fn sell_during_floods(daemon: &Daemon, advance_month: impl Fn()) {
    let mut ledger = Ledger::default();
    assert_eq!(ledger.buy(daemon, 0..600, 1), 0);
    flood(daemon);
    advance_month();
    assert_eq!(ledger.buy(daemon, 0..600, 15), 0, "known customers get their next totals");
    assert!(ledger.buy(daemon, 600..2600, 15) > 0, "strangers find no memory");

    // Regression: an adjustment for a new customer was refused, although its usage was served.
    let unknown_customer = account(9000);
    daemon
        .client_command(&[
            "adjust",
            "shop",
            "GET /",
            &format!("account={unknown_customer}"),
            "--by=3",
        ])
        .assert_success();
    ledger.0.insert(unknown_customer, 3);

    grant(daemon, "bank", 0, 0);
    daemon.admin_command(&["override", "set", "chat.tokens", "user=u", "block"]).assert_success();
    daemon.wait_for_log("denies customers whose total cannot be stored");
    ledger.assert_billed(daemon);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_flooded_node_bills_all_that_it_serves() {
    let directory = Directory::new("full-memory");
    let policy = directory.write("p.toml", &format!("{SHOP}{FLOODED}"));
    // The unoptimized binary has 3 MB more of relocations and stack, which the node deducts from the
    // state's maximum. In a smaller budget, that would take the reserve for billing.
    let daemon = serve_policy(&policy, &["--for-tests", "--max-memory=38MB"]);
    go_to(&daemon, "2050-04-30T23:50:00Z");
    sell_during_floods(&daemon, || go_to(&daemon, "2050-05-01"));
}

/// Regression test: an unknown account was served without a total. Once the account was recorded,
/// its new total lacked those units but listed no gap.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_account_that_is_recorded_after_it_was_refused_a_total_has_a_gap() {
    avoid_midnight();
    let policy = "schema = 1\n[api.shop]\nlog_attrs = ['account']\nsubject.account = ['api_key']\n\
        limit.plan = { per = ['account'], calendar = '900/month', keep = '400day' }";
    let flags = ["--max-memory=70MB", "--resp=127.0.0.1:0", "--answer-within=10s"];
    let fleet = Fleet::plan("late-account", policy, 3)
        .with_long_election_timeout()
        .with_flags(&flags)
        .started(3);
    let daemon = fleet.node(fleet.leader());
    let record = |customer: u32| {
        let account = format!("account={}", account(customer));
        daemon
            .admin_command(&["identity", "put", &format!("api_key=k{customer}"), &account])
            .assert_success();
    };
    let buy = |customer: u32| {
        daemon
            .client_command(&["check", "shop", "GET /", &format!("api_key=k{customer}")])
            .assert_success();
    };
    let row = |customer: u32| {
        let account = format!("account={}", account(customer));
        daemon.admin_command(&["history", "totals", "shop", &account, "--json"]).json().pop()
    };

    record(0);
    let refused = (1..200).map(|round| round * 500).find(|last| {
        assert_eq!(Ledger::default().buy(daemon, last - 499..last + 1, 1), 0);
        row(*last).is_none()
    });
    let refused = refused.expect("strangers find no memory");

    buy(0);
    record(refused);
    buy(refused);
    let [early, late] = [0, refused].map(|customer| row(customer).unwrap());
    assert_eq!((&early["units"], &early["complete"]), (&json!(1), &json!(true)), "{early}");
    assert_eq!((&late["units"], &late["complete"]), (&json!(1), &json!(false)), "{late}");
    fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_flooded_cluster_bills_all_that_it_serves() {
    avoid_midnight();
    let flags = ["--max-memory=70MB", "--resp=127.0.0.1:0", "--answer-within=10s"];
    let fleet = Fleet::plan("full-memories", &format!("{SHOP}{FLOODED}"), 3);
    let fleet = fleet.with_long_election_timeout().with_flags(&flags).started(3);
    sell_during_floods(fleet.node((fleet.leader() + 1) % 3), || ());
    fleet.assert_tables_are_equal();
}

/// A policy, and how its customers use every window of its `keep`.
struct Example {
    limits: &'static str,
    step: &'static str,
    steps: u32,
    grants: u32,
}

const EXAMPLES: [Example; 3] = [
    Example {
        limits: "plan = { per = ['account'], calendar = '10/month', keep = '400day', split = true, otherwise = 'overage' }
overage = { per = ['account'], calendar = 'unlimited/month', keep = '400day' }",
        step: "30day",
        steps: 14,
        grants: 0,
    },
    Example {
        limits: "days = { per = ['account'], calendar = 'unlimited/day', keep = '35day' }
rate = { per = ['account'], sliding = '100/hour' }",
        step: "1day",
        steps: 36,
        grants: 0,
    },
    Example {
        limits: "plan = { per = ['account'], calendar = '10/week', keep = '70day', split = true, otherwise = 'credits' }
credits = { per = ['account'], prepaid = true, keep = '70day', otherwise = 'overage' }
overage = { per = ['account'], calendar = '900/week', keep = '70day' }",
        step: "7day",
        steps: 11,
        grants: 3,
    },
];

/// Regression: with the printed memory, half of the customers got no total.
#[test]
#[ignore = "takes long; .ci/long runs it"]
fn long_the_memory_that_policy_check_prints_keeps_all_totals() {
    const CUSTOMERS: u32 = 10_000;
    for example in EXAMPLES {
        let directory = Directory::new("sized-memory");
        let policy = directory.write("p.toml", &format!("{SHOP}{}", example.limits));
        let count = CUSTOMERS.to_string();
        let printed = run(&mut command(["policy", "check", &policy, "--customers", &count]))
            .assert_success()
            .stdout;
        let size = printed.split_whitespace().skip_while(|word| *word != "--max-memory").nth(1);
        let daemon = serve_policy(&policy, &["--for-tests", "--max-memory", size.unwrap()]);
        go_to(&daemon, "2050-01-20");
        for order in 0..example.grants * CUSTOMERS {
            grant(&daemon, "shop", order % CUSTOMERS, order);
        }

        let mut ledger = Ledger::default();
        for _ in 0..example.steps {
            let step = json!({ "by": example.step }).to_string();
            assert_eq!(http::post(daemon.admin, "/v1/test/advance", &step).status, 200);
            assert_eq!(ledger.buy(&daemon, 0..CUSTOMERS, 15), 0);
        }
        ledger.assert_billed(&daemon);
    }
}
