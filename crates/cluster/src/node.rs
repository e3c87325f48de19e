//! A running member of a cluster: the Raft instance and the background tasks around it.
//!
//! [`ClusterNode`] owns the shared data, and reports the node's Raft state and its peers' statuses.
//! Operations belong to views that borrow the node: [`Leadership`], [`LocalSnapshots`],
//! [`NodeHealth`], [`ClusterClock`] and [`MembershipChanges`](crate::MembershipChanges).
//!
//! `start` assembles the node, and spawns the batcher and these tasks:
//!
//! | task | purpose |
//! | --- | --- |
//! | `heartbeats` | sends the leader's heartbeats |
//! | `compaction` | keeps the log within its budget |
//! | `damage` | finds and repairs corrupt files |
//! | `shares` | acquires and flushes quota shares, and writes off failed holders |
//! | `role_watcher` | records each new leader, and wakes the monitor when the node's role changes |
//! | `monitor` | polls the members' status, compares `checksums`, raises `alarms` and applies `priorities` |

mod start;

mod messages;

mod stages;

mod status;

mod confirmation;

mod snapshots;

mod clock;

mod heartbeats;

mod compaction;

mod handover;

mod leadership;

mod priorities;

mod damage;

mod shares;

mod role_watcher;

mod monitor;

mod checksums;

mod alarms;

mod status_logger;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::{Raft, ServerState};
use tollkeeper_engine::batch::LogHealth;
use tollkeeper_engine::billing::totals::{LastResponse, to_epoch_secs};
use tollkeeper_engine::time::{Now, UtcTime};

use crate::batcher::{Inbox, has_quorum};
use crate::early::EarlyReplies;
use crate::formats::versions::APPLY_VERSION_MIN;
use crate::host::{Clocks, Host};
use crate::peer::{Links, Peers};
use crate::placement::StatusTiming;
use crate::priority_list::PriorityList;
use crate::proposals::Proposals;
use crate::share_holder::LocalShareHolder;
use crate::state_machine::StateMachine;
use crate::stats::NodeStats;
use crate::storage::log_budget::{BudgetedLog, DiskUsage};
use crate::timing::Timing;
use crate::types::{
    ListedMember, LogId, Member, MemberFault, NodeId, NotLeader, TypeConfig, list_members,
    since_quorum_ack, stable_node_id,
};
use crate::version_gate::{OutdatedMember, VersionGate, active_version, is_min_version_active};

use confirmation::PeerProgress;
use messages::PeerLinks;
use status::FULL_STATUS_REQUEST;

pub use alarms::NodeHealth;
pub use checksums::request_checksum;
pub use clock::{ClockRepairError, ClusterClock};
pub use confirmation::confirm_applied;
pub use leadership::{Leadership, TransferError};
pub use messages::query_hosts;
pub use shares::release_shares;
pub use snapshots::{LocalSnapshotError, LocalSnapshots};
pub use stages::StageTimes;
pub use start::NodeParts;
pub use status::NodeStatus;

pub(crate) use alarms::NO_QUORUM_ADVICE;
pub(crate) use shares::revoke_shares;
pub(crate) use status::{INVITATION, STATUS_REQUEST};

/// The maximum number of entries in one `AppendEntries` request.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 64;

/// How far a peer's last response is backdated. Cluster time can be slightly ahead of the system
/// clock from which an operator reads the time of a crash.
const CLOCK_SKEW_NANOS: u64 = 500_000_000;

pub(crate) type NodeRaft = Raft<TypeConfig, StateMachine>;

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(transparent)]
    Refused(Box<RaftError<TypeConfig, InitializeError<TypeConfig>>>),
    #[error(transparent)]
    Stopped(#[from] Box<Fatal<TypeConfig>>),
}

/// The reason why a node cannot get decisions from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The log is full, and no snapshot has freed space.
    #[error("its log is full")]
    LogFull,
    /// This node has not recently heard from a leader that has a quorum.
    #[error("no leader with a quorum is reachable")]
    NoLeader,
    /// This node cannot forward proposals to the leader.
    #[error("there is no connection to the leader, node {0}")]
    NoLink(NodeId),
    #[error("the node has yet to catch up with the leader")]
    CatchingUp,
    /// The log has entries of an earlier release, and none of the minimum apply version yet.
    #[error(
        "the cluster is at apply version {active}, but this release needs {APPLY_VERSION_MIN}: \
         node {blocker} is down or older than 0.7.0. If it is down, start or remove it. If it is \
         older, restart this node with its old binary, or upgrade with all nodes stopped"
    )]
    OldVersion { active: u8, blocker: NodeId },
    /// The log is committing too slowly, or not at all.
    #[error("requests take too long to commit: check the disks")]
    SlowLog,
    /// This node is a replacement, and is still a learner.
    #[error("the node has a new Raft node id, and is not a voter yet")]
    NotVoter,
}

/// A summary of a node's Raft state, for status output and for code that does not use openraft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    pub node: NodeId,
    /// One of `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub state: &'static str,
    /// See [`ClusterNode::leader`].
    pub leader: Option<NodeId>,
    pub term: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index of the last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// The index of the last purged entry.
    pub purged: Option<u64>,
    pub members: Vec<ListedMember>,
}

/// A running member of a cluster.
pub struct ClusterNode {
    pub raft: NodeRaft,
    pub proposals: Arc<Proposals>,
    pub share_holder: Arc<LocalShareHolder>,
    /// `None` unless early replies are enabled.
    pub early_replies: Option<Arc<EarlyReplies>>,
    pub stats: Arc<NodeStats>,
    pub peers: Peers,
    pub timing: Timing,
    /// Whether an earlier process of this node has taken part in the cluster.
    pub has_restarted: bool,
    last_led_term: AtomicU64,
    priorities: PriorityList,
    pub(crate) log: Arc<BudgetedLog>,
    host: Arc<dyn Host>,
    clocks: Arc<dyn Clocks>,
    /// The responses to the last round of status requests.
    peer_statuses: Mutex<BTreeMap<NodeId, NodeStatus>>,
    /// The last status response of each member, however old.
    last_responses: Mutex<BTreeMap<NodeId, LastResponse>>,
    peer_progress: PeerProgress,
    inbox: Arc<Inbox>,
    links: Arc<PeerLinks>,
    /// Nodes whose connections stay open although they are not members yet.
    joining: Mutex<BTreeSet<NodeId>>,
    /// Serializes promotions and the assignment of Raft node ids, which both operators and
    /// `self_replacement` can start.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
}

impl ClusterNode {
    pub fn leadership(&self) -> Leadership<'_> {
        Leadership { node: self }
    }

    pub fn snapshots(&self) -> LocalSnapshots<'_> {
        LocalSnapshots { node: self }
    }

    pub fn health(&self) -> NodeHealth<'_> {
        NodeHealth { node: self }
    }

    pub fn clock(&self) -> ClusterClock<'_> {
        ClusterClock { node: self }
    }

    /// Forms a new cluster of `members`. Does nothing if Raft is already initialized.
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

    /// Checks whether the log can decide requests that arrive here. Returns the first problem
    /// found.
    pub fn readiness(&self) -> Result<(), NotReady> {
        if self.disk_usage().is_stuck {
            return Err(NotReady::LogFull);
        }
        if let Some(blocker) = self.activation_blocker() {
            return Err(NotReady::OldVersion { active: active_version(&*self.host), blocker });
        }
        let Some(leader) = self.leader() else {
            return Err(NotReady::NoLeader);
        };
        if leader != self.proposals.node() && !self.links.is_up(leader) {
            return Err(NotReady::NoLink(leader));
        }
        if !self.was_in_contact(self.timing.contact_timeout()) {
            return Err(NotReady::CatchingUp);
        }
        if self.proposals.log_health(None) != LogHealth::Healthy {
            return Err(NotReady::SlowLog);
        }

        // A rolling restart must not proceed while a replacement node cannot vote.
        let this_node = self.proposals.node();
        let is_replacement = this_node != stable_node_id(this_node);
        if is_replacement && !self.is_voter(this_node) {
            return Err(NotReady::NotVoter);
        }
        Ok(())
    }

    /// Returns an unreachable member, if this node has applied only entries below the minimum apply
    /// version. A leader of the last release activates that version once all members are connected.
    fn activation_blocker(&self) -> Option<NodeId> {
        // A new cluster has no timestamp until its first fence.
        if is_min_version_active(&*self.host) || self.proposals.applied().now.time.as_nanos() == 0 {
            return None;
        }
        self.connectivity().into_iter().find_map(|(node, is_up)| (!is_up).then_some(node))
    }

    /// Returns whether the local table is up to date: this node has heard from a leader with a
    /// quorum within the election timeout, and has applied nearly all committed entries, including
    /// one of the minimum apply version.
    pub fn is_in_contact(&self) -> bool {
        self.was_in_contact(self.timing.election)
    }

    /// Like [`ClusterNode::is_in_contact`], with `span` in place of the election timeout.
    fn was_in_contact(&self, span: Duration) -> bool {
        if !is_min_version_active(&*self.host) {
            return false;
        }

        let applied = self.proposals.applied();
        if let Ok(leader) = self.raft.as_leader() {
            let acked = since_quorum_ack(&leader);
            return applied.leader() == Some(leader.to_committed_leader_id())
                && has_quorum(&self.raft, acked, span);
        }

        if !self.inbox.has_recent_heartbeat(self.clocks.raw(), span) {
            return false;
        }

        // The local log does not show how far behind this node is, because missed entries may not
        // have arrived yet. Use the leader's commit index as well.
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let known = metrics.last_log_index.unwrap_or_default().max(self.inbox.committed());
        let index = applied.log_id.map_or(0, |log_id| log_id.index);
        applied.leader().is_some_and(|leader| leader.term == metrics.current_term)
            && known.saturating_sub(index) <= APPEND_ENTRIES_MAX
    }

    /// Returns the leader, provided that it has a quorum and this node has recently heard from it.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader_and_term().map(|(leader, _)| leader)
    }

    fn leader_and_term(&self) -> Option<(NodeId, u64)> {
        if let Ok(leader) = self.raft.as_leader() {
            let has_quorum =
                has_quorum(&self.raft, since_quorum_ack(&leader), self.timing.contact_timeout());
            return has_quorum
                .then(|| (self.proposals.node(), leader.to_committed_leader_id().term));
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = (metrics.current_leader?, metrics.current_term);
        let has_heartbeat =
            self.inbox.has_recent_heartbeat(self.clocks.raw(), self.timing.contact_timeout());
        has_heartbeat.then_some(leader)
    }

    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |log_id: Option<LogId>| log_id.map(|log_id| log_id.index);

        RaftStatus {
            node: metrics.id,
            state: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "stopped",
            },
            leader: self.leader(),
            term: metrics.current_term,
            applied: index(metrics.last_applied).unwrap_or_default(),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
            members: list_members(&metrics.membership_config),
        }
    }

    pub fn is_voter(&self, node: NodeId) -> bool {
        self.raft.voter_ids().any(|voter| voter == node)
    }

    /// Returns whether `node` is a former member. Members refuse connections from such nodes.
    pub fn was_removed(&self, node: NodeId) -> bool {
        self.peers.local().removed.borrow().contains(&node)
    }

    /// Returns the addresses of `node` if it is a learner.
    pub fn learner(&self, node: NodeId) -> Option<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let votes = membership.voter_ids().any(|voter| voter == node);
        membership.get_node(&node).filter(|_| !votes).cloned()
    }

    /// Fails unless this node is the leader. The error names the leader, if there is one.
    pub fn ensure_leader(&self) -> Result<(), NotLeader> {
        if self.leader() == Some(self.proposals.node()) { Ok(()) } else { Err(self.not_leader()) }
    }

    pub(crate) fn not_leader(&self) -> NotLeader {
        match self.leader().filter(|leader| *leader != self.proposals.node()) {
            Some(leader) => NotLeader::OtherLeader(leader),
            None => NotLeader::NoLeader,
        }
    }

    pub fn disk_usage(&self) -> DiskUsage {
        self.log.disk_usage()
    }

    /// Runs `work`, and keeps the monitor from closing the connection to the non-member `node`
    /// meanwhile.
    pub async fn while_joining<T>(&self, node: NodeId, work: impl Future<Output = T>) -> T {
        let joining = || self.joining.lock().unwrap_or_else(PoisonError::into_inner);
        joining().insert(node);
        let result = work.await;
        joining().remove(&node);
        result
    }

    /// Fails if some member may be unable to apply `change`.
    pub fn check_change_supported(&self, change: &[u8]) -> Result<(), OutdatedMember> {
        let needed = self.host.required_apply_version(change);
        VersionGate::new(&self.raft, &*self.links, &*self.host).require(needed)
    }

    /// Returns the apply version that is active as of this node's last applied entry.
    pub fn active_version(&self) -> u8 {
        active_version(&*self.host)
    }

    /// Returns the maximum wait for the outcome of a batch that a leader has accepted.
    pub fn proposal_timeout(&self) -> Duration {
        self.timing.proposal_timeout()
    }

    /// Returns whether each member is reachable from this node. This node counts as reachable.
    pub fn connectivity(&self) -> BTreeMap<NodeId, bool> {
        let metrics = self.raft.metrics();
        let members = Arc::clone(&metrics.borrow_watched().membership_config);
        members
            .membership()
            .nodes()
            .map(|(node, _)| (*node, self.links.is_reachable(*node)))
            .collect()
    }

    /// Returns the current incarnation of `node`, or `None` for a peer that has not responded
    /// recently.
    pub fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        if node == self.proposals.node() {
            return Some(self.proposals.incarnation());
        }
        self.peer_statuses().get(&node).map(|status| status.incarnation)
    }

    /// Returns the last status response that this process has received from `node`.
    pub fn last_response(&self, node: NodeId) -> Option<LastResponse> {
        self.last_responses.lock().unwrap_or_else(PoisonError::into_inner).get(&node).copied()
    }

    /// Records that `node` has responded to a status request that was sent at `requested`.
    fn record_response(&self, node: NodeId, requested: Now, status: &NodeStatus) {
        let utc = UtcTime::from_nanos(requested.utc.as_nanos().saturating_sub(CLOCK_SKEW_NANOS));
        let at = to_epoch_secs(Now { utc, ..requested }.calendar());
        let mut responses = self.last_responses.lock().unwrap_or_else(PoisonError::into_inner);
        responses.retain(|node, _| !self.was_removed(*node));
        responses.insert(node, LastResponse { at, flushed_until: status.flushed_until });
    }

    /// Reports in this node's status that it has no deferred writes for requests before `second`.
    pub fn report_flushed_until(&self, second: u32) {
        self.stats.report.flushed_until.store(second, Ordering::Relaxed);
    }

    /// Returns whether this node has learned that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.peers.local().removal_confirmed_by.borrow().is_some()
            || self.was_removed(self.proposals.node())
    }

    /// Requests the status of `node`. Returns `None` without a timely, valid response.
    pub(crate) async fn fetch_status(&self, node: NodeId) -> Option<NodeStatus> {
        let requested_at = self.clocks.raw();
        let requested = self.proposals.applied().now_at(requested_at);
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

        let status = NodeStatus::decode(answer, raw)?;
        self.peers.record_status(node, status.incarnation, status.durable_index);
        if let Some(requested) = requested {
            self.record_response(node, requested, &status);
        }
        let timing = StatusTiming {
            requested_at,
            received_at: raw,
            peer_raw: status.raw,
            incarnation: status.incarnation,
        };
        self.stats.placement().record_status(node, timing);
        self.stats.placement().merge_suspension(status.suspension, raw);

        // The response is stale if this process was paused during the request.
        let took = Duration::from_nanos(raw.saturating_sub(requested_at));
        (took < 2 * self.timing.request_timeout()).then_some(status)
    }

    pub fn status(&self) -> NodeStatus {
        NodeStatus::collect(&self.proposals, &self.stats, &*self.host, &*self.clocks)
    }

    /// Returns the statuses of the peers that responded in the monitor's last round.
    pub fn peer_statuses(&self) -> BTreeMap<NodeId, NodeStatus> {
        self.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until Raft stops, and returns the reason. Raft stops at the first error from the log
    /// or the state machine, and the node is unusable from then on.
    pub async fn wait_stopped(&self) -> String {
        // Votes rarely change, and this channel closes when the Raft task exits.
        let mut changes = self.raft.watch_vote_progress();
        while changes.changed().await.is_ok() {}
        let state = self.raft.metrics().borrow_watched().running_state.clone();
        state.map_or_else(|error| error.to_string(), |()| "its task ended".to_owned())
    }

    /// Waits until a peer reports that this node has lost entries or is a duplicate. Returns that
    /// peer and the fault. The caller must then stop the node.
    pub async fn wait_for_fault(&self) -> (NodeId, MemberFault) {
        let mut faults = self.stats.fault.subscribe();
        loop {
            if let Some(fault) = faults.borrow_and_update().clone() {
                return fault;
            }
            // This cannot fail, because `self` owns the sender.
            let _ = faults.changed().await;
        }
    }

    /// Waits until a leader rejects this node because it was removed, and returns that leader.
    pub async fn wait_removed(&self) -> NodeId {
        let mut confirmed_by = self.peers.local().removal_confirmed_by.subscribe();
        // This cannot fail, because `self` owns the sender.
        confirmed_by.wait_for(Option::is_some).await.ok().and_then(|peer| *peer).unwrap_or_default()
    }

    /// Returns the last term in which this node was the leader, or 0. After a restart, this is the
    /// term in which the node stopped, if it was the leader then.
    pub fn last_led_term(&self) -> u64 {
        self.last_led_term.load(Ordering::Relaxed)
    }

    /// Reports in this node's status that it is about to stop, so that leaders avoid transferring
    /// to it.
    pub fn announce_shutdown(&self) {
        self.stats.report.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Reports in this node's status where its admin port listens. Later calls have no effect.
    pub fn announce_admin_address(&self, address: SocketAddr) {
        self.stats.report.admin.get_or_init(|| address);
    }

    /// Stops Raft and closes the log.
    pub async fn stop(&self) {
        self.proposals.stop();
        let _ = self.raft.shutdown().await;
        // The log has already reported any error.
        let _ = self.log.log.close();
    }
}
