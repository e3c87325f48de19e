//! Tests how commands choose among the nodes in `--admin`, and `cluster status --check`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use serde_json::json;
use tollkeeper_testkit::{Fleet, command, run};

use crate::commands::frozen_servers::run_to_end;
use crate::support::background_load::POLICY;

#[test]
#[ignore = "starts a cluster; .ci/run runs it"]
fn commands_find_the_leader_and_skip_a_dead_node_which_degrades_the_cluster() {
    let mut fleet =
        Fleet::plan("admin-addresses", POLICY, 3).with_long_election_timeout().started(3);
    let [first, second, third] = [0, 1, 2].map(|node| fleet.node_addresses[node].admin);
    let all = format!("http://{first}/,{second},{third}");
    let at_any = |words: &[&str]| run(command(words).args(["--admin", &all]));
    let check = ["cluster", "status", "--check"];
    fleet.wait_for("the check passes", |_| (at_any(&check).code == 0).then_some(()));

    fleet.make_leader(2);
    fleet.wait_for("a follower prints the leader's address", |fleet| {
        let output = fleet.admin_command(0, &["cluster", "resume-priorities"]);
        let hint = format!("node 3 is, so run the command with `--admin {third}`\n");
        (output.code == 2 && output.stderr.ends_with(&hint)).then_some(())
    });
    fleet.wait_for("the command finds the leader", |_| {
        let output = at_any(&["cluster", "resume-priorities"]);
        (output.stdout == "leader priorities are active\n").then_some(())
    });

    fleet
        .admin_command(1, &["cluster", "emergency", "shop", "allow", "--for", "1h"])
        .assert_success();
    let alarmed = at_any(&check);
    assert!(alarmed.code == 1 && alarmed.stderr.contains("`emergency` is raised"), "{alarmed:?}");

    fleet.kill(0);
    let degraded = fleet.wait_for("the check fails", |_| {
        Some(at_any(&check)).filter(|output| {
            output.stderr.contains("node 1: it does not respond")
                && output.stderr.contains(&format!("using {second}, because"))
        })
    });
    assert_eq!(degraded.code, 1);
    assert!(degraded.stdout.starts_with("node 2 is "), "{degraded:?}");
    at_any(&["cluster", "status"]).assert_success();
}

/// Regression: while a command waited for the frozen node, it probed another node, and so waited
/// for an hour.
#[test]
#[ignore = "starts a cluster; .ci/run runs it"]
fn commands_skip_a_frozen_node() {
    let fleet = Fleet::plan("admin-frozen", POLICY, 3).with_long_election_timeout().started(3);
    fleet.make_leader(2);
    fleet.node(1).pause();
    let all = [0, 1, 2].map(|node| fleet.node_addresses[node].admin.to_string()).join(",");
    let succeeds = |words: &[&str], code: i32| {
        fleet.wait_for("the command ends as expected", |_| {
            let output = run_to_end(command(words).args(["--admin", &all]));
            (output.code == code).then_some(output)
        })
    };

    succeeds(&["cluster", "resume-priorities"], 0);
    let stderr = succeeds(&["cluster", "status", "--check"], 1).stderr;
    let frozen = fleet.node_addresses[1].admin;
    assert!(stderr.contains(&format!("cannot read the alarms of {frozen}")), "{stderr}");
    succeeds(&["cluster", "transfer", "1"], 0);
}

/// Regression: `cluster add` gave up if it asked while no node was the leader.
#[test]
fn adding_a_node_continues_through_a_leader_transfer() {
    const NO_LEADER: &str = "no leader with a quorum is reachable, so nothing can be changed";
    const FOLLOWER: &str = "this node is not the leader; send the request to node 2";
    let refusal = |message| (409, json!({ "error": { "code": "REFUSED", "message": message } }));
    let mut script = vec![
        ("/v1/cluster/add", refusal(NO_LEADER)),
        ("/v1/cluster/add", (200, json!({ "node": 4, "role": "learner" }))),
        ("/v1/cluster/promote", refusal(FOLLOWER)),
        ("/v1/cluster/promote", refusal(NO_LEADER)),
        ("/v1/cluster/promote", (200, json!({ "node": 4, "role": "voter" }))),
    ]
    .into_iter();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let path = read_request(&stream);
            // Probes succeed, and the status names no leader.
            let (status, body) = if path.starts_with("/v1/cluster/") {
                let (expected, response) = script.next().unwrap();
                assert_eq!(path, expected);
                response
            } else {
                (200, json!({}))
            };
            let _ = write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}");
        }
    });

    let both = format!("{address},{address}");
    let added = run_to_end(&mut command(["cluster", "add", "4=127.0.0.1:1", "--admin", &both]));
    assert_eq!(added.assert_success().stdout, "node 4 has caught up and is now a voter\n");
}

/// Reads a whole request, and returns its path.
fn read_request(stream: &TcpStream) -> String {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let _ = reader.read_exact(&mut vec![0; length.unwrap_or(0)]);
    head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default().to_owned()
}
