//! Tests the signing and delivery of webhook events (`notify`), with a failing receiver and a
//! crashing server.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use base64::prelude::{BASE64_STANDARD, Engine};
use ring::hmac;
use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, eventually};

const POLICY: &str = "schema = 1
[api.llm]
log_attrs = ['team']
limit.calls = { per = ['team', 'api_key'], fixed = '10/day', align = 'first', notify = [80, 100] }
";

pub(crate) const SECRET: [u8; 32] = [7; 32];

/// Waits for a notice, and answers with a status.
pub(crate) fn receive(listener: &TcpListener, status: u16) -> Value {
    let (stream, body) = read_event(listener);
    answer(&stream, status);
    body
}

fn answer(mut stream: &TcpStream, status: u16) {
    let _ = stream.write_all(
        format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").as_bytes(),
    );
}

/// Waits for a notice, and checks its signature.
fn read_event(listener: &TcpListener) -> (TcpStream, Value) {
    let (stream, _) = eventually(|| listener.accept());
    let mut reader = BufReader::new(&stream);
    let head =
        reader.by_ref().lines().skip(1).map(Result::unwrap).take_while(|line| !line.is_empty());
    let head: Vec<String> = head.collect();
    let headers: HashMap<_, _> = head.iter().filter_map(|line| line.split_once(": ")).collect();
    let body =
        std::io::read_to_string(reader.take(headers["content-length"].parse().unwrap())).unwrap();
    let signed = format!("{}.{}.{body}", headers["webhook-id"], headers["webhook-timestamp"]);
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &SECRET), signed.as_bytes());
    assert_eq!(headers["webhook-signature"], format!("v1,{}", BASE64_STANDARD.encode(tag)));
    (stream, serde_json::from_str(&body).unwrap())
}

#[test]
fn webhook_events_are_signed_and_survive_failures_and_a_crash() {
    let directory = Directory::new("webhook");
    let policy = directory.write("policy.toml", POLICY);
    let secret = directory.write("secret", &BASE64_STANDARD.encode(SECRET));
    let data = directory.0.join("data");
    let start = || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let flags = ["--policy", &policy, "--data", data.to_str().unwrap(), "--webhook", &url];
        (Daemon::start_with(&[&flags[..], &["--webhook-secret-file", &secret]].concat()), listener)
    };
    let (daemon, listener) = start();
    let check = |count| {
        daemon.client_command(&[
            "check",
            "llm",
            "/",
            "team=red",
            "api_key=s3cret",
            "--count",
            count,
        ])
    };
    // One notice at a time, because of a backlog the newest goes first.
    check("8");
    let first = receive(&listener, 503);
    check("22");
    assert!(daemon.wait_for_log("webhook event delivery is failing").contains("503"));
    let saved = || std::fs::read_to_string(data.join("notices.jsonl")).unwrap().lines().count();
    eventually(|| (saved() == 2).then_some(()).ok_or("not saved"));
    drop(daemon);

    let (daemon, listener) = start();
    let notices = [500, 200, 200].map(|status| receive(&listener, status));
    let notices =
        BTreeMap::from(notices.map(|event| (event["data"]["percent"].as_u64().unwrap(), event)));
    assert_eq!((&notices[&80], &first["data"]["remaining"]), (&first, &json!(2)));
    assert_eq!(notices[&100]["data"]["attributes"], json!({ "team": "red" }));
    eventually(|| (saved() == 0).then_some(()).ok_or("still saved"));
    assert_eq!(daemon.metric("tollkeeper_notices_total{outcome=\"delivered\"}"), 2);
}

/// Regression: rejected notices delayed the others by minutes, and those that filled the outbox kept
/// new ones out for a day.
#[test]
fn a_new_event_is_delivered_although_the_outbox_is_full_of_events_that_hang() {
    let directory = Directory::new("webhook-full");
    let policy = directory.write("policy.toml", POLICY);
    let secret = directory.write("secret", &BASE64_STANDARD.encode(SECRET));
    let data = directory.0.join("data");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let flags = ["--policy", &policy, "--data", data.to_str().unwrap(), "--webhook", &url];
    let start = || Daemon::start_with(&[&flags[..], &["--webhook-secret-file", &secret]].concat());
    drop(start());
    let old = |id| format!("{{\"id\":\"{id:032x}\",\"timestamp\":\"2090-01-01T00:00:00Z\"}}\n");
    directory.write("data/notices.jsonl", &(0..4096_u32).map(old).collect::<String>());

    let daemon = start();
    daemon
        .client_command(&["check", "llm", "/", "team=red", "api_key=k", "--count", "8"])
        .assert_success();
    let mut hanging = Vec::new();
    eventually(|| {
        let (stream, body) = read_event(&listener);
        if body["data"]["percent"] == 80 {
            answer(&stream, 200);
            return Ok(());
        }
        hanging.push(stream);
        Err("only old notices come")
    });
    assert!(daemon.wait_for_log("dropped webhook events").contains("the outbox is full"));
    assert_eq!(daemon.metric("tollkeeper_notices_total{outcome=\"dropped\"}"), 1);
}

#[test]
fn notify_without_a_webhook_is_not_silent() {
    let directory = Directory::new("no-webhook");
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", POLICY)]);
    daemon
        .client_command(&["check", "llm", "/", "team=red", "api_key=k", "--count", "8"])
        .assert_success();
    daemon.wait_for_log("the server has no `--webhook`");
}
