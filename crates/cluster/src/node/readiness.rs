//! Determines whether this node can get decisions from the log: whether there is a leader, and
//! whether the local table is up to date.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tollkeeper_engine::batch::LogHealth;

use crate::batcher::has_quorum;
use crate::peer::Links;
use crate::types::{NodeId, since_quorum_ack, stable_node_id};

use super::{APPEND_ENTRIES_MAX, ClusterNode};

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
    /// The log is committing too slowly, or not at all.
    #[error("requests take too long to commit: check the disks")]
    SlowLog,
    /// This node is a replacement, and is still a learner.
    #[error("the node has a new Raft node id, and is not a voter yet")]
    NotVoter,
}

impl ClusterNode {
    /// Checks whether the log can decide requests that arrive here. Returns the first problem
    /// found.
    pub fn readiness(&self) -> Result<(), NotReady> {
        if self.disk_usage().is_stuck {
            return Err(NotReady::LogFull);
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

    /// Returns whether the local table is up to date: this node has heard from a leader with a
    /// quorum within the election timeout, and has applied nearly all committed entries.
    pub fn is_in_contact(&self) -> bool {
        self.was_in_contact(self.timing.election)
    }

    /// Like [`ClusterNode::is_in_contact`], with `span` in place of the election timeout.
    fn was_in_contact(&self, span: Duration) -> bool {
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

    pub(super) fn leader_and_term(&self) -> Option<(NodeId, u64)> {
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
}
