//! The types that this crate gives to openraft, and short names for openraft's own types. No other
//! crate sees openraft.

use core::fmt;
use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::runtime::Runtime;

/// This node was asked for something that only the leader can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotLeader {
    /// This other node leads.
    #[error("this node does not lead; ask node {0}")]
    OtherLeader(NodeId),
    /// This node knows no leader.
    #[error("no leader with a majority can be reached, so nothing can be changed")]
    NoLeader,
}

/// The number of a node in its cluster. A number is never used again, even after the node is
/// removed.
pub type NodeId = u64;

/// All seats are below this. A node that replaces itself adds it to its number, so the nodes on
/// seat 3 are 3, 10000000003, 20000000003 and so on.
pub const STABLE_NODE_ID_MODULUS: NodeId = 10_000_000_000;

/// The *seat* of a node: its `--node-id`, and what its certificate names. It stays when the node
/// gets a new number in Raft.
pub const fn stable_node_id(node: NodeId) -> NodeId {
    node % STABLE_NODE_ID_MODULUS
}

openraft::declare_raft_types!(
    /// Our types, for openraft.
    pub TypeConfig:
        D = EncodedEntry,
        R = ApplyResponse,
        NodeId = NodeId,
        Node = Member,
        AsyncRuntime = Runtime,
);

/// The data of a log entry, encoded by `entry`. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedEntry(pub Bytes);

/// What the state machine returns to Raft for an applied entry: nothing. The node that proposed a
/// request answers its caller itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResponse;

/// How to reach a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its address for peers, `HOST:PORT`.
    pub peer: String,
    /// Its address for clients of the binary protocol; empty if unknown.
    pub clients: String,
}

/// The nodes that were removed from the cluster, and are not members again.
pub type RemovedNodes = tokio::sync::watch::Sender<BTreeSet<NodeId>>;

/// The most removed nodes that are remembered. One more replaces the one with the lowest number.
pub const REMOVED_NODES_MAX: usize = 10_000;

/// The position of an entry in the log: term, leader and index.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// A leader, as log entries name it: term and node.
pub type LeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;
/// The term and the node for which a node has voted, and whether a majority has done so.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
/// The members, and the entry that made them so.
pub type Membership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// What Raft needs to know about a snapshot.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot file, with what Raft needs to know about it.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;
/// A log entry with its position.
pub type LogEntry = openraft::type_config::alias::EntryOf<TypeConfig>;

/// How long ago a majority last answered this leader, by Raft's clock; `None` if it never did.
pub(crate) fn since_quorum_ack<SM>(
    leader: &openraft::raft::Leader<TypeConfig, SM>,
) -> Option<Duration>
where
    SM: openraft::storage::RaftStateMachine<TypeConfig>,
{
    use openraft::Instant;
    leader.last_quorum_acked().map(|acked| acked.elapsed())
}

/// A complete and verified snapshot file of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Its number in the data directory.
    pub number: u64,
}

impl fmt::Debug for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entry({} bytes)", self.0.len())
    }
}

impl fmt::Display for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Display for ApplyResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("applied")
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.peer)
    }
}

/// A member as a status or a report lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedMember {
    /// Its number in Raft.
    pub node: NodeId,
    /// The address at which its peers reach it.
    pub peer: String,
    /// Whether it has a vote.
    pub is_voter: bool,
}

/// All voters and learners, by their numbers.
pub(crate) fn list_members(members: &Membership) -> Vec<ListedMember> {
    let members = members.membership();
    let mut list = Vec::new();
    for (&node, member) in members.nodes() {
        let is_voter = members.voter_ids().any(|voter| voter == node);
        list.push(ListedMember { node, peer: member.peer.clone(), is_voter });
    }
    list
}

/// What keeps a member from taking part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberFault {
    /// It waits to join, with an empty data directory.
    Empty,
    /// It has less of the log than it once had.
    Regressed,
    /// A second process has its number, and has connected from this address.
    Duplicate(String),
}
