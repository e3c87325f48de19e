//! Tests that the server, the console and `replay` report limits and rules that never match a
//! request.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, command, http, run, until};

use crate::frontends::http_and_redis::{serve, serve_policy};
use crate::frontends::ports::assert_reported;
use crate::support::grpc_client::{self, descriptor};

const POLICY: &str = r#"schema = 1
[api.shop]
attribute.agent = { header = "User-Agent" }
deny = [{ when = { agent = "evil*" }, code = "bots" }]
limit.calls = { per = ["api_key"], missing = "skip", bucket = "9000/s" }
limit.visits = { per = ["ip"], bucket = "9000/s" }
limit.logins = { on = "/login", bucket = "9000/s" }
"#;

const TRUSTED: &str = "--http-trusted=127.0.0.1";

fn status(daemon: &Daemon) -> Value {
    http::get(daemon.admin, "/v1/status").json()
}

fn names(report: &Value) -> Vec<&str> {
    let rows = report["never_applied"].as_array().unwrap();
    rows.iter().map(|row| row["name"].as_str().unwrap()).collect()
}

fn authorize(daemon: &Daemon, path: &str, headers: &str) {
    let request = format!(
        "GET /v1/authorize HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\
         x-forwarded-method: GET\r\nx-forwarded-uri: {path}\r\n{headers}\r\n\r\n"
    );
    let answer = http::send(daemon.address_for("http"), request.as_bytes());
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn status_lists_what_has_not_applied_under_the_policy_in_force() {
    let directory = Directory::new("liveness-status");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    let lists = |attributes: &str, expected: &[&str]| {
        let check = format!("TOLL.CHECK shop GET /login ip 192.0.2.1 {attributes}\r\nQUIT\r\n");
        until("the list is right", || {
            http::send(daemon.address_for("resp"), check.as_bytes());
            names(&status(&daemon)) == expected
        });
    };

    lists("", &["bots", "calls"]);
    let found = status(&daemon);
    assert_eq!(found["never_applied"][1]["cause"], "its requests lack `api_key`");
    assert_eq!(found["limits"][0]["matched"], 0);
    assert_eq!(found["rules"][0]["skipped"], found["limits"][0]["skipped"]);
    assert!(daemon.metric(r#"tollkeeper_limit_skips_total{api="shop",limit="calls"}"#) > 0);
    assert_eq!(found["warnings"], json!([]));

    lists("api_key k", &["bots"]);
    let edited = directory.write("edited.toml", &POLICY.replace("/login", "/logon"));
    daemon.admin_command(&["policy", "apply", &edited]).assert_success();
    lists("api_key k", &["bots", "logins"]);
}

#[test]
fn checks_of_classes_and_of_several_descriptors_count_too() {
    let directory = Directory::new("liveness-frontends");
    let api = "class.c = ['/c']\n\
               limit.x = { per = ['u'], missing = 'skip', bucket = '9000/s' }\n\
               limit.y = { per = ['v'], missing = 'skip', bucket = '9000/s' }\n";
    let policy = format!("schema = 1\n[api.a]\n{api}[api.b]\n{api}");
    let daemon = serve_policy(&directory.write("policy.toml", &policy), &[]);
    until("a binary check is examined", || {
        daemon.client_command(&["check", "a", "c", "u=1"]).assert_success();
        names(&status(&daemon)) == ["y"]
    });
    assert_eq!(
        status(&daemon)["notes"][0],
        "this node has received checks for other APIs, but none for `b`"
    );

    let entries = [("method", "GET"), ("path", "/"), ("v", "1")];
    until("a call of Envoy is examined", || {
        grpc_client::Client::connect(&daemon)
            .check("b", &[descriptor(&entries[..2]), descriptor(&entries)]);
        names(&status(&daemon)) == ["y", "x"]
    });
    assert_eq!(daemon.metric(r#"tollkeeper_limit_skips_total{api="b",limit="y"}"#), 0);
}

#[test]
fn settings_that_do_not_fit_the_policy_draw_warnings() {
    let directory = Directory::new("liveness-settings");
    let flags = [TRUSTED, "--http-headers=apikey=X-Key,agent=X-Agent"];
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &flags);
    daemon.wait_for_log("cannot get the attribute `api_key` of `shop`");
    daemon.wait_for_log("no API reads `apikey`; did you mean `api_key`?");
    daemon.wait_for_log("takes `agent` from the header `user-agent`");

    let apply = |text: String| {
        daemon
            .admin_command(&["policy", "apply", &directory.write("new.toml", &text)])
            .assert_success()
            .stderr
    };
    let printed = apply(POLICY.replace("api_key", "team"));
    assert!(printed.contains("`attribute.team = { header = \"x-team\" }`"), "{printed}");
    daemon.wait_for_log("cannot get the attribute `team`");

    let recorded = POLICY.replace("api_key", "account") + "subject.account = ['apikey', 'session']";
    assert_eq!(apply(recorded.replace("User-Agent", "X-Agent")), "");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn alarms_need_evidence_and_end_with_their_cause() {
    let directory = Directory::new("liveness-alarms");
    let policy = directory.write("policy.toml", POLICY);
    let flags = [TRUSTED, "--http-headers=api_key=X-Key"];
    let [healthy, hidden, relayed] = [(); 3].map(|()| serve_policy(&policy, &flags));
    let example = serve(&[TRUSTED, "--http-headers=team=X-Team"]);
    let good = |n: u8| format!("user-agent: a\r\nx-key: k{n}\r\nx-forwarded-for: 192.0.2.{n}");
    for n in (0..40).chain(0..40) {
        authorize(&example, "/v1/usage", &format!("x-team: t{n}"));
        authorize(&healthy, "/", &good(n));
        authorize(&healthy, "/", "x-forwarded-for: 127.0.0.1");
        authorize(&hidden, "/", "user-agent: a\r\nx-forwarded-for: 127.0.0.1");
        authorize(&relayed, "/", &(good(n) + ", 10.0.0.9"));
    }

    assert_reported(&hidden, "lack `api_key`, which the limit `calls` needs");
    assert_reported(&hidden, "have the trusted proxy 127.0.0.1 as their client");
    assert_reported(&relayed, "have 10.0.0.9 as their client");
    let alarms = |daemon: &Daemon| {
        ["no_attribute", "proxy_as_client"].map(|alarm| {
            daemon.metric(&format!(r#"tollkeeper_api_alarm{{api="shop",alarm="{alarm}"}}"#))
        })
    };
    assert_eq!([&healthy, &hidden, &relayed].map(alarms), [[0, 0], [1, 1], [0, 1]]);
    for found in [&healthy, &example].map(status) {
        assert_eq!([&found["alarms"], &found["warnings"], &found["notes"]], [&json!([]); 3]);
    }

    until("the alarms end", || {
        authorize(&hidden, "/", &good(1));
        alarms(&hidden) == [0, 0]
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn the_console_lists_what_has_applied_at_no_node() {
    let flags = ["--http=127.0.0.1:0", TRUSTED];
    let fleet = Fleet::plan("liveness-cluster", POLICY, 2)
        .with_flags(&flags)
        .with_long_election_timeout()
        .started(2);
    for (node, path, count) in [(0, "/", 3), (1, "/login", 2)] {
        fleet.node(node).wait_for_log("cannot get the attribute `api_key`");
        until("the node lists its own", || {
            authorize(fleet.node(node), path, "x-forwarded-for: 192.0.2.1");
            names(&status(fleet.node(node))).len() == count
        });
    }

    until("the console has both nodes", || {
        let page = http::post(fleet.node(0).admin, "/v1/console", r#"{"page":"overview"}"#).body;
        page.contains("<code>shop.calls") && !page.contains("<code>shop.logins")
    });
}

#[test]
fn a_replay_finds_declared_headers_and_lists_what_never_applied() {
    let directory = Directory::new("liveness-replay");
    let policy = directory.write("policy.toml", POLICY);
    let json = r#"{"time":"2027-01-02T03:04:05Z","ip":"192.0.2.1","method":"GET","path":"/","#;
    for line in [
        r#"192.0.2.1 - - [02/Jan/2027:03:04:05 +0000] "GET / HTTP/1.1" 200 5 "-" "AGENT""#,
        &format!(r#"{json}"userAgent":"AGENT"}}"#),
        &format!(r#"{json}"request":{{"headers":{{"User-Agent":["AGENT"]}}}}}}"#),
    ] {
        let lines = ["evil/1", "kind/1"].map(|agent| line.replace("AGENT", agent) + "\n");
        let log = directory.write("access.log", &lines.concat());
        let output =
            run(&mut command(["replay", &log, "--policy", &policy, "--json"])).assert_success();
        let report: Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!(report["denied"], 1, "{line}");
        assert_eq!(names(&report), ["calls", "logins"]);
        assert_eq!(report["never_applied"][0]["skipped"], 1);
    }
}
