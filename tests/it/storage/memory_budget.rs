//! Tests that nodes stay within their memory budget under floods of keys and requests.

use std::io::Write;
use std::net::TcpStream;

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, command, http, lock_exclusive, run, until};

const POLICY: &str = r#"
schema = 1
[api.a]
class.c = ["GET *"]
limit.s = { per = ["k"], sliding = "3/day" }
"#;

fn check(daemon: &Daemon, key: &str) -> Value {
    let check = json!({ "api": "a", "method": "GET", "path": "/", "attributes": { "k": key } });
    http::post(daemon.admin, "/v1/check", &check.to_string()).json()
}

fn memory(daemon: &Daemon) -> Value {
    http::get(daemon.admin, "/v1/status").json()["memory"].clone()
}

/// Sends more keys than there is capacity for. An earlier customer is still counted.
fn flood_and_count(daemon: &Daemon) {
    assert_eq!(check(daemon, "ada")["decision"], "allow");
    let keys = memory(daemon)["state_bytes"]["max"].as_u64().unwrap() / 150;
    let flood =
        format!("bench --api a --class c --keys 100000000 --connections 2 --requests {keys}");
    daemon.client_command(&flood.split(' ').chain(["--in-flight", "256"]).collect::<Vec<_>>());
    let mut new = (0..).map(|key| check(daemon, &format!("new {key}")));
    assert!(new.by_ref().take(2000).any(|answer| answer.to_string().contains("--max-memory")));
    let ada = [(); 3].map(|()| check(daemon, "ada")["decision"].clone());
    assert_eq!(ada, ["allow", "allow", "deny"]);
    assert!(
        daemon.admin_command(&["status"]).assert_success().stdout.contains("memory is nearly full")
    );
}

#[test]
fn a_standalone_node_refuses_new_keys_at_its_budget() {
    let directory = Directory::new("budget");
    let policy = directory.write("policy.toml", POLICY);
    let daemon =
        Daemon::start_with(&["--policy", &policy, "--workers", "2", "--max-memory", "32M"]);
    assert_eq!(daemon.metric("tollkeeper_memory_budget_bytes"), 32_000_000);
    daemon.wait_for_log("the memory budget is too small for the counter reserves");
    flood_and_count(&daemon);
    daemon.wait_for_log("alarm: memory is nearly full");
    let refused = run(&mut command(["serve", "--max-memory", "256"]));
    assert!(refused.stderr.contains("`max-memory` must be at least"), "{}", refused.stderr);
}

/// Regression: the rings and slots of a flood stayed with the node until it restarted.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_idle_node_releases_the_memory_of_a_flood() {
    let directory = Directory::new("budget-shrinks");
    let policy = directory.write("policy.toml", &POLICY.replace("3/day", "3/4s"));
    let daemon = Daemon::start_with(&["--policy", &policy, "--max-memory", "64M"]);
    let flood = "bench --api a --class c --keys 100000000 --in-flight 256 --requests 20000";
    daemon.client_command(&flood.split(' ').collect::<Vec<_>>());
    until("the memory is back", || {
        let memory = memory(&daemon);
        memory["state_bytes"]["now"].as_u64().unwrap() < 10_000
            && memory["idle_bytes"].as_u64().unwrap() < 200_000
    });
}

#[test]
fn requests_that_never_end_lose_their_connections_when_memory_is_short() {
    let daemon =
        Daemon::start_with(&["--workers", "2", "--max-memory", "32M", "--resp", "127.0.0.1:0"]);
    let begun = format!("*3\r\n$3\r\nGET\r\n$16000\r\n{0}\r\n$16000\r\n{0}", "k".repeat(16_000));
    let _open = [(); 100].map(|()| {
        let mut stream = TcpStream::connect(daemon.address_for("resp")).unwrap();
        let _ = stream.write_all(begun.as_bytes());
        stream
    });
    daemon.wait_for_log("connections have used up their part of the server's memory");
    assert!(http::send(daemon.address_for("resp"), b"PING\r\nQUIT\r\n").starts_with("+PONG"));
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn the_smallest_budget_holds_also_while_its_node_is_down() {
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("budgets", POLICY, 4).started(3);
    let budget = |size: &str| ["--max-memory", size].map(str::to_owned).to_vec();
    fleet.stop(2);
    fleet.flags = budget("80M");
    fleet.restart(&[2]);
    let has_saved = |node| {
        let text = std::fs::read_to_string(format!("{}/budgets", fleet.data_directory(node)));
        let is_small = |bytes: &str| bytes.parse().is_ok_and(|bytes: u64| bytes < 40_000_000);
        text.is_ok_and(|text| text.lines().filter_map(|line| line.strip_prefix("3 ")).any(is_small))
    };
    until("the others know the budget", || has_saved(0) && has_saved(1));
    fleet.stop_all();
    fleet.flags.clear();
    fleet.restart(&[0, 1]);
    fleet.await_nodes_ready(&[0, 1]);
    assert_eq!(memory(fleet.node(0))["smallest_node"], 3);
    flood_and_count(fleet.node(1 - fleet.leader()));

    fleet.flags = budget("68M");
    let (_small, member) = (fleet.start(3), fleet.member_arg(3));
    let added = fleet.admin_command(fleet.leader(), &["cluster", "add", &member]);
    assert!(
        added.stderr.contains("restart the node with a higher --max-memory"),
        "{}",
        added.stderr
    );
}

/// Regression: the answer was 400, and called the batch malformed.
#[test]
fn a_valid_batch_that_finds_no_buffer_gets_503() {
    let daemon = Daemon::start_with(&["--workers", "1", "--max-memory", "32M"]);
    let body = format!("{{\"rows\": []{}}}", " ".repeat(600_000));
    let unfinished = format!(
        "POST /v1/overrides/batch HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         content-length: 1000000\r\n\r\n{body}{}",
        " ".repeat(390_000)
    );
    until("a batch finds no buffer", || {
        let mut other = TcpStream::connect(daemon.admin).unwrap();
        other.write_all(unfinished.as_bytes()).unwrap();
        let answer = http::post(daemon.admin, "/v1/overrides/batch", &body);
        assert!([200, 503].contains(&answer.status), "{answer:?}");
        answer.status == 503
    });
}
