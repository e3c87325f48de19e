//! Leadership transfer, which changes the leader without waiting for an election timeout.

use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;

use crate::node::ClusterNode;
use crate::types::{NodeId, NotLeader, TypeConfig};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error("node {0} is not a voter, so it cannot become the leader")]
    NotVoter(NodeId),
    /// This node is the only voter.
    #[error("there is no other node that can become the leader")]
    NoSuccessor,
    /// No other node is the leader yet. The successor may still take over.
    #[error("node {to} has not taken over within {} ms", within.as_millis())]
    TimedOut { to: NodeId, within: Duration },
    #[error(transparent)]
    Stopped(#[from] Box<Fatal<TypeConfig>>),
}

impl ClusterNode {
    /// Transfers leadership to the voter `to`, or to the best successor if `to` is `None`.
    ///
    /// Waits for the new leader and returns it. It may not be the node that was chosen.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.ensure_leader()?;
        let this_node = self.proposals.node();
        let to = match to {
            Some(to) if to == this_node => return Ok(this_node),
            Some(to) if !self.is_voter(to) => {
                return Err(TransferError::NotVoter(to));
            }
            to => to.or_else(|| self.successor()).ok_or(TransferError::NoSuccessor)?,
        };

        self.drain_early_replies().await;
        self.raft.trigger().transfer_leader(to).await.map_err(Box::new)?;
        let wait = self.raft.wait(Some(self.timing.transfer_timeout()));
        let is_transferred = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some_and(|leader| leader != this_node)
        };
        let transferred = wait.metrics(is_transferred, "another node leads").await;
        let leader = transferred.ok().and_then(|metrics| metrics.current_leader);
        leader.ok_or(TransferError::TimedOut { to, within: self.timing.transfer_timeout() })
    }

    /// Stops early replies for the rest of this term, and waits a bounded time for the outstanding
    /// ones to commit.
    ///
    /// Early replies cannot resume after a failed transfer. The successor does not wait for this
    /// leader's lease, and may take over even after the transfer has timed out.
    pub(super) async fn drain_early_replies(&self) {
        if let Some(early_replies) = &self.early_replies {
            let term = self.raft.metrics().borrow_watched().current_term;
            early_replies.drain(term).await;
        }
    }

    /// Returns the voter with the longest log, preferring voters that report that they can lead.
    fn successor(&self) -> Option<NodeId> {
        let statuses = self.peer_statuses();
        let metrics = self.raft.metrics().borrow_watched().clone();
        let logs = metrics.replication.iter().flatten();
        let others = logs.filter(|(node, _)| **node != metrics.id && self.is_voter(**node));
        let best = others.max_by_key(|(node, matched)| {
            // A node that did not respond has `None`, which ranks lowest.
            let can_lead = statuses.get(node).map(|status| status.can_lead);
            let last_index = matched.as_ref().map(|log_id| log_id.index);
            (can_lead, last_index)
        });
        best.map(|(node, _)| *node)
    }
}
