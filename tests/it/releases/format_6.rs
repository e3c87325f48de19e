//! What the releases from data format 6 on store besides [`super::format_5`], and the values that it must
//! have afterwards. Most of it is in `format_6.txt`.

use std::path::Path;

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Fleet, binary};

use super::scenario::ROUNDS;
use super::steps::Steps;

/// What comes before the policy of format 5.
pub(super) const POLICY: &str = include_str!("../../fixtures/releases/policy-6.toml");

/// The units that a node owes the log when it stops.
const OWED: u64 = 13;

/// Stores a round with the program `client`, and returns the ids that the server gave out.
pub(super) fn store_round(client: &str, daemon: &Daemon, round: &str) -> Value {
    let steps = Steps { format: 6, client, daemon, round };
    let mut given = json!({});
    if stores_credits(client) {
        given = steps.run("store credits", &given);
    }
    steps.run("store", &given)
}

/// Whether a program stores grants, and reservations on split chains, in format 6.
pub(super) fn stores_credits(program: &str) -> bool {
    program != binary()
}

/// Runs the steps below a heading that belongs to no round.
pub(super) fn run_once(client: &str, daemon: &Daemon, heading: &str) {
    Steps { format: 6, client, daemon, round: "" }.run(heading, &json!({}));
}

/// Runs the steps below a heading for each round. `given` has the rounds of a place.
pub(super) fn assert_rounds(daemon: &Daemon, heading: &str, given: &Value) {
    for round in ROUNDS {
        Steps { format: 6, client: binary(), daemon, round }.run(heading, &given[round]["sold"]);
    }
}

/// Kills two nodes. The first one then admits a request by itself, and stops with its file `debts`.
pub(super) fn stop_in_debt(fleet: &mut Fleet) {
    fleet.kill(1);
    fleet.kill(2);
    fleet.until("the node knows that it is alone", |fleet| {
        (fleet.node(0).metric("tollkeeper_cluster_in_contact") == 0).then_some(())
    });

    let check = ["check", "sold", "/local", "account=owed", "--cost", &OWED.to_string(), "--json"];
    let answer = fleet.node(0).ask(&check).json().remove(0);
    assert!(answer["decision"] == "allow" && answer["error"].is_object(), "{answer}");
    fleet.stop(0);
    assert!(Path::new(&fleet.data(0)).join("debts").exists());
}

/// Waits until another node has the units of [`stop_in_debt`].
pub(super) fn assert_debt_is_paid(fleet: &Fleet) {
    let row = fleet.until("the debt is in the log", |fleet| {
        fleet
            .admin_command(1, &["history", "totals", "sold", "account=owed", "--json"])
            .json()
            .pop()
    });
    assert_eq!(row["units"], OWED, "{row}");
}
