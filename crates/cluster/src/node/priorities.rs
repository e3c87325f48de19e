//! Transfers leadership to a healthy voter of higher priority. `placement` explains the back-off.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinHandle;
use tollkeeper_platform::logging;

use crate::types::NodeId;
use crate::unfit::Unfit;

use super::ClusterNode;
use super::status::NodeStatus;

/// A node's attempts to move leadership by priority. At most one runs at a time.
#[derive(Default)]
pub(super) struct PriorityTransfers {
    /// The last applied index in the previous round. A healthy voter has stored that entry by now.
    applied_before: u64,
    /// The last logged reason for each voter of higher priority.
    logged: BTreeMap<NodeId, Unfit>,
    attempt: Option<JoinHandle<()>>,
}

impl PriorityTransfers {
    /// Records the voters' health, and starts a transfer if one is due. Call it after each round of
    /// status requests.
    pub(super) fn on_round(&mut self, node: &Arc<ClusterNode>, voters: &[NodeId]) {
        let own = node.status();
        let applied_before = core::mem::replace(&mut self.applied_before, own.applied);
        if node.ensure_leader().is_err() {
            node.stats.report.record_pending_transfer(None);
            return self.logged.clear();
        }
        self.logged.retain(|voter, _| voters.contains(voter));

        let statuses = node.peer_statuses();
        let now = node.clocks.raw();
        let shortest = node.proposals.tuning().leader_probation;
        let mut candidates = Vec::new();
        for voter in voters.iter().copied().filter(|voter| *voter != node.proposals.node()) {
            let status = statuses.get(&voter);
            let has_fast_clock = node.stats.placement().has_fast_clock(voter);
            let is_lagging = node.leadership().stored_index(voter) < Some(applied_before);
            let unfit = status
                .map_or(Some(Unfit::Unresponsive), |status| reported_unfit(status, &own))
                .or(has_fast_clock.then_some(Unfit::FastClock))
                .or(is_lagging.then_some(Unfit::Lagging));
            node.stats.placement().record_health(voter, unfit.is_none(), now);

            let priority = status.map_or(node.priorities.priority(voter), |status| status.priority);
            if priority <= own.priority {
                continue;
            }
            let pending = node.stats.placement().pending_transfer(voter, unfit, shortest, now);
            candidates.push((priority, pending));

            // The monitor logs unresponsive peers.
            if let Some(unfit) = unfit.filter(|unfit| *unfit != Unfit::Unresponsive)
                && self.logged.insert(voter, unfit) != Some(unfit)
            {
                let why = unfit.to_string();
                logging::warn!(node = voter, why, "a node of higher priority cannot take over");
            }
        }

        let next = candidates.into_iter().min_by_key(|(priority, pending)| {
            (pending.unfit.is_some(), pending.remaining_seconds, Reverse(*priority))
        });
        node.stats.report.record_pending_transfer(next.map(|(_, pending)| pending));

        let best = node.leadership().ranked_successors().first().copied();
        if let Some(to) =
            best.filter(|best| node.leadership().effective_priority(*best) > own.priority)
            && self.attempt.as_ref().is_none_or(JoinHandle::is_finished)
        {
            self.attempt = Some(tokio::spawn(transfer(Arc::clone(node), to)));
        }
    }
}

/// Returns what a voter's own report says against it, compared with the report of the `leader`.
fn reported_unfit(voter: &NodeStatus, leader: &NodeStatus) -> Option<Unfit> {
    voter
        .fault
        .or(voter.cannot_forward.then_some(Unfit::CannotForward))
        .or((voter.linked_voters < leader.linked_voters).then_some(Unfit::FewerLinks))
        // The voter has enough links, so only its log can be the cause.
        .or((!voter.can_lead).then_some(Unfit::LogFull))
}

/// Makes one attempt to transfer leadership to `to`.
async fn transfer(node: Arc<ClusterNode>, to: NodeId) {
    // A transfer pauses the log, so start it only if the target is keeping up at this moment. An
    // operator may suspend priorities during the wait.
    let leadership = node.leadership();
    let is_caught_up = leadership.await_caught_up(to, node.timing.election).await;
    if node.ensure_leader().is_err() || leadership.effective_priority(to) <= node.status().priority
    {
        return;
    }
    if !is_caught_up {
        let why = Unfit::Lagging.to_string();
        logging::warn!(node = to, why, "a node of higher priority cannot take over");
        return node.stats.placement().record_health(to, false, node.clocks.raw());
    }

    let error = match leadership.transfer(Some(to)).await {
        Ok(leader) if leader == to => {
            node.stats.counts.priority_transfers.fetch_add(1, Ordering::Relaxed);
            logging::info!(to, "transferred leadership to a node of higher priority");
            return;
        }
        Ok(leader) => format!("node {leader} was elected instead"),
        Err(error) => error.to_string(),
    };
    node.stats.placement().record_failure(to);
    let shortest = node.proposals.tuning().leader_probation;
    let retry_after_seconds = node.stats.placement().probation(to, shortest).as_secs();
    logging::warn!(
        to,
        error,
        retry_after_seconds,
        "could not transfer leadership to a node of higher priority"
    );
}
