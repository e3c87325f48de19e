//! Tests that the last release and this build apply refunds and corrections identically.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Fleet, avoid_midnight, eventually, http};

use super::assert_same_replay;
use super::credits::{operate, send_until_ok};
use crate::compatibility::releases::last_release_binary;

const POLICY: &str = r#"schema = 1
[api.sold]
log_attrs = ["account"]
[api.sold.limit]
plan    = { per = ["account"], calendar = "100/month", keep = "400day", when_unavailable = "deny", split = true, otherwise = "credits" }
credits = { per = ["account"], prepaid = true, keep = "400day", when_unavailable = "deny", otherwise = "overage" }
overage = { per = ["account"], calendar = "1000/month", keep = "400day", when_unavailable = "deny" }
"#;

/// The flags that [`overtake_correction`] needs. A check times out before an election starts.
pub(crate) const RACE_FLAGS: [&str; 4] =
    ["--keep-log", "--http=127.0.0.1:0", "--election-timeout=2s", "--answer-within=500ms"];

/// Each build leads while a node of the other build corrects a call.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn refunds_in_a_mixed_cluster_give_equal_hashes_and_its_log_replays_to_the_same_state() {
    let Some(old) = last_release_binary() else { return };
    avoid_midnight();
    for (old_node, name) in [(0, "old-leader"), (1, "old-follower")] {
        let mut fleet = Fleet::plan("upgrade-refunds", POLICY, 3).with_flags(&RACE_FLAGS);
        fleet.binaries[old_node].clone_from(&old);
        fleet.init(3);
        let corrected = overtake_correction(&fleet, "sold", name);
        eventually(|| expect_units(&fleet, &corrected, [50, 0, 0]));
        refund_past_the_last_link(fleet.node(1), name);
        fleet.assert_tables_are_equal();
        fleet.kill(0);
        assert_same_replay(&old, &fleet.data_directory(0));
    }
}

/// Sends refunds of earlier links of the chain, which a cluster records beside the totals.
fn refund_past_the_last_link(node: &Daemon, account: &str) {
    let key = format!("account={account}");
    operate(node, &format!("credits grant sold.credits {key} 20 --id {account}"));
    send_until_ok(node, &format!("check sold / {key} --cost 115 --request-id {account}"));
    for (units, limit) in [(5, "plan"), (30, "credits")] {
        let options = format!("--by=-{units} --limit {limit} --request-id {account}-{limit}");
        send_until_ok(node, &format!("adjust sold / {key} {options}"));
    }
}

/// Has the second node deny a call that the log charges to all three links, and refunds 40 of an
/// earlier call of 90 before that node can correct the log. Returns the customer's account. `api`
/// must have the limits of [`POLICY`].
pub(crate) fn overtake_correction(fleet: &Fleet, api: &str, prefix: &str) -> String {
    let mut accounts = (0..).map(|number| format!("{prefix}-race-{number}"));
    // On a busy machine, the denied call may never reach the log.
    fleet.wait_for("a refund overtakes a correction", |fleet| {
        let account = accounts.next()?;
        let key = format!("account={account}");
        fleet.make_leader(0);
        let (leader, follower) = (fleet.node(0), fleet.node(1));
        operate(leader, &format!("credits grant {api}.credits {key} 20 --id {account}"));
        send_until_ok(follower, &format!("check {api} / {key} --cost 90 --request-id {account}"));

        leader.pause();
        let call = json!({ "api": api, "method": "GET", "path": "/", "cost": 40,
            "attributes": { "account": account }, "request_id": format!("{account}-denied") });
        let denial = http::post(follower.address_for("http"), "/v1/check", &call.to_string());
        follower.pause();
        leader.signal("CONT");
        let is_charged = (0..10).any(|_| units(fleet, api, &account) == [100, 20, 10]);
        if is_charged {
            send_until_ok(
                leader,
                &format!("adjust {api} / {key} --by=-40 --request-id {account}-40"),
            );
        }
        follower.signal("CONT");

        let denial: Value = serde_json::from_str(&denial.body).unwrap();
        (is_charged && denial["decision"] == "deny").then_some(account)
    })
}

/// Returns what the plan, the credits and the overage have billed, according to the first node.
fn units(fleet: &Fleet, api: &str, account: &str) -> [i64; 3] {
    let key = format!("account={account}");
    let rows = fleet.admin_command(0, &["history", "totals", api, &key, "--json"]).json();
    ["plan.month", "credits", "overage.month"].map(|limit| {
        let own = rows.iter().filter(|row| row["limit"] == limit);
        own.map(|row| row["units"].as_i64().unwrap()).sum()
    })
}

fn expect_units(fleet: &Fleet, account: &str, expected: [i64; 3]) -> Result<(), [i64; 3]> {
    let found = units(fleet, "sold", account);
    if found == expected { Ok(()) } else { Err(found) }
}
