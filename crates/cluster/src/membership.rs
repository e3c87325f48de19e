//! Adds, replaces and removes the members of a cluster.
//!
//! A new node joins as a learner, and becomes a voter only once it has caught up, so that commits
//! never wait for it to copy the state.
//!
//! A node's [stable node id](crate::stable_node_id), the value of `--node-id`, stays the same when
//! the node gets a new Raft node id. A promoted learner replaces the voter with the same stable
//! node id, if there is one.

pub(crate) mod waiting;

pub(crate) mod self_replacement;

use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use tollkeeper_platform::logging;

use crate::node::{APPEND_ENTRIES_MAX, ClusterNode, revoke_shares};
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

/// A view of a node that changes the cluster's members. Changes fail unless the node is the leader.
pub struct MembershipChanges<'a> {
    leader: &'a ClusterNode,
}

impl<'a> MembershipChanges<'a> {
    pub fn new(leader: &'a ClusterNode) -> Self {
        Self { leader }
    }

    /// Adds `node` as a learner, without waiting for it to catch up. Idempotent.
    pub async fn add_learner(&self, node: NodeId, member: Member) -> Result<(), MembershipError> {
        self.await_first_commit().await;
        let awaits_catch_up = false;
        let added = self.leader.raft.add_learner(node, member, awaits_catch_up).await;
        added.map(drop).map_err(|error| self.map_raft_error(error))
    }

    /// Makes the learner `node` a voter if it reports a lag of at most [`CAUGHT_UP_ENTRIES`], and
    /// otherwise returns the lag. Idempotent.
    ///
    /// The same membership change removes any voter with the same stable node id.
    pub async fn promote(&self, node: NodeId) -> Result<CatchUpStatus, MembershipError> {
        let _changing = self.leader.membership_lock.lock().await;
        self.leader.ensure_leader()?;
        if self.leader.is_voter(node) {
            return Ok(CatchUpStatus::Voter);
        }
        if self.leader.learner(node).is_none() {
            return Err(MembershipError::NotAdded(node));
        }

        let status = self.leader.fetch_status(node).await;
        let applied = self.leader.proposals.applied().log_id.map_or(0, |log_id| log_id.index);
        let lag = status.map(|status| applied.saturating_sub(status.applied));
        // In a new cluster, even a node that has applied nothing has a small lag.
        let has_begun = status.is_some_and(|status| status.applied > 0);
        if !has_begun || lag.is_none_or(|lag| lag > CAUGHT_UP_ENTRIES) {
            return Ok(CatchUpStatus::Learner { lag });
        }

        let is_replaced = |voter: &NodeId| stable_node_id(*voter) == stable_node_id(node);
        let old = self.leader.raft.voter_ids().find(is_replaced);
        let change = ChangeMembers::Batch(vec![
            ChangeMembers::AddVoterIds([node].into()),
            ChangeMembers::RemoveVoters(old.into_iter().collect()),
        ]);
        self.await_first_commit().await;
        let changed = self.leader.raft.change_membership(change, KEEPS_REMOVED_VOTERS).await;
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
        let voters: Vec<NodeId> = self.leader.raft.voter_ids().collect();
        let change = if self.leader.learner(node).is_some() {
            ChangeMembers::RemoveNodes([node].into())
        } else if !voters.contains(&node) {
            return Err(MembershipError::NotMember { node, voters });
        } else if voters.len() == 1 {
            return Err(MembershipError::OnlyVoter(node));
        } else {
            ChangeMembers::RemoveVoters([node].into())
        };
        self.leader.ensure_leader()?;
        Ok(change)
    }

    /// Removes a voter or a learner, after giving it time to release its quota shares.
    pub async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        let change = self.removal_change(node)?;
        if node == self.leader.proposals.node() {
            self.leader.leadership().drain_early_replies().await;
        }
        revoke_shares(self.leader, node).await;
        self.await_first_commit().await;
        let changed = self.leader.raft.change_membership(change, KEEPS_REMOVED_VOTERS).await;
        changed.map(drop).map_err(|error| self.map_raft_error(error))
    }

    /// Waits until this leader has committed an entry in its own term. Raft rejects membership
    /// changes until then, which would fail a command issued just after an election.
    ///
    /// A timeout is ignored, because the change that follows then fails with Raft's own error.
    async fn await_first_commit(&self) {
        let is_over = |metrics: &RaftMetrics<TypeConfig>| {
            let committed_by = metrics.cluster_committed.map(|log_id| log_id.leader_id);
            !metrics.state.is_leader() || committed_by == Some(metrics.vote.leader_id)
        };
        let wait = self.leader.raft.wait(Some(self.leader.timing.proposal_timeout()));
        let _ = wait.metrics(is_over, "the leader has committed an entry").await;
    }

    fn map_raft_error(
        &self,
        error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    ) -> MembershipError {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
                self.leader.not_leader().into()
            }
            error => MembershipError::Raft(Box::new(error)),
        }
    }
}
