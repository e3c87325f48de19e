//! The service's interface to a Raft cluster. No other file of the service has handles to it.
//!
//! The `node` crate implements the three traits, and joins the service to its cluster before any
//! frontend opens.
//!
//! | trait | purpose | on a standalone node |
//! | --- | --- | --- |
//! | [`Peers`] | queries about this node and its peers | reports no peers |
//! | [`Consensus`] | the log, which decides requests | absent, see `check/decision_path.rs` |
//! | [`ClusterControl`] | operators' commands | absent: [`ClusterError::Standalone`] |

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::ready;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tollkeeper_engine::batch::{AppliedBatch, CommandBatch, LogHealth, SubmitError};
use tollkeeper_engine::billing::totals::{LastResponse, Span};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_policy::{ChangeResult, OperatorChange};
use tollkeeper_redis::early::EarlyReplyStore;

use super::observe::activity::{DiskReport, PeerRequest, PeerResponse, Stage, StageTotals};
use super::policy_history::PolicySubmission;
use super::{Author, ClusterStatus, Core};

/// The cluster that this node has joined. Empty on a standalone node.
#[derive(Default)]
pub(super) struct ClusterHandles {
    log: OnceLock<Arc<dyn Consensus>>,
    control: OnceLock<Arc<dyn ClusterControl>>,
}

impl Core {
    /// Routes all further decisions and operator changes through `cluster`. Only the first call has
    /// an effect.
    pub fn join(&self, cluster: Arc<impl Consensus + ClusterControl + 'static>) {
        let _ = self.cluster.log.set(Arc::clone(&cluster) as Arc<dyn Consensus>);
        let _ = self.cluster.control.set(cluster);
    }

    /// Routes decisions through `log`, while operator changes stay local.
    #[cfg(any(test, feature = "testing"))]
    pub fn join_log(&self, log: Arc<dyn Consensus>) {
        assert!(self.cluster.log.set(log).is_ok());
    }

    /// Returns `None` on a standalone node.
    #[inline]
    pub(super) fn log(&self) -> Option<&dyn Consensus> {
        self.cluster.log.get().map(|log| &**log)
    }

    /// Returns whether this node is in a cluster. Most callers can use [`Core::peers`] instead.
    #[inline]
    pub fn is_in_cluster(&self) -> bool {
        self.log().is_some()
    }

    /// Describes where the current policy came from. In a cluster, the named file may have changed
    /// since, or be on another machine.
    pub fn policy_origin(&self) -> String {
        let origin = &self.loaded().origin;
        if self.is_in_cluster() {
            return format!("the cluster's log, which once got it from {origin}");
        }
        origin.clone()
    }

    /// Returns this node's view of its peers. Also works on a standalone node.
    pub fn peers(&self) -> &dyn Peers {
        self.log().map_or(&Standalone, |log| log)
    }

    /// Returns the cluster's operator commands.
    ///
    /// # Errors
    ///
    /// Fails on a standalone node.
    pub fn cluster_control(&self) -> Result<&dyn ClusterControl, ClusterError> {
        self.cluster.control.get().map(|control| &**control).ok_or(ClusterError::Standalone)
    }

    /// Returns whether this node, while it leads, may reply to Redis store commands before they are
    /// committed.
    pub fn replies_early(&self) -> bool {
        self.early_store().is_some()
    }

    #[inline]
    pub(super) fn early_store(&self) -> Option<&dyn EarlyReplyStore> {
        self.log()?.early_store()
    }

    pub(super) fn can_time_jump(&self) -> bool {
        self.log().is_some_and(|log| log.can_time_jump())
    }
}

/// The reason that a cluster command or query failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterError {
    /// The caller asked a node that is not in a cluster.
    Standalone,
    /// The operation is not possible. The text tells the operator why.
    Refused(String),
}

/// The message of an error from the `node` crate. The errors' own types belong to the disk and
/// cluster crates, which the service does not depend on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NodeError(String);

impl NodeError {
    pub fn new(error: impl Display) -> Self {
        Self(error.to_string())
    }
}

/// The reason that a cluster node is not ready to serve.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadinessError {
    /// The node cannot use the cluster's log.
    #[error(transparent)]
    Cluster(NodeError),
    /// The cluster is new.
    #[error("the log does not contain a policy yet")]
    NoPolicy,
}

pub type ClusterFuture<T, E = ClusterError> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// The result of a change, once it is replicated and this node has applied it.
///
/// The outer error means that the cluster did not decide. The inner error says why the change is
/// invalid.
pub type ChangeReply = ClusterFuture<Result<ChangeResult, NodeError>, SubmitError>;

/// The outcomes of a command batch, once this node has applied it. If the sender is dropped, the
/// outcome is unknown.
pub type BatchReply = oneshot::Receiver<Result<AppliedBatch, SubmitError>>;

/// This node's view of its cluster. The default methods describe a standalone node.
pub trait Peers: Send + Sync {
    /// Returns this node's Raft node id, which is 0 on a standalone node.
    fn node(&self) -> u64 {
        0
    }

    /// Returns the leader, if it is known. A standalone node is its own leader.
    fn leader(&self) -> Option<u64> {
        Some(self.other_leader().unwrap_or(self.node()))
    }

    /// Returns the last Raft term in which this node was the leader, or 0.
    fn last_led_term(&self) -> u64 {
        0
    }

    /// Returns whether an earlier process of this node has taken part in the cluster.
    fn has_restarted(&self) -> bool {
        false
    }

    /// Returns the leader, if it is known and is not this node.
    fn other_leader(&self) -> Option<u64> {
        None
    }

    /// Returns whether this node has heard from a leader with a quorum within the election timeout,
    /// and has caught up with that leader. Only then may it deny a check from its own table.
    fn is_in_contact(&self) -> bool {
        true
    }

    /// Describes this node's state if it can decide requests, or else what it is waiting for.
    /// Returns `None` on a standalone node.
    fn readiness(&self) -> Option<Result<String, ReadinessError>> {
        None
    }

    /// Returns why this node cannot decide requests, or `None` if it can.
    fn unready_reason(&self) -> Option<String> {
        self.readiness()?.err().map(|error| error.to_string())
    }

    /// Returns for each member whether it is this node or connected to it.
    fn connectivity(&self) -> BTreeMap<u64, bool> {
        BTreeMap::new()
    }

    /// Returns a member's current incarnation, if the member is this node or has responded
    /// recently.
    fn incarnation_of(&self, _node: u64) -> Option<u64> {
        None
    }

    /// Returns the last status response that this process has received from a member.
    fn last_response(&self, _node: u64) -> Option<LastResponse> {
        None
    }

    /// Reports to the other members that this node has no deferred writes for requests before this
    /// Unix second.
    fn report_flushed_until(&self, _second: u32) {}

    /// Returns whether this node knows that it has been removed from the cluster.
    fn is_removed(&self) -> bool {
        false
    }

    fn write_metrics(&self, _: &mut MetricsPage) {}

    /// Returns the number of peers whose status is known, or `None` on a standalone node.
    fn peer_count(&self) -> Option<u64> {
        None
    }

    /// Returns how many checks this node has denied without a log entry.
    fn shortcut_denials(&self) -> u64 {
        0
    }

    /// Returns the median time from proposing an entry to applying it, or `None` until this node
    /// has applied an entry of its own.
    fn commit_p50_nanos(&self) -> Option<u64> {
        None
    }

    /// Returns the time that this node has spent in each stage of replication.
    fn stage_totals(&self) -> BTreeMap<Stage, StageTotals> {
        BTreeMap::new()
    }

    /// Returns this node's alarms about the cluster. Each says what is wrong and what to do.
    fn alarms(&self) -> Vec<String> {
        Vec::new()
    }

    /// Reports on the disk that holds this node's log.
    fn disk(&self) -> Option<DiskReport> {
        None
    }

    /// Returns the status of all nodes, as this node sees it.
    fn status(&self) -> ClusterFuture<ClusterStatus> {
        Box::pin(ready(Err(ClusterError::Standalone)))
    }

    /// Sends a request to every other member. Returns each node id with its response, or with
    /// `None` if the response did not arrive in time.
    fn query_peers(&self, _: PeerRequest) -> ClusterFuture<Vec<(u64, Option<PeerResponse>)>> {
        Box::pin(ready(Err(ClusterError::Standalone)))
    }
}

struct Standalone;

impl Peers for Standalone {}

/// The replicated log, as the request path uses it.
///
/// In all methods, `policy` is the version of the policy that the requests were resolved under.
pub trait Consensus: Peers {
    /// Submits a batch to the log, after `flush_wait` is over if there is one.
    ///
    /// The batch is not applied unless a leader accepts it within `deadline_nanos`.
    fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
        flush_wait: Option<FlushWait>,
    ) -> BatchReply;

    /// Allows a check from this node's quota shares, and fills `readings`. Returns `None` if the
    /// log must decide.
    fn try_allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision>;

    /// Prefetches what [`Self::try_allow`] will read besides the counters.
    fn prefetch(&self, _: &[Charge], _: &Pinned<'_>) {}

    /// Returns `None` unless early replies are enabled.
    fn early_store(&self) -> Option<&dyn EarlyReplyStore> {
        None
    }

    fn submit_without_reply(&self, batch: &CommandBatch, policy: u64);

    /// Counts checks that were denied without a log entry.
    fn count_shortcuts(&self, denials: u64);

    /// Returns whether the log is likely to apply a batch within the given time.
    fn log_health(&self, _within: Option<Nanos>) -> LogHealth {
        LogHealth::Healthy
    }

    /// Records that the log did not decide a request within the time that its caller could wait.
    fn record_deadline_miss(&self, _within: Nanos) {}

    /// Returns the longest that a caller waits for a batch that a leader has accepted.
    fn proposal_timeout(&self) -> Duration {
        Duration::from_secs(3)
    }

    /// Returns the time on this machine's system clock. The node's own time lags behind it after
    /// starting without its peers.
    fn system_clock(&self) -> UtcTime {
        UtcTime::default()
    }

    /// Returns whether this node's time follows other nodes' entries, and so can jump.
    fn can_time_jump(&self) -> bool {
        true
    }

    /// Returns whether this node has applied an entry that was created after it started.
    fn has_caught_up(&self) -> bool {
        true
    }

    /// Returns the units that this node has allowed from its share of a counter, and that are not
    /// yet in its table.
    fn unflushed(&self, _: &Charge) -> u64 {
        0
    }
}

/// The operations that operators perform on a cluster.
pub trait ClusterControl: Peers {
    /// Applies an operator's change on all nodes.
    fn apply_change(&self, change: &OperatorChange) -> ChangeReply;

    /// Waits, for a bounded time, until every voter that is in contact has applied the changes that
    /// this node has applied. Returns the voters that did not confirm.
    fn confirm_changes(&self) -> ClusterFuture<Vec<u64>>;

    /// Activates a policy on all nodes.
    fn apply_policy(&self, submission: PolicySubmission) -> ChangeReply;

    /// Adds a learner with the peer address `peer`. Does nothing if the node already is a learner.
    ///
    /// Returns its Raft node id, which is a new one if its stable node id was used before.
    fn add(&self, node: u64, peer: String) -> ClusterFuture<u64>;

    /// Makes a learner a voter if it has caught up.
    fn promote(&self, node: u64) -> ClusterFuture<Promotion>;

    /// Checks that `node` can be removed, and that its process can have died at `died_at`. Returns
    /// the gap that the removal would leave in the usage totals.
    fn check_removal(&self, node: u64, died_at: Option<UtcTime>) -> ClusterFuture<Option<Span>>;

    /// Removes a member. Returns the gap that this leaves in the usage totals, which ends at
    /// `died_at` if that is given.
    fn remove(&self, node: u64, died_at: Option<UtcTime>) -> ClusterFuture<Option<Span>>;

    /// Transfers leadership to `to`, or else to the best node that has caught up, and suspends
    /// leader priorities for `suspension`. Returns the new leader.
    fn transfer(&self, to: Option<u64>, suspension: Duration) -> ClusterFuture<u64>;

    /// Ends the suspension of leader priorities.
    fn resume_priorities(&self) -> ClusterFuture<()>;

    /// Writes a snapshot on this node, and deletes the log entries that it covers.
    fn snapshot(&self) -> ClusterFuture<()>;

    /// Sets the cluster's wall time to the clocks of a majority.
    fn repair_clock(&self) -> ClusterFuture<()>;

    /// Makes all nodes hash their tables at the next entry. Does not wait for the hashes.
    fn request_hash(&self) -> ClusterFuture<()>;
}

/// A function that initializes a cluster, given the members' node ids and peer addresses, and logs
/// who asked for it.
pub type InitCluster = Box<
    dyn Fn(Author, BTreeMap<u64, String>) -> ClusterFuture<NewCluster, NodeError> + Send + Sync,
>;

/// A cluster that has just been initialized.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewCluster {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's random id.
    pub id: String,
    /// Peer addresses by node id.
    pub members: BTreeMap<u64, String>,
}

/// A node's role after an attempt to promote it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(tag = "role")]
pub enum Promotion {
    #[serde(rename = "voter")]
    Votes,
    #[serde(rename = "learner")]
    Learns {
        /// How many entries the learner has yet to apply, or `None` if it does not respond.
        lag: Option<u64>,
        /// The largest lag at which a learner is promoted.
        lag_max: u64,
    },
}
