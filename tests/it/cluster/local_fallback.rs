//! Tests local fallback with real processes, at every frontend that uses a policy.
//!
//! The bound on over-admission under all faults is checked by the simulation.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Fleet, http, until};

use crate::support::grpc_client::{self, OK, descriptor};

const POLICY: &str = r#"schema = 1
[api.shop.limit]
calls = { on = "/calls", per = ["user"], calendar = "3/year" }
open = { on = "/open", per = ["user"], calendar = "3/year", when_unavailable = "allow" }
closed = { on = "/closed", per = ["user"], calendar = "3/year", when_unavailable = "deny" }
login = { on = "/login", per = ["user"], sliding = "3/hour", block = "2hour", clear = { status = "2*" } }
"#;

/// Checks a path as a user. Returns whether the request is allowed, and whether the decision is
/// marked as inexact.
type Frontend = fn(&Daemon, &str, &str) -> (bool, bool);

const FRONTENDS: [(&str, Frontend); 5] = [
    ("json", by_json),
    ("forward-auth", by_forward_auth),
    ("redis", by_redis),
    ("envoy", by_envoy),
    ("binary", by_binary),
];

fn json_of(node: &Daemon, route: &str, path: &str, user: &str) -> Value {
    let check = json!({"api": "shop", "method": "GET", "path": path, "attributes": {"user": user}});
    http::post(node.address_for("http"), route, &check.to_string()).json()
}

fn by_json(node: &Daemon, path: &str, user: &str) -> (bool, bool) {
    let answer = json_of(node, "/v1/check", path, user);
    (answer["decision"] == "allow", !answer["error"].is_null())
}

fn by_forward_auth(node: &Daemon, path: &str, user: &str) -> (bool, bool) {
    let (path, user) = (format!("x-forwarded-uri: {path}"), format!("x-user: {user}"));
    let headers = ["x-forwarded-method: GET", &path, &user];
    let response = node.request("GET", "/v1/authorize/shop", &headers, "");
    (response.status == 200, response.header("x-toll-error").is_some())
}

fn by_redis(node: &Daemon, path: &str, user: &str) -> (bool, bool) {
    let command = format!("TOLL.CHECK shop GET {path} user {user}\r\nQUIT\r\n");
    let reply = http::send(node.address_for("resp"), command.as_bytes());
    (reply.contains("decision\r\n$5\r\nallow"), !reply.contains("error\r\n$-1"))
}

fn by_envoy(node: &Daemon, path: &str, user: &str) -> (bool, bool) {
    let mut client = grpc_client::Client::connect(node);
    client.connection.timeout = Some("4S");
    let entries = [("method", "GET"), ("path", path), ("user", user)];
    let answer = client.check("shop", &[descriptor(&entries)]);
    (answer.code == OK, answer.metadata("error").is_some())
}

fn by_binary(node: &Daemon, path: &str, user: &str) -> (bool, bool) {
    let (route, user) = (format!("GET {path}"), format!("user={user}"));
    let answer = node.client_command(&["check", "shop", &route, &user, "--json"]).json().remove(0);
    (answer["decision"] == "allow", !answer["error"].is_null())
}

fn remaining(node: &Daemon, user: &str) -> Value {
    json_of(node, "/v1/peek", "/calls", user)["limits"][0]["remaining"].clone()
}

/// Two nodes, so that neither decides exactly without the other.
fn pair(name: &str, more: &[&str]) -> Fleet {
    let mut fleet = Fleet::plan(name, POLICY, 2);
    let ports = ["--http=127.0.0.1:0", "--resp=127.0.0.1:0", "--rls=127.0.0.1:0"];
    let proxies = ["--http-trusted=127.0.0.1", "--http-headers=user=X-User"];
    fleet.flags = [&ports, &proxies[..], more].concat().into_iter().map(str::to_owned).collect();
    fleet.init(2);
    fleet
}

/// Kills the second node, and returns the first once it answers at once.
pub(crate) fn isolate_first_node(fleet: &mut Fleet) -> &Daemon {
    fleet.kill(1);
    let node = fleet.node(0);
    until("the node answers at once", || {
        by_json(node, "/open", "probe");
        node.metric("tollkeeper_cluster_in_contact") == 0
            && node.metric("tollkeeper_cluster_waiting") == 0
    });
    node
}

pub(crate) fn await_no_deferred_writes(node: &Daemon) {
    until("all units are charged", || node.metric("tollkeeper_local_units_open") == 0);
}

/// Regression: every request passed.
#[test]
fn a_partitioned_node_continues_from_its_counters_and_charges_afterwards() {
    let mut fleet = pair("outages-alone", &["--election-timeout=1s"]);
    for (user, check) in FRONTENDS {
        assert_eq!(check(fleet.node(0), "/calls", user), (true, false), "{user}");
    }
    let node = isolate_first_node(&mut fleet);
    for (user, check) in FRONTENDS {
        let answers = [(); 4].map(|()| check(node, "/calls", user));
        assert_eq!(answers, [(true, true), (true, true), (false, false), (false, false)], "{user}");
        assert_eq!([(); 4].map(|()| check(node, "/open", user)), [(true, true); 4], "{user}");
        assert_eq!(check(node, "/closed", user), (false, true), "{user}");
    }
    assert_eq!(json_of(node, "/v1/check", "/calls", "json")["local"], true);
    assert_eq!(by_json(node, "/calls", "modest"), (true, true));
    let status = node.admin_command(&["status"]).assert_success().stdout;
    assert!(status.contains("alarm        cannot make exact decisions"), "{status}");

    node.admin_command(&["cluster", "emergency", "shop", "allow", "--for", "10min"])
        .assert_success();
    assert_eq!(by_json(node, "/calls", "json"), (true, true));
    node.admin_command(&["cluster", "emergency", "shop", "off"]).assert_success();

    fleet.restart(&[1]);
    await_no_deferred_writes(fleet.node(0));
    fleet.await_caught_up(1, 0);
    assert_eq!(FRONTENDS.map(|(user, _)| remaining(fleet.node(1), user)), [0; 5]);
    assert_eq!(remaining(fleet.node(1), "modest"), 2);
}

/// Regression: the log's counter was cleared, but the private one locked the user out in the next outage.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_good_login_clears_local_fallback_counters_at_all_nodes() {
    let mut fleet = pair("outages-login", &["--election-timeout=1s"]);
    let passed = |node: &Daemon, user| (0..5).filter(|_| by_json(node, "/login", user).0).count();
    let report_good = |node: &Daemon, user: &str| {
        let attributes = json!({"user": user, "status": "200"});
        let report =
            json!({"api": "shop", "method": "GET", "path": "/login", "attributes": attributes});
        assert_eq!(
            http::post(node.address_for("http"), "/v1/report", &report.to_string()).status,
            200
        );
    };
    until("the node has caught up", || by_json(fleet.node(0), "/open", "probe") == (true, false));
    assert_eq!(by_json(fleet.node(0), "/login", "bob"), (true, false));
    let node = isolate_first_node(&mut fleet);
    assert_eq!(["ada", "bob", "eve"].map(|user| passed(node, user)), [3, 2, 3]);
    report_good(node, "ada");
    assert_eq!(passed(node, "ada"), 3);

    fleet.restart(&[1]);
    until("the first node has applied a report to the other", || {
        report_good(fleet.node(1), "bob");
        json_of(fleet.node(0), "/v1/peek", "/login", "bob")["limits"][0]["remaining"] == 3
    });
    let node = isolate_first_node(&mut fleet);
    assert_eq!(["bob", "eve"].map(|user| passed(node, user)), [3, 0]);
}

/// Regression: with a slow log all callers gave up. Here no wait for the log ends before the test's own.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_late_log_is_overtaken_and_each_request_is_charged_once() {
    let fleet = pair("outages-late", &["--election-timeout=10s", "--answer-within=200ms"]);
    let (leader, follower) = (fleet.node(fleet.leader()), fleet.node(1 - fleet.leader()));
    until("the node has caught up", || by_json(leader, "/open", "probe") == (true, false));
    follower.pause();
    for (user, check) in &FRONTENDS[..4] {
        assert_eq!(check(leader, "/calls", user), (true, true), "{user}");
    }
    follower.signal("CONT");
    until("all are charged", || leader.metric("tollkeeper_local_units_charged_total") == 4);
    await_no_deferred_writes(leader);
    for (user, _) in &FRONTENDS[..4] {
        assert_eq!(remaining(leader, user), 2, "{user}");
    }
}
