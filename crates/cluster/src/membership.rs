//! Adds, replaces and removes the members of a cluster, and transfers leadership.
//!
//! A new node joins as a learner, and becomes a voter only once it has caught up, so that commits
//! never wait for it to copy the state.
//!
//! A node's [stable node id](crate::stable_node_id), the value of `--node-id`, stays the same when
//! the node gets a new Raft node id. A promoted learner replaces the voter with the same stable
//! node id, if there is one.

pub(crate) mod transfer;

pub(crate) mod waiting;

pub(crate) mod self_replacement;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use tollkeeper_platform::logging;

use crate::node::{APPEND_ENTRIES_MAX, ClusterNode};
use crate::types::{Member, NodeId, NotLeader, TypeConfig, stable_node_id};

/// A learner may be promoted once it is at most this many entries behind, which is what fits in one
/// `AppendEntries` request. A voter with a larger lag could delay commits.
pub const CAUGHT_UP_ENTRIES: u64 = APPEND_ENTRIES_MAX;
/// openraft's `retain` argument. A removed voter leaves the cluster instead of becoming a learner.
pub(crate) const KEEPS_REMOVED_VOTERS: bool = false;

/// The result of an attempt to promote a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpStatus {
    Voter,
    Learner {
        /// How many entries the learner has yet to apply. `None` if it did not respond.
        lag: Option<u64>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// The node to promote is not a learner.
    #[error("node {0} is not a member of the cluster; add it first")]
    NotAdded(NodeId),
    #[error("node {node} is not a member; the voters are {voters:?}")]
    NotMember { node: NodeId, voters: Vec<NodeId> },
    #[error("node {0} is the only voter, so it cannot be removed")]
    OnlyVoter(NodeId),
    /// Raft rejected the change, or has stopped.
    #[error(transparent)]
    Raft(Box<RaftError<TypeConfig, ClientWriteError<TypeConfig>>>),
}

impl ClusterNode {
    /// Adds `node` as a learner, without waiting for it to catch up. Idempotent.
    pub async fn add_learner(&self, node: NodeId, member: Member) -> Result<(), MembershipError> {
        self.await_first_commit().await;
        let awaits_catch_up = false;
        let added = self.raft.add_learner(node, member, awaits_catch_up).await;
        added.map(drop).map_err(|error| self.map_raft_error(error))
    }

    /// Makes the learner `node` a voter if it reports a lag of at most [`CAUGHT_UP_ENTRIES`], and
    /// otherwise returns the lag. Idempotent.
    ///
    /// The same membership change removes any voter with the same stable node id.
    pub async fn promote(&self, node: NodeId) -> Result<CatchUpStatus, MembershipError> {
        let _changing = self.membership_lock.lock().await;
        self.ensure_leader()?;
        if self.is_voter(node) {
            return Ok(CatchUpStatus::Voter);
        }
        if self.learner(node).is_none() {
            return Err(MembershipError::NotAdded(node));
        }

        let status = self.fetch_status(node).await;
        let applied = self.proposals.applied().log_id.map_or(0, |log_id| log_id.index);
        let lag = status.map(|status| applied.saturating_sub(status.applied));
        // In a new cluster, even a node that has applied nothing has a small lag.
        let has_begun = status.is_some_and(|status| status.applied > 0);
        if !has_begun || lag.is_none_or(|lag| lag > CAUGHT_UP_ENTRIES) {
            return Ok(CatchUpStatus::Learner { lag });
        }

        let old =
            self.raft.voter_ids().find(|voter| stable_node_id(*voter) == stable_node_id(node));
        let change = ChangeMembers::Batch(vec![
            ChangeMembers::AddVoterIds([node].into()),
            ChangeMembers::RemoveVoters(old.into_iter().collect()),
        ]);
        self.await_first_commit().await;
        let changed = self.raft.change_membership(change, KEEPS_REMOVED_VOTERS).await;
        changed.map_err(|error| self.map_raft_error(error))?;

        logging::info!(node, in_place_of = old, "a node has caught up and is now a voter");
        Ok(CatchUpStatus::Voter)
    }

    /// Fails unless this node is the leader and `node` can be removed.
    pub fn check_removal(&self, node: NodeId) -> Result<(), MembershipError> {
        self.removal_change(node).map(drop)
    }

    fn removal_change(
        &self,
        node: NodeId,
    ) -> Result<ChangeMembers<NodeId, Member>, MembershipError> {
        let voters: Vec<NodeId> = self.raft.voter_ids().collect();
        let change = if self.learner(node).is_some() {
            ChangeMembers::RemoveNodes([node].into())
        } else if !voters.contains(&node) {
            return Err(MembershipError::NotMember { node, voters });
        } else if voters.len() == 1 {
            return Err(MembershipError::OnlyVoter(node));
        } else {
            ChangeMembers::RemoveVoters([node].into())
        };
        self.ensure_leader()?;
        Ok(change)
    }

    /// Removes a voter or a learner, after giving it time to release its quota shares.
    pub async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        let change = self.removal_change(node)?;
        if node == self.proposals.node() {
            self.drain_early_replies().await;
        }
        self.revoke_shares(node).await;
        self.await_first_commit().await;
        let changed = self.raft.change_membership(change, KEEPS_REMOVED_VOTERS).await;
        changed.map(drop).map_err(|error| self.map_raft_error(error))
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

    /// Waits until this leader has committed an entry in its own term. Raft rejects membership
    /// changes until then, which would fail a command issued just after an election.
    ///
    /// A timeout is ignored, because the change that follows then fails with Raft's own error.
    pub(crate) async fn await_first_commit(&self) {
        let is_over = |metrics: &RaftMetrics<TypeConfig>| {
            let committed_by = metrics.cluster_committed.map(|log_id| log_id.leader_id);
            !metrics.state.is_leader() || committed_by == Some(metrics.vote.leader_id)
        };
        let wait = self.raft.wait(Some(self.timing.proposal_timeout()));
        let _ = wait.metrics(is_over, "the leader has committed an entry").await;
    }

    fn not_leader(&self) -> NotLeader {
        match self.leader().filter(|leader| *leader != self.proposals.node()) {
            Some(leader) => NotLeader::OtherLeader(leader),
            None => NotLeader::NoLeader,
        }
    }

    fn map_raft_error(
        &self,
        error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    ) -> MembershipError {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.not_leader().into(),
            error => MembershipError::Raft(Box::new(error)),
        }
    }
}
