//! Tests conditions in which limits stop being enforced without any error.
//!
//! The metrics, the log and the console must show each condition, and must raise no false alarms.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use prost::Message;
use serde_json::{Value, json};
use tollkeeper_protocol::Envelope;
use tollkeeper_protocol::codec::List;
use tollkeeper_protocol::request::{
    CheckInline, Form, Hello, InlineLimit, InlineQuota, Intent, Request,
};
use tollkeeper_testkit::http::{self, read_to_end};
use tollkeeper_testkit::{Daemon, Directory, Fleet, WAIT_TIMEOUT, until};

use crate::frontends::http_and_redis::serve_policy;
use crate::frontends::ports::{assert_reported, unserved};
use crate::support::grpc_client::{self, Call, SHOULD_RATE_LIMIT, descriptor, framed};
use crate::support::link_proxies::{Wire, Wires};

const POLICY: &str = r#"schema = 1
[api.shop]
bypass = [{ when = "/health" }]
limit.orders = { on = "/orders", per = ["user"], calendar = "3/month" }
limit.burst = { on = "/orders", per = ["user"], bucket = "1000/s" }
limit.trial = { on = "/orders", per = ["user"], bucket = "1/s", mode = "shadow" }
[api.login.limit]
tries = { on = "/orders", per = ["user"], bucket = "1000/s" }
[api.paid.limit]
plan = { per = ["user"], calendar = "3/month", otherwise = "overage" }
overage = { per = ["user"], calendar = "2/month" }
[api.queue.limit]
turns = { per = ["user"], bucket = "1/2s", delay = "10min" }
"#;

const REDIS_CHECK: &[u8] = b"TOLL.CHECK shop GET /orders user redis\r\n";

fn body(api: &str, path: &str) -> String {
    json!({ "api": api, "method": "GET", "path": path, "attributes": { "user": "u" } }).to_string()
}

fn check(daemon: &Daemon, api: &str, path: &str) -> Value {
    http::post(daemon.address_for("http"), "/v1/check", &body(api, path)).json()
}

fn http_check(api: &str) -> Vec<u8> {
    let body = body(api, "/orders");
    let head = "POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-type: application/json";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

fn encoded(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(Envelope::Call(1), &mut bytes).unwrap();
    bytes
}

fn hello() -> Vec<u8> {
    let (version_min, version_max, credential_scheme) = (1, 1, 0);
    let hello = Hello { version_min, version_max, client: "", credential_scheme, credential: b"" };
    encoded(&Request::Hello(hello))
}

fn binary_check(deadline: Option<Duration>) -> Vec<u8> {
    let limits = [InlineLimit { cost: 1, quota: InlineQuota::Level { units: 9 }, key: b"k" }];
    encoded(&Request::CheckInline(CheckInline {
        intent: Intent::Charge,
        form: Form::TERSE,
        tied: false,
        no_forward: false,
        id: None,
        deadline_nanos: deadline.map(|deadline| deadline.as_nanos() as u64),
        limits: List::from(&limits),
    }))
}

fn sent(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

fn read_frame(stream: &mut TcpStream) {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    stream.read_exact(&mut vec![0; u32::from_le_bytes(length) as usize - 4]).unwrap();
}

fn greeted(daemon: &Daemon) -> TcpStream {
    let mut stream = sent(daemon.address, &hello());
    read_frame(&mut stream);
    stream
}

fn await_no_clients(daemon: &Daemon) {
    let open = |port| daemon.metric(&format!("tollkeeper_connections{{protocol=\"{port}\"}}"));
    until("all connections end", || ["binary", "resp", "http", "envoy"].map(open) == [0; 4]);
}

fn api_alarm(daemon: &Daemon, api: &str, alarm: &str) -> u64 {
    daemon.metric(&format!("tollkeeper_api_alarm{{api=\"{api}\",alarm=\"{alarm}\"}}"))
}

fn current_problems(daemon: &Daemon) -> String {
    http::post(daemon.admin, "/v1/top", "{}").json()["trouble"].to_string()
}

/// Starts a two-node cluster, which cannot commit while its follower is paused.
fn pair(name: &str, election_timeout: &str) -> Fleet {
    let mut fleet = Fleet::plan(name, POLICY, 2);
    let ports =
        ["--http=127.0.0.1:0", "--resp=127.0.0.1:0", "--election-timeout", election_timeout];
    fleet.flags = ports.map(str::to_owned).into();
    fleet.init(2);
    fleet
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn local_decisions_are_shown_and_their_units_are_accounted_for() {
    let mut fleet = pair("signals-local", "1s");
    let metric = |fleet: &Fleet, name: &str| fleet.node(0).metric(&format!("tollkeeper_{name}"));
    fleet.wait_for("a check is exact", |fleet| {
        check(fleet.node(0), "login", "/orders")["error"].is_null().then_some(())
    });
    let answers = |fleet: &Fleet| {
        ["allow", "deny"]
            .map(|is| metric(fleet, &format!("local_answers_total{{decision=\"{is}\"}}")))
    };
    let [allowed_before, _] = answers(&fleet);
    fleet.kill(1);
    until("the node is alone", || metric(&fleet, "cluster_in_contact") == 0);
    for expected in ["allow", "allow", "allow", "deny", "deny"] {
        assert_eq!(check(fleet.node(0), "shop", "/orders")["decision"], expected);
    }
    assert_eq!(answers(&fleet), [allowed_before + 3, 2]);
    assert!(metric(&fleet, "private_counters") >= 1);
    assert_eq!(metric(&fleet, "local_units_open"), 3);
    assert!(metric(&fleet, r#"local_units_uncharged_total{reason="kind"}"#) >= 3);
    assert_reported(fleet.node(0), "checks are decided by local fallback");
    fleet.restart(&[1]);
    until("the units are charged", || metric(&fleet, "local_units_open") == 0);
    assert!(metric(&fleet, "local_units_charged_total") >= 3);
}

#[test]
fn callers_that_leave_a_busy_node_are_counted_unless_they_lose_no_decision() {
    let directory = Directory::new("signals-busy");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    let (resp, binary) = (daemon.address_for("resp"), [hello(), binary_check(None)].concat());

    daemon.pause();
    drop([sent(resp, b"PING\r\n"), sent(daemon.address, &hello())]);
    let mut readers = [sent(resp, REDIS_CHECK), sent(daemon.address, &binary)];
    readers.iter().for_each(|reader| reader.shutdown(Shutdown::Write).unwrap());
    daemon.signal("CONT");
    assert!(readers.iter_mut().all(|reader| !read_to_end(reader).is_empty()));
    await_no_clients(&daemon);
    assert_eq!(unserved(&daemon), [""; 0]);

    daemon.pause();
    drop([sent(resp, REDIS_CHECK), sent(daemon.address, &binary)]);
    drop(sent(daemon.address_for("http"), &http_check("shop")));
    daemon.signal("CONT");
    let expected = ["binary given_up 1", "resp given_up 1", "http given_up 1"];
    until("all are counted", || unserved(&daemon) == expected);
    assert_reported(
        &daemon,
        "`--resp` get no decision: a client disconnected or cancelled before the response",
    );
}

#[test]
fn callers_that_time_out_on_the_log_are_counted() {
    let fleet = pair("signals-log", "10s");
    let (leader, follower) = (fleet.node(fleet.leader()), fleet.node(1 - fleet.leader()));
    let (mut leaving, mut staying) = (greeted(leader), greeted(leader));
    let waiting = || leader.metric("tollkeeper_cluster_waiting");
    until("the log is idle", || waiting() == 0);
    follower.pause();
    leaving.write_all(&binary_check(None)).unwrap();
    let deadline = Duration::from_secs(1);
    staying.write_all(&binary_check(Some(deadline))).unwrap();
    let http = sent(leader.address_for("http"), &http_check("shop"));
    let resp = sent(leader.address_for("resp"), REDIS_CHECK);
    until("the checks wait", || waiting() >= 4);
    drop([leaving, http, resp]);
    std::thread::sleep(deadline);
    follower.signal("CONT");
    read_frame(&mut staying);
    drop(staying);
    await_no_clients(leader);
    assert_eq!(unserved(leader), ["binary given_up 2", "resp given_up 1", "http given_up 1"]);
}

#[test]
fn a_caller_that_leaves_while_its_response_is_held_has_lost_no_decision() {
    let directory = Directory::new("signals-held");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &["--http-hold", "10min"]);
    let allowed = || daemon.metric(r#"tollkeeper_checks_total{api="queue",decision="allow"}"#);
    let mut envoy = grpc_client::Client::connect(&daemon);
    envoy.connection.timeout = Some("600S");
    check(&daemon, "queue", "/");
    let descriptors = vec![descriptor(&[("user", "u")])];
    let call = Call { domain: "queue".to_owned(), descriptors, hits_addend: 0 };
    let reply = envoy.connection.begin(SHOULD_RATE_LIMIT, framed(&call.encode_to_vec()));
    until("Envoy's answer is held", || {
        envoy.runtime.block_on(tokio::task::yield_now());
        allowed() == 2
    });
    drop((reply, envoy));
    let http = sent(daemon.address_for("http"), &http_check("queue"));
    until("the next answer is held", || allowed() == 3);
    drop(http);
    until("Envoy's call ends", || {
        daemon.metric(r#"tollkeeper_requests_total{protocol="envoy"}"#) == 1
    });
    await_no_clients(&daemon);
    assert_eq!(unserved(&daemon), [""; 0]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_log_that_stays_slow_raises_an_alarm() {
    let fleet = pair("signals-slow", "1s");
    let (leader, follower) = (fleet.node(fleet.leader()), fleet.node(1 - fleet.leader()));
    fleet.wait_for("the alarm is raised", |_| {
        follower.pause();
        let mut waiting = sent(leader.address_for("http"), &http_check("login"));
        std::thread::sleep(Duration::from_millis(500));
        follower.signal("CONT");
        waiting.read_exact(&mut [0]).unwrap();
        // A node that is late by the same time in every second would look far away.
        std::thread::sleep(Duration::from_millis(200));
        (leader.metric(r#"tollkeeper_cluster_alarm{alarm="slow_commits"}"#) == 1).then_some(())
    });
    assert_reported(leader, "requests keep waiting over 333 ms for the log");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_that_is_too_far_for_its_callers_says_so_until_it_is_near() {
    let policy = POLICY.replace("tries = {", "tries = { when_unavailable = 'allow',");
    let flags = ["--http=127.0.0.1:0", "--election-timeout=1s", "--answer-within=80ms"];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut fleet = Fleet::plan("signals-far", &policy, 3).with_flags(&flags);
    let wires = Wires::in_front_of(&mut fleet, &runtime);
    let far = 2;
    wires.around(far, Wire::Far(Duration::from_millis(60)));
    fleet.init(3);
    fleet.make_leader(0);
    let has_alarm = |node| {
        check(fleet.node(node), "login", "/orders");
        fleet.node(node).metric(r#"tollkeeper_cluster_alarm{alarm="distant_nodes"}"#) == 1
    };

    until("the alarm is raised", || has_alarm(far));
    assert_reported(fleet.node(far), "The nodes are far apart");
    let status = fleet.node(far).admin_command(&["status"]).assert_success().stdout;
    assert!(status.contains("ms, but callers wait only"), "{status}");
    assert!(!has_alarm(fleet.leader()));

    wires.around(far, Wire::Whole);
    until("the alarm ends", || !has_alarm(far));
}

/// Regression: the node closed its admin port before the answer, so the command failed.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_cluster_that_is_created_across_regions_is_reported_as_created() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut fleet = Fleet::plan("signals-init", POLICY, 2).with_flags(&["--election-timeout=3s"]);
    Wires::in_front_of(&mut fleet, &runtime).around(0, Wire::Far(Duration::from_millis(350)));
    let _nodes = [0, 1].map(|node| fleet.start(node));
    until("both wait", || (0..2).all(|node| fleet.status(node).is_some()));

    let [first, second] = [0, 1].map(|node| fleet.member_arg(node));
    let init = ["cluster", "init", "--member", &first, "--member", &second];
    let created = fleet.admin_command(0, &init).assert_success();
    assert!(created.stdout.starts_with("created cluster"), "{created:?}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_api_whose_requests_match_no_limit_has_an_alarm_until_one_does() {
    let directory = Directory::new("signals-unmatched");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    daemon
        .admin_command(&["override", "set", "paid.*", "*", "off", "--reason", "a test"])
        .assert_success();
    for _ in 0..50 {
        check(&daemon, "paid", "/orders");
        check(&daemon, "login", "/about");
        check(&daemon, "login", "/orders");
        check(&daemon, "shop", "/prefix/orders");
        check(&daemon, "shop", "/health");
    }
    assert_reported(&daemon, "requests to `shop` match no limit");
    let alarms = ["shop", "login", "paid"].map(|api| api_alarm(&daemon, api, "unmatched"));
    assert_eq!(alarms, [1, 0, 0]);
    let status = daemon.admin_command(&["status"]).assert_success().stdout;
    assert!(status.contains("requests to `shop` match no limit"), "{status}");
    daemon.admin_command(&["override", "remove", "paid.*", "*"]).assert_success();
    check(&daemon, "shop", "/orders");
    until("the alarm ends", || api_alarm(&daemon, "shop", "unmatched") == 0);
    assert_eq!(current_problems(&daemon), "[]");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_chain_is_disabled_with_its_first_limit() {
    let directory = Directory::new("signals-chain");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    let alarm = || api_alarm(&daemon, "paid", "switched_off");
    for to in ["unlimited", "shadow", "off"] {
        daemon
            .admin_command(&["override", "set", "paid.plan", "*", to, "--reason", "a test"])
            .assert_success();
        until("the alarm is raised", || alarm() == 1);
        daemon.admin_command(&["override", "remove", "paid.plan", "*"]).assert_success();
        until("the alarm ends", || alarm() == 0);
    }
}

#[test]
fn an_api_has_an_alarm_while_overrides_leave_no_limit_that_can_deny() {
    let directory = Directory::new("signals-off");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    let set = |limit, key, to| {
        daemon
            .admin_command(&["override", "set", limit, key, to, "--reason", "a test"])
            .assert_success();
    };
    let alarms = || ["shop", "login", "queue"].map(|api| api_alarm(&daemon, api, "switched_off"));
    set("queue.turns", "user=u", "off");
    set("shop.orders", "*", "unlimited");
    set("login.*", "*", "off");
    assert_reported(&daemon, "overrides have disabled all limits of `login`");
    assert_eq!(alarms(), [0, 1, 0]);
    set("shop.burst", "*", "shadow");
    until("both are off", || alarms() == [1, 1, 0]);
    set("shop.trial", "*", "enforce");
    daemon.admin_command(&["override", "remove", "login.*", "*"]).assert_success();
    until("both alarms end", || alarms() == [0; 3]);
    assert_eq!(current_problems(&daemon), "[]");
}
