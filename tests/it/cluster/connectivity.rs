//! Tests nodes that can connect in only one direction, and how a cluster reports its connectivity
//! in logs, status, metrics and health checks.

use serde_json::Value;
use tollkeeper_testkit::{Fleet, command, http, run};

use crate::support::link_proxies::{NODES, Wire, Wires};

const POLICY: &str = "schema = 1\n[api.shop.limit]\n\
                      buy = { on = 'POST /buy', per = ['user'], bucket = '1/day burst 1000', \
                      when_unavailable = 'deny' }\n";

const CONTACT: &str = "tollkeeper_cluster_in_contact";

/// Whether a node decides a request.
fn decides(fleet: &Fleet, node: usize) -> bool {
    fleet.node(node).client_command(&["check", "shop", "POST /buy", "user=u"]).code == 0
}

/// Whether a node can decide requests, if its status, its metrics and its health check agree.
fn is_ready(fleet: &Fleet, node: usize) -> Option<bool> {
    let status = fleet.status(node)?;
    let answers = [
        status["problem"] == Value::Null,
        fleet.node(node).metric(CONTACT) == 1,
        http::get(fleet.node_addresses[node].admin, "/readyz").status == 200,
    ];
    (answers[0] == answers[1] && answers[1] == answers[2]).then_some(answers[0])
}

/// Regression: a firewall blocked all connections to the leader. The leader stayed in office
/// through its outbound connections, while the other nodes decided nothing for as long as the block
/// lasted. Their metrics also reported them as healthy.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn one_direction_is_enough_and_the_log_explains_the_failure() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.unwrap();
    let mut fleet = Fleet::plan("links", POLICY, NODES);
    let wires = Wires::in_front_of(&mut fleet, &runtime);
    fleet.init(NODES);
    let leader = fleet.leader();
    let [one, other] = [(leader + 1) % NODES, (leader + 2) % NODES];
    wires.towards(leader, Wire::Stalled);
    for node in [one, other] {
        fleet.node(node).wait_for_log("the peer opens the connections");
    }
    // The leader may have handed over before the others had their new connections.
    fleet.wait_for("all decide through the leader behind the firewall", |fleet| {
        fleet.make_leader(leader);
        let serves = |node| decides(fleet, node) && is_ready(fleet, node) == Some(true);
        (serves(one) && serves(other) && fleet.leader() == leader).then_some(())
    });
    fleet.make_leader(one);
    // A node checks who the leader is only periodically.
    fleet.node(one).wait_for_log("this node leads the cluster");

    // Without a majority, nothing names a leader.
    fleet.kill(leader);
    fleet.kill(other);
    fleet.wait_for("it is not ready", |fleet| (!is_ready(fleet, one)?).then_some(()));
    assert_eq!(fleet.status(one).unwrap()["leader"], Value::Null);
    let remove = fleet.admin_command(one, &["cluster", "remove", &(other + 1).to_string()]);
    assert!(remove.stderr.contains("no leader with a quorum is reachable"), "{remove:?}");
    await_story(&fleet, one, [true; 3]);
    fleet.restart(&[leader, other]);
    fleet.await_ready();
    await_story(&fleet, one, [false; 3]);

    // The node may still lead in its old term when the others are back. So only two leaders are certain.
    let log = fleet.stop(one);
    let leaders = lines(&log).filter(|line| has_message(line, "leads the cluster"));
    let leaders: Vec<_> =
        leaders.map(|line| (line["term"].as_u64(), line["node"].as_u64())).collect();
    assert!(leaders.is_sorted_by(|before, after| before < after), "{log}");
    for node in [leader, one] {
        assert!(leaders.iter().any(|(_, it)| *it == Some(node as u64 + 1)), "{log}");
    }
    let story = ["leads the cluster", OUTAGE[0], OUTAGE[1], SILENCE[0], SILENCE[1]];
    let rest = lines(&log).filter(|line| !story.iter().any(|words| has_message(line, words)));
    assert!(rest.count() < 30, "{log}");
}

/// What the log says when a problem begins, and when it ends.
const OUTAGE: [&str; 2] = ["gets no exact decisions", "gets exact decisions again"];
const SILENCE: [&str; 2] = ["a node is not responding", "a node is responding again"];

/// The fields of each line of a log.
fn lines(log: &str) -> impl Iterator<Item = Value> {
    log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["fields"].take())
}

fn has_message(line: &Value, words: &str) -> bool {
    line["message"].as_str().is_some_and(|message| message.contains(words))
}

/// Waits until the log of a node says which of these problems it has: an outage, and the silence of each
/// other node. A problem may come several times, but its beginning and its end must alternate.
fn await_story(fleet: &Fleet, node: usize, expected: [bool; 3]) {
    let peer = |step: usize| Value::from((node + step) % NODES + 1);
    fleet.wait_for("the log tells what has happened", |fleet| {
        let log = fleet.node(node).log();
        let lasts = |(words, about): ([&str; 2], Value)| {
            let lines = lines(&log).filter(|line| line["node"] == about);
            let logged: Vec<Value> =
                lines.filter(|line| words.iter().any(|phrase| has_message(line, phrase))).collect();
            assert!(
                logged
                    .iter()
                    .zip(words.iter().cycle())
                    .all(|(line, phrase)| has_message(line, phrase)),
                "{log}"
            );
            logged.len() % 2 == 1
        };
        let found = [(OUTAGE, Value::Null), (SILENCE, peer(1)), (SILENCE, peer(2))].map(lasts);
        (found == expected).then_some(())
    });
}

/// Regression: if one node did not respond, the others had joined a cluster that never started, and
/// refused the next attempt. A waiting node also told clients that it has no such path.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_cluster_that_could_not_begin_begins_at_the_next_attempt() {
    let mut fleet = Fleet::plan("init-again", POLICY, 3);
    let members: Vec<String> = (0..3).map(|node| fleet.member_arg(node)).collect();
    let members = members.iter().flat_map(|member| ["--member", member]);
    let init: Vec<&str> = ["cluster", "init"].into_iter().chain(members).collect();
    let mut starting = vec![fleet.start(0), fleet.start(1)];
    fleet.wait_for("it waits", |fleet| fleet.status(0));
    let early = fleet.admin_command(0, &["status"]);
    assert!(early.stderr.contains("has not joined a cluster yet"), "{early:?}");
    let failed = fleet.admin_command(0, &init);
    assert!(failed.stderr.contains("rerun this command"), "{failed:?}");
    assert!(failed.stderr.contains("Connection refused"), "{failed:?}");
    starting.push(fleet.start(2));
    let begun = fleet.admin_command(0, &init);
    assert_eq!(begun.code, 0, "{begun:?}");
    // The next command must work at once.
    let status = fleet.admin_command(0, &["status"]);
    assert_eq!(status.code, 0, "{status:?}");
    fleet.nodes = starting.into_iter().map(|node| Some(node.wait_ready())).collect();
    fleet.await_ready();
    assert!((0..3).all(|node| decides(&fleet, node)));
}

/// A new node told clients that their API does not exist, until the log had brought it the policy. And
/// its uptime was the age of the cluster.
#[test]
fn a_new_node_answers_clients_once_it_knows_the_policy() {
    let mut fleet = Fleet::plan("links-join", POLICY, 2).started(1);
    let starting = fleet.start(1);
    let server = fleet.node_addresses[1].clients.to_string();
    let client = std::thread::spawn(move || {
        let check = ["check", "shop", "POST /buy", "user=u", "--server", &server];
        loop {
            let output = run(&mut command(check));
            if output.code == 0 {
                return;
            }
            assert!(!output.stderr.contains("no API"), "{output:?}");
        }
    });
    let member = fleet.member_arg(1);
    let added = fleet.admin_command(0, &["cluster", "add", &member]);
    assert_eq!(added.code, 0, "{added:?}");
    fleet.nodes[1] = Some(starting.wait_ready());
    client.join().unwrap();
    let uptime = |node: usize| {
        let status = fleet.node(node).admin_command(&["status", "--json"]).json().remove(0);
        status["uptime_seconds"].as_f64().unwrap()
    };
    let (new, old) = (uptime(1), uptime(0));
    assert!(new < old, "{new} s, {old} s");
}

/// `cluster init` succeeded with a policy that had errors, and the nodes were never ready.
#[test]
fn a_new_node_refuses_a_policy_with_errors() {
    let fleet = Fleet::plan("wrong-policy", &POLICY.replace("bucket", "buckit"), 1);
    assert!(fleet.start(0).try_wait_ready().is_err_and(|log| log.contains("buckit")));
}
