//! Tests that a new node joins as a learner, and votes only once it has caught up.

use serde_json::Value;
use tollkeeper_testkit::{Fleet, NodeAddresses};

const POLICY: &str = r#"
schema = 1
[api.shop]
[api.shop.limit]
buy = { on = "/buy", per = ["user"], bucket = "60/day burst 60", when_unavailable = "deny" }
"#;

/// Adds a node as a learner, without waiting until it votes.
fn add_learner(at: NodeAddresses, node: usize, learner: NodeAddresses) {
    let url = format!("http://{}/v1/cluster/add", at.admin);
    let body = serde_json::json!({ "node": node + 1, "peer": learner.advertised });
    let sent = ureq::post(&url)
        .config()
        .http_status_as_error(false)
        .build()
        .header("content-type", "application/json")
        .send(body.to_string());
    let text = sent.unwrap().body_mut().read_to_string().unwrap();
    let answer: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(answer, serde_json::json!({ "node": node + 1, "role": "learner" }));
}

fn role(fleet: &Fleet, at: usize, node: usize) -> Option<String> {
    let nodes = fleet.status(at)?["nodes"].as_array()?.clone();
    let found = nodes.into_iter().find(|member: &Value| member["node"] == node as u64 + 1)?;
    found["role"].as_str().map(str::to_owned)
}

/// Regression: `cluster add` gave a node a vote while it was 40,000 entries behind. The majority
/// then had to wait for that node.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_votes_only_once_it_has_caught_up() {
    let mut fleet = Fleet::plan("join-late", POLICY, 4).with_long_election_timeout().started(3);
    let leader = fleet.leader();
    let starting = fleet.start(3);
    add_learner(fleet.node_addresses[leader], 3, fleet.node_addresses[3]);
    fleet.nodes[3] = Some(starting.wait_ready());
    assert_eq!(role(&fleet, leader, 3).as_deref(), Some("learner"));

    // The node is paused, so its progress is not known. It must get no vote, and it can still be
    // removed.
    fleet.node(3).pause();
    let member = fleet.member_arg(3);
    let add = ["cluster", "add", &member, "--timeout", "1"];
    let late = fleet.leader_command(&add);
    assert_eq!(late.code, 2, "{late:?}");
    for words in ["node 4 is still a non-voting learner", "rerun this command", "cluster remove 4"]
    {
        assert!(late.stderr.contains(words), "{late:?}");
    }
    assert_eq!(role(&fleet, leader, 3).as_deref(), Some("learner"));
    // Two of three nodes can decide, because the fourth does not vote.
    let other = (leader + 1) % 3;
    fleet.kill(other);
    fleet.await_nodes_ready(&[leader]);
    let output = fleet.node(leader).client_command(&["check", "shop", "POST /buy", "user=u"]);
    assert_eq!(output.code, 0, "{output:?}");
    fleet.restart(&[other]);
    fleet.await_nodes_ready(&[0, 1, 2]);

    // The same command continues where the first one stopped.
    fleet.node(3).signal("CONT");
    let added = fleet.leader_command(&["cluster", "add", &member, "--json"]);
    assert_eq!(added.code, 0, "{added:?}");
    assert_eq!(added.json(), [serde_json::json!({ "node": 4, "role": "voter" })]);
    assert_eq!(role(&fleet, fleet.leader(), 3).as_deref(), Some("voter"));
    fleet.await_ready();
    // A peek may read an older state, so this uses a check.
    let output = fleet.node(3).client_command(&["check", "shop", "POST /buy", "user=u", "--json"]);
    assert_eq!(output.json()[0]["limits"][0]["remaining"], 58, "{output:?}");
}

/// Regression: a node that was added before it was started never joined, because the leader tried
/// only briefly to connect to it. And a learner could not be removed, because it was not seen as a
/// member.
#[test]
fn a_learner_can_join_late_and_be_removed() {
    let mut fleet = Fleet::plan("join-back", POLICY, 2).started(1);
    let starting = std::thread::scope(|scope| {
        let [at, learner] = [fleet.node_addresses[0], fleet.node_addresses[1]];
        scope.spawn(move || add_learner(at, 1, learner));
        std::thread::sleep(std::time::Duration::from_millis(500));
        fleet.start(1)
    });
    fleet.nodes[1] = Some(starting.wait_ready());
    assert_eq!(role(&fleet, 0, 1).as_deref(), Some("learner"));
    // The same number with another address is refused.
    let other = fleet.admin_command(0, &["cluster", "add", "2=127.0.0.1:1"]);
    assert!(other.code == 2 && other.stderr.contains("remove it first"), "{other:?}");
    let removed = fleet.admin_command(0, &["cluster", "remove", "2"]);
    assert_eq!(removed.code, 0, "{removed:?}");
    assert_eq!(role(&fleet, 0, 1), None);
    let again = fleet.admin_command(0, &["cluster", "remove", "2"]);
    assert!(again.code == 2 && again.stderr.contains("not a member"), "{again:?}");
}
