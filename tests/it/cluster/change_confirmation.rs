//! Tests that an acknowledged change to an identity, tier or override is in force at every node, or
//! that the response names the node.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tollkeeper_testkit::{Fleet, avoid_midnight, http, reserve};

use crate::compatibility::releases::last_release_binary;
use crate::test_effort::tiered;

const NODES: usize = 3;

const POLICY: &str = r#"schema = 1
[api.shop]
tiers = ["basic", "pro"]
tier_default = "basic"
log_attrs = ["account"]
subject.account = ["api_key"]

[api.shop.limit.plan]
per = ["account"]
calendar.tier = { basic = "100/month", pro = "10000/month" }
keep = "400day"
when_unavailable = "deny"
split = true
otherwise = "overage"

[api.shop.limit.overage]
per = ["account"]
calendar = "900000/month"
keep = "400day"
when_unavailable = "deny"
"#;

/// Fits in the `pro` plan, but is mostly overage on the `basic` plan.
const COST: u64 = 5000;

/// How long a follower is paused, which is well within the election timeout.
const STALL: Duration = Duration::from_millis(60);

struct Shop {
    fleet: Fleet,
    http: Vec<SocketAddr>,
}

impl Shop {
    fn start(mut fleet: Fleet) -> Self {
        let http = reserve(NODES);
        for (node, address) in http.iter().enumerate() {
            fleet.environment[node].push(("TOLLKEEPER_HTTP".to_owned(), address.to_string()));
        }
        Self { fleet: fleet.with_long_election_timeout().started(NODES), http }
    }

    /// Upgrades `customers` customers, each at one node and followed at once by a check at another.
    /// Asserts that no confirmed upgrade leads to overage.
    #[allow(clippy::print_stdout, reason = "the full run reports this figure")]
    fn upgrade_and_check(&self, customers: usize, receivers: &[usize]) {
        let mut confirmed = Vec::new();
        for number in 0..customers {
            let account = format!("customer-{number}");
            let receiver = receivers[number % receivers.len()];
            let checker = (receiver + 1 + number / NODES % 2) % NODES;
            let admin = self.fleet.node_addresses[receiver].admin;
            let http = self.http[checker];
            let work = || {
                let response = upgrade(admin, &account, number / (2 * NODES));
                let check = json!({
                    "api": "shop", "method": "GET", "path": "/", "cost": COST,
                    "attributes": { "account": account },
                });
                let is_allowed = http::post(http, "/v1/check", &check.to_string()).status == 200;
                is_allowed && response.status == 200 && response.json()["unconfirmed"].is_null()
            };

            let is_confirmed = if number % 5 == 0 {
                self.fleet.node(checker).pause();
                std::thread::scope(|scope| {
                    let work = scope.spawn(work);
                    std::thread::sleep(STALL);
                    self.fleet.node(checker).signal("CONT");
                    work.join().unwrap()
                })
            } else {
                work()
            };
            confirmed.extend(is_confirmed.then_some(account));
        }

        // An overloaded machine can cause an election, or stall a node beyond the timeout.
        println!("{} of {customers} upgrades were confirmed", confirmed.len());
        assert!(confirmed.len() >= customers * 9 / 10, "{} confirmed", confirmed.len());
        self.assert_billed_to_plan(&confirmed);
    }

    fn assert_billed_to_plan(&self, accounts: &[String]) {
        for node in 1..NODES {
            self.fleet.await_caught_up(0, node);
        }
        let admin = self.fleet.node_addresses[0].admin;
        let totals = http::post(admin, "/v1/history/totals", r#"{"api":"shop"}"#).json();
        let rows = totals["totals"].as_array().unwrap();
        for account in accounts {
            let own = rows.iter().filter(|row| row["key"]["account"] == *account);
            let billed: Vec<Value> = own
                .filter(|row| row["units"] != 0)
                .map(|row| json!([row["limit"], row["units"]]))
                .collect();
            assert_eq!(billed, [json!(["plan.month", COST])], "{account}");
        }
    }
}

/// Gives `account` a larger quota, through one of the routes that can do so.
fn upgrade(admin: SocketAddr, account: &str, route: usize) -> http::Response {
    let tier = json!({ "account": account, "tier": "pro" });
    let quota = json!({
        "api": "shop", "limit": "plan", "key": { "account": account }, "quota": "10000/month",
    });
    let (path, body) = match route % 4 {
        0 => ("/v1/identities", tier),
        1 => ("/v1/identities/batch", json!({ "rows": [tier] })),
        2 => ("/v1/overrides", quota),
        _ => ("/v1/overrides/batch", json!({ "rows": [quota] })),
    };
    http::post(admin, path, &body.to_string())
}

/// Regression: a follower billed the request after an upgrade under the old plan.
#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn a_check_right_after_an_upgrade_is_billed_under_the_new_plan() {
    avoid_midnight();
    let shop = Shop::start(Fleet::plan("confirmation-upgrades", POLICY, NODES));
    // Half of the upgrades are tier changes, and half are overrides.
    shop.upgrade_and_check(tiered(48, 480, 4008), &[0, 1, 2]);
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn members_of_the_last_release_confirm_changes() {
    let Some(old) = last_release_binary() else { return };
    avoid_midnight();
    let mut fleet = Fleet::plan("confirmation-mixed", POLICY, NODES);
    fleet.binaries[1].clone_from(&old);
    fleet.binaries[2] = old;
    let shop = Shop::start(fleet);
    shop.upgrade_and_check(24, &[0]);
    shop.fleet.make_leader(0);
    shop.fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn every_command_names_a_node_that_did_not_confirm() {
    let mut fleet = Shop::start(Fleet::plan("confirmation-named", POLICY, NODES)).fleet;
    let receiver = (fleet.leader() + 1) % NODES;
    let lost = (receiver + 1) % NODES;
    let assert_named = |fleet: &Fleet, words: &[&str]| {
        let output = fleet.wait_for("the change", |fleet| {
            let output = fleet.admin_command(receiver, &[words, &["--json"]].concat());
            (output.code != 2).then_some(output)
        });
        let warning = format!("node {} did not confirm the change", lost + 1);
        assert!(output.code == 0 && output.stderr.contains(&warning), "{words:?}: {output:?}");
        assert_eq!(output.json()[0]["unconfirmed"], json!([lost + 1]), "{words:?}");
    };

    // The connections of a paused node stay open at first.
    fleet.node(lost).pause();
    assert_named(&fleet, &["identity", "put", "account=ada", "tier=pro"]);

    fleet.kill(lost);
    let identities = fleet.directory.write("keys.csv", "api_key,account\nk3,ada\n");
    let overrides =
        fleet.directory.write("quotas.csv", "limit,key,quota\nshop.plan,account=bob,7/month\n");
    for words in [
        &["identity", "put", "api_key=k1", "account=ada"][..],
        &["identity", "put", "api_key=k2", "api_key=k4", "account=ada"],
        &["identity", "remove", "api_key=k1"],
        &["identity", "import", &identities],
        &["override", "set", "shop.plan", "account=ada", "5/month"],
        &["override", "remove", "shop.plan", "account=ada"],
        &["override", "import", &overrides],
    ] {
        assert_named(&fleet, words);
    }
}
