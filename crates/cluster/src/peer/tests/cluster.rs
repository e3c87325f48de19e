//! Tests of elections, pipelined replication, broken connections and snapshots, on three nodes with
//! in-memory stores.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::{FuturesUnordered, iter};
use openraft::errors::{ClientWriteError, RaftError};

use super::node::{CLUSTER, Node, until};
use crate::types::EncodedEntry;

const ENTRY_BYTES: usize = 512;

async fn cluster() -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node::start(id, CLUSTER, "test").await);
    }
    let members: BTreeMap<_, _> = nodes.iter().map(|n| (n.id, n.member.clone())).collect();
    nodes[0].raft.initialize(members).await.unwrap();
    nodes
}

async fn leader(nodes: &[Node]) -> usize {
    until("a leader", || nodes.iter().any(|node| node.raft.is_leader())).await;
    nodes.iter().position(|node| node.raft.is_leader()).unwrap()
}

fn entry(number: u64) -> Bytes {
    let mut bytes = BytesMut::zeroed(ENTRY_BYTES);
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes.freeze()
}

/// Writes one entry for each number, many at a time.
pub(super) async fn write(node: &Node, numbers: core::ops::Range<u64>) {
    let raft = &node.raft;
    let write = |number| async move {
        for _ in 0..500 {
            match raft.client_write(EncodedEntry(entry(number))).await {
                Ok(_) => return 1,
                // The entry was not appended. A new leader must hear from a majority first.
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                    tokio::time::sleep(core::time::Duration::from_millis(10)).await;
                }
                Err(_) => break,
            }
        }
        0
    };
    let written: u64 =
        iter(numbers.clone()).map(write).buffered(512).fold(0, async |a, b| a + b).await;
    assert_eq!(written, numbers.end - numbers.start);
}

async fn converge(nodes: &[&Node], count: usize) {
    until("all have applied", || nodes.iter().all(|n| n.machine.entries().len() == count)).await;
    let first = nodes[0].machine.entries();
    for node in nodes {
        assert!(node.machine.entries() == first, "node {} differs", node.id);
    }
}

async fn stop(nodes: Vec<Node>) {
    let stops: FuturesUnordered<_> = nodes.into_iter().map(Node::stop).collect();
    stops.collect::<Vec<()>>().await;
}

#[tokio::test]
async fn three_nodes_elect_and_replicate() {
    let nodes = cluster().await;
    let leader_id = leader(&nodes).await;
    write(&nodes[leader_id], 0..10_000).await;
    converge(&nodes.iter().collect::<Vec<_>>(), 10_000).await;
    // Raft may order concurrent writes as it likes. Each must be there exactly once.
    let mut entries = nodes[0].machine.entries();
    entries.sort_unstable_by_key(|entry| entry[..8].iter().rev().copied().collect::<Vec<_>>());
    assert!(entries.iter().cloned().eq((0..10_000).map(entry)));
    // The leader sent many entries in each request. With one entry in each, it would have sent
    // 20,000 frames to the two followers.
    let sent = nodes[leader_id].peers.counts().frames_sent.load(Relaxed);
    assert!(sent < 10_000, "{sent} frames");
    assert_eq!(
        nodes.iter().map(|n| n.peers.counts().protocol_errors.load(Relaxed)).sum::<u64>(),
        0
    );
    stop(nodes).await;
}

#[tokio::test]
async fn cut_connections_lose_nothing() {
    let nodes = cluster().await;
    let leader_id = leader(&nodes).await;
    let dialed = || nodes[leader_id].peers.counts().dialed.load(Relaxed);
    let cuts = async {
        for _ in 0..20 {
            tokio::time::sleep(core::time::Duration::from_millis(20)).await;
            let before = dialed();
            nodes[leader_id].net.cut();
            until("it connects again", || dialed() > before).await;
        }
    };
    let writes = async {
        for round in 0..10 {
            write(&nodes[leader_id], round * 500..(round + 1) * 500).await;
        }
    };
    tokio::join!(cuts, writes);
    converge(&nodes.iter().collect::<Vec<_>>(), 5_000).await;
    stop(nodes).await;
}

#[tokio::test]
async fn a_leader_that_becomes_unresponsive_is_replaced_and_rejoins() {
    let nodes = cluster().await;
    let leader_id = leader(&nodes).await;
    // Disable elections, or another candidate could depose the leader that the test writes to.
    nodes.iter().for_each(|node| node.raft.runtime_config().elect(false));
    write(&nodes[leader_id], 0..100).await;
    converge(&nodes.iter().collect::<Vec<_>>(), 100).await;

    let next = (leader_id + 1) % 3;
    nodes[leader_id].net.mute(true);
    nodes[next].raft.runtime_config().elect(true);
    until("another leader", || nodes[next].raft.is_leader()).await;
    write(&nodes[next], 100..200).await;
    nodes[leader_id].net.mute(false);
    converge(&nodes.iter().collect::<Vec<_>>(), 200).await;
    stop(nodes).await;
}

#[tokio::test]
async fn leadership_is_transferred() {
    let nodes = cluster().await;
    let leader_id = leader(&nodes).await;
    write(&nodes[leader_id], 0..10).await;
    converge(&nodes.iter().collect::<Vec<_>>(), 10).await;
    let successor = (leader_id + 1) % 3;
    nodes[leader_id].raft.trigger().transfer_leader(nodes[successor].id).await.unwrap();
    until("the successor leads", || nodes[successor].raft.is_leader()).await;
    stop(nodes).await;
}

/// The old leader never takes the leadership back, so it must let another node win an election.
#[tokio::test]
async fn a_transfer_to_a_dead_node_ends_in_an_election() {
    let mut nodes = cluster().await;
    let leader_id = leader(&nodes).await;
    write(&nodes[leader_id], 0..10).await;
    nodes.rotate_left(leader_id);
    let dead = nodes.remove(2);
    let to = dead.id;
    dead.stop().await;
    let old = *nodes[0].raft.as_leader().unwrap().leader_id();
    nodes[0].raft.trigger().transfer_leader(to).await.unwrap();
    let is_elected = |node: &Node| node.raft.as_leader().is_ok_and(|new| *new.leader_id() > old);
    until("a node is elected", || nodes.iter().any(is_elected)).await;
    write(nodes.iter().find(|node| is_elected(node)).unwrap(), 10..20).await;
    stop(nodes).await;
}

#[tokio::test]
async fn an_empty_learner_gets_a_snapshot() {
    let mut nodes = cluster().await;
    let leader_id = leader(&nodes).await;
    write(&nodes[leader_id], 0..10_000).await;
    nodes[leader_id].raft.trigger().snapshot().await.unwrap();
    until("a snapshot", || nodes[leader_id].machine.has_snapshot()).await;
    until("a purge", || {
        use openraft::async_runtime::WatchReceiver;
        nodes[leader_id].raft.metrics().borrow_watched().purged.is_some()
    })
    .await;
    let learner = Node::start(4, CLUSTER, "test").await;
    // The leader must try again after a failure.
    learner.machine.refuse(true);
    nodes[leader_id].raft.add_learner(4, learner.member.clone(), false).await.unwrap();
    let dialed = || nodes[leader_id].peers.counts().dialed.load(Relaxed);
    let before = dialed();
    until("it was refused", || dialed() > before + 3).await;
    assert!(learner.machine.entries().is_empty());
    learner.machine.refuse(false);
    until("it has the snapshot", || learner.machine.has_snapshot()).await;
    converge(&[&nodes[leader_id], &learner], 10_000).await;
    // The sender counts a snapshot once it has the answer.
    let sent = || nodes[leader_id].peers.counts().snapshots_sent.load(Relaxed);
    until("it is answered", || sent() == 1).await;
    assert_eq!(learner.peers.counts().snapshots_received.load(Relaxed), 1);
    let bytes = learner.peers.counts().bytes_received.load(Relaxed);
    assert!(bytes > 5_000_000, "{bytes} bytes");
    write(&nodes[leader_id], 10_000..10_100).await;
    converge(&[&nodes[leader_id], &learner], 10_100).await;
    nodes.push(learner);
    stop(nodes).await;
}
