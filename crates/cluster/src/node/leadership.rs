//! Leadership transfer, which changes the leader without waiting for an election timeout.
//!
//! This module also chooses the voter that should take over, and suspends priorities on an
//! operator's request.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use futures_util::future::join_all;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tollkeeper_engine::cold_sort::ColdSort;

use crate::peer::Links;
use crate::types::{NodeId, NotLeader, TypeConfig, since_heartbeat_ack};

use super::ClusterNode;
use super::status::{SUSPENSION, encode_suspension};

/// The longest wait for the best successor to catch up. A stopping node must exit on time, however
/// long the election timeout is.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(500);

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

/// How suitable a voter is as the successor. Greater is better, and earlier fields count more.
///
/// Health counts more than the log, because replication continues during a transfer, whereas a
/// voter that is stopping or has a fault would soon lose leadership again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fitness {
    /// `None` if the voter has not reported its status.
    can_lead: Option<bool>,
    responds: bool,
    is_healthy: bool,
    stored_index: Option<u64>,
}

/// A view of a node that moves its leadership to other voters.
pub struct Leadership<'a> {
    pub(super) node: &'a ClusterNode,
}

impl Leadership<'_> {
    /// Transfers leadership to the voter `to`, or to the best successor if `to` is `None`.
    ///
    /// Waits for the new leader and returns it. It may not be the node that was chosen.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let this_node = self.node.proposals.node();
        let to = self.transfer_target(to).await?;
        if to == this_node {
            return Ok(this_node);
        }

        self.drain_early_replies().await;
        self.node.raft.trigger().transfer_leader(to).await.map_err(Box::new)?;
        let wait = self.node.raft.wait(Some(self.node.timing.transfer_timeout()));
        let is_transferred = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some_and(|leader| leader != this_node)
        };
        let transferred = wait.metrics(is_transferred, "another node leads").await;
        let leader = transferred.ok().and_then(|metrics| metrics.current_leader);
        leader.ok_or(TransferError::TimedOut { to, within: self.node.timing.transfer_timeout() })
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
        self.node.ensure_leader()?;
        match to {
            Some(to) if to == self.node.proposals.node() || self.node.is_voter(to) => Ok(to),
            Some(to) => Err(TransferError::NotVoter(to)),
            None => {
                let successor = self.choose_successor().await;
                self.node.ensure_leader()?;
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
    pub(crate) async fn drain_early_replies(&self) {
        if let Some(early_replies) = &self.node.early_replies {
            let term = self.node.raft.metrics().borrow_watched().current_term;
            early_replies.drain(term).await;
        }
    }

    /// Returns the first of the ranked voters that has caught up, or else the one with the longest
    /// log. A healthy voter that can lead always comes before the others.
    async fn choose_successor(&self) -> Option<NodeId> {
        let ranked = self.ranked_successors();
        let last_index = self.node.raft.metrics().borrow_watched().last_log_index;
        let within = self.node.timing.election.min(CATCH_UP_TIME_MAX);
        self.await_caught_up(*ranked.first()?, within).await;

        let statuses = self.node.peer_statuses();
        ranked.into_iter().min_by_key(|voter| {
            let status = statuses.get(voter);
            let has_fast_clock = self.node.stats.placement().has_fast_clock(*voter);
            Reverse(Fitness {
                can_lead: status.map(|status| status.can_lead),
                responds: self.responds(*voter),
                is_healthy: status.is_some_and(|status| status.fault.is_none()) && !has_fast_clock,
                stored_index: self.stored_index(*voter).min(last_index),
            })
        })
    }

    /// Returns the other voters: healthy ones first, then by priority, and then the nearest first.
    pub(super) fn ranked_successors(&self) -> Vec<NodeId> {
        let statuses = self.node.peer_statuses();
        let others =
            self.node.raft.voter_ids().filter(|voter| *voter != self.node.proposals.node());
        let mut others: Vec<NodeId> = others.collect();
        others.cold_sort_by_key(|voter| {
            let status = statuses.get(voter);
            let can_lead = status.is_some_and(|status| status.can_lead) && self.responds(*voter);
            let priority = self.effective_priority(*voter);
            let placement = self.node.stats.placement();
            let has_fault = status.is_none_or(|status| status.fault.is_some())
                || placement.has_fast_clock(*voter);
            (!can_lead, has_fault, Reverse(priority), placement.round_trip_nanos(*voter))
        });
        others
    }

    /// Returns the priority of `voter`, or 0 during its probation or a suspension.
    pub(super) fn effective_priority(&self, voter: NodeId) -> u8 {
        let priority = self.node.peer_statuses().get(&voter).map_or(0, |status| status.priority);
        let shortest = self.node.proposals.tuning().leader_probation;
        let is_eligible =
            self.node.stats.placement().is_eligible(voter, shortest, self.node.clocks.raw());
        if is_eligible { priority } else { 0 }
    }

    /// Returns the index of the last entry that this leader knows to be in the log of `voter`.
    pub(super) fn stored_index(&self, voter: NodeId) -> Option<u64> {
        stored_index(&self.node.raft.metrics().borrow_watched(), voter)
    }

    /// Waits until `voter` has all entries that this leader has now. Returns false on timeout.
    pub(super) async fn await_caught_up(&self, voter: NodeId, within: Duration) -> bool {
        let last_index = self.node.raft.metrics().borrow_watched().last_log_index;
        let has_all =
            |metrics: &RaftMetrics<TypeConfig>| stored_index(metrics, voter) >= last_index;
        let wait = self.node.raft.wait(Some(within));
        wait.metrics(has_all, "the successor has caught up").await.is_ok()
    }

    /// Returns whether `voter` has recently answered a heartbeat. Its status may be a second old.
    fn responds(&self, voter: NodeId) -> bool {
        let age = since_heartbeat_ack(&self.node.raft.metrics().borrow_watched(), voter);
        self.node.links.is_up(voter)
            && age.is_some_and(|age| age < self.node.timing.contact_timeout())
    }

    /// Suspends priorities for `duration`, in place of any earlier suspension.
    ///
    /// The other members are told at once, because this node may be stopped next. A member that
    /// misses the message learns of the suspension from the status of any other member.
    pub async fn suspend_priorities(&self, duration: Duration) -> Result<(), NotLeader> {
        self.node.ensure_leader()?;
        let status = self.node.raft_status();
        let suspension =
            self.node.stats.placement().suspend(status.term, duration, self.node.clocks.raw());

        let mut request = BytesMut::new();
        request.put_u8(SUSPENSION);
        encode_suspension(suspension, &mut request);
        let request = request.freeze();
        let others = status.members.iter().map(|member| member.node);
        let others = others.filter(|node| self.node.links.is_up(*node));
        join_all(others.map(|node| self.node.peers.request(node, request.clone()))).await;
        Ok(())
    }

    /// Ends any suspension of priorities, and resets the back-off on all nodes.
    pub async fn resume_priorities(&self) -> Result<(), NotLeader> {
        self.suspend_priorities(Duration::ZERO).await
    }
}

fn stored_index(metrics: &RaftMetrics<TypeConfig>, voter: NodeId) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&voter)?;
    matched.as_ref().map(|log_id| log_id.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_healthy_voter_that_is_behind_beats_a_faulty_one_unless_it_is_silent() {
        let behind = Fitness {
            can_lead: Some(true),
            responds: true,
            is_healthy: true,
            stored_index: Some(8),
        };
        let faulty = Fitness { is_healthy: false, stored_index: Some(9), ..behind };
        assert!(behind > faulty);
        assert!(Fitness { responds: false, ..behind } < faulty);
    }
}
