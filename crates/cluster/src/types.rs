//! The types that openraft is instantiated with, and aliases for openraft's own types. No other
//! shipped crate depends on openraft.

use core::fmt;
use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::runtime::Runtime;

/// The error for a request that only the leader can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotLeader {
    #[error("this node is not the leader; send the request to node {0}")]
    OtherLeader(NodeId),
    #[error("no leader with a quorum is reachable, so nothing can be changed")]
    NoLeader,
}

/// A Raft node id. An id is never reused, even after its node is removed.
pub type NodeId = u64;

/// The exclusive upper bound on stable node ids. A node that replaces itself adds this to its Raft
/// node id, so the nodes with the stable id 3 are 3, 10000000003, 20000000003 and so on.
pub const STABLE_NODE_ID_MODULUS: NodeId = 10_000_000_000;

/// Returns a node's *stable node id*: its `--node-id`, which its certificate also names. The stable
/// id stays the same when the node gets a new Raft node id.
pub const fn stable_node_id(node: NodeId) -> NodeId {
    node % STABLE_NODE_ID_MODULUS
}

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub TypeConfig:
        D = EncodedEntry,
        R = ApplyResponse,
        NodeId = NodeId,
        Node = Member,
        AsyncRuntime = Runtime,
);

/// The payload of a log entry, as encoded by `formats::entry`. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedEntry(pub Bytes);

/// The state machine's response to openraft. It is empty because the node that proposed a request
/// replies to the caller itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResponse;

/// The addresses of a cluster member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The address for peers, as `HOST:PORT`.
    pub peer: String,
    /// The address for clients of the binary protocol. Empty if unknown.
    pub clients: String,
}

/// The nodes that were removed from the cluster and have not become members again.
pub type RemovedNodes = tokio::sync::watch::Sender<BTreeSet<NodeId>>;

/// The maximum number of removed nodes to remember. Beyond this, the lowest id is evicted.
pub const REMOVED_NODES_MAX: usize = 10_000;

/// The position of a log entry: term, leader and index.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// The term and node id of a leader.
pub type LeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;
/// The term and candidate that a node has voted for, and whether a quorum has granted that vote.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
/// A membership, with the id of the log entry that established it.
pub type Membership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot file with its Raft metadata.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;
pub type LogEntry = openraft::type_config::alias::EntryOf<TypeConfig>;

/// Returns the time since a quorum last acknowledged this leader, on openraft's clock. `None` if no
/// quorum ever has.
pub(crate) fn since_quorum_ack<SM>(
    leader: &openraft::raft::Leader<TypeConfig, SM>,
) -> Option<Duration>
where
    SM: openraft::storage::RaftStateMachine<TypeConfig>,
{
    use openraft::Instant;
    leader.last_quorum_acked().map(|acked| acked.elapsed())
}

/// Returns how long ago a leader sent the last message that `follower` has acknowledged.
pub(crate) fn since_heartbeat_ack(
    metrics: &openraft::RaftMetrics<TypeConfig>,
    follower: NodeId,
) -> Option<Duration> {
    use openraft::Instant;
    let acked = metrics.heartbeat.as_ref()?.get(&follower)?.as_ref()?;
    Some(Instant::elapsed(&**acked))
}

/// A complete and verified local snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The snapshot's number in the data directory.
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

/// A member, as listed in a status or a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedMember {
    pub node: NodeId,
    /// The member's address for peers.
    pub peer: String,
    pub is_voter: bool,
}

/// Returns all voters and learners, sorted by node id.
pub(crate) fn list_members(members: &Membership) -> Vec<ListedMember> {
    let members = members.membership();
    let mut list = Vec::new();
    for (&node, member) in members.nodes() {
        let is_voter = members.voter_ids().any(|voter| voter == node);
        list.push(ListedMember { node, peer: member.peer.clone(), is_voter });
    }
    list
}

/// A condition that prevents a member from participating in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberFault {
    /// The member has an empty data directory, and is waiting to join.
    Empty,
    /// The member has less of the log than it once had.
    Regressed,
    /// A second process with the member's id has connected from this address.
    Duplicate(String),
}
