//! Tests an upgrade from a cluster of the last release that has not activated apply version 11.

use serde_json::{Value, json};
use tollkeeper_testkit::{Fleet, binary, http};

use super::releases::{Stored, last_release_binary};

/// Release 0.6.0, whose cluster is at apply version 10.
const RELEASE: &str = "99ff5d5b";

const LEARNER: usize = 3;

/// Sends a check to `node`. Returns what is left of the limit, or else the error's code.
fn upload(fleet: &Fleet, node: usize) -> Value {
    let check = ["check", "shop", "PUT /files", "user=activation", "--json"];
    let mut result = fleet.node(node).client_command(&check).json().remove(0);
    match result["error"]["code"].take() {
        Value::Null => result["limits"][0]["remaining"].take(),
        code => code,
    }
}

/// A member that is down keeps the last release from activating the version.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_node_is_not_ready_until_the_last_release_has_activated_version_11() {
    let Some(old) = last_release_binary() else { return };
    let stored = Stored::for_release(RELEASE, "activation");
    let (_lock, mut fleet) = stored.plan_cluster();
    fleet.binaries.fill(old.clone());
    fleet.restart(&[0, 1]);
    fleet.await_ready();

    // The absent member is a learner, so that two voters remain while one is upgraded.
    let leader = fleet.leader();
    let learner = fleet.start(LEARNER);
    let add = json!({ "node": 4, "peer": fleet.node_addresses[LEARNER].advertised }).to_string();
    let absent = fleet.wait_for("the learner is added", |fleet| {
        let admin = fleet.node_addresses[leader].admin;
        http::post(admin, "/v1/cluster/add", &add).json()["node"].as_u64()
    });
    fleet.nodes[LEARNER] = Some(learner.wait_ready());
    fleet.kill(LEARNER);
    fleet.restart(&[2]);
    fleet.await_ready();

    let upgraded = 1 - leader;
    fleet.stop(upgraded);
    fleet.binaries[upgraded] = binary().to_owned();
    fleet.restart(&[upgraded]);
    let cause = format!("at apply version 10, but this release needs 11: node {absent} is down");
    let assert_not_ready = |fleet: &Fleet| {
        fleet.wait_for("the node names the cause", |fleet| {
            let probe = http::get(fleet.node_addresses[upgraded].admin, "/readyz");
            assert_eq!(probe.status, 503, "{}", probe.body);
            probe.body.contains(&cause).then_some(())
        });
        assert_eq!(fleet.status(upgraded).unwrap()["active_version"], 10);
        assert_eq!(fleet.node(upgraded).metric("tollkeeper_cluster_active_version"), 10);
    };
    assert_not_ready(&fleet);

    // The others serve. The upgraded node applies their entries, and proposes nothing.
    assert_eq!([upload(&fleet, leader), upload(&fleet, 2)], [99, 98]);
    let block = ["override", "set", "shop.storage", "user=activation", "block"];
    assert_eq!(fleet.admin_command(upgraded, &block).code, 2);
    assert_eq!(upload(&fleet, upgraded), "FAILED_OPEN");
    assert_eq!(upload(&fleet, leader), 97);
    fleet.await_caught_up(upgraded, leader);
    assert_not_ready(&fleet);
    assert_eq!(fleet.node(upgraded).metric("tollkeeper_cluster_forwarded_total"), 0);

    // The node's snapshot keeps the old rules, also for a rollback.
    fleet.admin_command(upgraded, &["cluster", "snapshot"]).assert_success();
    for program in [&*old, binary()] {
        fleet.stop(upgraded);
        fleet.binaries[upgraded] = program.to_owned();
        fleet.restart(&[upgraded]);
        fleet.await_caught_up(upgraded, leader);
        fleet.assert_tables_are_equal();
    }
    assert_not_ready(&fleet);

    fleet.restart(&[LEARNER]);
    fleet.await_ready();
    let status = fleet.admin_command(upgraded, &["cluster", "status"]).assert_success();
    assert!(status.stdout.contains(" · active version 11\n"), "{}", status.stdout);
    assert_eq!(fleet.node(upgraded).metric("tollkeeper_cluster_active_version"), 11);
    assert_eq!(upload(&fleet, upgraded), 96);
    fleet.assert_tables_are_equal();
}
