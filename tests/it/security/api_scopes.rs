//! Tests that a principal restricted with `--api` cannot access the reservations or permits of
//! another API.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, http, until};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.mine.limit]
calls = { per = ["user"], fixed = "1000/day" }
[api.shop.limit]
calls = { on = "/calls", per = ["user"], fixed = "1000/day" }
jobs = { on = "/jobs", per = ["user"], concurrent = 1000, lease = "1hour" }
"#;

/// The token of the principal that has the name of its only API.
fn token(api: &str) -> String {
    api.repeat(8)
}

fn add_principals(daemon: &Daemon, directory: &Directory) {
    daemon.admin_command(&["principal", "add", "anonymous", "--rights", "all"]).assert_success();
    for api in ["mine", "shop"] {
        let secret = directory.write(api, &token(api));
        daemon
            .admin_command(&["principal", "add", api, "--api", api, "--secret", &secret])
            .assert_success();
    }
}

fn post(daemon: &Daemon, principal: &str, route: &str, body: &Value) -> http::Response {
    let bearer = format!("authorization: Bearer {}", token(principal));
    let headers = [&*bearer, "content-type: application/json"];
    daemon.request("POST", &format!("/v1/{route}"), &headers, &body.to_string())
}

/// The id of a new reservation or permit of `shop`.
fn acquire_id(daemon: &Daemon, what: &str, path: &str) -> String {
    let route = if what == "permit" { "check" } else { "reserve" };
    let check =
        json!({ "api": "shop", "method": "GET", "path": path, "attributes": { "user": "u" } });
    let answer = post(daemon, "shop", route, &check).json();
    let id = answer[what].get("id").unwrap_or(&answer[what]);
    id.as_str().unwrap_or_else(|| panic!("{answer}")).to_owned()
}

fn redis(daemon: &Daemon, principal: &str, commands: &str) -> String {
    let text = format!("AUTH {}\r\n{commands}\r\nQUIT\r\n", token(principal));
    http::send(daemon.address_for("resp"), text.as_bytes())
}

/// Regression: whoever had learnt an id could settle it with any cost.
#[test]
fn only_its_own_api_changes_a_reservation_or_a_permit() {
    let directory = Directory::new("confined");
    let daemon = serve_policy(&directory.write("p.toml", POLICY), &[]);
    add_principals(&daemon, &directory);
    let token_file = directory.write("token", &token("mine"));

    for (what, path, steps) in [
        ("reservation", "/calls", &["settle", "prolong", "cancel"][..]),
        ("reservation", "/jobs", &["cancel"]),
        ("permit", "/jobs", &["release", "renew"]),
    ] {
        let id = acquire_id(&daemon, what, path);
        let body = json!({ what: id });
        for step in steps {
            assert_eq!(post(&daemon, "mine", step, &body).status, 403, "{step}");
            let reply = redis(&daemon, "mine", &format!("TOLL.{step} {id}"));
            assert!(reply.contains("-NOPERM"), "{reply}");
            let output = daemon.client_command(&[step, &id, "--token-file", &token_file]);
            assert!(output.stderr.contains("FORBIDDEN"), "{output:?}");
        }
        let own = post(&daemon, "shop", steps[0], &body).json();
        assert!(own["state"] == "closed" || own["units"] == 1, "{own}");
    }

    let admin =
        daemon.admin_command(&["principal", "add", "mine", "--rights", "all", "--api", "mine"]);
    assert!(admin.code == 2 && admin.stderr.contains("cannot be restricted"), "{admin:?}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_follower_confines_an_id_that_it_has_not_applied_yet() {
    let ports = ["--http", "127.0.0.1:0", "--resp", "127.0.0.1:0"];
    let fleet = Fleet::plan("confined-cluster", POLICY, 3)
        .with_long_election_timeout()
        .with_flags(&ports)
        .started(3);
    let leader = fleet.node(fleet.leader());
    let follower = fleet.node((fleet.leader() + 1) % 3);
    add_principals(leader, &Directory::new("confined-tokens"));
    until("the follower has the principals", || {
        http::get(follower.admin, "/v1/principals").json()["principals"][2].is_object()
    });

    for _ in 0..20 {
        let id = acquire_id(leader, "reservation", "/calls");
        let reply = redis(follower, "mine", &format!("TOLL.CANCEL {id}"));
        assert!(reply.contains("-NOPERM"), "{reply}");

        // No node knows the first id, and the commands after it keep their order.
        let unknown = "0".repeat(32);
        let commands = format!("TOLL.SETTLE {unknown}\r\nTOLL.SETTLE {id}\r\nTOLL.SETTLE {id}");
        let reply = redis(follower, "shop", &commands);
        let states = reply.lines().filter(|line| ["closed", "unknown"].contains(line));
        assert!(states.eq(["unknown", "closed", "unknown"]), "{reply}");
    }
}
