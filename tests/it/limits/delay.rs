//! Tests limits that delay a request instead of denying it. The tests assert only lower bounds on
//! elapsed time.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tollkeeper_testkit::http::{self, Response, read_to_end};
use tollkeeper_testkit::{Daemon, Directory, until};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{self, descriptor};

/// `slow` takes so long that no test sees a unit come back.
const POLICY: &str = r#"
schema = 1
[api.slow.limit]
l = { per = ["user"], bucket = "1/4min", delay = "10min" }
[api.quick.limit]
l = { per = ["user"], bucket = "5/s burst 1", delay = "1min" }
[api.jobs.limit]
l = { per = ["user"], bucket = "1/4min", delay = "10min" }
running = { per = ["user"], concurrent = 5, lease = "1h" }
"#;

const AUTHORIZE: [&str; 3] = ["x-forwarded-method: GET", "x-forwarded-uri: /", "x-user: u"];

fn serve(directory: &Directory, more: &[&str]) -> Daemon {
    let flags = ["--http-trusted", "127.0.0.1", "--http-headers", "user=X-User"];
    serve_policy(&directory.write("policy.toml", POLICY), &[&flags, more].concat())
}

fn send_check(daemon: &Daemon, route: &str, api: &str, can_wait: bool) -> Value {
    let mut check = json!({"api": api, "method": "GET", "path": "/", "attributes": {"user": "u"}});
    if can_wait {
        check["can_wait"] = true.into();
    }
    http::post(daemon.address_for("http"), route, &check.to_string()).json()
}

fn authorize(daemon: &Daemon, api: &str) -> Response {
    let path = format!("/v1/authorize/{api}");
    http::send_request(daemon.address_for("http"), "GET", &path, &AUTHORIZE, "").unwrap()
}

/// Returns the delay in emission intervals of the `slow` limit, rounded up.
fn delay_intervals(answer: &Value) -> Option<u64> {
    answer["delay_ms"].as_u64().map(|delay| delay.div_ceil(240_000))
}

/// Sends the second request to an API, and returns its connection once the answer is held.
fn hold_second(daemon: &Daemon, api: &str) -> TcpStream {
    let mut held = TcpStream::connect(daemon.address_for("http")).unwrap();
    let head = AUTHORIZE.join("\r\n");
    write!(held, "GET /v1/authorize/{api} HTTP/1.1\r\nhost: x\r\n{head}\r\n\r\n").unwrap();
    let peek = json!({"api": api, "method": "GET", "path": "/", "attributes": {"user": "u"}, "can_wait": true});
    until("an answer is held", || {
        delay_intervals(&http::post(daemon.admin, "/v1/peek", &peek.to_string()).json()) == Some(2)
    });
    held
}

#[test]
fn only_a_caller_that_can_wait_gets_a_delay() {
    let directory = Directory::new("delay-told");
    let daemon = serve(&directory, &[]);
    assert_eq!(delay_intervals(&send_check(&daemon, "/v1/check", "slow", true)), None);
    assert_eq!(send_check(&daemon, "/v1/check", "slow", false)["decision"], "deny");
    assert_eq!(authorize(&daemon, "slow").status, 429);
    daemon.wait_for_log("raise --http-hold");
    assert_eq!(delay_intervals(&send_check(&daemon, "/v1/peek", "slow", true)), Some(1));
    let explained =
        daemon.admin_command(&["explain", "slow", "GET /", "user=u"]).assert_success().stdout;
    assert!(explained.contains("delays the request by 2"), "{explained}");
    assert_eq!(delay_intervals(&send_check(&daemon, "/v1/check", "slow", true)), Some(1));

    let redis = |more| {
        let command = format!("TOLL.CHECK slow GET / user u {more}\r\nQUIT\r\n");
        http::send(daemon.address_for("resp"), command.as_bytes())
    };
    assert!(redis("").contains("deny"));
    assert!(redis("@can_wait yes").starts_with("-ERR @can_wait must be 0 or 1"));
    let reply = redis("@can_wait 1");
    let delay = reply.split("delay_ms\r\n:").nth(1).unwrap().lines().next().unwrap();
    assert_eq!(delay.parse::<u64>().unwrap().div_ceil(240_000), 2);

    // A third delayed request would wait 12 minutes, but the maximum is 10.
    let denied = send_check(&daemon, "/v1/check", "slow", true);
    assert_eq!((&denied["decision"], delay_intervals(&denied)), (&json!("deny"), None));
    assert!(denied["limits"][0]["retry_after_ns"].as_u64().unwrap() <= 120_000_000_000);
}

#[test]
fn a_response_is_held_only_as_long_as_the_gateway_waits() {
    let directory = Directory::new("delay-held");
    let daemon = serve(&directory, &["--http-hold", "1min"]);
    let mut envoy = grpc_client::Client::connect(&daemon);
    let mut passes_envoy = |api, timeout| {
        envoy.connection.timeout = timeout;
        envoy.check(api, &[descriptor(&[("user", "u")])]).code == 1
    };
    let began = Instant::now();
    assert_eq!([(); 2].map(|()| authorize(&daemon, "quick").status), [200; 2]);
    let held = send_check(&daemon, "/v1/check", "quick", false);
    assert_eq!((&held["decision"], held.get("delay_ms")), (&json!("allow"), None));
    assert!(passes_envoy("quick", Some("60S")));
    assert!(began.elapsed() >= Duration::from_millis(595));

    assert_eq!([(); 2].map(|()| authorize(&daemon, "slow").status), [200, 429]);
    assert!(!passes_envoy("slow", Some("240S")) && !passes_envoy("slow", None));
}

#[test]
fn held_responses_are_bounded_and_denied_if_the_node_stops() {
    let directory = Directory::new("delay-bound");
    let daemon = serve(&directory, &["--http-hold", "10min", "--max-connections", "7"]);
    assert_eq!(authorize(&daemon, "slow").status, 200);
    let mut held = hold_second(&daemon, "slow");
    assert_eq!(authorize(&daemon, "slow").status, 429);
    daemon.wait_for_log("holds the maximum number of delayed responses");
    daemon.terminate();
    let answer = Response::parse(&String::from_utf8_lossy(&read_to_end(&mut held))).unwrap();
    assert_eq!((answer.status, answer.header("x-toll-error")), (429, Some("SHUTTING_DOWN")));
}

/// Regression: one key took all places, and the `delay` of every other customer denied.
#[test]
fn one_key_leaves_places_for_other_keys_and_apis() {
    let directory = Directory::new("delay-shared");
    let limit = "l = { per = ['user'], bucket = '1/4min', delay = '10min' }";
    let policy = format!("schema = 1\n[api.slow.limit]\n{limit}\n[api.other.limit]\n{limit}");
    // Four places, of which each API is sure of one.
    let flags = ["--http-hold", "10min", "--max-connections", "16"];
    let daemon = serve_policy(&directory.write("policy.toml", &policy), &flags);
    let request = |api: &str, user: &str| json!({"api": api, "method": "GET", "path": "/", "attributes": {"user": user}});
    let decide = |api, user| {
        let check = request(api, user).to_string();
        http::post(daemon.address_for("http"), "/v1/check", &check).json()["decision"].clone()
    };
    let hold = |api, user| {
        assert_eq!(decide(api, user), "allow");
        let (mut check, mut held) =
            (request(api, user), TcpStream::connect(daemon.address_for("http")).unwrap());
        let head = "POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
        write!(held, "{head}\r\ncontent-length: {}\r\n\r\n{check}", check.to_string().len())
            .unwrap();
        check["can_wait"] = true.into();
        until("an answer is held", || {
            delay_intervals(&http::post(daemon.admin, "/v1/peek", &check.to_string()).json())
                == Some(2)
        });
        held
    };
    let _first = [hold("slow", "ada"), hold("slow", "bob")];
    // The API has a place left, but not for a key that has one.
    assert_eq!(decide("slow", "ada"), "deny");
    let _last = hold("slow", "eve");
    assert_eq!([decide("slow", "joe"), decide("slow", "joe")], ["allow", "deny"]);
    let _other = hold("other", "ada");
}

#[test]
fn a_node_that_stops_releases_the_permit_of_a_held_response() {
    let directory = Directory::new("delay-permit");
    let data = directory.0.join("data");
    let flags = ["--http-hold", "10min", "--data", data.to_str().unwrap()];
    let free = |daemon: &Daemon| {
        let peeked = send_check(daemon, "/v1/peek", "jobs", false);
        assert_eq!(peeked["limits"][1]["name"], "running");
        peeked["limits"][1]["remaining"].as_u64().unwrap()
    };
    let daemon = serve(&directory, &flags);
    assert_eq!(send_check(&daemon, "/v1/check", "jobs", false)["decision"], "allow");
    let _held = hold_second(&daemon, "jobs");
    assert_eq!(free(&daemon), 3);
    daemon.terminate();
    assert!(daemon.wait().0.success());
    assert_eq!(free(&serve(&directory, &flags)), 4);
}
