//! Tests of which connections a node accepts, refuses or replaces, and how it handles invalid
//! bytes.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use proptest::prelude::Rng;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::formats::versions::{PROTOCOL_MAX, PROTOCOL_MIN};
use crate::formats::wire::{self, FrameKind, Hello, Introduction, Purpose, RefusalReason, UsedBy};
use crate::peer::NO_CLUSTER;
use crate::peer::handshake::check_hello;
use crate::types::STABLE_NODE_ID_MODULUS;

use super::node::{CLUSTER, Node, until};

pub(super) fn hello() -> Hello {
    Hello {
        version_min: PROTOCOL_MIN,
        version_max: PROTOCOL_MIN,
        cluster: CLUSTER,
        name: "test".to_owned(),
        from: 2,
        to: 1,
        purpose: Purpose::Control,
        used_by: UsedBy::Dialer,
    }
}

pub(super) async fn connect(node: &Node, hello: &Hello) -> (TcpStream, wire::Frame) {
    let mut out = BytesMut::new();
    wire::put_hello(hello, &mut out).unwrap();
    let mut stream = TcpStream::connect(&node.member.peer).await.unwrap();
    stream.write_all(&out).await.unwrap();
    let mut input = BytesMut::new();
    let answer = read(&mut stream, &mut input, &[FrameKind::Welcome, FrameKind::Refusal]).await;
    if answer.kind == FrameKind::Welcome {
        read(&mut stream, &mut input, &[FrameKind::Introduction]).await;
        out.clear();
        wire::put_introduction(&Introduction::default(), &mut out).unwrap();
        stream.write_all(&out).await.unwrap();
    }
    (stream, answer)
}

async fn read(stream: &mut TcpStream, input: &mut BytesMut, kinds: &[FrameKind]) -> wire::Frame {
    loop {
        if let Some(frame) = wire::read_frame(input, kinds).unwrap() {
            return frame;
        }
        assert!(stream.read_buf(input).await.unwrap() > 0, "no frame of {kinds:?}");
    }
}

/// Regression test: refusals used to contain the cluster's name and id, so an unauthenticated
/// client could impersonate a node after two attempts.
#[tokio::test]
async fn a_refused_node_learns_nothing() {
    let node = Node::start(1, CLUSTER, "test").await;
    let other = [8; 16];
    let cases = [
        (Hello { cluster: other, ..hello() }, RefusalReason::Cluster, "0808"),
        (Hello { cluster: NO_CLUSTER, ..hello() }, RefusalReason::Cluster, "none"),
        (Hello { name: "prod".to_owned(), ..hello() }, RefusalReason::Name, "\"prod\""),
        (
            Hello { name: "prod".to_owned(), version_max: 1, ..hello() },
            RefusalReason::Name,
            "\"prod\"",
        ),
        (Hello { to: 3, ..hello() }, RefusalReason::WrongNode, "tried to connect to node 3"),
        (Hello { from: 1, ..hello() }, RefusalReason::Itself, "node 1"),
        // Only a node that knows everything else is told this.
        (Hello { version_min: 70, version_max: 90, ..hello() }, RefusalReason::Version, "70 to 90"),
        (
            Hello { version_min: 2, version_max: PROTOCOL_MIN - 1, ..hello() },
            RefusalReason::Version,
            "2 to 11, but node 1 speaks 12 to",
        ),
    ];
    for (hello, reason, expected_text) in &cases {
        let logged = check_hello(hello, node.peers.local()).unwrap_err();
        assert_eq!(logged.reason, *reason);
        assert!(logged.detail.contains(expected_text), "{logged}");
        let (mut stream, frame) = connect(&node, hello).await;
        assert_eq!(frame.kind, FrameKind::Refusal, "{hello:?}");
        let refusal = wire::read_refusal(&frame.body).unwrap();
        let is_version = *reason == RefusalReason::Version;
        assert_eq!(
            refusal.reason,
            if is_version { RefusalReason::Version } else { RefusalReason::Cluster }
        );
        assert_eq!(refusal.detail, "see the log of the refusing node for the reason");
        assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
    }
    let refused = node.peers.counts().refused.load(Relaxed);
    assert_eq!(refused, cases.len() as u64);
    let (_stream, frame) = connect(&node, &Hello { version_max: 70, ..hello() }).await;
    let welcome = wire::read_welcome(&frame.body).unwrap();
    assert_eq!((welcome.version, welcome.cluster, welcome.from), (PROTOCOL_MAX, CLUSTER, 1));
    node.stop().await;
}

#[tokio::test]
async fn a_node_that_waits_is_bound_to_no_cluster_that_connects() {
    let node = Node::start(1, NO_CLUSTER, "test").await;
    let wrong = Hello { to: 3, ..hello() };
    assert_eq!(connect(&node, &wrong).await.1.kind, FrameKind::Refusal);
    for cluster in [CLUSTER, [9; 16], CLUSTER] {
        let (_, frame) = connect(&node, &Hello { cluster, ..hello() }).await;
        assert_eq!(wire::read_welcome(&frame.body).unwrap().cluster, cluster);
    }
    assert_eq!(node.peers.local().cluster(), NO_CLUSTER);
    node.stop().await;
}

#[tokio::test]
async fn a_newer_connection_replaces_the_old() {
    let node = Node::start(1, CLUSTER, "test").await;
    let (mut old, _) = connect(&node, &hello()).await;
    let (_new, frame) = connect(&node, &hello()).await;
    assert_eq!(frame.kind, FrameKind::Welcome);
    let ended = async { while old.read(&mut [0; 64]).await.unwrap() > 0 {} };
    tokio::time::timeout(Duration::from_secs(2), ended).await.expect("the old one is closed");
    node.stop().await;
}

/// A removed node could still vote, and forward requests.
#[tokio::test]
async fn a_removed_node_is_disconnected_and_refused() {
    let node = Node::start(1, CLUSTER, "test").await;
    let (mut stream, _) = connect(&node, &hello()).await;
    node.peers.local().removed.send_modify(|removed| _ = removed.insert(2));
    let ended = async { while stream.read(&mut [0; 64]).await.unwrap() > 0 {} };
    tokio::time::timeout(Duration::from_secs(2), ended).await.expect("it is disconnected");
    let (_, frame) = connect(&node, &hello()).await;
    assert_eq!(wire::read_refusal(&frame.body).unwrap().reason, RefusalReason::Removed);
    assert_eq!(connect(&node, &Hello { from: 3, ..hello() }).await.1.kind, FrameKind::Welcome);
    node.stop().await;
}

/// A certificate names a stable node id, so it is also valid for that node's later Raft node ids.
#[tokio::test]
async fn a_removed_node_cannot_come_back_under_another_number_unless_stable_node_ids_are_reused() {
    let node = Node::start(1, CLUSTER, "test").await;
    let local = node.peers.local();
    local.removed.send_modify(|removed| _ = removed.insert(2));
    let refusal = |from| check_hello(&Hello { from, ..hello() }, local).err().map(|why| why.reason);
    local.members.lock().unwrap().insert(STABLE_NODE_ID_MODULUS + 2);
    assert_eq!(
        [STABLE_NODE_ID_MODULUS + 2, 2 * STABLE_NODE_ID_MODULUS + 2].map(refusal),
        [None, Some(RefusalReason::WrongNode)]
    );
    local.reuses_stable_node_ids.store(true, Relaxed);
    assert_eq!(
        [2, 2 * STABLE_NODE_ID_MODULUS + 2].map(refusal),
        [Some(RefusalReason::Removed), None]
    );
    node.stop().await;
}

#[tokio::test]
async fn a_node_that_answers_for_another_is_refused() {
    let nodes = [Node::start(1, CLUSTER, "test").await, Node::start(2, CLUSTER, "test").await];
    nodes[0].peers.add_peer(3, &nodes[1].member).unwrap();
    let failures = || nodes[0].peers.counts().dial_failures.load(Relaxed);
    until("it fails", || failures() > 2).await;
    assert_eq!(nodes[0].inbox.link(3), None);
    for node in nodes {
        node.stop().await;
    }
}

/// Random bytes before and after the handshake end their connection, and the node goes on.
#[tokio::test]
async fn invalid_bytes_end_only_their_own_connection() {
    let node = Node::start(1, CLUSTER, "test").await;
    let mut runner = TestRunner::new_with_rng(
        Config::default(),
        TestRng::deterministic_rng(RngAlgorithm::ChaCha),
    );
    let rng = runner.rng();
    let purposes =
        [Purpose::Append, Purpose::Heartbeat, Purpose::Snapshot, Purpose::Control, Purpose::Link];
    for case in 0..300 {
        let mut bytes = vec![0; 1 + case % 200];
        rng.fill_bytes(&mut bytes);
        let mut stream = if case % 3 == 0 {
            TcpStream::connect(&node.member.peer).await.unwrap()
        } else {
            connect(&node, &Hello { purpose: purposes[case % 5], ..hello() }).await.0
        };
        if case % 3 == 2 {
            // Valid frames with random bodies.
            let kinds = [
                FrameKind::Append,
                FrameKind::SnapshotBegin,
                FrameKind::Vote,
                FrameKind::PreVote,
                FrameKind::Transfer,
            ];
            let mut out = BytesMut::new();
            wire::put_frame(&mut out, kinds[rng.next_u32() as usize % 5], |out| {
                out.put_slice(&bytes);
                Ok(())
            })
            .unwrap();
            bytes = out.to_vec();
        }
        // The node may have closed the connection already.
        let _ = stream.write_all(&bytes).await;
        if case % 7 == 0 {
            let _ = stream.shutdown().await;
            let _ = tokio::time::timeout(Duration::from_millis(5), stream.read(&mut [0; 64])).await;
        }
    }
    let (_stream, frame) = connect(&node, &hello()).await;
    assert_eq!(frame.kind, FrameKind::Welcome);
    assert!(node.peers.counts().protocol_errors.load(Relaxed) > 50);
    assert!(!node.raft.is_leader());
    node.stop().await;
}

#[tokio::test]
async fn idle_connections_are_closed_and_block_nobody() {
    let node = Node::start(1, CLUSTER, "test").await;
    let mut silent = Vec::new();
    for _ in 0..200 {
        silent.push(TcpStream::connect(&node.member.peer).await.unwrap());
    }
    until("they are let go", || node.peers.counts().refused.load(Relaxed) >= 200).await;
    assert_eq!(connect(&node, &hello()).await.1.kind, FrameKind::Welcome);
    node.stop().await;
}
