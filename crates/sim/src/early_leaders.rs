//! Tests of situations in which a leader must not reply early, and which random runs rarely reach.

use std::pin::pin;
use std::sync::Arc;

use tollkeeper_redis::request::{AtomicUnit, put_command};
use tollkeeper_service::StoreRequest;

use super::rogue_peer::TestCluster;

/// Returns whether `node` replies to a Redis write on the first poll, and so before replicating it.
pub(super) fn replies_immediately(cluster: &TestCluster, node: usize) -> bool {
    let mut commands = Vec::new();
    put_command(&mut commands, [&b"incr"[..], b"count"]);
    let mut request = StoreRequest::default();
    AtomicUnit { flags: 0, database: 0, watched: b"", commands: &commands }
        .encode(&mut request.units);

    let service = Arc::clone(cluster.running_node(node).host.service());
    let future = async { request.execute(&service, &|| service.now()).await };
    cluster.running_node(node).poll(pin!(future)).is_ready()
}

/// After a pause, a worker may run before the Raft thread has learned of the new leader.
#[test]
fn a_leader_that_has_slept_through_an_election_gives_no_early_reply() {
    let mut cluster = TestCluster::start_configured(1, 3, |node| node.replies_early = true);
    let leader =
        (0..3).find(|node| cluster.running_node(*node).cluster_node.raft.is_leader()).unwrap();
    let was_early = (0..10).any(|_| {
        let is_early = replies_immediately(&cluster, leader);
        cluster.run(300);
        is_early
    });
    assert!(was_early);

    let sleeper = cluster.nodes[leader].process.take();
    cluster.run(2000);
    assert!(
        cluster
            .nodes
            .iter()
            .flat_map(|node| &node.process)
            .any(|process| process.cluster_node.raft.is_leader())
    );
    cluster.nodes[leader].process = sleeper;
    assert!(!replies_immediately(&cluster, leader), "it replies after its successor");
}

/// Regression test: a candidate with a slow disk deposed the new leader after 30 ms, so that one
/// failover lost writes twice.
#[test]
fn a_new_leader_gives_no_early_reply_for_an_election_timeout() {
    let mut cluster = TestCluster::start_configured(1, 3, |node| node.replies_early = true);
    let old =
        (0..3).find(|node| cluster.running_node(*node).cluster_node.raft.is_leader()).unwrap();
    cluster.nodes[old].crash(&cluster.network);
    let new = (0..3000).find_map(|_| {
        cluster.run(1);
        (0..3)
            .find(|node| *node != old && cluster.running_node(*node).cluster_node.raft.is_leader())
    });

    let early_after = (10..1000).step_by(10).find(|_| {
        cluster.run(10);
        replies_immediately(&cluster, new.unwrap())
    });
    assert!(early_after >= Some(150), "{early_after:?}");
}
