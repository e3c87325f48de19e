//! Changes that operators make: adding and removing nodes, and transferring the leadership.
//!
//! A new node is first a *learner*, which gets the log but has no vote.
//!
//! Nodes keep their [seats], the values of `--node-id`, when they get new numbers in Raft. A
//! learner that becomes a voter replaces the voter on its seat, if there is one.
//!
//! [seats]: crate::stable_node_id

pub(crate) mod transfer;

pub(crate) mod waiting;

pub(crate) mod self_replacement;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use tollkeeper_platform::logging;

use crate::node::{APPEND_ENTRIES_MAX, ClusterNode};
use crate::types::{Member, NodeId, NotLeader, TypeConfig, stable_node_id};

/// A learner gets a vote once it lacks at most this many entries, which fit one AppendEntries
/// request. With a vote it counts for the majority, and the others would have to wait for what it
/// lacks.
pub const CAUGHT_UP_ENTRIES: u64 = APPEND_ENTRIES_MAX;
/// Whether Raft keeps a voter that is removed as a learner.
pub(crate) const KEEPS_REMOVED_VOTERS: bool = false;

/// How far a node that was added has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpStatus {
    /// It is a voter.
    Voter,
    /// It is a learner: it gets the log and has no vote.
    Learner {
        /// How many entries it has yet to apply; `None` if it does not answer.
        lag: Option<u64>,
    },
}

/// Why the members were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Only the leader changes the members.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// The node that should get a vote is not a learner.
    #[error("node {0} is not a member of the cluster; add it first")]
    NotAdded(NodeId),
    /// The node that should be removed is neither a voter nor a learner.
    #[error("node {node} is not a member; the voters are {voters:?}")]
    NotMember {
        /// The node that the operator named.
        node: NodeId,
        /// The present voters.
        voters: Vec<NodeId>,
    },
    /// A cluster needs at least one voter.
    #[error("node {0} is the only voter, so it cannot be removed")]
    OnlyVoter(NodeId),
    /// Raft refused the change, or has stopped.
    #[error(transparent)]
    Raft(Box<RaftError<TypeConfig, ClientWriteError<TypeConfig>>>),
}

impl ClusterNode {
    /// Adds a node as a learner, without waiting until it has caught up. Does nothing if it is a
    /// learner already.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn add_learner(&self, node: NodeId, member: Member) -> Result<(), MembershipError> {
        self.await_first_commit().await;
        let awaits_catch_up = false;
        let added = self.raft.add_learner(node, member, awaits_catch_up).await;
        added.map(drop).map_err(|error| self.map_raft_error(error))
    }

    /// Gives a learner a vote, if by its own status it lacks at most [`CAUGHT_UP_ENTRIES`] entries.
    /// Else returns how many it lacks. A voter on the same seat is removed in the same change.
    ///
    /// # Errors
    /// See [`MembershipError`].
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
        // In a young cluster, a node that has applied nothing lacks few entries too. It must begin
        // first.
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

        logging::info!(node, in_place_of = old, "a node has caught up, and votes");
        Ok(CatchUpStatus::Voter)
    }

    /// Removes a voter or a learner.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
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
        if node == self.proposals.node() {
            self.drain_early_replies().await;
        }
        self.revoke_shares(node).await;
        self.await_first_commit().await;
        let changed = self.raft.change_membership(change, KEEPS_REMOVED_VOTERS).await;
        changed.map(drop).map_err(|error| self.map_raft_error(error))
    }

    /// Whether a node has a vote.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.raft.voter_ids().any(|voter| voter == node)
    }

    /// Whether a node was removed. The others refuse its connections.
    pub fn was_removed(&self, node: NodeId) -> bool {
        self.peers.local().removed.borrow().contains(&node)
    }

    /// How to reach a node, if it is a learner.
    pub fn learner(&self, node: NodeId) -> Option<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let votes = membership.voter_ids().any(|voter| voter == node);
        membership.get_node(&node).filter(|_| !votes).cloned()
    }

    /// Fails unless this node leads.
    ///
    /// # Errors
    /// The error names the leader.
    pub fn ensure_leader(&self) -> Result<(), NotLeader> {
        if self.leader() == Some(self.proposals.node()) { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Raft refuses to change the members until a new leader has committed an entry. This waits for
    /// that, so that a command right after an election works. If the time runs out, Raft says why.
    pub(crate) async fn await_first_commit(&self) {
        let is_over = |metrics: &RaftMetrics<TypeConfig>| {
            let committed_by = metrics.cluster_committed.map(|log_id| log_id.leader_id);
            !metrics.state.is_leader() || committed_by == Some(metrics.vote.leader_id)
        };
        let wait = self.raft.wait(Some(self.timing.proposal_timeout()));
        let _ = wait.metrics(is_over, "the leader has committed an entry").await;
    }

    /// Tells the operator which node to ask instead.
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
