//! The state that data format 7 adds to [`super::format_6`], and its expected values after loading.
//!
//! Most steps are in `format_7.txt`. This file has the steps that no command can express.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};
use tollkeeper::disk::{VerifiedSnapshot, decode_change};
use tollkeeper::engine::billing::credits::CreditChange;
use tollkeeper::policy::OperatorChange;
use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_protocol::request::RequestId;
use tollkeeper_testkit::{Daemon, Fleet, binary, http, until};

use super::fixtures_of_format;
use super::format_4::with_client;
use super::scenario::{ROUNDS, last_policy};
use super::steps::Steps;

/// The API that precedes the policy of format 6.
pub(super) const POLICY: &str = include_str!("../../../fixtures/releases/policy-7.toml");

/// With more than 250 balances, `credits give-up` deletes them by key.
const DROPPED_BALANCES: usize = 251;

/// Returns enough APIs that the next policy without them starts a new limit id epoch.
pub(super) fn filler_apis() -> String {
    (0..255).map(|number| format!("[api.z{number}]\nlimit.l.cap = 1\n")).collect()
}

/// Runs the steps below a heading with the binary `client`.
pub(super) fn run(client: &str, daemon: &Daemon, heading: &str) -> Value {
    Steps { format: 7, client, daemon, round: "" }.run(heading, &json!({}))
}

/// Stores the state of both places, and adds the ids that the server returned to `given`.
pub(super) fn store(client: &str, daemon: &Daemon, recorded: &mut Value) {
    recorded["metered"] = run(client, daemon, "store");
    send_denied_check(daemon, recorded);
}

fn request(path: &str, account: &str, cost: u64) -> CheckArgs {
    let args = CheckArgs::new().value("method", "GET").value("path", path);
    args.value("account", account).cost("requests", cost)
}

/// Sends the fifth request of a session. It is denied, and only its first attempt is charged as debt.
fn send_denied_check(daemon: &Daemon, recorded: &Value) {
    let session = recorded[ROUNDS[1]]["session"].as_u64().unwrap();
    let args = request("/debt", "session", 4).once(RequestId { session, sequence: 5 });
    with_client(daemon, async |client| {
        let metered = client.prepare("metered", None).await.unwrap();
        let answer = client.check(&metered, &args).await.unwrap();
        assert!(!answer.is_allowed(), "{answer:?}");
    });
}

/// Creates [`DROPPED_BALANCES`] balances, and deletes them.
pub(super) fn give_up_balances(daemon: &Daemon) {
    let row = |number| {
        let name = format!("dropped-{number}");
        json!({ "api": "metered", "limit": "dropped", "key": { "account": name }, "id": name, "amount": 5 })
    };
    let body = json!({ "rows": Value::from_iter((0..DROPPED_BALANCES).map(row)) });
    let response = http::post(daemon.admin, "/v1/credits/batch", &body.to_string());
    assert_eq!(response.status, 200, "{}", response.body);
    daemon.client_command(&["peek", "metered", "/dropped", "account=dropped-250"]).assert_success();
    daemon.admin_command(&["credits", "give-up", "metered.dropped", "--yes"]).assert_success();
}

/// Waits until the unsettled reservations from before the restart are billed at their estimates.
pub(super) fn await_estimates(daemon: &Daemon) {
    until("the estimates are billed", || {
        let totals = ["history", "totals", "metered", "account=unsettled", "--json"];
        let rows = daemon.admin_command(&totals).json();
        rows.len() == 3 && rows.iter().all(|row| row["estimated"] != 0)
    });
}

/// Stops the cluster while the leader has proposed an allowed and a denied check, but cannot commit
/// either. That leaves a gap in each direction.
pub(super) fn stop_in_doubt(client: &str, fleet: &mut Fleet) {
    fleet.make_leader(0);
    run(client, fleet.node(0), "store before the partition");
    with_client(fleet.node(0), async |client| {
        let metered = client.prepare("metered", None).await.unwrap();
        let [allowed, denied] = ["allowed", "denied"].map(|account| request("/calls", account, 1));
        fleet.node(1).pause();
        fleet.node(2).pause();
        let answers =
            tokio::join!(client.check(&metered, &allowed), client.check(&metered, &denied));
        assert!(answers.0.unwrap().failed_open && !answers.1.unwrap().is_allowed());
    });
    fleet.stop(0);
    fleet.kill(1);
    fleet.kill(2);
}

/// Checks all values that a backup has too, and changes none. `given` has the ids of one place.
pub(super) fn assert_values(daemon: &Daemon, recorded: &Value) {
    send_denied_check(daemon, recorded);
    run(binary(), daemon, "values");
    if recorded["had_restart"] == true {
        run(binary(), daemon, "values after the restart");
    }
    if recorded["had_partition"] == true {
        run(binary(), daemon, "values after the partition");
    }
}

/// Ends the holds, and checks the values that only a change can show.
pub(super) fn assert_ends(daemon: &Daemon, recorded: &Value) {
    Steps { format: 7, client: binary(), daemon, round: "" }.run("end", &recorded["metered"]);
}

/// Waits until another node has the deferred writes that the first node stored when it stopped.
pub(super) fn assert_deferred_writes(fleet: &Fleet) {
    fleet.wait_for("the deferred writes are replicated", |fleet| {
        let totals = |key| fleet.admin_command(1, &["history", "totals", "metered", key, "--json"]);
        let has_gap = totals("account=first").stdout.contains("uncounted");
        (has_gap && totals("account=deferred").json().len() == 4).then_some(())
    });
    run(binary(), fleet.node(1), "values deferred");
}

fn read_fixture(name: &str) -> Vec<u8> {
    fs::read(fixtures_of_format(7).join(name)).unwrap()
}

fn read_snapshot(name: &str) -> VerifiedSnapshot {
    VerifiedSnapshot::verify(read_fixture(name).into()).unwrap()
}

#[test]
fn the_fixtures_have_every_kind_of_section() {
    // Only a cluster has `ShareHolders` (11), `RedisSerial` (17) and `MemberSyncStates` (28). Only
    // the cluster's recording has forgotten idempotency keys, and thus `IdempotencyWatermarks`
    // (21).
    let files: [(&str, &[u16]); 3] = [
        ("cluster.backup", &[]),
        ("node-2/000000000001.snap", &[]),
        ("single.backup", &[11, 17, 21, 28]),
    ];
    for (name, absent) in files {
        let snapshot = read_snapshot(name);
        let sections = snapshot.outline().sections.iter();
        let found: BTreeSet<u16> = sections.map(|section| section.kind as u16).collect();
        let missing: Vec<u16> = (1..=29).filter(|kind| !found.contains(kind)).collect();
        assert_eq!(missing, absent, "{name}");
    }
}

/// The table of names and ids follows the policy text. It has a count (4 bytes), the epoch as a
/// record of kind 5 (5 bytes), and then the limits, whose records are of kind 6 if they have an
/// epoch.
#[test]
fn the_fixtures_have_a_limit_id_epoch() {
    let policy = last_policy(7);
    for name in ["cluster.backup", "single.backup"] {
        let snapshot = read_snapshot(name);
        let records = snapshot.cluster_section();
        let start =
            records.windows(policy.len()).position(|window| window == policy.as_bytes()).unwrap();
        let names = &records[start + policy.len() + 4..];
        assert_eq!([names[0], names[5]], [5, 6], "{name}");
    }
}

#[test]
fn the_changes_of_the_standalone_node_have_every_new_credit_order() {
    let file = read_fixture("single/changes");
    let (mut records, mut credit_changes) = (&file[40..], Vec::new());
    while let Some((header, rest)) = records.split_first_chunk::<64>() {
        let length = u32::from_le_bytes(header[8..12].try_into().unwrap());
        let (payload, rest) = rest.split_at(length as usize);
        let change = decode_change(&[&header[4..6], payload].concat());
        if let Ok(OperatorChange::Credits(credits)) = change {
            credit_changes.extend(credits.changes.iter().cloned());
        }
        records = rest;
    }
    assert!(
        credit_changes
            .iter()
            .any(|credit_change| matches!(credit_change, CreditChange::DeleteSomeBalances(..)))
    );
    assert!(
        credit_changes
            .iter()
            .any(|credit_change| matches!(credit_change, CreditChange::RevokePart { .. }))
    );
    assert!(credit_changes.iter().any(
        |credit_change| matches!(credit_change, CreditChange::Grant(grant) if grant.debt > 0)
    ));
}
