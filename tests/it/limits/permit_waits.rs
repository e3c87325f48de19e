//! Tests checks that wait for a permit, through each frontend. The tests assert only lower bounds on
//! elapsed time.

use std::io::Write;
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tollkeeper_testkit::http::{self, Response, read_to_end};
use tollkeeper_testkit::{Daemon, Directory, command, run, until};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{self, OK, OVER_LIMIT, descriptor};

const POLICY: &str = r#"
schema = 1
[api.jobs.limit]
running = { per = ["user"], concurrent = 1, lease = "1h", delay = "10min" }
calls = { per = ["user"], bucket = "1/day burst 10" }
attempts = { per = ["user"], bucket = "1/day burst 100", charge = "always" }
[api.brief.limit]
running = { per = ["user"], concurrent = 1, lease = "1h", delay = "200ms" }
calls = { per = ["user"], bucket = "1/day burst 10" }
attempts = { per = ["user"], bucket = "1/day burst 100", charge = "always" }
[api.once.limit]
running = { per = ["user"], concurrent = 1, lease = "1h", delay = "10min" }
calls = { per = ["user"], bucket = "1/day burst 1" }
"#;

fn serve(directory: &Directory, more: &[&str]) -> Daemon {
    let flags = ["--http-trusted", "127.0.0.1", "--http-headers", "user=X-User"];
    serve_policy(&directory.write("policy.toml", POLICY), &[&flags, more].concat())
}

fn send(daemon: &Daemon, route: &str, api: &str) -> Value {
    let check = json!({"api": api, "method": "GET", "path": "/", "attributes": {"user": "u"}});
    http::post(daemon.address_for("http"), route, &check.to_string()).json()
}

fn take_permit(daemon: &Daemon, api: &str) -> String {
    send(daemon, "/v1/check", api)["permit"].as_str().unwrap().to_owned()
}

fn release(daemon: &Daemon, permit: &str) {
    let body = json!({"permit": permit}).to_string();
    assert_eq!(http::post(daemon.address_for("http"), "/v1/release", &body).json()["units"], 1);
}

/// Returns the remaining units of `running`, `calls` and `attempts`.
fn remaining(daemon: &Daemon, api: &str) -> [u64; 3] {
    let peeked = send(daemon, "/v1/peek", api);
    ["running", "calls", "attempts"].map(|name| {
        let limit = peeked["limits"].as_array().unwrap().iter().find(|limit| limit["name"] == name);
        limit.unwrap()["remaining"].as_u64().unwrap()
    })
}

fn await_waiters(daemon: &Daemon, count: u64) {
    until("the checks wait", || daemon.metric("tollkeeper_permit_waiters") == count);
}

fn ended_waits(daemon: &Daemon, outcome: &str) -> u64 {
    daemon.metric(&format!("tollkeeper_permit_wait_seconds_count{{outcome=\"{outcome}\"}}"))
}

/// Sends a forward-auth request without reading its response.
fn begin_authorize(daemon: &Daemon, api: &str) -> TcpStream {
    let mut stream = TcpStream::connect(daemon.address_for("http")).unwrap();
    let head = "host: x\r\nconnection: close\r\nx-forwarded-method: GET\r\nx-forwarded-uri: /";
    write!(stream, "GET /v1/authorize/{api} HTTP/1.1\r\n{head}\r\nx-user: u\r\n\r\n").unwrap();
    stream
}

fn read_response(mut stream: TcpStream) -> Response {
    Response::parse(&String::from_utf8_lossy(&read_to_end(&mut stream))).unwrap()
}

#[test]
fn waiters_are_served_in_order_and_charged_once() {
    let directory = Directory::new("waits-order");
    let daemon = serve(&directory, &["--http-hold", "10min"]);
    let mut permit = take_permit(&daemon, "jobs");
    let waiters = [1, 2, 3].map(|count| {
        let waiter = begin_authorize(&daemon, "jobs");
        await_waiters(&daemon, count);
        waiter
    });
    assert_eq!(remaining(&daemon, "jobs"), [0, 9, 99]);

    for waiter in waiters {
        release(&daemon, &permit);
        let response = read_response(waiter);
        assert_eq!(response.status, 200);
        permit = response.header("x-toll-permit").unwrap().to_owned();
    }
    assert_eq!(remaining(&daemon, "jobs"), [0, 6, 96]);
    assert_eq!(ended_waits(&daemon, "allowed"), 3);
}

#[test]
fn a_wait_ends_with_an_ordinary_denial() {
    let directory = Directory::new("waits-timeout");
    let daemon = serve(&directory, &["--http-hold", "10min"]);
    take_permit(&daemon, "brief");
    let began = Instant::now();
    assert_eq!(read_response(begin_authorize(&daemon, "brief")).status, 429);
    assert_eq!(send(&daemon, "/v1/check", "brief")["decision"], "deny");
    let checked = daemon.client_command(&["check", "brief", "GET /", "user=u", "--can-wait"]);
    assert_eq!(checked.code, 1, "{checked:?}");
    assert!(began.elapsed() >= Duration::from_millis(595));
    assert_eq!(remaining(&daemon, "brief"), [0, 9, 96]);
    assert_eq!(ended_waits(&daemon, "timeout"), 3);
}

#[test]
fn a_check_that_cannot_wait_is_denied_at_once() {
    let directory = Directory::new("waits-never");
    let daemon = serve(&directory, &[]);
    take_permit(&daemon, "jobs");
    assert_eq!(read_response(begin_authorize(&daemon, "jobs")).status, 429);
    daemon.wait_for_log("raise --http-hold");
    assert_eq!(daemon.client_command(&["check", "jobs", "GET /", "user=u"]).code, 1);
    let redis = b"TOLL.CHECK jobs GET / user u @can_wait 1\r\nQUIT\r\n";
    assert!(http::send(daemon.address_for("resp"), redis).contains("deny"));
    let mut envoy = grpc_client::Client::connect(&daemon);
    envoy.connection.timeout = None;
    assert_eq!(envoy.check("jobs", &[descriptor(&[("user", "u")])]).code, OVER_LIMIT);
    assert_eq!(remaining(&daemon, "jobs"), [0, 9, 95]);
}

#[test]
fn a_check_that_another_limit_denies_does_not_wait() {
    let directory = Directory::new("waits-other");
    let daemon = serve(&directory, &["--http-hold", "10min"]);
    take_permit(&daemon, "once");
    assert_eq!(read_response(begin_authorize(&daemon, "once")).status, 429);
}

#[test]
fn a_caller_who_leaves_gets_no_permit() {
    let directory = Directory::new("waits-left");
    let daemon = serve(&directory, &["--http-hold", "10min"]);
    let permit = take_permit(&daemon, "jobs");
    let waiter = begin_authorize(&daemon, "jobs");
    await_waiters(&daemon, 1);
    drop(waiter);
    await_waiters(&daemon, 0);
    release(&daemon, &permit);
    assert_eq!(remaining(&daemon, "jobs"), [1, 9, 99]);
    assert_eq!(ended_waits(&daemon, "abandoned"), 1);
}

#[test]
fn envoy_and_the_check_command_wait_in_one_queue() {
    let directory = Directory::new("waits-mixed");
    let daemon = serve(&directory, &[]);
    let permit = take_permit(&daemon, "jobs");
    let mut envoy = grpc_client::Client::connect(&daemon);
    envoy.connection.timeout = Some("600S");
    let first = thread::spawn(move || envoy.check("jobs", &[descriptor(&[("user", "u")])]));
    await_waiters(&daemon, 1);
    let server = daemon.address_for("binary").to_string();
    let second = thread::spawn(move || {
        run(&mut command(["check", "jobs", "GET /", "user=u", "--can-wait", "--server", &server]))
    });
    await_waiters(&daemon, 2);

    release(&daemon, &permit);
    let first = first.join().unwrap();
    assert_eq!(first.code, OK);
    await_waiters(&daemon, 1);
    release(&daemon, first.metadata("permit").unwrap());
    second.join().unwrap().assert_success();
    assert_eq!(remaining(&daemon, "jobs"), [0, 7, 97]);
}

#[test]
fn the_check_command_fails_if_its_server_dies_during_the_wait() {
    let directory = Directory::new("waits-killed");
    let daemon = serve(&directory, &[]);
    take_permit(&daemon, "jobs");
    let server = daemon.address_for("binary").to_string();
    let waiter = thread::spawn(move || {
        run(&mut command(["check", "jobs", "GET /", "user=u", "--can-wait", "--server", &server]))
    });
    await_waiters(&daemon, 1);

    drop(daemon);
    let checked = waiter.join().unwrap();
    assert_eq!(checked.code, 2, "{checked:?}");
}

#[test]
fn a_node_that_stops_denies_its_waiters() {
    let directory = Directory::new("waits-stop");
    let daemon = serve(&directory, &["--http-hold", "10min"]);
    take_permit(&daemon, "jobs");
    let waiter = begin_authorize(&daemon, "jobs");
    await_waiters(&daemon, 1);
    daemon.terminate();
    assert_eq!(read_response(waiter).status, 429);
}

#[test]
fn policy_tests_say_that_they_do_not_wait() {
    let directory = Directory::new("waits-tests");
    let test = "[[test]]\napi = 'jobs'\nsteps = [{ send = 'GET / user=u', expect = 'allow' }]";
    let policy = directory.write("policy.toml", &format!("{POLICY}{test}"));
    let tested = run(&mut command(["policy", "test", &policy])).assert_success();
    assert!(tested.stderr.contains("do not wait for permits"), "{tested:?}");
}
