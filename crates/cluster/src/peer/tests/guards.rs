//! Tests of a follower with a slow or dead disk, and of a snapshot that ends inside its log. The
//! test acts as node 2, the leader of node 1.

use std::time::Duration;

use bytes::BytesMut;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{StreamAppendError, StreamAppendResult};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::formats::wire::{self, Frame, FrameKind, Purpose, SnapshotBegin};
use crate::types::{LeaderId, LogId, Membership, SnapshotMeta, TypeConfig, Vote};

use super::claims::{append, send};
use super::node::{CLUSTER, Node, until};

const LEADER: LeaderId = LeaderId { term: 2, node_id: 2 };
const VOTE: Vote = Vote { leader_id: LEADER, committed: true };

fn id(index: u64) -> LogId {
    LogId { leader_id: LEADER, index }
}

/// Skips frames until one of this kind comes.
async fn receive(stream: &mut TcpStream, kind: FrameKind) -> Frame {
    let kinds = [kind, FrameKind::Ping, FrameKind::SnapshotReady, FrameKind::SnapshotWorking];
    let mut input = BytesMut::new();
    loop {
        match wire::read_frame(&mut input, &kinds).unwrap() {
            Some(frame) if frame.kind == kind => return frame,
            Some(_) => {}
            None => input.extend([stream.read_u8().await.unwrap()]),
        }
    }
}

async fn answer(stream: &mut TcpStream) -> StreamAppendResult<TypeConfig> {
    let frame = timeout(Duration::from_secs(30), receive(stream, FrameKind::AppendAnswer)).await;
    wire::read_append_response(&frame.unwrap().body).unwrap().1
}

/// A node with entries 0 to 5, of which the first is committed.
async fn follower() -> Node {
    let node = Node::start(1, CLUSTER, "test").await;
    let entries = append(VOTE, None, &[0, 1, 2, 3, 4, 5].map(id), id(0));
    assert_eq!(answer(&mut send(&node, Purpose::Append, &entries).await).await, Ok(Some(id(5))));
    node
}

#[tokio::test]
async fn heartbeats_are_answered_while_the_disk_is_slow_but_not_while_it_is_dead() {
    let node = follower().await;
    node.log.stall();
    let _entries = send(&node, Purpose::Append, &append(VOTE, Some(id(5)), &[id(6)], id(0))).await;
    until("it has entry 6", || node.raft.metrics().borrow_watched().last_log_index == Some(6))
        .await;

    let old = Vote { leader_id: LeaderId { term: 1, ..LEADER }, ..VOTE };
    let mut stream = send(&node, Purpose::Heartbeat, &append(old, None, &[], id(0))).await;
    assert_eq!(answer(&mut stream).await, Err(StreamAppendError::HigherVote(VOTE)));
    let heartbeat = append(VOTE, Some(id(5)), &[], id(0));
    for _ in 0..16 {
        stream.write_all(&heartbeat).await.unwrap();
        assert_eq!(answer(&mut stream).await, Ok(Some(id(5))));
    }
    stream.write_all(&heartbeat).await.unwrap();
    assert!(timeout(Duration::from_millis(200), answer(&mut stream)).await.is_err());
    node.log.resume();
    assert_eq!(answer(&mut stream).await, Ok(Some(id(5))));
    node.stop().await;
}

#[tokio::test]
async fn entries_after_a_snapshot_that_ends_inside_the_log_are_applied() {
    let node = follower().await;
    let meta = SnapshotMeta { last_log_id: Some(id(2)), last_membership: Membership::default() };
    let mut frames = BytesMut::new();
    wire::put_snapshot_begin(&SnapshotBegin { vote: VOTE, length: 0, meta }, &mut frames).unwrap();
    wire::put_snapshot_end(0, &mut frames).unwrap();
    receive(&mut send(&node, Purpose::Snapshot, &frames).await, FrameKind::SnapshotDone).await;

    let mut stream = send(&node, Purpose::Heartbeat, &append(VOTE, Some(id(5)), &[], id(5))).await;
    assert_eq!(answer(&mut stream).await, Ok(Some(id(5))));
    until("all is applied", || node.raft.metrics().borrow_watched().last_applied == Some(id(5)))
        .await;
    node.stop().await;
}
