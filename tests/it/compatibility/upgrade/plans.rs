//! Operator changes to paid plans during an upgrade.

use serde_json::Value;
use tollkeeper_testkit::Fleet;

use crate::support::background_load::used;

/// Follows the policy of [`crate::support::background_load`], whose requests a chain then bills.
pub(super) const POLICY: &str = r#"
plan = { on = "/buy", per = ["user"], calendar = "500/year", keep = "400day", when_unavailable = "deny", otherwise = "rest" }
rest = { per = ["user"], calendar = "1000000/year", keep = "400day", when_unavailable = "deny" }

[api.deals]
subject.account = ["key"]
attribute.size = { account = true, default = "small" }
[api.deals.limit]
sized = { on = "/sized", per = ["account"], level.attr.size = { large = "1000", "*" = "10" } }
layers = { on = "/layers", per = ["account"], level = 100 }
network = { on = "/network", per = ["ip"], level = 100 }
"#;

/// Makes the changes of a step, which counts from 1. Then each node must have those of all steps so far.
/// `policy` is the text of the cluster's first policy.
pub(super) fn change(fleet: &Fleet, step: u64, policy: &str) {
    let limit = format!("{{ calendar = '{step}/day', keep = '9day' }}");
    let next = format!("{policy}\n[api.applied]\nlimit.calls = {limit}\n");
    let next = fleet.directory.write("next.toml", &next);
    let commands = [
        format!("policy apply {next}"),
        format!("identity put deals account=a{step} size=large"),
        format!("override set deals.layers account=a{step} 200"),
        format!("override set deals.layers account=a{step} {} --on-top", 300 + step),
        format!("override set deals.network ip=10.{step}.0.0/16 {}", 400 + step),
    ];
    for command in commands {
        let words: Vec<&str> = command.split(' ').collect();
        // The release refuses these for a moment if it has no connection to a member.
        fleet.wait_for(&command, |fleet| (fleet.leader_command(&words).code == 0).then_some(()));
    }

    let leader = fleet.leader();
    for node in 0..3 {
        fleet.await_caught_up(node, leader);
        let left = |request: &str| remaining(fleet, node, request);
        assert_eq!(left("applied /"), step);
        for earlier in 1..=step {
            assert_eq!(left(&format!("deals /sized account=a{earlier}")), 1000);
            assert_eq!(left(&format!("deals /layers account=a{earlier}")), 300 + earlier);
            assert_eq!(left(&format!("deals /network ip=10.{earlier}.1.2")), 400 + earlier);
        }
    }
}

fn remaining(fleet: &Fleet, node: usize, request: &str) -> u64 {
    let peek = format!("peek {request} --json");
    let words: Vec<&str> = peek.split(' ').collect();
    fleet.wait_for(&peek, |fleet| {
        fleet.node(node).client_command(&words).json().pop()?["limits"][0]["remaining"].as_u64()
    })
}

/// At each node, the totals of the chain must add up to what the traffic was charged.
pub(super) fn assert_totals(fleet: &Fleet) {
    for node in 0..3 {
        let rows = fleet
            .admin_command(node, &["history", "totals", "shop", "--json"])
            .assert_success()
            .json();
        let units = |row: &Value| row["units"].as_u64().unwrap();
        assert_eq!(rows.iter().map(units).sum::<u64>(), used(fleet, node), "{rows:?}");
        assert!(rows.iter().all(|row| row["complete"] == true), "{rows:?}");
    }
}
