//! Tests that a limit that reuses an id inherits no state from the id's previous limit.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Fleet, avoid_midnight, binary, http};

use crate::compatibility::releases::last_release_binary;

/// A policy with these lines, and with limits that only take up `ballast` numbers.
fn policy(lines: &[&str], ballast: usize) -> String {
    let mut text = format!("schema = 1\n{}\n", lines.join("\n"));
    for first in (0..ballast).step_by(4) {
        let windows = ["1/s", "2/min", "3/h", "4/day"][..(ballast - first).min(4)].join(", ");
        text += &format!("api.z{}.limit.l{first}.fixed = '{windows}'\n", first / 40);
    }
    text
}

fn apply(node: &Daemon, text: &str) -> Result<(), String> {
    let body = json!({ "origin": "p.toml", "files": [{ "name": "p.toml", "text": text }] });
    let answer = http::post(node.admin, "/v1/policy", &body.to_string());
    if answer.status == 200 { Ok(()) } else { Err(answer.body) }
}

fn send_request(node: &Daemon, path: &str, api: &str, user: &str, cost: u64) -> Value {
    let mut body = json!({ "api": api, "method": "GET", "path": "/", "cost": cost });
    body["attributes"] = json!({ "user": user });
    if path == "/v1/reserve" {
        body["lease_ms"] = json!(3_600_000);
    }
    let answer = http::post(node.address_for("http"), path, &body.to_string()).json();
    assert!(answer["error"].is_null(), "{answer}");
    answer
}

fn allows(node: &Daemon, api: &str, user: &str, cost: u64) -> bool {
    send_request(node, "/v1/check", api, user, cost)["decision"] == "allow"
}

fn billed(node: &Daemon, api: &str) -> Vec<i64> {
    let page = http::post(node.admin, "/v1/history/totals", &json!({ "api": api }).to_string());
    let rows = page.json()["totals"].as_array().cloned().expect(&page.body);
    rows.iter().map(|row| row["units"].as_i64().unwrap()).collect()
}

const SEATS: &str = "api.seats.limit.l = { per = ['user'], level = '5' }";
const HELD: &str = "api.held.limit.l = { per = ['user'], calendar = '99/day', keep = '40day' }";
const NEW: &str = "api.new.limit.l = { per = ['user'], calendar = '9/day', keep = '40day', \
                   max_keys = 2, when_unavailable = 'deny' }";

/// Regression: after 4,095 names of limits, a cluster refused new ones for good.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_new_limit_inherits_nothing_with_its_id() {
    reuse_numbers("numbers", binary());
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn limit_ids_that_the_last_release_has_reused_survive_an_upgrade() {
    let Some(old) = last_release_binary() else { return };
    reuse_numbers("numbers-upgrade", &old);
}

/// A cluster of `first_binary` reuses a number. Then two of its nodes restart with this build.
fn reuse_numbers(name: &str, first_binary: &str) {
    avoid_midnight();
    let mut fleet = Fleet::plan(name, &policy(&[SEATS, HELD], 0), 3).with_long_election_timeout();
    fleet.binaries.fill(first_binary.to_owned());
    let mut fleet = fleet.with_flags(&["--http", "127.0.0.1:0"]).started(3);
    let leader = fleet.leader();
    let away = (leader + 1) % 3;
    fleet.stop(away);

    let node = fleet.node(leader);
    assert!(["a", "b", "c"].iter().all(|user| allows(node, "seats", user, 4)));
    let reservation = send_request(node, "/v1/reserve", "held", "a", 1)["reservation"]["id"].take();
    apply(node, &policy(&[], 4093)).unwrap();
    let refusal = apply(node, &policy(&[NEW], 4094)).unwrap_err();
    assert!(refusal.contains("wait for their reservations to end"), "{refusal}");

    // The new limit reuses the id of `seats`.
    apply(node, &policy(&[NEW], 0)).unwrap();
    assert!(allows(node, "new", "a", 2));
    assert_eq!(node.metric_sum("tollkeeper_units_total"), 2);
    assert_eq!(node.metric_sum("tollkeeper_checks_total"), 1);
    let settlement = json!({ "reservation": reservation, "cost": 7 }).to_string();
    assert_eq!(http::post(node.address_for("http"), "/v1/settle", &settlement).status, 200);
    assert_eq!([billed(node, "held"), billed(node, "new")], [[7], [2]]);

    // One node reads the numbers from a snapshot, and one from the log.
    node.admin_command(&["snapshot", "now"]).assert_success();
    fleet.stop(leader);
    for node in [leader, away] {
        binary().clone_into(&mut fleet.binaries[node]);
    }
    fleet.restart(&[leader, away]);
    fleet.await_ready();
    let node = fleet.node(away);
    apply(node, &policy(&[NEW, SEATS], 0)).unwrap();
    assert_eq!([2, 1].map(|cost| allows(node, "seats", "a", cost)), [false, true]);
    assert!(allows(node, "new", "a", 3));
    assert_eq!(billed(node, "new"), [5]);
    fleet.assert_tables_are_equal();
}
