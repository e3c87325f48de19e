//! Tests that a flood of keys on one limit does not disable other limits.

use serde_json::json;
use tollkeeper_testkit::{Daemon, Directory, Fleet, http, until};

const POLICY: &str = r#"
schema = 1
[api.shop.limit]
ip = { per = ["ip"], sliding = "100/hour" }
plan = { per = ["customer"], level = 5, missing = "skip" }
[api.login.limit]
user = { per = ["user"], sliding = "5/hour, 20/day" }
[api.other.limit]
plan = { per = ["customer"], level = 5 }
"#;

/// How many of these checks pass.
fn allowed(
    daemon: &Daemon,
    api: &str,
    attributes: impl Iterator<Item = serde_json::Value>,
) -> usize {
    let passes = |attributes: &serde_json::Value| {
        let check = json!({ "api": api, "method": "GET", "path": "/", "attributes": attributes });
        http::post(daemon.admin, "/v1/check", &check.to_string()).json()["decision"] == "allow"
    };
    attributes.filter(passes).count()
}

/// Expects a server with capacity for 200 counters.
fn flood_and_count(daemon: &Daemon) {
    allowed(daemon, "shop", (0..200).map(|at| json!({ "ip": format!("10.1.0.{at}") })));
    allowed(daemon, "login", (0..50).map(|at| json!({ "user": format!("made-up-{at}") })));
    let from_new_addresses =
        (0..20).map(|at| json!({ "customer": "ada", "ip": format!("10.2.0.{at}") }));
    assert_eq!(allowed(daemon, "shop", from_new_addresses), 5);
    assert_eq!(allowed(daemon, "other", (0..20).map(|_| json!({ "customer": "bob" }))), 5);
    assert!(daemon.metric("tollkeeper_refused_keys_total{api=\"shop\",limit=\"ip.hour\"}") >= 45);
    let alarm = "the limit `shop.ip.hour` is full with 160 counters";
    assert!(daemon.admin_command(&["status"]).assert_success().stdout.contains(alarm));
    until("the log has the alarm", || daemon.log().contains(alarm));
}

#[test]
fn a_flood_at_a_standalone_node_disables_no_other_limit() {
    let directory = Directory::new("full-table");
    let policy = directory.write("policy.toml", POLICY);
    flood_and_count(&Daemon::start_with(&["--policy", &policy, "--max-keys", "200"]));
}

/// Regression: good logins of a user who had only a private counter added up to a lockout.
#[test]
fn a_good_login_clears_a_local_fallback_counter() {
    let directory = Directory::new("full-table-login");
    let policy = "schema = 1\n[api.login.limit]\n\
        user = { per = ['user'], sliding = '3/hour', max_keys = 1, clear = { status = '2*' } }";
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", policy)]);
    let passed = |user| allowed(&daemon, "login", (0..5).map(|_| json!({ "user": user })));
    assert_eq!([passed("first"), passed("ada")], [3, 3]);
    assert_eq!(daemon.metric("tollkeeper_local_answers_total{decision=\"allow\"}"), 3);
    daemon.client_command(&["report", "login", "GET /", "user=ada", "status=200"]).assert_success();
    assert_eq!([passed("first"), passed("ada")], [0, 3]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_flood_at_a_follower_disables_no_other_limit() {
    let fleet = Fleet::plan("full-tables", POLICY, 3)
        .with_flags(&["--max-keys", "200"])
        .with_long_election_timeout()
        .started(3);
    flood_and_count(fleet.node((fleet.leader() + 1) % 3));
}
