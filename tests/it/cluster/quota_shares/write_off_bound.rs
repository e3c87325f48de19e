//! Tests the bound on the quota that a crash-looping node forfeits, how operators see the loss, and
//! the cost of removing a node.

use serde_json::Value;
use tollkeeper_testkit::Fleet;

use super::{HOLDERS, WRITE_OFFS, await_metric};

/// The share is 50.
const POLICY: &str = r#"
schema = 1
[api.shop]
answer = "memory"
tiers = ["free", "pro"]
limit.month = { per = ["user"], calendar.tier = { free = "100/year", pro = "100000/year" } }
"#;

/// What a new customer of each tier has used, and how much of that is written off.
fn usage(fleet: &Fleet, node: usize) -> [[u64; 2]; 2] {
    ["tier=free", "tier=pro"].map(|tier| {
        let report = fleet
            .admin_command(node, &["usage", "shop", "user=new", tier, "--json"])
            .assert_success();
        let limit: &Value = &report.json()[0]["limits"][0];
        ["used", "written_off"].map(|field| limit[field].as_u64().unwrap())
    })
}

fn begin_tiers(name: &str) -> Fleet {
    let mut fleet = Fleet::plan(name, POLICY, 3);
    // A busy machine must not write off a node.
    fleet.flags = ["--election-timeout", "500ms"].map(String::from).into();
    fleet.init(3);
    fleet
}

fn await_answering(fleet: &Fleet, node: usize) {
    let is_answering =
        |fleet: &Fleet| fleet.node(node).metric("tollkeeper_cluster_answers_from_memory") == 1;
    fleet.wait_for("answers from memory", |fleet| is_answering(fleet).then_some(()));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_crash_loop_ends_at_the_bound_spares_the_small_tier_and_can_be_forgiven() {
    let mut fleet = begin_tiers("memory-loop");
    fleet.make_leader(0);
    for crashes in 1..=6 {
        (crashes <= 4).then(|| await_answering(&fleet, 2));
        fleet.kill(2);
        fleet.restart(&[2]);
        fleet.await_ready();
        await_metric(&fleet, WRITE_OFFS, crashes.min(4));
    }
    assert_eq!(usage(&fleet, 0), [[0, 0], [200, 200]]);
    let text =
        fleet.admin_command(0, &["usage", "shop", "user=new", "tier=pro"]).assert_success().stdout;
    assert!(text.contains("200 (200 written off)"), "{text}");
    let alarm = fleet.await_alarm(0, "write_offs");
    assert!(
        alarm.contains("`shop.month` uses the log instead of quota shares on 1 of 3 nodes until"),
        "{alarm}"
    );

    let typo = fleet.admin_command(1, &["cluster", "forgive", "shop.monht"]);
    assert!(typo.code == 2 && typo.stderr.contains("shop.month"), "{typo:?}");
    let forgiven = fleet.admin_command(1, &["cluster", "forgive", "shop.month"]).assert_success();
    assert_eq!(forgiven.stdout, "forgave 4 write-offs of shop.month\n");
    assert_eq!(usage(&fleet, 1), [[0, 0]; 2]);
    await_answering(&fleet, 2);
    assert_eq!(fleet.status(2).unwrap()["alarms"]["write_offs"], Value::Null);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn removing_a_healthy_node_costs_nothing() {
    let mut fleet = begin_tiers("memory-remove");
    fleet.make_leader(0);
    await_metric(&fleet, HOLDERS, 3);
    fleet.admin_command(0, &["cluster", "remove", "3"]).assert_success();
    fleet.kill(2);
    (0..2).for_each(|node| await_answering(&fleet, node));
    let status = fleet.status(0).unwrap();
    assert!(!status["holders"].as_array().unwrap().contains(&3.into()), "{status}");
    assert_eq!(status["write_offs"], 0);
}
