//! The state that data format 6 adds to [`super::format_5`], and its expected values after loading.
//!
//! Most steps are in `format_6.txt`.

use std::path::Path;

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Fleet, binary};

use super::scenario::ROUNDS;
use super::steps::Steps;

/// What comes before the policy of format 5.
pub(super) const POLICY: &str = include_str!("../../../fixtures/releases/policy-6.toml");

/// The units in the node's deferred writes when it stops.
const DEFERRED_UNITS: u64 = 13;

/// Stores a round, and returns the ids that the server gave out.
pub(super) fn store_round(client: &str, daemon: &Daemon, round: &str) -> Value {
    Steps { format: 6, client, daemon, round }.run("store", &json!({}))
}

/// Runs the steps below a heading that belongs to no round.
pub(super) fn run_once(client: &str, daemon: &Daemon, heading: &str) {
    Steps { format: 6, client, daemon, round: "" }.run(heading, &json!({}));
}

/// Runs the steps below a heading for each round. `given` has the rounds of a place.
pub(super) fn assert_rounds(daemon: &Daemon, heading: &str, recorded: &Value) {
    for round in ROUNDS {
        Steps { format: 6, client: binary(), daemon, round }.run(heading, &recorded[round]["sold"]);
    }
}

/// Kills two nodes. The first node then admits a request locally, serves `more_requests`, and stops with
/// its file `debts`.
pub(super) fn stop_with_deferred_writes(fleet: &mut Fleet, more_requests: impl FnOnce(&Daemon)) {
    fleet.kill(1);
    fleet.kill(2);
    fleet.wait_for("the node knows that it is alone", |fleet| {
        (fleet.node(0).metric("tollkeeper_cluster_in_contact") == 0).then_some(())
    });

    let check = [
        "check",
        "sold",
        "/local",
        "account=owed",
        "--cost",
        &DEFERRED_UNITS.to_string(),
        "--json",
    ];
    let answer = fleet.node(0).client_command(&check).json().remove(0);
    assert!(answer["decision"] == "allow" && answer["error"].is_object(), "{answer}");
    more_requests(fleet.node(0));
    fleet.stop(0);
    assert!(Path::new(&fleet.data_directory(0)).join("debts").exists());
}

/// Waits until another node has the units of [`stop_with_deferred_writes`].
pub(super) fn assert_deferred_writes_flushed(fleet: &Fleet) {
    let row = fleet.wait_for("the debt is in the log", |fleet| {
        fleet
            .admin_command(1, &["history", "totals", "sold", "account=owed", "--json"])
            .json()
            .pop()
    });
    assert_eq!(row["units"], DEFERRED_UNITS, "{row}");
}
