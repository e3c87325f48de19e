//! Tests the retry time of a denial by a block that expires.
//!
//! Regression: such a denial said that waiting never helps, and had no `Retry-After`.

use serde_json::{Value, json};
use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_protocol::status::Retry;
use tollkeeper_testkit::http::{post, send};
use tollkeeper_testkit::{Daemon, Directory, Fleet, WAIT_TIMEOUT, connect, until};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{self, descriptor};

const POLICY: &str = r#"schema = 1
[api.shop.limit]
calls = { per = ["user"], bucket = "5/s" }

[api.mixed.limit]
calls = { per = ["ip"], bucket = "5/s" }
daily = { on = "/daily", per = ["ip"], fixed = "1/day", align = "first" }
slots = { on = "/slots", per = ["ip"], concurrent = 1, lease = "10hour" }

[api.plans.limit]
plan    = { per = ["ip"], fixed = "1/day", align = "first", otherwise = "overage" }
overage = { per = ["ip"], fixed = "9/day" }

[api.split.limit]
plan    = { per = ["ip"], calendar = "1/year", otherwise = "overage", split = true }
overage = { per = ["ip"], calendar = "9/year" }

[api.prepaid.limit]
credits = { per = ["ip"], prepaid = true }
"#;

const HOUR: u64 = 3600;

/// How long a test may take between setting a block and checking it.
const SLACK_SECONDS: u64 = 120;

const FORWARD_AUTH: [&str; 4] = ["--http-trusted", "127.0.0.1", "--http-headers", "user=X-User"];

fn standalone(directory: &Directory) -> Daemon {
    serve_policy(&directory.write("policy.toml", POLICY), &FORWARD_AUTH)
}

fn set_override(daemon: &Daemon, words: &str) {
    let words: Vec<&str> = ["override", "set"].into_iter().chain(words.split(' ')).collect();
    daemon.admin_command(&words).assert_success();
}

fn check(daemon: &Daemon, api: &str, path: &str, attributes: &Value) -> Value {
    let body = json!({"api": api, "method": "GET", "path": path, "attributes": attributes});
    post(daemon.address_for("http"), "/v1/check", &body.to_string()).json()
}

/// Returns the `Retry-After` of a denial, rounded up to whole hours.
fn wait_hours(report: &Value) -> Option<u64> {
    assert_eq!(report["decision"], "deny", "{report}");
    let seconds: u64 = report["headers"]["Retry-After"].as_str()?.parse().unwrap();
    assert!(seconds.next_multiple_of(HOUR) - seconds < SLACK_SECONDS, "{report}");
    Some(seconds.div_ceil(HOUR))
}

/// Returns the seconds that the binary protocol reports for a check without options, which a
/// standalone node decides on its fast path.
fn binary_wait(daemon: &Daemon) -> u64 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = connect(daemon.address, WAIT_TIMEOUT).await;
        let handle = client.prepare("shop", None).await.unwrap();
        let args = CheckArgs::new().value("method", "GET").value("path", "/").value("user", "ann");
        let answer = client.check(&handle, &args).await;
        let Retry::After(nanos) = answer.as_ref().unwrap().retry else { panic!("{answer:?}") };
        nanos / 1_000_000_000
    })
}

fn assert_every_frontend_says_one_hour(daemon: &Daemon) {
    let ann = json!({"user": "ann"});
    until("the block applies", || check(daemon, "shop", "/", &ann)["limits"][0]["limit"] == 0);
    assert_eq!(wait_hours(&check(daemon, "shop", "/", &ann)), Some(1));

    let headers = ["x-forwarded-method: GET", "x-forwarded-uri: /", "x-user: ann"];
    let forward_auth = daemon.request("GET", "/v1/authorize/shop", &headers, "");
    let envoy =
        grpc_client::Client::connect(daemon).check("shop", &[descriptor(&[("user", "ann")])]);
    let redis = send(daemon.address_for("resp"), b"TOLL.CHECK shop GET / user ann\r\nQUIT\r\n");
    let redis = redis.lines().skip_while(|line| *line != "Retry-After").nth(2);
    let explained = daemon.admin_command(&["explain", "shop", "/", "user=ann", "--json"]).json();

    let waits = [
        forward_auth.header("retry-after").unwrap().parse().unwrap(),
        envoy.header("retry-after").unwrap().parse().unwrap(),
        envoy.statuses[0].until_reset.unwrap().seconds.cast_unsigned(),
        redis.unwrap().parse().unwrap(),
        binary_wait(daemon),
        explained[0]["limits"][0]["retry_after_ns"].as_u64().unwrap() / 1_000_000_000,
    ];
    assert!(waits.iter().all(|wait| (HOUR - SLACK_SECONDS..=HOUR).contains(wait)), "{waits:?}");
}

#[test]
fn every_frontend_says_when_a_block_ends() {
    let directory = Directory::new("timed-block-frontends");
    let daemon = standalone(&directory);
    set_override(&daemon, "shop.calls user=ann block --for 1h");
    assert_every_frontend_says_one_hour(&daemon);
}

#[test]
fn every_node_of_a_cluster_says_when_a_block_ends() {
    let ports = ["--resp=127.0.0.1:0", "--http=127.0.0.1:0", "--rls=127.0.0.1:0"];
    let flags = [&ports[..], &FORWARD_AUTH].concat();
    let fleet = Fleet::plan("timed-block-cluster", POLICY, 3)
        .with_flags(&flags)
        .with_long_election_timeout()
        .started(3);
    set_override(fleet.node(fleet.leader()), "shop.calls * block --for 1h");

    for node in 0..3 {
        assert_every_frontend_says_one_hour(fleet.node(node));
    }
    fleet.assert_tables_are_equal();
}

#[test]
fn the_wait_lasts_until_no_override_blocks_the_request() {
    let directory = Directory::new("timed-block-layers");
    let daemon = standalone(&directory);
    for (overrides, ip, hours) in [
        (&["ip=10.0.0.1 block"][..], "10.0.0.1", None),
        (&["ip=10.0.0.2 0/s --for 2h"], "10.0.0.2", Some(2)),
        (&["ip=10.0.0.3 block", "ip=10.0.0.3 block --for 1h --on-top"], "10.0.0.3", None),
        (&["ip=10.0.0.4 9/s", "ip=10.0.0.4 block --for 1h --on-top"], "10.0.0.4", Some(1)),
        (&["ip=10.0.0.5 block --for 2h", "ip=10.0.0.5 enforce --on-top"], "10.0.0.5", Some(2)),
        (&["ip=10.1.0.0/16 block --for 3h", "ip=10.1.0.1 block --for 1h"], "10.1.0.1", Some(3)),
        (&["* block --for 4h"], "10.1.0.1", Some(4)),
    ] {
        for words in overrides {
            set_override(&daemon, &format!("mixed.calls {words}"));
        }
        let report = check(&daemon, "mixed", "/", &json!({"ip": ip}));
        assert_eq!(wait_hours(&report), hours, "{overrides:?}");
    }
}

#[test]
fn the_wait_accounts_for_other_limits_and_for_fallback_chains() {
    let directory = Directory::new("timed-block-others");
    let daemon = standalone(&directory);
    for (api, path, blocked, ip, hours) in [
        ("mixed", "/daily", "calls", "10.0.0.1", 24),
        ("mixed", "/slots", "calls", "10.0.0.2", 1),
        ("plans", "/", "plan", "10.0.0.3", 1),
        ("plans", "/", "overage", "10.0.0.4", 1),
        ("split", "/", "plan", "10.0.0.5", 1),
        ("split", "/", "overage", "10.0.0.6", 1),
    ] {
        let attributes = json!({"ip": ip});
        assert_eq!(check(&daemon, api, path, &attributes)["decision"], "allow");
        set_override(&daemon, &format!("{api}.{blocked} ip={ip} block --for 1h"));
        let report = check(&daemon, api, path, &attributes);
        assert_eq!(wait_hours(&report), Some(hours), "{api}.{blocked} {path}");
    }

    set_override(&daemon, "prepaid.credits ip=10.0.0.7 block --for 1h");
    assert_eq!(wait_hours(&check(&daemon, "prepaid", "/", &json!({"ip": "10.0.0.7"}))), Some(1));
}
