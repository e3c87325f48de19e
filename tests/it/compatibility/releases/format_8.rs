//! The state that release 0.6.0 adds to [`super::format_7`], and its expected values after loading.
//!
//! A standalone node stores its policy history without data format 8. The other state exists only
//! in a cluster. The steps that commands can express are in `format_8.txt`.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tollkeeper::disk::VerifiedSnapshot;
use tollkeeper::engine::time::Nanos;
use tollkeeper::policy::{Policy, format_time};
use tollkeeper_testkit::{Daemon, Fleet, binary, command, eventually, http, run};

use super::scenario::policy;
use super::steps::Steps;
use super::{LAST_FORMAT, fixtures_of_format};
use crate::compatibility::upgrade::refunds::{RACE_FLAGS, overtake_correction};

/// The API that precedes the policy of format 7.
pub(super) const POLICY: &str = include_str!("../../../fixtures/releases/policy-8.toml");

/// The origin of the policy that is applied, and then rolled back.
const UNDONE_ORIGIN: &str = "undone.toml";

/// The stable node id of the member that dies. It borrows the addresses of the spare node.
const DEAD_NODE: u64 = 5;

/// The time between a member's death and its removal. Its gap must end before the removal.
const REMOVAL_DELAY: Duration = Duration::from_secs(6);

fn undone_policy(format: u8) -> String {
    policy(format) + "# This change is rolled back.\n"
}

/// A standalone node appends text to the origin of an applied policy.
fn is_undone(entry: &Value) -> bool {
    entry["origin"].as_str().unwrap().starts_with(UNDONE_ORIGIN)
}

/// Returns the entries of the policy history, newest first.
pub(super) fn read_history(daemon: &Daemon) -> Value {
    http::get(daemon.admin, "/v1/policy/history").json()["policies"].take()
}

/// Stores the state of both places with the binary `client`. The history gets a policy with an
/// author, and a rollback. A second change that replaces the same policy is refused.
pub(super) fn store(client: &str, daemon: &Daemon) {
    let steps = Steps { format: 8, client, daemon, round: "" };
    steps.run("store", &json!({}));

    let replaces = read_history(daemon)[0]["sequence"].take();
    for (text, status) in
        [(undone_policy(LAST_FORMAT), 200), (policy(LAST_FORMAT) + "# Too late.\n", 409)]
    {
        let files = json!([{ "name": "policy.toml", "text": text }]);
        let body =
            json!({ "origin": UNDONE_ORIGIN, "files": files, "who": "ada", "replaces": replaces });
        let response = http::post(daemon.admin, "/v1/policy", &body.to_string());
        assert_eq!(response.status, status, "{}", response.body);
    }
    steps.run("store the rollback", &json!({}));
}

/// Gives a cluster without share holders a correction that a refund overtakes, and a member that
/// is removed with a time of death. The clocks are `ahead` seconds ahead.
pub(super) fn live_through(fleet: &mut Fleet, ahead: i64) -> Value {
    let race_flags = RACE_FLAGS.iter().chain(&["--self-replace"]).map(|flag| (*flag).to_owned());
    let flags = restart_with(fleet, race_flags.collect());
    let corrected = overtake_correction(fleet, "corrected", "fixture");
    let kept = json!({ "corrected": corrected });
    let gap = remove_dead_node(fleet, ahead);
    restart_with(fleet, flags);
    json!({ "kept": kept, "gap": gap })
}

/// Restarts the cluster with other flags, and returns the previous flags.
fn restart_with(fleet: &mut Fleet, flags: Vec<String>) -> Vec<String> {
    fleet.stop_all();
    let previous = std::mem::replace(&mut fleet.flags, flags);
    fleet.restart(&[0, 1, 2]);
    fleet.await_ready();
    previous
}

/// Adds a member, kills it and removes it. Returns the gap that the removal reports.
fn remove_dead_node(fleet: &Fleet, ahead: i64) -> Value {
    let starting = fleet.start_as(3, DEAD_NODE);
    let member = format!("{DEAD_NODE}={}", fleet.node_addresses[3].advertised);
    fleet.leader_command(&["cluster", "add", &member]).assert_success();
    let node = starting.wait_ready();
    node.client_command(&["check", "corrected", "/", "account=dead"]).assert_success();
    drop(node);

    let ahead = Nanos::from_secs(u64::try_from(ahead).unwrap() + 1);
    let died_at = format_time(tollkeeper::clock::wall_now().after(ahead));
    std::thread::sleep(REMOVAL_DELAY);
    let remove = ["cluster", "remove", &DEAD_NODE.to_string(), "--died-at", &died_at, "--json"];
    let gap = fleet.leader_command(&remove).assert_success().json()[0]["gap"].take();
    assert_eq!(gap["cause"], "node_lost", "{gap}");
    fs::remove_dir_all(fleet.data_directory(3)).unwrap();
    gap
}

/// Checks all values that a backup has too, and changes none. `recorded` belongs to one place.
pub(super) fn assert_values(daemon: &Daemon, recorded: &Value) {
    let steps = Steps { format: 8, client: binary(), daemon, round: "" };
    steps.run("values", &json!({}));
    assert_history(daemon, &recorded["policy_history"]);

    let failures = &recorded["failures"];
    if failures.is_object() {
        steps.run("values after the correction", &failures["kept"]);
        let totals = ["history", "totals", "corrected", "account=dead", "--json"];
        let row = daemon.admin_command(&totals).assert_success().json().remove(0);
        assert!(row["gaps"].as_array().unwrap().contains(&failures["gap"]), "{row}");
    }
}

/// Checks that the policy history has the recorded entries, each with its text.
pub(super) fn assert_history(daemon: &Daemon, recorded: &Value) {
    let (found, recorded) = (read_history(daemon), recorded.as_array().unwrap());
    assert!(found.as_array().unwrap().ends_with(recorded), "{found:#}\n{recorded:#?}");
    for entry in recorded {
        let stored = http::get(daemon.admin, &format!("/v1/policy?sequence={}", entry["sequence"]));
        let version = Policy::version_of([stored.json()["files"][0]["text"].as_str().unwrap()]);
        assert_eq!(entry["version"], format!("{version:016x}"));
    }

    let undone = recorded.iter().position(is_undone).unwrap();
    let [rollback, undone] = [&recorded[undone - 1], &recorded[undone]];
    assert!(undone["author"].as_str().unwrap().starts_with("ada "), "{undone}");
    assert!(rollback["origin"].as_str().unwrap().starts_with("rollback to policy"), "{rollback}");
}

/// Puts a policy from the stored history in force again.
pub(super) fn assert_ends(daemon: &Daemon, format: u8) {
    let history = read_history(daemon);
    let undone = history.as_array().unwrap().iter().find(|entry| is_undone(entry)).unwrap();
    daemon.admin_command(&["policy", "rollback", &undone["sequence"].to_string()]).assert_success();
    eventually(|| {
        let source = daemon.admin_command(&["policy", "show", "--source"]).assert_success().stdout;
        (source == undone_policy(format)).then_some(()).ok_or(source)
    });
}

#[test]
fn only_the_fixtures_of_the_cluster_have_format_8() {
    let top = fixtures_of_format(8);
    for (name, format) in [("single", 7), ("node-1", 8), ("node-2", 8)] {
        assert_eq!(fs::read(top.join(name).join("instance")).unwrap()[8], format, "{name}");
    }
    for (name, format) in [("single.backup", 7), ("cluster.backup", 8)] {
        let inspected = run(command(["snapshot", "inspect", "--json"]).arg(top.join(name)));
        assert_eq!(inspected.assert_success().json()[0]["data_format"], format, "{name}");
    }
}

/// A record of section kind 28 has a node id (8 bytes), a second (4), and a byte whose bit 7 marks
/// the times of the member's last contact.
#[test]
fn the_fixtures_have_the_last_contact_of_a_member() {
    let bytes = fs::read(fixtures_of_format(8).join("cluster.backup")).unwrap();
    let snapshot = VerifiedSnapshot::verify(bytes.clone().into()).unwrap();
    let mut sections = snapshot.outline().sections.iter();
    let sync_states = sections.find(|section| section.kind as u16 == 28).unwrap();
    assert_eq!(bytes[sync_states.payload.start + 12] & 0x80, 0x80);
}
