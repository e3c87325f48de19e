//! Tests a fallback chain with spillover billing and weighted costs, on a standalone node.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, http};

use super::price_list::{CEILING, Parts, policy};
use crate::compatibility::redis_upgrade::send_command;
use crate::frontends::http_and_redis::{ClientPorts, serve_policy};
use crate::support::grpc_client::{Client, Descriptor, Number, OK, descriptor};

/// These cost 400 + 1,200 + 10.1 units.
const COSTS: &str = "--cost input=400 --cost output=200 --cost cached=101";
const CHARGED: Parts = Parts { plan: 1000, credits: 500, overage: 111 };

/// After a refund of 300 units, which is the price of 50 of `output`.
const REFUNDED: Parts = Parts { plan: 1000, credits: 311, overage: 0 };

#[test]
fn all_frontends_charge_and_refund_the_same_parts() {
    let directory = Directory::new("ledger-frontends");
    let daemon = serve_policy(&directory.write("policy.toml", &policy()), &[]);
    over_http(&daemon);
    over_redis(&daemon);
    over_envoy(&daemon);
    on_the_command_line(&daemon);
}

#[test]
fn a_reservation_keeps_its_weights_after_a_new_policy_and_a_restart() {
    let directory = Directory::new("ledger-weights");
    let old = policy();
    let path = directory.write("policy.toml", &old);
    let data = directory.0.join("data").display().to_string();
    let daemon = serve_policy(&path, &["--data", &data]);
    grant(&daemon, "ada");
    let answer = run(&daemon, &format!("reserve bill / account=ada {COSTS}"));
    let id = answer["reservation"]["id"].as_str().unwrap();

    directory.write("policy.toml", &old.replace("output = 6", "output = 60"));
    daemon.admin_command(&["policy", "apply", &path]).assert_success();
    daemon.terminate();
    let (status, log) = daemon.wait();
    assert!(status.success(), "{log}");

    let daemon = serve_policy(&path, &["--data", &data]);
    assert_held(&daemon, "ada", CHARGED);
    run(&daemon, &format!("settle {id} --cost output=150"));
    assert_parts(&daemon, "ada", REFUNDED);
    run(&daemon, "check bill / account=ada --cost output=1");
    assert_parts(&daemon, "ada", Parts { credits: REFUNDED.credits + 60, ..REFUNDED });
}

/// Regression: the chain ended at the override, so an earlier link got the refund.
#[test]
fn a_refund_reaches_the_last_payer_behind_an_override() {
    let directory = Directory::new("ledger-blocked");
    let daemon = serve_policy(&directory.write("policy.toml", &policy()), &[]);
    for (link, word, named) in
        [("plan", "block", " --limit plan"), ("credits", "block", ""), ("overage", "off", "")]
    {
        let account = format!("account={link}");
        grant(&daemon, link);
        run(&daemon, &format!("check bill / {account} {COSTS}"));
        daemon
            .admin_command(&["override", "set", &format!("bill.{link}"), &account, word])
            .assert_success();
        run(&daemon, &format!("adjust bill / {account} --by=-300{named}"));
        assert_parts(&daemon, link, REFUNDED);
    }
}

#[test]
fn a_settlement_by_the_sum_replaces_an_estimate_by_parts_and_the_reverse() {
    let directory = Directory::new("ledger-sum");
    let daemon = serve_policy(&directory.write("policy.toml", &policy()), &[]);
    let sum = "--cost price=1311";
    for (account, estimate, used, parts) in
        [("ada", COSTS, sum, REFUNDED), ("bob", sum, COSTS, CHARGED)]
    {
        grant(&daemon, account);
        let answer = run(&daemon, &format!("reserve bill / account={account} {estimate}"));
        run(&daemon, &format!("settle {} {used}", answer["reservation"]["id"].as_str().unwrap()));
        assert_parts(&daemon, account, parts);
    }
}

/// Regression: a free descriptor made the paid one free, and one that named its limit cost a unit more.
#[test]
fn a_free_descriptor_changes_nothing_for_a_paid_one() {
    let directory = Directory::new("ledger-free");
    let free = "meter = 'price', cost.attr.kind = { free = 0, '*' = 1 }";
    let daemon = serve_policy(
        &directory.write("policy.toml", &policy().replace("meter = 'price'", free)),
        &[],
    );
    for (account, kinds) in [("ada", ["free", "paid"]), ("bob", ["paid", "free"])] {
        grant(&daemon, account);
        let parts = kinds.map(|kind| {
            descriptor(&[
                ("account", account),
                ("limit", "plan"),
                ("kind", kind),
                ("@cost.input", "1611"),
            ])
        });
        assert_eq!(Client::connect(&daemon).check("bill", &parts).code, OK);
        assert_parts(&daemon, account, CHARGED);
    }
}

fn over_http(daemon: &Daemon) {
    grant(daemon, "http");
    let mut check = json!({ "api": "bill", "method": "GET", "path": "/" });
    check["attributes"] = json!({ "account": "http" });
    let mut refund = check.clone();

    check["cost"] = json!({ "input": 400, "output": 200, "cached": 101 });
    let answer = http::post(daemon.http(), "/v1/check", &check.to_string()).json();
    assert!(answer["paid_by"].to_string().contains("overage"), "{answer}");
    assert_parts(daemon, "http", CHARGED);

    refund["limit"] = json!("plan");
    refund["by"] = json!(-300);
    let response = http::post(daemon.http(), "/v1/adjust", &refund.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    assert_parts(daemon, "http", REFUNDED);
}

/// Redis' protocol has no adjustments, so its refund is a settlement.
fn over_redis(daemon: &Daemon) {
    let request = "bill GET / @cost.input 400 @cost.output 200 @cost.cached 101";
    grant(daemon, "checked");
    let reply = send_command(daemon.resp(), &format!("TOLL.CHECK {request} account checked"));
    assert!(reply.contains("paid_by overage"), "{reply}");
    assert_parts(daemon, "checked", CHARGED);

    grant(daemon, "reserved");
    let reply = send_command(daemon.resp(), &format!("TOLL.RESERVE {request} account reserved"));
    let id = reply.split(' ').skip_while(|word| *word != "id").nth(1).expect(&reply);
    assert_held(daemon, "reserved", CHARGED);
    send_command(daemon.resp(), &format!("TOLL.SETTLE {id} @cost.output 150"));
    assert_parts(daemon, "reserved", REFUNDED);
}

fn over_envoy(daemon: &Daemon) {
    grant(daemon, "envoy");
    let mut client = Client::connect(daemon);
    let check = descriptor(&[
        ("account", "envoy"),
        ("@cost.input", "400"),
        ("@cost.output", "200"),
        ("@cost.cached", "101"),
    ]);
    let answer = client.check("bill", &[check]);
    assert_eq!(answer.metadata("paid_by"), Some("overage"), "{answer:?}");
    assert_parts(daemon, "envoy", CHARGED);

    let refund = Descriptor {
        hits_addend: Some(Number { value: 300 }),
        is_negative_hits: true,
        ..descriptor(&[("account", "envoy"), ("limit", "plan")])
    };
    assert_eq!(client.check("bill", &[refund]).code, OK);
    assert_parts(daemon, "envoy", REFUNDED);
}

fn on_the_command_line(daemon: &Daemon) {
    grant(daemon, "shell");
    run(daemon, &format!("check bill / account=shell {COSTS}"));
    assert_parts(daemon, "shell", CHARGED);
    run(daemon, "adjust bill / account=shell --limit plan --by=-300");
    assert_parts(daemon, "shell", REFUNDED);
}

fn run(daemon: &Daemon, words: &str) -> Value {
    let arguments: Vec<&str> = words.split(' ').chain(["--json"]).collect();
    daemon.client_command(&arguments).assert_success().json().remove(0)
}

fn grant(daemon: &Daemon, account: &str) {
    let key = format!("account={account}");
    daemon
        .admin_command(&["credits", "grant", "bill.credits", &key, "500", "--id", account])
        .assert_success();
}

#[track_caller]
fn assert_parts(daemon: &Daemon, account: &str, expected: Parts) {
    assert_eq!(Parts::read(daemon.admin).get(account), Some(&expected), "{account}");
}

/// A hold makes no total, but counts against what is left. These parts must reach the overage.
#[track_caller]
fn assert_held(daemon: &Daemon, account: &str, expected: Parts) {
    assert_eq!(Parts::read(daemon.admin).get(account), None, "{account}");
    let answer = run(daemon, &format!("peek bill / account={account} --cost input=1"));
    let limits = answer["limits"].as_array().unwrap();
    let overage = limits.iter().find(|limit| limit["name"] == "overage").unwrap();
    assert_eq!(overage["remaining"], CEILING - expected.overage, "{answer}");
}
