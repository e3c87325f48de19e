//! Tests that an impossible claim about votes or the log closes the connection and never reaches
//! openraft.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::BytesMut;
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::formats::wire::{self, Envelope, FrameKind, Hello, Purpose, Sequence, SnapshotBegin};
use crate::peer::validation::{TERMS_AHEAD_MAX, check_answer};
use crate::types::{LeaderId, LogEntry, LogId, Membership, SnapshotMeta, Vote};

use super::cluster::write;
use super::handshake::{connect, hello};
use super::node::{CLUSTER, Node, until};

/// Node 2 sends a frame to node 1.
pub(super) async fn send(node: &Node, purpose: Purpose, frame: &[u8]) -> TcpStream {
    let (mut stream, _) = connect(node, &Hello { purpose, ..hello() }).await;
    stream.write_all(frame).await.unwrap();
    stream
}

async fn require_closed(mut stream: TcpStream, what: &str) {
    let closed = timeout(Duration::from_secs(2), stream.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok(), "the connection is still open after {what}");
}

fn vote_request(vote: Vote, last: LogId) -> BytesMut {
    let mut out = BytesMut::new();
    wire::put_vote(FrameKind::Vote, 1, &VoteRequest::new(vote, Some(last)), &mut out).unwrap();
    out
}

pub(super) fn append(
    vote: Vote,
    prev: Option<LogId>,
    entries: &[LogId],
    commit: LogId,
) -> BytesMut {
    let blank = |log_id: &LogId| LogEntry { log_id: *log_id, payload: EntryPayload::Blank };
    let entries: Vec<LogEntry> = entries.iter().map(blank).collect();
    let (envelope, mut out) = (Envelope { vote, commit: Some(commit) }, BytesMut::new());
    let sequence = Sequence { session: 1, number: 0 };
    wire::put_append(sequence, &envelope, prev, &entries, &mut out).unwrap();
    out
}

/// Each of these once made openraft panic, ended all elections for good, or made the node wait for
/// entries that do not exist.
#[tokio::test]
async fn impossible_claims_do_not_reach_raft() {
    let node = Node::start(1, CLUSTER, "test").await;
    node.raft.initialize(BTreeMap::from([(1, node.member.clone())])).await.unwrap();
    until("it leads", || node.raft.is_leader()).await;
    write(&node, 0..3).await;
    let last = node.raft.metrics().borrow_watched().last_applied.unwrap();
    let leader = |term, node_id| LeaderId { term, node_id };
    let vote = |leader_id, committed| Vote { leader_id, committed };
    let term = last.leader_id.term;
    let later = leader(term + 1, 2);
    let other = LogId { leader_id: later, index: last.index };
    for (what, frame) in [
        ("a vote for the last term", vote_request(vote(leader(u64::MAX, 2), false), last)),
        ("a vote for another node", vote_request(vote(leader(term + 1, 3), false), last)),
    ] {
        require_closed(send(&node, Purpose::Control, &frame).await, what).await;
    }
    let first = LogId { leader_id: later, index: 0 };
    for (what, frame) in [
        ("another leader", append(vote(leader(term + 1, 3), true), Some(last), &[], last)),
        ("another committed entry", append(vote(later, true), Some(other), &[], last)),
        ("another first entry", append(vote(later, true), None, &[first], last)),
    ] {
        require_closed(send(&node, Purpose::Append, &frame).await, what).await;
        require_closed(send(&node, Purpose::Heartbeat, &frame).await, what).await;
    }
    let meta = SnapshotMeta { last_log_id: Some(other), last_membership: Membership::default() };
    let (begin, mut frame) =
        (SnapshotBegin { vote: vote(later, true), length: 1, meta }, BytesMut::new());
    wire::put_snapshot_begin(&begin, &mut frame).unwrap();
    require_closed(send(&node, Purpose::Snapshot, &frame).await, "another snapshot").await;
    assert!(node.raft.is_leader(), "Raft has heard of none of it");

    // This leader is plausible, so the node follows it for a while. But its commit is impossible:
    // it names an entry of the old leader that comes after an entry of the new one.
    let next = LogId { leader_id: later, index: last.index + 1 };
    let far = LogId { index: 1 << 40, ..last };
    let frame = append(vote(later, true), Some(last), &[next], far);
    let mut stream = send(&node, Purpose::Append, &frame).await;
    assert!(stream.read(&mut [0; 64]).await.unwrap() > 0, "an answer");
    until("it leads again", || node.raft.is_leader()).await;
    write(&node, 3..6).await;
    assert_eq!(node.machine.entries().len(), 6);
    node.stop().await;
}

#[test]
fn a_response_knows_no_later_vote_of_this_node() {
    let vote = |term, node_id| Vote { leader_id: LeaderId { term, node_id }, committed: false };
    let sent = vote(7, 1);
    for (found, is_possible) in [
        (vote(7, 1), true),
        (vote(6, 1), true),
        (vote(8, 2), true),
        (vote(7 + TERMS_AHEAD_MAX, 2), true),
        (vote(8, 1), false),
        (vote(8 + TERMS_AHEAD_MAX, 2), false),
        (vote(u64::MAX, 2), false),
    ] {
        assert_eq!(check_answer(&sent, &found).is_ok(), is_possible, "{found}");
    }
}
