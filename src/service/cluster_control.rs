//! Commands for the whole cluster, as operators give them: change the policy, add and remove nodes,
//! ask for the status. `node` implements them.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;

use serde::{Deserialize, Serialize};

use crate::engine::group::Undecided;
use crate::metrics::cells::ClusterFigures;
use crate::policy::{ChangeResult, OperatorChange};

use super::Author;
use super::observe::activity::{Answer, DiskReport, Question};

/// Resolves to the result of a command, or to the reason why it failed, for people.
pub type ClusterFuture<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

/// Resolves once a change is replicated and this node has applied it. The outer error says that the
/// cluster did not decide; the inner one says, for people, why the change is not valid.
pub type ChangeReply =
    Pin<Box<dyn Future<Output = Result<Result<ChangeResult, String>, Undecided>> + Send>>;

/// Commands for a cluster, given to any of its nodes.
pub trait ClusterControl: Send + Sync {
    /// Makes an operator change on all nodes.
    fn apply_change(&self, change: &OperatorChange) -> ChangeReply;

    /// A member that did not know batches of changes when this node last saw it.
    fn older_member(&self) -> Option<u64>;

    /// A member that this node has not seen since it started.
    fn unseen_member(&self) -> Option<u64>;

    /// Puts a policy in force on all nodes. `origin` says where it comes from; `texts` are its
    /// files by name.
    fn apply_policy(&self, origin: String, texts: Vec<(String, String)>) -> ChangeReply;

    /// This node's metrics of the cluster.
    fn figures(&self) -> ClusterFigures;

    /// The status of all nodes, as this one sees them.
    fn status(&self) -> ClusterFuture<ClusterStatus>;

    /// The alarms that this node has raised: what is wrong, and what to do.
    fn alarms(&self) -> Vec<String>;

    /// This node's disk.
    fn disk(&self) -> DiskReport;

    /// Asks all other nodes. Returns the number of each, and its answer if that has come in time.
    fn ask_others(&self, question: Question) -> ClusterFuture<Vec<(u64, Option<Answer>)>>;

    /// Whether this node can decide requests. Returns a sentence about its state.
    ///
    /// # Errors
    /// What the node is waiting for.
    fn readiness(&self) -> Result<String, String>;

    /// Adds a node as a learner. `peer` is its address for other nodes. Does nothing if it is one
    /// already.
    fn add(&self, node: u64, peer: String) -> ClusterFuture<()>;

    /// Makes a learner a voter if it has caught up with the log. Returns how far it is.
    fn promote(&self, node: u64) -> ClusterFuture<Promotion>;

    /// Removes a node.
    fn remove(&self, node: u64) -> ClusterFuture<()>;

    /// Transfers leadership to a node; `None`: to any node that has caught up. Returns the new
    /// leader.
    fn transfer(&self, to: Option<u64>) -> ClusterFuture<u64>;

    /// Writes a snapshot on this node, and deletes the log entries that it has.
    fn snapshot(&self) -> ClusterFuture<()>;

    /// Sets the cluster's wall time to the clocks of a majority.
    fn repair_clock(&self) -> ClusterFuture<()>;
}

/// Starts a new cluster of these members: node ids with their addresses for peers. Also logs who
/// has started it.
pub type InitCluster =
    Box<dyn Fn(Author, BTreeMap<u64, String>) -> ClusterFuture<NewCluster> + Send + Sync>;

/// A cluster that was just started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewCluster {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's random id.
    pub id: String,
    /// Addresses for peers, by node id.
    pub members: BTreeMap<u64, String>,
}

/// Whether a node has become a voter.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(tag = "role")]
pub enum Promotion {
    /// It is a voter.
    #[serde(rename = "voter")]
    Votes,
    /// It is still a learner.
    #[serde(rename = "learner")]
    Learns {
        /// How many log entries it has yet to apply. `None` if it does not answer.
        lag: Option<u64>,
        /// It becomes a voter once its lag is at most this.
        lag_max: u64,
    },
}

/// The status of a cluster, as one node sees it. A node that waits to join sends only `node` and
/// `state`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterStatus {
    /// Id of the node that reports.
    pub node: u64,
    /// Its Raft state: `leader`, `follower` and so on.
    pub state: String,
    /// Id of the leader, if it has a majority and the node hears from it.
    pub leader: Option<u64>,
    /// Why the node cannot decide requests. `None`: it can.
    pub problem: Option<String>,
    /// The alarms that are raised, by name: what is wrong, and what to do.
    pub alarms: BTreeMap<String, String>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last log entry that this node has applied.
    pub applied: u64,
    /// Cluster time, in nanoseconds.
    pub cluster_time_ns: u64,
    /// Wall time, as clients are told it.
    pub wall_time: String,
    /// The time for calendar windows. If it is later, they stand still.
    pub calendar_time: String,
    /// By how much windows are ahead of the clocks of a majority, if one answers.
    pub clock_lead_seconds: Option<f64>,
    /// Size of this node's log.
    pub log_bytes: u64,
    /// Its budget, if it has one.
    pub log_bytes_max: Option<u64>,
    /// What is left on its disk.
    pub disk_free_bytes: Option<u64>,
    /// Version of the policy in force.
    pub policy: String,
    /// Index of the last log entry in the newest snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last entry that was removed from the log.
    pub purged_index: Option<u64>,
    /// Whether this node's counters ever differed from another node's at the same log entry.
    pub diverged: bool,
    /// The nodes that hold shares, in ascending order.
    pub holders: Vec<u64>,
    /// How many holders the cluster has ever written off.
    pub write_offs: u64,
    /// All members.
    pub nodes: Vec<MemberStatus>,
    /// What this node has counted since it started.
    pub counts: ClusterCounts,
}

/// The status of one member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    /// Its node id.
    pub node: u64,
    /// Its address for peers.
    pub peer: String,
    /// `voter` or `learner`.
    pub role: String,
    /// Whether it answers.
    pub reachable: bool,
    /// Index of the last log entry that it has applied.
    pub applied: Option<u64>,
    /// How many log entries it has yet to apply.
    pub lag: Option<u64>,
    /// A hash of its counters. Two nodes must have the same hash at the same `state_hash_at`.
    pub state_hash: Option<String>,
    /// Index of the log entry after which the hash was computed.
    pub state_hash_at: Option<u64>,
    /// How far its wall clock is ahead of this node's, in milliseconds.
    pub clock_offset_ms: Option<f64>,
    /// The number of its counters.
    pub keys: Option<u64>,
    /// Whether it holds shares, so that it may answer from memory.
    pub holds_shares: bool,
}

/// What a node has counted of its cluster since it started.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterCounts {
    /// Log entries that it proposed as the leader.
    pub entries: u64,
    /// Groups of requests in these entries.
    pub groups: u64,
    /// Commands that it has applied from the log, whichever node proposed them.
    pub commands: u64,
    /// Size of the entries that it proposed, in bytes.
    pub entry_bytes: u64,
    /// Groups and changes that it forwarded to the leader.
    pub forwarded: u64,
    /// Entries that it proposed again, because Raft had not appended them.
    pub resubmitted: u64,
    /// Checks that it denied by its own counters, without a log entry.
    pub shortcut_denials: u64,
    /// Entries that it proposed and then applied. The next three fields say how long that took.
    pub commits: u64,
    /// The median, in microseconds.
    pub commit_p50_us: u64,
    /// The 99th percentile, in microseconds.
    pub commit_p99_us: u64,
    /// The 99.9th percentile, in microseconds.
    pub commit_p999_us: u64,
    /// Groups and changes that wait for their log entry.
    pub waiting: usize,
}
