//! The state that data format 5 adds to [`super::format_4`], and its expected values after loading.
//!
//! Most steps are in `format_5.txt`. This file has the steps that no command can express.

use serde_json::{Value, json};
use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_protocol::request::{Form, RequestId};
use tollkeeper_testkit::{Daemon, binary, until};

use super::format_4::with_client;
use super::scenario::ROUNDS;
use super::steps::Steps;

/// What comes before the policy of format 4.
pub(super) const POLICY: &str = include_str!("../../../fixtures/releases/policy-5.toml");

/// One more limit for the API that the last policy lacks.
pub(super) const RETIRED_LIMIT: &str =
    "limit.kept = { per = ['user'], calendar = '100/year', keep = '400day' }\n";

/// What a single node gets by `policy apply`, besides its own policy.
pub(super) const APPLIED_API: &str = "[api.applied]\nlimit.calls = { level = 77 }\n";

fn run(client: &str, daemon: &Daemon, round: &str, heading: &str, kept: &Value) -> Value {
    Steps { format: 5, client, daemon, round }.run(heading, kept)
}

fn request(path: &str, account: &str, cost: u64) -> CheckArgs {
    let args = CheckArgs::new().value("method", "GET").value("path", path);
    args.value("account", account).cost("requests", cost).form(Form::NUMBERS)
}

/// Sends the fourth request of a session, and returns the link that pays for it.
fn payer(daemon: &Daemon, round: &str, session: u64) -> String {
    let args = request("/plan", &format!("repeated-{round}"), 20).value("overage", "yes");
    let args = args.once(RequestId { session, sequence: 4 });
    with_client(daemon, async |client| {
        let paid = client.prepare("paid", None).await.unwrap();
        let answer = client.check(&paid, &args).await.unwrap();
        let link = answer.numbers.unwrap().limits[0].index;
        paid.description().limits[usize::from(link)].name.clone()
    })
}

/// Stores a round with the binary `client`, and returns the ids that the server issued. `session`
/// has three requests so far.
pub(super) fn store_round(client: &str, daemon: &Daemon, round: &str, session: u64) -> Value {
    assert_eq!(payer(daemon, round, session), "extra");
    // From now on the first link would pay, if the server forgot the payer.
    let account = format!("account=repeated-{round}");
    daemon.admin_command(&["override", "set", "paid.plan", &account, "1000/year"]).assert_success();
    run(client, daemon, round, "store", &json!({}))
}

/// Stores what a single node has only in its file of changes.
pub(super) fn store_late(client: &str, daemon: &Daemon) {
    run(client, daemon, "", "store late", &json!({}));
}

/// Charges a day, and returns the cluster time of the charge.
fn charge_day(daemon: &Daemon, account: &str, cost: u64) -> u64 {
    with_client(daemon, async |client| {
        let paid = client.prepare("paid", None).await.unwrap();
        let answer = client.check(&paid, &request("/days", account, cost)).await.unwrap();
        assert!(answer.is_allowed() && !answer.failed_open, "{answer:?}");
        answer.provenance.cluster_nanos
    })
}

fn refund_day(daemon: &Daemon, account: &str, charged_at: u64) {
    let args = request("/days", account, 20).charged_at(charged_at);
    with_client(daemon, async |client| {
        let paid = client.prepare("paid", None).await.unwrap();
        client.adjust(&paid, &args, None, -3, None).await.unwrap();
    });
}

/// Charges two accounts before wall time steps forward by three days. Returns the cluster times of
/// the charges.
pub(super) fn store_before_wall_step(daemon: &Daemon) -> Value {
    let skipped = charge_day(daemon, "skipped", 20);
    let waiting = charge_day(daemon, "waiting", 20);
    json!({ "skipped": skipped, "waiting": waiting })
}

/// Waits for the wall time step, which finalizes totals. Then adds a correction that stays pending
/// until there is a window for it.
pub(super) fn store_after_wall_step(daemon: &Daemon, before: &Value) {
    until("the server follows the clock", || {
        let peeked = daemon.client_command(&["peek", "paid", "/days", "account=skipped", "--json"]);
        peeked.json().pop().is_some_and(|answer| answer["limits"][0]["remaining"] == 100)
    });
    charge_day(daemon, "skipped", 30);
    refund_day(daemon, "waiting", before["waiting"].as_u64().unwrap());
}

/// Runs the steps below a heading for each round. `given` has the rounds of a place.
pub(super) fn assert_rounds(daemon: &Daemon, heading: &str, recorded: &Value) {
    for round in ROUNDS {
        run(binary(), daemon, round, heading, &recorded[round]["paid"]);
    }
}

/// Runs the steps below a heading that belongs to no round.
pub(super) fn assert_once(daemon: &Daemon, heading: &str) {
    run(binary(), daemon, "", heading, &json!({}));
}

/// Compares all values that a backup has too, and changes none.
pub(super) fn assert_values(daemon: &Daemon, recorded: &Value) {
    for round in ROUNDS {
        assert_eq!(payer(daemon, round, recorded[round]["session"].as_u64().unwrap()), "extra");
    }
    assert_rounds(daemon, "values", recorded);
    if recorded["before_skip"].is_object() {
        assert_once(daemon, "values after the skip");
    }
    if recorded["had_outage"] == true {
        assert_once(daemon, "values after the outage");
    }
}

/// Compares what only changes can show.
pub(super) fn assert_ends(daemon: &Daemon, recorded: &Value) {
    assert_rounds(daemon, "end", recorded);
    if let Some(charged_at) = recorded["before_skip"]["skipped"].as_u64() {
        refund_day(daemon, "skipped", charged_at);
        assert_once(daemon, "end after the skip");
    }
}
