//! Tests reports of completed requests, at every frontend and every node of a cluster.
//!
//! Reports charge limits that count only failures, or whose cost the upstream server determines.

use serde_json::{Value, json};
use tollkeeper_testkit::http::{post, send};
use tollkeeper_testkit::{Daemon, Directory, Fleet, until};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{Client, OK, descriptor};

const POLICY: &str = r#"schema = 1
[api.shop.limit]
login  = { on = "POST /login", per = ["client"], charge = { status = "401" }, sliding = "3/hour", block = "2hour", when_unavailable = "deny" }
points = { on = "POST /graphql", per = ["app"], meter = "points", charge = "reported", bucket = "100/day", when_unavailable = "deny" }
"#;

fn login(daemon: &Daemon, client: &str) -> (i32, String) {
    let checked =
        daemon.client_command(&["check", "shop", "POST /login", &format!("client={client}")]);
    (checked.code, checked.stdout)
}

#[test]
fn every_frontend_accepts_reports_and_the_policy_counts_the_failures() {
    let directory = Directory::new("reports");
    let policy = directory.write("policy.toml", POLICY);
    let daemon =
        serve_policy(&policy, &["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"]);
    let http = daemon.address_for("http");
    let mut envoy = Client::connect(&daemon);
    let mut report = |frontend: &str, status: &str| match frontend {
        "binary" => {
            let status = format!("status={status}");
            let reported = ["report", "shop", "POST /login", "client=binary", &status];
            daemon.client_command(&reported).stdout
        }
        "json" => {
            let attributes = format!(r#"{{"client":"json","status":"{status}"}}"#);
            let body = format!(
                r#"{{"api":"shop","method":"POST","path":"/login","attributes":{attributes}}}"#
            );
            post(http, "/v1/report", &body).json()["counters"].to_string()
        }
        "headers" => {
            let status = format!("x-toll-status: {status}");
            let route = ["x-forwarded-method: POST", "x-forwarded-uri: /login"];
            let headers = [&route[..], &["x-toll-client: headers", &status]].concat();
            daemon.request("GET", "/v1/report/shop", &headers, "").json()["counters"].to_string()
        }
        "redis" => {
            let report =
                format!("TOLL.REPORT shop POST /login client redis status {status}\r\nQUIT\r\n");
            send(daemon.address_for("resp"), report.as_bytes())
        }
        _ => {
            let route = [("method", "POST"), ("path", "/login"), ("client", "envoy")];
            let entries = [&route[..], &[("status", status), ("report", "true")]].concat();
            envoy.check("shop", &[descriptor(&entries)]).code.to_string()
        }
    };
    for (frontend, counted, ignored) in [
        ("binary", "charged 1 counter\n", "nothing to charge · no limit applies\n"),
        ("json", "1", "0"),
        ("headers", "1", "0"),
        ("redis", ":1\r\n+OK\r\n", ":0\r\n+OK\r\n"),
        ("envoy", "1", "1"),
    ] {
        for _ in 0..3 {
            assert_eq!(login(&daemon, frontend).0, 0, "{frontend}");
            assert_eq!(report(frontend, "200"), ignored, "{frontend}");
            assert_eq!(report(frontend, "401"), counted, "{frontend}");
        }
        let (code, stdout) = login(&daemon, frontend);
        assert_eq!(code, 1, "{frontend}: {stdout}");
        assert!(stdout.starts_with("deny login.hour · 0 of 3 left"), "{stdout}");
    }
    assert_eq!(OK, 1, "Envoy's code for a report");
    assert_eq!(daemon.metric("tollkeeper_units_total{api=\"shop\",limit=\"login.hour\"}"), 15);
}

#[test]
fn a_gateway_is_asked_for_reports_and_may_send_the_status_in_the_path_or_as_a_number() {
    let directory = Directory::new("reports-status");
    let text = format!("{POLICY}[api.plain.limit]\nall = {{ bucket = '9/min' }}\n");
    let policy = directory.write("policy.toml", &text);
    let daemon =
        serve_policy(&policy, &["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"]);
    let http = daemon.address_for("http");
    let route = ["x-forwarded-method: POST", "x-forwarded-uri: /login", "x-toll-client: 7"];
    let send =
        |path: &str, more: &[&str]| daemon.request("GET", path, &[&route[..], more].concat(), "");
    let json = |api: &str| {
        let attributes = r#"{"client":7,"status":401,"new":true}"#;
        format!(r#"{{"api":"{api}","method":"POST","path":"/login","attributes":{attributes}}}"#)
    };
    for (api, expected_header) in [("shop", Some("true")), ("plain", None)] {
        assert_eq!(
            send(&format!("/v1/authorize/{api}"), &[]).header("x-toll-report"),
            expected_header
        );
        assert_eq!(post(http, "/v1/check", &json(api)).header("x-toll-report"), expected_header);
    }
    assert_eq!(send("/v1/report/shop/200", &["x-toll-status: 401"]).json()["counters"], 0);
    assert_eq!(send("/v1/report/shop/4o1", &[]).error().0, "BAD_ATTRIBUTE");
    assert_eq!(send("/v1/report/shop/401", &[]).json()["counters"], 1);
    assert_eq!(send("/v1/report/shop/401", &["x-toll-status: 200"; 2]).json()["counters"], 1);
    assert_eq!(send("/v1/authorize/shop", &[]).status, 200);
    assert_eq!(post(http, "/v1/report", &json("shop")).json()["counters"], 1);
    assert_eq!(send("/v1/authorize/shop", &[]).status, 429);
    let batch = post(http, "/v1/batch", &format!(r#"{{"checks":[{}]}}"#, json("shop")));
    assert_eq!(batch.json()["reports"][0]["decision"], "deny");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_limit_that_gets_checks_but_no_report_is_warned_of_until_one_comes() {
    let directory = Directory::new("reports-never");
    let limit = "login = { charge = { status = '401' }, sliding = '3/min, 9/hour' }";
    let text = format!("schema = 1\n[api.deaf.limit]\n{limit}\n[api.told.limit]\n{limit}\n");
    let daemon = serve_policy(&directory.write("policy.toml", &text), &[]);
    let send = |path: &str, api: &str| {
        let body =
            format!(r#"{{"api":"{api}","method":"GET","path":"/","attributes":{{"status":200}}}}"#);
        assert_eq!(post(daemon.address_for("http"), path, &body).status, 200);
    };
    let warned = || {
        let top = post(daemon.admin, "/v1/top", "{}").json();
        let all = top["trouble"].as_array().unwrap().iter().map(ToString::to_string);
        all.filter(|sentence| sentence.contains("counts only reports")).collect::<Vec<_>>()
    };
    // A report that no limit counts is a report all the same.
    send("/v1/report", "told");
    for api in ["told", "deaf"] {
        (0..50).for_each(|_| send("/v1/check", api));
    }
    daemon.wait_for_log("the limit `deaf.login` counts only reports");
    assert!(matches!(&warned()[..], [only] if only.contains("`deaf.login`")), "{:?}", warned());
    let alarm =
        |api| daemon.metric(&format!(r#"tollkeeper_api_alarm{{api="{api}",alarm="no_reports"}}"#));
    assert_eq!(["deaf", "told"].map(alarm), [1, 0]);
    assert_eq!(daemon.metric(r#"tollkeeper_reports_total{api="told"}"#), 1);
    send("/v1/report", "deaf");
    until("the warning ends", || warned().is_empty());
    assert_eq!(alarm("deaf"), 0);
    assert_eq!(daemon.log().matches("counts only reports").count(), 1);
}

/// A query costs what its answer says. The last one may cost more than is left, and the next is
/// denied until the debt is paid.
#[test]
fn a_proxy_reports_the_cost_that_the_upstream_server_states() {
    let directory = Directory::new("points");
    let policy = directory.write("policy.toml", POLICY);
    let daemon =
        serve_policy(&policy, &["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"]);
    let route = ["x-forwarded-method: POST", "x-forwarded-uri: /graphql", "x-toll-app: a"];
    let send = |path: &str, more: &[&str]| {
        daemon.request("POST", path, &[&route[..], more].concat(), "").status
    };
    for cost in ["60", "39", "50"] {
        assert_eq!(send("/v1/authorize/shop", &[]), 200, "before {cost}");
        assert_eq!(send("/v1/report/shop", &[&format!("x-toll-cost-points: {cost}")]), 200);
    }
    assert_eq!(send("/v1/authorize/shop", &[]), 429);
    assert_eq!(send("/v1/report/shop", &["x-toll-cost-points: many"]), 400);
}

#[test]
fn failures_that_one_node_of_a_cluster_hears_of_block_the_login_at_all() {
    let fleet = Fleet::plan("reports-cluster", POLICY, 3).started(3);
    for node in 0..3 {
        assert_eq!(login(fleet.node(node), "i").0, 0);
        let report = ["report", "shop", "POST /login", "client=i", "status=401"];
        assert_eq!(fleet.node(node).client_command(&report).stdout, "charged 1 counter\n");
    }
    for node in 0..3 {
        let (code, stdout) = login(fleet.node(node), "i");
        assert!(
            code == 1 && stdout.starts_with("deny login.hour · 0 of 3 left"),
            "{node}: {stdout}"
        );
        assert_eq!(login(fleet.node(node), "other").0, 0);
    }
}

#[test]
fn attempts_that_come_together_are_locked_out_and_a_good_login_forgets_them_at_all_nodes() {
    let policy = "schema = 1\n[api.shop.limit]\n\
        login = { per = ['client'], sliding = '5/hour', block = '2hour', clear = { status = '2*' } }";
    let fleet = Fleet::plan("reports-clear", policy, 3).started(3);
    // No attempt is reported before the last one is checked.
    let passed = || (0..12).filter(|at| login(fleet.node(at % 3), "i").0 == 0).count();
    let report = |status: &str| {
        fleet
            .node(1)
            .client_command(&["report", "shop", "POST /login", "client=i", status])
            .assert_success();
        for node in 0..3 {
            // An answer from the log shows that the node has applied the report.
            login(fleet.node(node), &format!("after-{status}"));
        }
    };
    assert_eq!(passed(), 5);
    report("status=401");
    assert_eq!(passed(), 0);
    report("status=204");
    assert_eq!(passed(), 5);
}

/// Regression: nginx repeats after a 503, so a report that the log had taken counted twice.
#[test]
fn a_proxy_gets_no_503_for_a_report_in_doubt() {
    let flags =
        ["--http", "127.0.0.1:0", "--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"];
    let fleet = Fleet::plan("reports-in-doubt", POLICY, 3)
        .with_flags(&flags)
        .with_long_election_timeout()
        .started(3);
    let headers = ["x-forwarded-method: POST", "x-forwarded-uri: /login", "x-toll-client: ada"];

    let status = fleet.wait_for("a report is in doubt", |fleet| {
        fleet.await_ready();
        let leader = fleet.leader();
        let followers = [1, 2].map(|step| fleet.node((leader + step) % 3));
        for follower in followers {
            follower.pause();
        }
        let answer =
            fleet.node(leader).request("GET", "/v1/report/shop/401?if_ready", &headers, "");
        for follower in followers {
            follower.signal("CONT");
        }
        // A node that already knows that it has no quorum counts the report locally, and succeeds.
        (answer.status >= 400 && answer.error().0 == "UNKNOWN_OUTCOME").then_some(answer.status)
    });
    assert_eq!(status, 500);
}

/// `calls` bills by status. The other limits can use a report whatever its status is.
const BILLING_POLICY: &str = r#"schema = 1
[api.shop]
log_attrs = ["account"]
[api.shop.limit]
calls  = { per = ["account"], calendar = "1/year", keep = "400day", charge = { status = "2*" }, split = true, otherwise = "extra" }
extra  = { per = ["account"], calendar = "unlimited/year", keep = "400day" }
tokens = { per = ["account"], meter = "tokens", calendar = "9000/year", keep = "400day", charge = "reported" }
login  = { on = "/login", per = ["account"], charge = { outcome = "failed" }, sliding = "2/hour", block = "1hour" }
"#;

/// Returns an account's totals as `LIMIT UNITS GAP_CAUSE...`, sorted by limit.
fn totals(daemon: &Daemon, account: &str) -> Vec<String> {
    let rows =
        daemon.admin_command(&["history", "totals", "shop", "--json"]).assert_success().json();
    let describe = |row: &Value| {
        let gaps = row["gaps"].as_array().unwrap();
        let mut causes: Vec<String> = gaps.iter().map(|gap| format!(" {}", gap["cause"])).collect();
        causes.dedup();
        format!("{} {}{}", row["limit"], row["units"], causes.concat()).replace('"', "")
    };
    let own = rows.iter().filter(|row| row["key"]["account"] == account);
    let mut totals: Vec<String> = own.map(describe).collect();
    totals.sort();
    totals
}

fn report_as_json(daemon: &Daemon, attributes: &Value, request_id: Option<&str>) -> Value {
    let mut body = json!({
        "api": "shop", "method": "GET", "path": "/", "attributes": attributes,
        "cost": { "tokens": 100 },
    });
    if let Some(request_id) = request_id {
        body["request_id"] = request_id.into();
    }
    let response = post(daemon.address_for("http"), "/v1/report", &body.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

/// Regression: one limit that needed a numeric status made the server reject the report for all
/// limits, so tokens went unbilled in a row that was marked complete.
#[test]
fn a_report_without_a_numeric_status_is_applied_to_the_other_limits_at_every_frontend() {
    let directory = Directory::new("reports-partial");
    let policy = directory.write("policy.toml", BILLING_POLICY);
    let daemon =
        serve_policy(&policy, &["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"]);

    let response =
        report_as_json(&daemon, &json!({ "account": "json", "status": "timeout" }), None);
    assert_eq!((&response["counters"], &response["charged"]), (&json!(1), &json!(["tokens.year"])));
    let message = "attribute `status` has a value that is not allowed; limit `calls` needs it";
    let skipped = json!([{ "limit": "calls.year", "attribute": "status", "message": message }]);
    assert_eq!(response["skipped"], skipped);

    let output = daemon
        .client_command(&["report", "shop", "/", "account=binary", "--cost", "tokens=100"])
        .assert_success();
    assert_eq!(output.stdout, "charged 1 counter · tokens.year\n");
    assert!(output.stderr.contains("skipped `calls.year`: attribute `status` is missing"));

    let route = ["x-forwarded-method: GET", "x-forwarded-uri: /"];
    let headers = [&route[..], &["x-toll-account: headers", "x-toll-cost-tokens: 100"]].concat();
    let response = daemon.request("GET", "/v1/report/shop", &headers, "").json();
    assert_eq!(response["charged"], json!(["tokens.year"]));

    let command = "TOLL.REPORT shop GET / account redis status OK @cost.tokens 100\r\nQUIT\r\n";
    assert_eq!(send(daemon.address_for("resp"), command.as_bytes()), ":1\r\n+OK\r\n");

    let route = [("method", "GET"), ("path", "/"), ("account", "envoy")];
    let entries = [&route[..], &[("@cost.tokens", "100"), ("report", "true")]].concat();
    assert_eq!(Client::connect(&daemon).check("shop", &[descriptor(&entries)]).code, OK);

    let response = report_as_json(&daemon, &json!({ "account": "other", "status": "200" }), None);
    assert!(response.get("skipped").is_none(), "{response}");

    let expected = ["calls.year 0 uncounted", "extra.year 0 uncounted", "tokens.year 100"];
    for account in ["json", "binary", "headers", "redis", "envoy"] {
        assert_eq!(totals(&daemon, account), expected, "{account}");
    }
    assert_eq!(totals(&daemon, "other"), ["calls.year 1", "tokens.year 100"]);
    daemon.wait_for_log(r#""missing":"status""#);
    until("top warns of the reports", || {
        let problems = post(daemon.admin, "/v1/top", "{}").json()["trouble"].to_string();
        problems.contains("a limit cannot count reports to `shop`")
    });
}

/// Regression: the rejected reports never triggered a lockout that does not read the status.
#[test]
fn a_cluster_applies_a_report_without_a_status_once_and_locks_out() {
    let fleet = Fleet::plan("reports-partial-cluster", BILLING_POLICY, 3)
        .with_flags(&["--http=127.0.0.1:0"])
        .with_long_election_timeout()
        .started(3);
    for node in 0..3 {
        let response = report_as_json(fleet.node(node), &json!({ "account": "a" }), Some("id"));
        assert_eq!(response["charged"], json!(["tokens.year"]));
        assert_eq!(response.get("repeated").is_some(), node > 0);
    }
    let expected = ["calls.year 0 uncounted", "extra.year 0 uncounted", "tokens.year 100"];
    assert_eq!(totals(fleet.node(2), "a"), expected);

    for node in 0..2 {
        fleet.node(node).client_command(&["check", "shop", "/login", "account=b"]).assert_success();
        fleet
            .node(node)
            .client_command(&["report", "shop", "/login", "account=b", "outcome=failed"])
            .assert_success();
    }
    let denied = fleet.node(1).client_command(&["check", "shop", "/login", "account=b"]);
    assert!(denied.stdout.starts_with("deny login.hour"), "{}", denied.stdout);
    fleet.assert_tables_are_equal();
}

#[test]
fn the_gap_of_a_skipped_limit_survives_a_crash_right_after_the_response() {
    let mut fleet = Fleet::plan("reports-partial-crash", BILLING_POLICY, 3)
        .with_flags(&["--http=127.0.0.1:0"])
        .started(3);
    let leader = fleet.leader();
    let response = report_as_json(fleet.node(leader), &json!({ "account": "a" }), Some("id"));
    fleet.kill(leader);
    assert_eq!(response["charged"], json!(["tokens.year"]));

    let survivors = fleet.running();
    fleet.await_nodes_ready(&survivors);
    let survivor = fleet.node(survivors[0]);
    until("the report is applied", || totals(survivor, "a").len() == 3);
    let totals = totals(survivor, "a");
    assert!(totals[0].starts_with("calls.year 0 uncounted"), "{totals:?}");
    assert!(totals[2].starts_with("tokens.year 100"), "{totals:?}");
}

#[test]
fn a_skipped_limit_whose_key_is_missing_too_gets_a_gap_for_all_customers() {
    let directory = Directory::new("reports-partial-key");
    let text = BILLING_POLICY
        .replace(r#"calls  = { per = ["account"]"#, r#"calls  = { per = ["account", "user"]"#)
        .replace(r#"extra  = { per = ["account"]"#, r#"extra  = { per = ["account", "user"]"#);
    let daemon = serve_policy(&directory.write("policy.toml", &text), &[]);
    report_as_json(&daemon, &json!({ "account": "a", "user": "u", "status": "200" }), None);
    assert_eq!(totals(&daemon, "a"), ["calls.year 1", "tokens.year 100"]);

    report_as_json(&daemon, &json!({ "account": "a" }), None);
    assert_eq!(totals(&daemon, "a"), ["calls.year 1 uncounted", "tokens.year 200"]);
}

/// `calls` only meters, and says that every status but 2xx is free.
const METERING_POLICY: &str = r#"schema = 1
[api.shop]
log_attrs = ["account"]
[api.shop.limit]
calls  = { per = ["account"], calendar = "unlimited/year", keep = "400day", charge = "reported", cost.attr.status = { "2*" = 1, "*" = 0 } }
tokens = { meter = "tokens", fixed = "unlimited/day", charge = "reported" }
"#;

/// Regression: a check of a caller that was not yet authenticated got status 400.
#[test]
fn a_limit_that_only_meters_needs_no_key_in_a_check_but_its_blocks_apply() {
    let directory = Directory::new("reports-metering");
    let daemon = serve_policy(&directory.write("policy.toml", METERING_POLICY), &[]);
    let status = |attributes: Value| {
        let body = json!({ "api": "shop", "method": "GET", "path": "/", "attributes": attributes });
        post(daemon.address_for("http"), "/v1/check", &body.to_string()).json()["status"].clone()
    };
    let block = |key| {
        daemon.admin_command(&["override", "set", "shop.calls", key, "block"]).assert_success()
    };

    block("account=a");
    assert_eq!(status(json!({})), 200);
    assert_eq!(status(json!({ "account": "a" })), 429);
    assert_eq!(status(json!({ "account": "b" })), 200);

    // Unlike a check, an adjustment of the limit would be lost without the key.
    let adjust = |limit: Value| {
        let body = json!({ "api": "shop", "method": "GET", "path": "/", "by": 1, "limit": limit });
        post(daemon.address_for("http"), "/v1/adjust", &body.to_string()).status
    };
    assert_eq!([Value::Null, json!("calls"), json!("tokens")].map(adjust), [400, 400, 200]);

    // The limit now denies every account, so omitting the account must not evade the block.
    block("*");
    assert_eq!(status(json!({})), 400);
}

/// Regression: a status that the cost table made free left a gap in an exact total.
#[test]
fn a_free_status_that_is_not_a_number_is_logged_and_leaves_no_gap() {
    let directory = Directory::new("reports-free-status");
    let daemon = serve_policy(&directory.write("policy.toml", METERING_POLICY), &[]);
    report_as_json(&daemon, &json!({ "account": "a", "status": "200" }), None);
    let response = report_as_json(&daemon, &json!({ "account": "a", "status": "timeout" }), None);
    assert_eq!(response["skipped"], Value::Null);
    assert_eq!(totals(&daemon, "a"), ["calls.year 1"]);
    daemon.wait_for_log("is missing or invalid");

    report_as_json(&daemon, &json!({ "account": "a" }), None);
    assert_eq!(totals(&daemon, "a"), ["calls.year 1 uncounted"]);
}
