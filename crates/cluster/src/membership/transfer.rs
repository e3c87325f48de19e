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
        let this_node = self.proposals.node();
        let to = self.transfer_target(to).await?;
        if to == this_node {
            return Ok(this_node);
        }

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

    /// Transfers leadership for an operator, and first suspends priorities for `suspension` so that
    /// they do not undo the transfer.
    pub async fn transfer_and_suspend_priorities(
        &self,
        to: Option<NodeId>,
        suspension: Duration,
    ) -> Result<NodeId, TransferError> {
        let to = self.transfer_target(to).await?;
        self.suspend_priorities(suspension).await?;
        self.transfer(Some(to)).await
    }

    /// Validates `to`, or chooses a successor. On success, this node is still the leader.
    async fn transfer_target(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.ensure_leader()?;
        match to {
            Some(to) if to == self.proposals.node() || self.is_voter(to) => Ok(to),
            Some(to) => Err(TransferError::NotVoter(to)),
            None => {
                let successor = self.choose_successor().await;
                self.ensure_leader()?;
                successor.ok_or(TransferError::NoSuccessor)
            }
        }
    }

    /// Stops early replies for the rest of this term, and waits a bounded time for the outstanding
    /// ones to commit.
    ///
    /// Early replies cannot resume in the same term: the successor does not wait for this leader's
    /// lease, and may take over even after the transfer has timed out. But Raft follows a failed
    /// transfer with an election, and they resume in the new term, even under the same leader.
    pub(super) async fn drain_early_replies(&self) {
        if let Some(early_replies) = &self.early_replies {
            let term = self.raft.metrics().borrow_watched().current_term;
            early_replies.drain(term).await;
        }
    }
}
