//! Tests in which an impostor takes the place of the third node and sends invalid messages. The
//! other two nodes must keep running.
//!
//! Also defines `TestCluster`, which other scripted tests share.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use openraft::EntryPayload;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tollkeeper_cluster::Host;
use tollkeeper_cluster::entry::{Action, EntryData, FORMAT, ProposalId, ProposedBatch};
use tollkeeper_cluster::types::{
    EncodedEntry, LeaderId, LogEntry, LogId, Membership, NodeId, SnapshotMeta, Vote,
};
use tollkeeper_cluster::versions::APPLY_VERSION_MAX;
use tollkeeper_cluster::wire::{
    self, Envelope, FrameKind, Hello, Purpose, Sequence, SnapshotBegin, UsedBy,
};
use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::test_effort::test_effort;
use tollkeeper_engine::time::Now;

use super::clients::policy_change;
use super::clock::{TICK_NANOS, TrueTime};
use super::history::{Oracle, SharedOracle};
use super::limits::{CLUSTER, FIRST_POLICY};
use super::network::{Network, address};
use super::node::{Node, RunningNode, id, member};
use super::random::Random;

/// The member that never starts. The tests send messages in its name.
const ROGUE_NODE: usize = 2;

/// Enough time for a response, including an election.
const RESPONSE_TICKS: u64 = 500;

/// A three-member cluster without random faults, which a test drives step by step.
pub(super) struct TestCluster {
    tick: u64,
    now: TrueTime,
    pub(super) oracle: SharedOracle,
    pub(super) network: Network,
    pub(super) nodes: Vec<Node>,
}

impl TestCluster {
    fn start(seed: u64) -> Self {
        Self::start_configured(seed, ROGUE_NODE, |_| {})
    }

    pub(super) fn start_all(seed: u64) -> Self {
        Self::start_configured(seed, 3, |_| {})
    }

    /// Starts the first `count` of the three members, and waits until they decide requests.
    pub(super) fn start_configured(seed: u64, count: usize, prepare: impl Fn(&mut Node)) -> Self {
        super::random::seed_thread(seed);
        let mut random = Random::new(seed);
        let network = Network::new(3, random.fork());
        let oracle = Arc::new(Mutex::new(Oracle::new(3, false)));
        let node = |number| {
            let mut node = Node::new(number, random.fork(), 0);
            prepare(&mut node);
            node
        };
        let nodes = (0..count).map(node).collect();
        let mut all = Self { tick: 0, now: Arc::default(), oracle, network, nodes };
        (0..count).for_each(|node| all.start_node(node));
        let members: BTreeMap<_, _> = (0..3).map(|node| (id(node), member(node))).collect();
        let cluster_node = Arc::clone(&all.running_node(0).cluster_node);
        all.running_node(0).spawn(async move { cluster_node.initialize(members).await.unwrap() });
        all.require_decisions();
        all
    }

    pub(super) fn start_node(&mut self, node: usize) {
        self.nodes[node].start(&self.network, &self.now, &self.oracle).unwrap();
    }

    pub(super) fn running_node(&self, node: usize) -> &RunningNode {
        self.nodes[node].process.as_ref().unwrap()
    }

    fn leader(&self) -> usize {
        (0..ROGUE_NODE).find(|node| self.running_node(*node).cluster_node.raft.is_leader()).unwrap()
    }

    fn applied(&self, node: usize) -> LogId {
        self.running_node(node).cluster_node.proposals.applied().log_id.unwrap()
    }

    pub(super) fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.tick += 1;
            self.now.store(self.tick * TICK_NANOS, Ordering::Relaxed);
            self.oracle.lock().unwrap().now = self.tick * TICK_NANOS;
            self.network.tick(self.tick);
            self.nodes.iter().flat_map(|node| &node.process).for_each(|process| process.run(0));
        }
    }

    /// Panics if either of the first two nodes has stopped.
    pub(super) fn require_running(&self, context: &str) {
        for node in 0..ROGUE_NODE {
            if let Some(reason) = self.running_node(node).cluster_node.wait_stopped().now_or_never()
            {
                panic!("node {} ended after {context}: {reason}", id(node));
            }
        }
    }

    /// Panics unless every node decides a request and no invariant has been violated.
    pub(super) fn require_decisions(&mut self) {
        let mut batch = CommandBatch::default();
        batch.commands.push(Command::OpenSession { owner: 1 });
        for node in 0..self.nodes.len() {
            let decides = (0..20).any(|_| {
                let policy = self.running_node(node).host.policy_version();
                let mut answer =
                    self.running_node(node).cluster_node.proposals.submit(&batch, policy, None);
                self.run(RESPONSE_TICKS);
                matches!(answer.try_recv(), Ok(Ok(_)))
            });
            assert!(decides, "node {} decides nothing", id(node));
        }
        assert_eq!(self.oracle.lock().unwrap().violation, None);
    }

    /// Connects to node `to` as peer `from`, and sends `frames` after the handshake.
    fn send(&mut self, from: NodeId, to: usize, purpose: Purpose, frames: &[u8]) {
        let net = self.network.interface(ROGUE_NODE);
        let hello = Hello {
            version_min: 0,
            version_max: u16::MAX,
            cluster: CLUSTER,
            name: "sim".to_owned(),
            from,
            to: id(to),
            purpose,
            used_by: UsedBy::Dialer,
        };
        let mut out = BytesMut::new();
        wire::put_hello(&hello, &mut out).unwrap();
        let incarnation = self
            .nodes
            .iter()
            .flat_map(|node| &node.process)
            .map(|process| process.cluster_node.peers.local());
        let incarnation =
            incarnation.filter(|local| local.node == from).map(|local| local.incarnation);
        let (incarnation, last_index) = (incarnation.last().unwrap_or_default(), u64::MAX);
        let introduction = wire::Introduction { incarnation, last_index, ..Default::default() };
        wire::put_introduction(&introduction, &mut out).unwrap();
        out.put_slice(frames);
        self.running_node(to).spawn(async move {
            let mut stream = net.connect(id(to), &address(to)).await.unwrap();
            // The node may close the connection at any time.
            let _ = stream.write_all(&out).await;
            let mut answers = Vec::new();
            let _ = timeout(Duration::from_millis(50), stream.read_to_end(&mut answers)).await;
        });
        self.run(60);
    }

    /// Forwards a proposal to the leader. `fill` writes its body.
    fn forward(&mut self, from: NodeId, id: ProposalId, kind: u8, fill: impl FnOnce(&mut Vec<u8>)) {
        let leader = self.leader();
        let mut frame = Vec::new();
        frame.put_u64_le(self.applied(leader).leader_id.term);
        frame.put_u64_le(0);
        frame.put_u32_le(1);
        frame.put_u8(kind);
        if kind == CHANGE {
            id.encode(&mut frame);
        }
        fill(&mut frame);
        // The flags, and an unknown submission time.
        frame.put_u8(1);
        frame.put_u64_le(0);
        let mut out = BytesMut::new();
        wire::put_link(&frame, &mut out).unwrap();
        self.send(from, leader, Purpose::Link, &out);
    }
}

// The kinds of forwarded proposal.
const BATCH: u8 = 1;
const CHANGE: u8 = 2;

fn proposal(node: NodeId, sequence: u64) -> ProposalId {
    ProposalId { node, incarnation: 1, sequence }
}

fn undecodable_batch(id: ProposalId) -> ProposedBatch {
    let body = Bytes::from_static(b"no commands");
    ProposedBatch {
        id,
        policy: FIRST_POLICY,
        refused: Vec::new(),
        body,
        callers: 1,
        submitted_at: None,
    }
}

/// Regression test: one malformed entry stopped all nodes, and did so again at every restart.
#[test]
fn all_nodes_skip_what_is_malformed_in_the_log() {
    let mut cluster = TestCluster::start(1);
    let action = Action::Batches(vec![undecodable_batch(proposal(id(ROGUE_NODE), 1))]);
    let entry = EntryData { now: Now::default(), apply_version: 1, action }.encode();
    for entry in [entry.slice(..3), Bytes::from_static(&[FORMAT, APPLY_VERSION_MAX, 99, 99]), entry]
    {
        let up = cluster.running_node(cluster.leader());
        let cluster_node = Arc::clone(&up.cluster_node);
        up.spawn(
            async move { _ = cluster_node.raft.client_write(EncodedEntry(entry)).await.unwrap() },
        );
        cluster.run(100);
        cluster.require_running("a malformed entry");
    }
    cluster.require_decisions();
    let follower = 1 - cluster.leader();
    cluster.nodes[follower].crash(&cluster.network);
    cluster.start_node(follower);
    cluster.require_decisions();
}

/// Regression test: any node could replace the policy, or stop the other nodes.
#[test]
fn the_leader_takes_only_valid_proposals_of_members() {
    let mut cluster = TestCluster::start(1);
    let (third, fourth) = (id(ROGUE_NODE), id(ROGUE_NODE) + 1);
    let before = cluster.applied(cluster.leader());
    cluster.forward(third, proposal(third, 1), BATCH, |out| {
        undecodable_batch(proposal(third, 1)).encode(out);
    });
    let mut change = |from, id, bytes: &[u8]| {
        cluster.forward(from, id, CHANGE, |out| {
            out.put_u32_le(bytes.len() as u32);
            out.put_slice(bytes);
        });
        let leader = cluster.leader();
        (cluster.applied(leader), cluster.running_node(leader).host.policy_version())
    };
    let valid = policy_change(FIRST_POLICY + 1);
    for (from, id, bytes) in [
        (third, proposal(third, 2), &b"not a policy"[..]),
        (third, proposal(id(0), 1 << 40), &valid),
        (third, proposal(id(1), 1 << 40), &valid),
        (fourth, proposal(fourth, 1), &valid),
    ] {
        assert_eq!(change(from, id, bytes), (before, FIRST_POLICY), "{id:?} of {from}");
    }
    assert_eq!(change(third, proposal(third, 3), &valid).1, FIRST_POLICY + 1);
    cluster.require_decisions();
}

/// Such a snapshot would make the node restart from the wrong state, or fail to restart.
#[test]
fn a_snapshot_with_other_contents_than_announced_is_refused() {
    let mut cluster = TestCluster::start(1);
    let (leader, follower) = (cluster.leader(), 1 - cluster.leader());
    let cluster_node = Arc::clone(&cluster.running_node(leader).cluster_node);
    cluster
        .running_node(leader)
        .spawn(async move { cluster_node.snapshots().trigger().await.unwrap() });
    cluster.run(200);
    let data_directory = cluster.nodes[leader].open_data_directory().unwrap();
    let snapshot = data_directory.read_unverified(data_directory.latest_number().unwrap()).unwrap();
    let LogId { leader_id, index } = cluster.applied(leader);
    let leader_id = LeaderId { term: leader_id.term + 1, node_id: id(ROGUE_NODE) };
    let meta = SnapshotMeta {
        last_log_id: Some(LogId { leader_id, index: index + 1000 }),
        last_membership: Membership::default(),
    };
    let vote = Vote { leader_id, committed: true };
    let mut out = BytesMut::new();
    let length = snapshot.len() as u64;
    wire::put_snapshot_begin(&SnapshotBegin { vote, length, meta }, &mut out).unwrap();
    wire::put_numbered(FrameKind::SnapshotChunk, 0, &snapshot, &mut out).unwrap();
    wire::put_snapshot_end(crc32c::crc32c(&snapshot), &mut out).unwrap();
    cluster.send(id(ROGUE_NODE), follower, Purpose::Snapshot, &out);
    let data_directory = cluster.nodes[follower].open_data_directory().unwrap();
    assert_eq!(data_directory.latest_number(), None);
    cluster.require_decisions();
}

/// A generator of well-framed peer messages with arbitrary contents.
struct MessageFuzzer {
    random: Random,
    /// The receiver's last applied entry.
    known: LogId,
}

impl MessageFuzzer {
    /// Returns an extreme value, or one close to `near`.
    fn number(&mut self, near: u64) -> u64 {
        const EXTREME_VALUES: &[u64] = &[0, 1 << 40, 1 << 62, u64::MAX - 1, u64::MAX];
        if self.random.chance_per_mille(300) {
            return self.random.pick(EXTREME_VALUES).unwrap();
        }
        (near + self.random.below(4)).saturating_sub(1)
    }

    fn log_id(&mut self) -> LogId {
        let LogId { leader_id: LeaderId { term, node_id }, index } = self.known;
        let node_id = self.random.pick(&[node_id, id(ROGUE_NODE)]).unwrap();
        let (term, index) = (self.number(term), self.number(index));
        LogId { leader_id: LeaderId { term, node_id }, index }
    }

    fn vote(&mut self, committed: bool) -> Vote {
        let term = self.number(self.known.leader_id.term);
        Vote { leader_id: LeaderId { term, node_id: id(ROGUE_NODE) }, committed }
    }

    fn bytes(&mut self) -> Vec<u8> {
        (0..self.random.below(60)).map(|_| self.random.next_u64() as u8).collect()
    }

    /// Returns entries with consecutive indexes, which the wire format requires.
    fn entries(&mut self, prev: Option<LogId>) -> Vec<LogEntry> {
        let first = prev.map_or(0, |prev| prev.index.saturating_add(1));
        let leader_id = self.log_id().leader_id;
        let count = self.random.below(4);
        let entry = |step| {
            let mut data = self.bytes();
            if self.random.chance_per_mille(500) {
                data.splice(..0, [FORMAT, APPLY_VERSION_MAX]);
            }
            let log_id = LogId { leader_id, index: first.saturating_add(step) };
            LogEntry { log_id, payload: EntryPayload::Normal(EncodedEntry(data.into())) }
        };
        (0..count).map(entry).collect()
    }

    fn messages(&mut self, purpose: Purpose) -> BytesMut {
        let mut out = BytesMut::new();
        for number in 0..3 {
            // Some of these messages cannot be encoded.
            let _ = match purpose {
                Purpose::Control => self.call(number, &mut out),
                Purpose::Link => wire::put_link(&self.bytes(), &mut out),
                Purpose::Snapshot => {
                    let (vote, bytes) = (self.vote(true), self.bytes());
                    let last_log_id = Some(self.log_id());
                    let meta = SnapshotMeta { last_log_id, last_membership: Membership::default() };
                    let length = bytes.len() as u64;
                    wire::put_snapshot_begin(&SnapshotBegin { vote, length, meta }, &mut out)
                        .and_then(|()| {
                            wire::put_numbered(FrameKind::SnapshotChunk, 0, &bytes, &mut out)
                        })
                        .and_then(|()| wire::put_snapshot_end(crc32c::crc32c(&bytes), &mut out))
                }
                Purpose::Append | Purpose::Heartbeat => {
                    let prevs = [None, Some(self.known), Some(self.log_id())];
                    let prev = self.random.pick(&prevs);
                    let prev = prev.unwrap();
                    let envelope = Envelope { vote: self.vote(true), commit: Some(self.log_id()) };
                    let sequence = Sequence { session: 1, number };
                    let entries = self.entries(prev);
                    wire::put_append(sequence, &envelope, prev, &entries, &mut out).map(drop)
                }
            };
        }
        out
    }

    fn call(&mut self, number: u64, out: &mut BytesMut) -> Result<(), wire::WireError> {
        let last = Some(self.log_id());
        match self.random.below(4) {
            0 => wire::put_vote(
                FrameKind::Vote,
                number,
                &VoteRequest::new(self.vote(false), last),
                out,
            ),
            1 => wire::put_vote(
                FrameKind::PreVote,
                number,
                &VoteRequest::new(self.vote(false), last),
                out,
            ),
            2 => {
                let request = TransferLeaderRequest::new(self.vote(true), id(0), last);
                wire::put_transfer(number, &request, out)
            }
            _ => wire::put_numbered(FrameKind::Ask, number, &self.bytes(), out),
        }
    }
}

/// Regression test: a vote for the highest possible term stopped every node that received it, and
/// other messages made nodes wait for entries that did not exist.
#[test]
fn no_peer_message_stops_a_node() {
    for seed in 1..=test_effort(12, 1000) {
        let mut cluster = TestCluster::start(seed);
        let mut random = Random::new(seed);
        // A peer that poses as a leader can make the logs diverge permanently. Only certificates
        // prevent that.
        let leads = seed % 2 == 0;
        let purposes: &[Purpose] = if leads {
            &[Purpose::Append, Purpose::Heartbeat, Purpose::Snapshot, Purpose::Control]
        } else {
            &[Purpose::Control, Purpose::Link]
        };
        for _ in 0..20 {
            let to = random.below(2) as usize;
            let purpose = random.pick(purposes).unwrap();
            let mut message_fuzzer =
                MessageFuzzer { random: random.fork(), known: cluster.applied(to) };
            let messages = message_fuzzer.messages(purpose);
            cluster.send(id(ROGUE_NODE), to, purpose, &messages);
            cluster.require_running(&format!("{purpose} messages with seed {seed}"));
        }
        if !leads {
            cluster.require_decisions();
        }
    }
}
