//! Tests `--self-replace`, with which a node that has lost its data rejoins automatically under its
//! stable node id.

use serde_json::Value;
use tollkeeper_testkit::{Fleet, command, run};

const POLICY: &str = "schema = 1\napi.shop.limit.buy = { per = ['user'], level = 100 }\n";

/// The difference between successive Raft node ids for one stable node id.
const STABLE_NODE_ID_MODULUS: u64 = 10_000_000_000;

/// Three nodes with certificates.
fn three(name: &str) -> Fleet {
    let mut fleet = Fleet::plan(name, POLICY, 3);
    let certificates = fleet.directory.0.join("tls");
    std::fs::create_dir(&certificates).unwrap();
    for words in ["cert ca", "cert node --cluster test 1=a 2=b 3=c"] {
        run(command(words.split(' ')).current_dir(&certificates)).assert_success();
    }
    for (node, environment) in fleet.environment[..3].iter_mut().enumerate() {
        environment.push(("TOLLKEEPER_TLS".into(), format!("tls/node-{}", node + 1)));
    }
    fleet.flags = vec!["--self-replace".to_owned()];
    fleet
}

/// Waits until the members are voters 1 and 2, and a voter with stable node id 3 whose Raft node id
/// exceeds `old`. Returns that Raft node id. A slow machine may skip some ids.
fn await_successor(fleet: &Fleet, old: u64) -> u64 {
    fleet.wait_for("a new node votes on seat 3", |fleet| {
        let nodes = fleet.status(2)?["nodes"].as_array()?.clone();
        let voter = |member: &Value| member["node"].as_u64().filter(|_| member["role"] == "voter");
        match nodes.iter().map(voter).collect::<Option<Vec<u64>>>()?[..] {
            [1, 2, new] if new > old && new % STABLE_NODE_ID_MODULUS == 3 => Some(new),
            _ => None,
        }
    })
}

/// The units that a node says are left, once it has an exact answer.
fn left(fleet: &Fleet, node: usize, verb: &str) -> u64 {
    fleet.wait_for("an exact answer", |fleet| {
        let answer = fleet.node(node).client_command(&[verb, "shop", "GET /", "user=u", "--json"]);
        let answer = answer.json().pop().filter(|answer| answer["error"].is_null())?;
        answer["limits"][0]["remaining"].as_u64()
    })
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_empty_node_rejoins_with_its_certificate_again_and_again() {
    let mut fleet = three("seats-lost");
    fleet.init(3);
    let before = left(&fleet, 0, "check");
    let mut number = 3;
    for _ in 0..2 {
        fleet.kill(2);
        std::fs::remove_dir_all(fleet.data_directory(2)).unwrap();
        fleet.restart(&[2]);
        number = await_successor(&fleet, number);
    }
    // The manual names this log field.
    assert!((0..2).any(|node| fleet.node(node).log().contains(r#""seat":3,"#)));
    // It keeps its number, and its vote makes the majority.
    fleet.stop(2);
    fleet.restart(&[2]);
    fleet.await_ready();
    fleet.kill(0);
    assert!(left(&fleet, 2, "check") < before);
    assert_eq!(fleet.status(2).unwrap()["node"], number);
    let again = fleet.leader_command(&["cluster", "add", &fleet.member_arg(2)]);
    assert!(again.stderr.contains(&format!("node {number} already uses --node-id 3")), "{again:?}");
}

#[test]
fn a_removed_node_waits_until_its_stable_node_id_is_opened_again() {
    let mut fleet = three("seats-closed");
    fleet.init(3);
    fleet.make_leader(0);
    fleet.admin_command(2, &["cluster", "snapshot"]).assert_success();
    fleet.leader_command(&["cluster", "remove", "3"]).assert_success();
    fleet
        .wait_for("the node waits", |fleet| (fleet.status(2)?["state"] == "waiting").then_some(()));
    fleet.wait_for("the seat is opened", |fleet| {
        // The request is refused during an election. If it ends early, the leader continues
        // automatically.
        let added = fleet.leader_command(&["cluster", "add", &fleet.member_arg(2)]);
        let is_done = added.stdout.ends_with("0000000003 has caught up and is now a voter\n");
        (is_done || added.stderr.contains("already uses --node-id 3")).then_some(())
    });
    await_successor(&fleet, 3);
}

/// A node logged that it had loaded its changed file, but had replayed the old one from its log.
#[test]
fn a_node_of_a_cluster_says_that_it_ignores_its_policy_file() {
    let mut fleet = Fleet::plan("seats-policy", POLICY, 1).started(1);
    fleet.stop(0);
    fleet.directory.write("policy.toml", &POLICY.replace("100", "5"));
    fleet.restart(&[0]);
    assert!(fleet.node(0).ready_line.contains("policy: the cluster's log, which once got it from"));
    fleet.node(0).wait_for_log("policy.toml differs from the active policy and is ignored");
    assert_eq!(left(&fleet, 0, "peek"), 100);
}

#[test]
fn backups_go_to_a_pipe_or_a_directory_and_a_waiting_node_starts_from_one() {
    let mut fleet = Fleet::plan("seats-backup", POLICY, 1).started(1);
    let before = left(&fleet, 0, "check");
    let by_name = format!("localhost:{}", fleet.node_addresses[0].admin.port());
    let piped = command(["backup", "-", "--admin", &by_name]).output().unwrap();
    let file = fleet.directory.0.join("piped");
    std::fs::write(&file, piped.stdout).unwrap();
    run(command(["snapshot", "inspect"]).arg(&file)).assert_success();

    let directory = fleet.directory.0.join("backups");
    std::fs::create_dir(&directory).unwrap();
    let [cut, oldest, old] = [("1", ".tmp"), ("2", ""), ("3", "")]
        .map(|(day, ending)| format!("2020-01-0{day}T000000Z.backup{ending}"));
    for name in [&cut, &oldest, &old, "mine.backup"] {
        std::fs::write(directory.join(name), "").unwrap();
    }
    let directory_name = directory.to_str().unwrap();
    fleet.admin_command(0, &["backup", directory_name, "--keep", "2"]).assert_success();
    let are_there = [&cut, &oldest, &old, "mine.backup"].map(|name| directory.join(name).exists());
    assert_eq!(are_there, [false, false, true, true]);

    fleet.kill(0);
    std::fs::remove_dir_all(fleet.data_directory(0)).unwrap();
    let starting = fleet.start(0);
    fleet
        .wait_for("the node waits", |fleet| (fleet.status(0)?["state"] == "waiting").then_some(()));
    let (data, member) = (fleet.data_directory(0), fleet.member_arg(0));
    let to = ["--data", &data, "--cluster", "test", "--member", &member];
    run(command(["restore", directory_name]).args(to)).assert_success();
    fleet.nodes[0] = Some(starting.wait_ready());
    fleet.await_ready();
    assert_eq!(left(&fleet, 0, "peek"), before);
}
