//! Tests that the commands, settings, routes, JSON fields and policies of release 4ba7ea8 still
//! work alongside their replacements, but are never advertised.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tollkeeper_testkit::http::{get, post};
use tollkeeper_testkit::{Daemon, Directory, Fleet, StartingDaemon, command, run};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{Client, OK, OVER_LIMIT, descriptor};

const POLICY: &str = "schema = 1
[api.shop]
subject.account = ['api_key']
limit.tokens = { per = ['account'], meter = 'tokens', level = 100 }
limit.orders = { per = ['account'], level = 10 }
";

fn shop(name: &str) -> (Directory, Daemon) {
    let directory = Directory::new(name);
    let daemon = serve_policy(&directory.write("shop.toml", POLICY), &[]);
    (directory, daemon)
}

/// A request of the account `a`, with more fields.
fn request(mut fields: Value) -> Value {
    fields["api"] = json!("shop");
    fields["method"] = json!("GET");
    fields["path"] = json!("/");
    fields["attributes"] = json!({ "account": "a" });
    fields
}

#[track_caller]
fn answer(address: SocketAddr, path: &str, body: &Value) -> Value {
    let response = post(address, path, &body.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

/// How much the account `a` has used of `orders` and `tokens`.
fn used(daemon: &Daemon) -> Value {
    let subject = json!({ "api": "shop", "attributes": { "account": "a" } });
    let usage = answer(daemon.admin, "/v1/usage", &subject);
    usage["limits"].as_array().unwrap().iter().map(|limit| limit["used"].clone()).collect()
}

#[test]
fn costs_and_units_are_charged_as_cost_and_by_are() {
    let (_directory, daemon) = shop("old-costs");
    let http = daemon.address_for("http");
    let costs = |tokens: u64| request(json!({ "costs": { "tokens": tokens } }));
    for port in [http, daemon.admin] {
        assert_eq!(answer(port, "/v1/check", &costs(7))["decision"], "allow");
        assert_eq!(answer(port, "/v1/peek", &costs(101))["decision"], "deny");
    }
    answer(http, "/v1/batch", &json!({ "checks": [costs(1), costs(2)] }));
    assert_eq!(used(&daemon), json!([4, 17]));
    assert_eq!(answer(daemon.admin, "/v1/explain", &costs(9))["limits"][1]["cost"], 9);

    answer(http, "/v1/adjust", &request(json!({ "limit": "tokens", "units": -5 })));
    answer(http, "/v1/adjust", &request(json!({ "limit": "tokens", "units": 1, "by": 1 })));
    answer(http, "/v1/check", &request(json!({ "cost": 2, "costs": { "requests": 2 } })));
    assert_eq!(used(&daemon), json!([6, 13]));

    for (path, fields, words) in [
        ("/v1/check", json!({ "cost": 1, "costs": { "requests": 2 } }), "send only `cost`"),
        ("/v1/adjust", json!({ "by": 1, "units": 2 }), "send only `by`"),
        ("/v1/adjust", json!({ "units": 2, "costs": {} }), "takes the field `by`, not `cost`"),
        ("/v1/check", json!({ "units": 2 }), "unknown field `units`"),
    ] {
        let (code, message) = post(http, path, &request(fields).to_string()).error();
        assert!(code == "BAD_REQUEST" && message.contains(words), "{code}: {message}");
    }
    assert_eq!(used(&daemon), json!([6, 13]));
    let (_, hint) = post(http, "/v1/check", r#"{"x":1}"#).error();
    assert!(hint.ends_with("attributes, cost"), "{hint}");
}

#[test]
fn an_override_is_cleared_by_the_old_command_and_route() {
    let (_directory, daemon) = shop("old-clear");
    let set = || {
        daemon
            .admin_command(&["override", "set", "shop.orders", "*", "off", "--by", "ann"])
            .assert_success();
    };
    let clear = |more: &[&str]| {
        let output =
            daemon.admin_command(&[&["override", "clear", "shop.orders", "*"], more].concat());
        (output.code, output.stdout)
    };
    set();
    assert_eq!(get(daemon.admin, "/v1/overrides").json()["overrides"][0]["who"], "ann");
    assert_eq!(clear(&["--by", "ann", "--who", "bob"]).0, 2);
    assert_eq!(clear(&["--by=bob"]), (0, "cleared\n".to_owned()));
    assert_eq!(clear(&["--json"]), (1, "{\"cleared\":false}\n".to_owned()));

    let which = json!({ "api": "shop", "limit": "orders", "key": "*" });
    for (path, field) in [("/v1/overrides/clear", "cleared"), ("/v1/overrides/remove", "removed")] {
        set();
        assert_eq!(answer(daemon.admin, path, &which), json!({ field: true }));
        assert_eq!(answer(daemon.admin, path, &which), json!({ field: false }));
    }
    assert!(!get(daemon.admin, "/nothing").body.contains("clear"));
}

/// Regression: the parameter was ignored, so the answer listed the identities of others.
#[test]
fn identities_are_selected_by_their_value() {
    let (_directory, daemon) = shop("old-identities");
    for (key, account) in [("api_key=k 1", "account=a"), ("api_key=k2", "account=b")] {
        daemon.admin_command(&["identity", "put", key, account]).assert_success();
    }
    let found = get(daemon.admin, "/v1/identities?attribute=api_key&value=k%201").json();
    assert_eq!((&found["all"], &found["identities"][0]["account"]), (&json!(1), &json!("a")));
    assert_eq!(get(daemon.admin, "/v1/identities?value=k3").json()["all"], 0);
}

#[test]
fn a_node_starts_with_old_settings_and_warns_once() {
    let directory = Directory::new("old-settings");
    let text = "advertise = 'a:1'\nadvertise_clients = 'a:2'\nsnapshot_interval = '5m'\n";
    let config = directory.write("config.toml", text);
    let flags = ["--advertise", "a:1", "--advertise-clients=a:2", "--snapshot-interval", "5m"];
    let variables = [("TOLLKEEPER_ADVERTISE", "a:1"), ("TOLLKEEPER_SNAPSHOT_INTERVAL", "5m")];
    for (arguments, variables, ignored) in [
        (&flags[..], &[][..], "ignored: --advertise, --advertise-clients"),
        (&["--config", &config], &[], "ignored: advertise, advertise_clients"),
        (&[], &variables, "ignored: TOLLKEEPER_ADVERTISE"),
        (&[], &[("TOLLKEEPER_LOG", "openraft=loud")], "TOLLKEEPER_LOG is ignored"),
    ] {
        let mut serve = command(["serve", "--listen", "127.0.0.1:0", "--workers", "1"]);
        let daemon = StartingDaemon::spawn(serve.args(arguments).envs(variables.iter().copied()))
            .wait_ready();
        daemon.terminate();
        let (_, log) = daemon.wait();
        let warnings: Vec<&str> = log.lines().filter(|line| line.contains("ignored")).collect();
        let [warning] = warnings[..] else { panic!("{log}") };
        assert!(warning.contains("WARN") && warning.contains(ignored), "{warning}");
    }
}

#[test]
fn no_help_or_hint_offers_an_old_name() {
    let directory = Directory::new("old-help");
    let config = directory.write("config.toml", "advertise = 'a:1'\nmax_kees = 1\n");
    let error = run(&mut command(["serve", "--config", &config])).stderr;
    assert!(error.contains("line 2") && error.contains("`max_keys`"), "{error}");
    assert!(!error.contains("`advertise"), "{error}");
    for arguments in [
        "serve --help",
        "serve --advertis x",
        "override --help",
        "override claer",
        "override set --help",
        "override remove --b x",
        "completions bash",
    ] {
        let output = run(&mut command(arguments.split(' ')));
        let text = output.stdout + &output.stderr;
        assert!(!text.contains("--advertise") && !text.contains("clear"), "{arguments}: {text}");
        assert!(!arguments.starts_with("override") || !text.contains("--by"), "{text}");
    }
}

#[test]
fn a_diff_has_the_old_fields_beside_the_new_ones() {
    let directory = Directory::new("old-diff");
    let diff = |old: &str, new: &str| {
        let [old, new] = [("old.toml", old), ("new.toml", new)].map(|(name, text)| {
            directory.write(name, &format!("schema = 1\n[api.a]\nlimit.k.cap = 1\n{text}"))
        });
        let lines =
            run(&mut command(["policy", "diff", &old, &new, "--json"])).assert_success().json();
        let [line] = &lines[..] else { panic!("{lines:?}") };
        let fields = ["limit", "window", "changed", "why", "survive", "counters"];
        Value::from_iter(fields.map(|field| line.get(field).unwrap().clone()))
    };
    for (old, new, expected) in [
        (
            "limit.l = { bucket = '60/min burst 120' }",
            "limit.l = { bucket = '60/min burst 90', status = 403 }",
            json!(["l", null, ["120 becomes 90", "status 429 becomes 403"], null, true, "kept"]),
        ),
        (
            "limit.l = { fixed = '5/min, 9/day' }",
            "limit.l = { fixed = '5/min, 8/day' }",
            json!(["l", "day", ["9 becomes 8"], null, true, "kept"]),
        ),
        (
            "limit.l = { fixed = '5/min' }",
            "limit.l = { fixed = '5/min', per = ['u'] }",
            json!(["l", "minute", [], "the key changed from per nothing to per u", false, "new"]),
        ),
        (
            "limit.l = { fixed = '5/min' }",
            "limit.l = { fixed = '5/min, 9/day' }",
            json!(["l", "day", [], null, false, "partly new"]),
        ),
        ("limit.l = { fixed = '5/min' }", "", json!(["l", "minute", [], null, false, "gone"])),
        ("", "deny = { when = '/x' }", json!([null, null, [], null, null, null])),
    ] {
        assert_eq!(diff(old, new), expected, "{new}");
    }
}

#[test]
fn a_cluster_accepts_and_returns_the_old_fields() {
    let fleet = Fleet::plan("old-cluster", POLICY, 1).started(1);
    let node = fleet.leader();
    let response = fleet
        .admin_command(node, &["cluster", "snapshot", "--json"])
        .assert_success()
        .json()
        .remove(0);
    assert!(response["snapshot"] == "asked for" && response["log_bytes"].is_u64(), "{response}");
    for path in ["/v1/cluster/promote", "/v1/cluster/remove"] {
        let admin = fleet.node(node).admin;
        let with_peer = post(admin, path, r#"{"node":9,"peer":"a:1"}"#);
        assert_ne!(with_peer.status, 400, "{with_peer:?}");
        assert_eq!(with_peer.body, post(admin, path, r#"{"node":9}"#).body);
        assert_eq!(post(admin, path, r#"{"node":9,"pear":"a:1"}"#).status, 400);
    }
}

#[test]
fn envoy_reaches_an_api_and_an_attribute_that_the_importer_calls_otherwise() {
    let directory = Directory::new("old-envoy");
    let policy = "schema = 1\n[api.limit.limit]\nnever = { per = ['tiers'], level = 1 }\n";
    let daemon = serve_policy(&directory.write("policy.toml", policy), &[]);
    let mut client = Client::connect(&daemon);
    let codes =
        ["a", "b", "a"].map(|tier| client.check("limit", &[descriptor(&[("tiers", tier)])]).code);
    assert_eq!(codes, [OK, OK, OVER_LIMIT]);
}
