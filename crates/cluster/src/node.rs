//! A running node of a cluster. `start` puts its parts together, and spawns the batcher and these
//! tasks:
//!
//! | task | what it does |
//! | --- | --- |
//! | `heartbeats` | sends the leader's heartbeats |
//! | `compaction` | keeps the log within its budget |
//! | `damage` | finds and mends damaged files |
//! | `shares` | joins the shareholders, flushes in time, and writes off others |
//! | `monitor` | asks the members for their status, compares `checksums`, and raises `alarms` |

mod start;

mod messages;

mod readiness;

mod status;

mod raft_status;

mod snapshots;

mod clock;

mod heartbeats;

mod compaction;

mod handover;

mod damage;

mod shares;

mod monitor;

mod checksums;

mod alarms;

mod status_logger;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, InitializeError, RaftError};

use crate::batcher::Inbox;
use crate::early::EarlyReplies;
use crate::formats::versions::WALL_TIME_STEPS_APPLY_VERSION;
use crate::host::{Clocks, Host};
use crate::legacy;
use crate::peer::{Links, Peers};
use crate::proposals::Proposals;
use crate::share_holder::LocalShareHolder;
use crate::state_machine::StateMachine;
use crate::stats::NodeStats;
use crate::storage::log_budget::BudgetedLog;
use crate::timing::Timing;
use crate::types::{Member, MemberFault, NodeId, TypeConfig};
use crate::version_gate::{OutdatedMember, VersionGate, active_version};

use messages::PeerLinks;
use status::FULL_STATUS_REQUEST;

pub use checksums::TooLargeToHash;
pub use clock::ClockRepairError;
pub use messages::query_hosts;
pub use raft_status::RaftStatus;
pub use readiness::NotReady;
pub use snapshots::LocalSnapshotError;
pub use start::NodeParts;
pub use status::NodeStatus;

pub(crate) use alarms::NO_QUORUM_ADVICE;
pub(crate) use status::{INVITATION, STATUS_REQUEST};

/// The most entries in one AppendEntries request.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 64;

/// The Raft instance of a node.
pub(crate) type NodeRaft = Raft<TypeConfig, StateMachine>;

/// Why a node could not begin a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// Raft did not accept the first members.
    #[error(transparent)]
    Refused(Box<RaftError<TypeConfig, InitializeError<TypeConfig>>>),
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] Box<Fatal<TypeConfig>>),
}

/// A running node.
pub struct ClusterNode {
    /// Its Raft instance.
    pub raft: NodeRaft,
    /// The proposals of this node that wait for their outcome.
    pub proposals: Arc<Proposals>,
    /// Its part in answers from memory.
    pub share_holder: Arc<LocalShareHolder>,
    /// Its part in early replies, if it gives them.
    pub early_replies: Option<Arc<EarlyReplies>>,
    /// What its tasks measure and tell each other.
    pub stats: Arc<NodeStats>,
    /// Its connections to the other nodes.
    pub peers: Peers,
    /// How long it waits for other nodes.
    pub timing: Timing,
    pub(crate) log: Arc<BudgetedLog>,
    host: Arc<dyn Host>,
    clocks: Arc<dyn Clocks>,
    peer_statuses: Mutex<BTreeMap<NodeId, NodeStatus>>,
    inbox: Arc<Inbox>,
    links: Arc<PeerLinks>,
    /// Nodes that are being added. They get a link although they are not members yet.
    joining: Mutex<BTreeSet<NodeId>>,
    /// Locked while a node gets a number or a vote, because operators and `seats` both give them.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
}

impl ClusterNode {
    /// Begins a cluster with these members. Does nothing if the cluster has begun.
    ///
    /// # Errors
    /// Why Raft refuses.
    pub async fn initialize(
        &self,
        members: BTreeMap<NodeId, Member>,
    ) -> Result<(), BootstrapError> {
        if self.raft.is_initialized().await.map_err(Box::new)? {
            return Ok(());
        }
        self.raft
            .initialize(members)
            .await
            .map_err(|error| BootstrapError::Refused(Box::new(error)))
    }

    /// Runs `work`, and keeps a link to `node` meanwhile although it is not a member yet.
    pub async fn while_joining<T>(&self, node: NodeId, work: impl Future<Output = T>) -> T {
        let joining = || self.joining.lock().unwrap_or_else(PoisonError::into_inner);
        joining().insert(node);
        let result = work.await;
        joining().remove(&node);
        result
    }

    /// Checks that all members know a change. Those that run an older version may not.
    ///
    /// # Errors
    /// Which node must be upgraded or started first.
    pub fn check_change_supported(&self, change: &[u8]) -> Result<(), OutdatedMember> {
        self.require_apply_version(self.host.required_apply_version(change))
    }

    /// Checks that all members know these rules.
    ///
    /// # Errors
    /// A member that may not know them.
    pub fn require_apply_version(&self, rules: u8) -> Result<(), OutdatedMember> {
        VersionGate::new(&self.raft, &*self.links, &*self.host).require(rules)
    }

    /// Whether the log has said that all members know how to charge local answers afterwards.
    pub fn supports_deferred_charges(&self) -> bool {
        active_version(&*self.host) >= WALL_TIME_STEPS_APPLY_VERSION
    }

    /// How long a caller waits at most for a group that a leader has taken.
    pub fn proposal_timeout(&self) -> Duration {
        self.timing.proposal_timeout()
    }

    /// Each member, with whether it is this node or connected to it.
    pub fn connectivity(&self) -> BTreeMap<NodeId, bool> {
        let metrics = self.raft.metrics();
        let members = Arc::clone(&metrics.borrow_watched().membership_config);
        members
            .membership()
            .nodes()
            .map(|(node, _)| (*node, self.links.is_reachable(*node)))
            .collect()
    }

    /// The number of a member's present run, if it is this node or has answered it lately.
    pub fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        if node == self.proposals.node() {
            return Some(self.proposals.incarnation());
        }
        self.peer_statuses().get(&node).map(|status| status.incarnation)
    }

    /// Whether this node knows that it was removed.
    pub fn is_removed(&self) -> bool {
        self.peers.local().removal_confirmed_by.borrow().is_some()
            || self.was_removed(self.proposals.node())
    }

    /// Finds a member whose rules satisfy `is_meant`. A member counts with the rules that it knew
    /// when this node last saw it, unless the log shows later ones. `is_meant` gets `None` for a
    /// member that this node has never seen.
    pub fn find_member_by_version(&self, predicate: impl Fn(Option<u8>) -> bool) -> Option<NodeId> {
        VersionGate::new(&self.raft, &*self.links, &*self.host).find_member_by_version(predicate)
    }

    /// Asks another node for its status. Returns `None` if it does not answer.
    pub(crate) async fn fetch_status(&self, node: NodeId) -> Option<NodeStatus> {
        let requested_at = self.clocks.raw();
        let answer = self.peers.request(node, Bytes::from_static(FULL_STATUS_REQUEST)).await;
        let raw = self.clocks.raw();
        self.stats.latency.record_round_trip(
            node,
            raw.saturating_sub(requested_at),
            answer.as_ref().err(),
        );
        let answer = answer.ok()?;
        if answer.is_empty() {
            self.peers.record_empty(node);
        }

        let mut status = NodeStatus::decode(answer, raw)?;
        self.peers.record_status(node, status.incarnation, status.durable_index);
        if status.clock.is_none() && status.applied > 0 {
            let now = self.proposals.applied().now_at(raw);
            status.clock =
                now.map(|now| legacy::status::clock_report(status.ahead_nanos, now, raw));
        }

        // If this process stood still meanwhile, the answer is old.
        let took = Duration::from_nanos(raw.saturating_sub(requested_at));
        (took < 2 * self.timing.request_timeout()).then_some(status)
    }

    /// The status of this node.
    pub fn status(&self) -> NodeStatus {
        NodeStatus::collect(&self.proposals, &self.stats, &*self.host, &*self.clocks)
    }

    /// The status of each other node that answered the last peer request.
    pub fn peer_statuses(&self) -> BTreeMap<NodeId, NodeStatus> {
        self.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until Raft has stopped, and returns why. Raft stops by itself at the first error of
    /// the log or of the state machine. The node is of no use then.
    pub async fn wait_stopped(&self) -> String {
        // Votes change rarely, and their channel closes when Raft's task ends.
        let mut changes = self.raft.watch_vote_progress();
        while changes.changed().await.is_ok() {}
        let state = self.raft.metrics().borrow_watched().running_state.clone();
        state.map_or_else(|error| error.to_string(), |()| "its task ended".to_owned())
    }

    /// Waits until a peer knows that this node has lost entries, or is a clone. Returns that peer,
    /// and the flaw. The node must stop then.
    pub async fn wait_for_fault(&self) -> (NodeId, MemberFault) {
        let mut faults = self.stats.fault.subscribe();
        loop {
            if let Some(fault) = faults.borrow_and_update().clone() {
                return fault;
            }
            // The sender lives as long as this node.
            let _ = faults.changed().await;
        }
    }

    /// Waits until a leader refuses this node because it was removed. Returns that leader.
    pub async fn wait_removed(&self) -> NodeId {
        let mut confirmed_by = self.peers.local().removal_confirmed_by.subscribe();
        // The sender lives as long as this node.
        confirmed_by.wait_for(Option::is_some).await.ok().and_then(|peer| *peer).unwrap_or_default()
    }

    /// Stops Raft, and closes the log.
    pub async fn stop(&self) {
        self.proposals.stop();
        let _ = self.raft.shutdown().await;
        // The log has reported its error already.
        let _ = self.log.log.close();
    }
}
