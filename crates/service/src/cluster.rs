//! The cluster as the service sees it, and the only file that has handles to it. `node`
//! implements the three traits, and joins the service to its cluster before any frontend opens.
//!
//! | trait | what it is for | on a single node |
//! | --- | --- | --- |
//! | [`Peers`] | queries about this node and the others | answers that there are no others |
//! | [`Consensus`] | the log, which decides requests | absent, see `check/decision_path.rs` |
//! | [`ClusterControl`] | the commands of operators | absent: [`ClusterError::Standalone`] |
//!
//! A *voter* is a member that counts for a majority. A *learner* only receives the log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::ready;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tollkeeper_engine::batch::{AppliedBatch, CommandBatch, LogHealth, SubmitError};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_policy::{ChangeResult, OperatorChange};
use tollkeeper_redis::early::EarlyStore;

use super::observe::activity::{DiskReport, PeerRequest, PeerResponse};
use super::{Author, ClusterStatus, Core};

/// The service's cluster, once it has joined one.
#[derive(Default)]
pub(super) struct ClusterHandles {
    log: OnceLock<Arc<dyn Consensus>>,
    control: OnceLock<Arc<dyn ClusterControl>>,
}

impl Core {
    /// Makes the service decide and change records through a cluster. Only the first call counts.
    pub fn join(&self, cluster: Arc<impl Consensus + ClusterControl + 'static>) {
        let _ = self.cluster.log.set(Arc::clone(&cluster) as Arc<dyn Consensus>);
        let _ = self.cluster.control.set(cluster);
    }

    /// Makes the service decide through a log, but change records by itself.
    #[cfg(any(test, feature = "testing"))]
    pub fn join_log(&self, log: Arc<dyn Consensus>) {
        assert!(self.cluster.log.set(log).is_ok());
    }

    /// The cluster's log. `None` on a single node.
    #[inline]
    pub(super) fn log(&self) -> Option<&dyn Consensus> {
        self.cluster.log.get().map(|log| &**log)
    }

    /// Whether this node is in a cluster. Most callers need not know, and ask [`Core::peers`].
    #[inline]
    pub fn is_in_cluster(&self) -> bool {
        self.log().is_some()
    }

    /// Where the policy in force comes from, for people. In a cluster, a file of that name may have
    /// changed since, or be on another machine.
    pub fn policy_origin(&self) -> String {
        let origin = &self.loaded().origin;
        if self.is_in_cluster() {
            return format!("the cluster's log, which once got it from {origin}");
        }
        origin.clone()
    }

    /// What this node knows about itself and the others. A single node answers too.
    pub fn peers(&self) -> &dyn Peers {
        self.log().map_or(&Standalone, |log| log)
    }

    /// The commands for this node's cluster.
    ///
    /// # Errors
    /// If the node is in none.
    pub fn cluster_control(&self) -> Result<&dyn ClusterControl, ClusterError> {
        self.cluster.control.get().map(|control| &**control).ok_or(ClusterError::Standalone)
    }

    /// Whether this node gives early replies while it leads.
    pub fn replies_early(&self) -> bool {
        self.early_store().is_some()
    }

    #[inline]
    pub(super) fn early_store(&self) -> Option<&dyn EarlyStore> {
        self.log()?.early_store()
    }

    /// See [`Consensus::can_time_jump`].
    pub(super) fn can_time_jump(&self) -> bool {
        self.log().is_some_and(|log| log.can_time_jump())
    }
}

/// Why a command or a query for the cluster has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterError {
    /// Caller: this node is in no cluster.
    Standalone,
    /// Operator: it cannot be done; the text says why.
    Refused(String),
}

/// The message of an error that `node` has met. Such errors have types of the crates for disks and
/// peers, which the service does not depend on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NodeReason(String);

impl NodeReason {
    /// Keeps the message of `error`.
    pub fn new(error: impl Display) -> Self {
        Self(error.to_string())
    }
}

/// Why a node of a cluster cannot decide requests.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadinessError {
    /// The node cannot use the cluster's log.
    #[error(transparent)]
    Cluster(NodeReason),
    /// The cluster is new.
    #[error("the log does not contain a policy yet")]
    NoPolicy,
}

/// Resolves to the result of a command, or to the reason why it failed.
pub type ClusterFuture<T, E = ClusterError> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// Resolves once a change is replicated and this node has applied it. The outer error says that the
/// cluster did not decide; the inner one says, for people, why the change is not valid.
pub type ChangeReply = ClusterFuture<Result<ChangeResult, NodeReason>, SubmitError>;

/// Resolves to the outcomes of a group once this node has performed it.
pub type BatchReply = oneshot::Receiver<Result<AppliedBatch, SubmitError>>;

/// The kinds of changes that some releases do not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatedChange {
    /// Several changes at once.
    Batch,
    /// An override on top of another, or for a network.
    Override,
    /// Orders for prepaid credits.
    Credits,
    /// Redis' command `INCREX`.
    Increx,
    /// The revocation of a part of a grant.
    PartialRevocation,
}

/// What a node knows about itself and the other nodes. The provided methods answer for a single
/// node.
pub trait Peers: Send + Sync {
    /// The number of this node. A single node has number 0.
    fn node(&self) -> u64 {
        0
    }

    /// The node that leads, unless it is this one or unknown.
    fn other_leader(&self) -> Option<u64> {
        None
    }

    /// Whether this node's table is up to date: less than an election timeout ago the node heard
    /// from a leader with a majority, and it has caught up with that leader. Only then may it deny
    /// a check by its own table.
    fn is_in_contact(&self) -> bool {
        true
    }

    /// Whether the cluster lets this node decide requests: a sentence about its state, or what it
    /// is waiting for.
    fn readiness(&self) -> Option<Result<String, ReadinessError>> {
        None
    }

    /// Why this node cannot decide requests. `None`: it can.
    fn unready_reason(&self) -> Option<String> {
        self.readiness()?.err().map(|error| error.to_string())
    }

    /// Each member, with whether it is this node or connected to it.
    fn connectivity(&self) -> BTreeMap<u64, bool> {
        BTreeMap::new()
    }

    /// The number of a member's present run, if it is this node or has answered it lately.
    fn incarnation_of(&self, _node: u64) -> Option<u64> {
        None
    }

    /// Whether this node knows that it was removed from its cluster.
    fn is_removed(&self) -> bool {
        false
    }

    /// A member that did not know batches of changes when this node last saw it.
    fn outdated_member(&self) -> Option<u64> {
        None
    }

    /// Which member must be upgraded or started before the cluster takes such changes, for people.
    fn upgrade_blocker(&self, _: GatedChange) -> Option<String> {
        None
    }

    /// Writes this node's cluster metrics. A single node has none.
    fn write_metrics(&self, _: &mut MetricsPage) {}

    /// Returns the number of other nodes whose status is known, or `None` on a single node.
    fn peer_count(&self) -> Option<u64> {
        None
    }

    /// Returns the number of checks that this node denied from its own table, without a log entry.
    fn shortcut_denials(&self) -> u64 {
        0
    }

    /// Returns the median time from proposing a log entry to applying it, or `None` until this node
    /// has applied an entry of its own.
    fn commit_p50_nanos(&self) -> Option<u64> {
        None
    }

    /// The alarms about the cluster that this node has raised: what is wrong, and what to do.
    fn alarms(&self) -> Vec<String> {
        Vec::new()
    }

    /// The disk that has this node's log.
    fn disk(&self) -> Option<DiskReport> {
        None
    }

    /// The status of all nodes, as this one sees them.
    fn status(&self) -> ClusterFuture<ClusterStatus> {
        Box::pin(ready(Err(ClusterError::Standalone)))
    }

    /// Asks all other nodes. Returns the number of each, and its answer if that has come in time.
    fn query_peers(&self, _: PeerRequest) -> ClusterFuture<Vec<(u64, Option<PeerResponse>)>> {
        Box::pin(ready(Err(ClusterError::Standalone)))
    }
}

/// The peers of a single node.
struct Standalone;

impl Peers for Standalone {}

/// The cluster's log. In all methods, `policy` is the version of the policy that resolved the
/// requests.
pub trait Consensus: Peers {
    /// Sends a group to the log. If no leader takes the group within `deadline_nanos`, it is not
    /// performed. A group that has had to wait is sent once the `recall` is over.
    fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
        flush_wait: Option<FlushWait>,
    ) -> BatchReply;

    /// Allows a check from this node's memory, and gives it its readings. `None`: the log must
    /// decide.
    fn try_allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision>;

    /// Begins to load what [`Consensus::try_allow`] will read besides the counters.
    fn prefetch(&self, _: &[Charge], _: &Pinned<'_>) {}

    /// This node's early replies, if it gives them.
    fn early_store(&self) -> Option<&dyn EarlyStore> {
        None
    }

    /// Sends a group to the log. Nobody needs its outcomes.
    fn submit_without_reply(&self, batch: &CommandBatch, policy: u64);

    /// Counts checks that this node denied by its own table, without the log.
    fn count_shortcuts(&self, denials: u64);

    /// Whether a request that is submitted now is likely to be decided, and `within` this time.
    fn log_health(&self, _within: Option<Nanos>) -> LogHealth {
        LogHealth::Healthy
    }

    /// Notes a request that the log has not decided `within` the time that its caller could wait.
    fn record_deadline_miss(&self, _within: Nanos) {}

    /// How long a caller waits at most for a group that a leader has taken.
    fn proposal_timeout(&self) -> Duration {
        Duration::from_secs(3)
    }

    /// What this machine's wall clock shows. The node's time lags behind that after a start without
    /// the others.
    fn wall_clock(&self) -> UtcTime {
        UtcTime::default()
    }

    /// Whether this node's time follows the entries of other nodes, and so can jump.
    fn can_time_jump(&self) -> bool {
        true
    }

    /// Whether this node has applied an entry that was made after it started.
    fn has_caught_up(&self) -> bool {
        true
    }

    /// The units that this node has admitted from memory on a counter, and that its table lacks.
    fn unflushed(&self, _: &Charge) -> u64 {
        0
    }

    /// Whether all members know the command that charges local answers afterwards.
    fn supports_deferred_charges(&self) -> bool {
        true
    }
}

/// Commands for a cluster, given to any of its nodes.
pub trait ClusterControl: Peers {
    /// Makes an operator change on all nodes.
    fn apply_change(&self, change: &OperatorChange) -> ChangeReply;

    /// Puts a policy in force on all nodes. `origin` says where it comes from; `texts` are its
    /// files by name.
    fn apply_policy(&self, origin: String, texts: Vec<(String, String)>) -> ChangeReply;

    /// Adds a node as a learner. `peer` is its address for other nodes. Does nothing if it is one
    /// already. Returns its number, which is a new one if its seat was used before.
    fn add(&self, node: u64, peer: String) -> ClusterFuture<u64>;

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

    /// Has all nodes hash their tables at the next entry. It does not wait for the hashes.
    fn request_hash(&self) -> ClusterFuture<()>;
}

/// Starts a new cluster of these members: node ids with their addresses for peers. Also logs who
/// has started it.
pub type InitCluster = Box<
    dyn Fn(Author, BTreeMap<u64, String>) -> ClusterFuture<NewCluster, NodeReason> + Send + Sync,
>;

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
