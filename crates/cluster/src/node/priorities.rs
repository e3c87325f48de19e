//! Transfers leadership to a healthy voter of higher priority. `placement` explains the back-off.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinHandle;
use tollkeeper_platform::logging;

use crate::types::NodeId;

use super::ClusterNode;

/// The reason that a voter should not take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Unfit {
    #[error("it is not ready, is stopping, or has a disk alarm")]
    Fault,
    #[error("it is connected to fewer voters than the leader is")]
    FewerLinks,
    #[error("its clock runs fast")]
    FastClock,
    #[error("its log is behind")]
    Lagging,
}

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
            return self.logged.clear();
        }
        self.logged.retain(|voter, _| voters.contains(voter));

        let statuses = node.peer_statuses();
        let now = node.clocks.raw();
        for voter in voters.iter().copied().filter(|voter| *voter != node.proposals.node()) {
            let Some(status) = statuses.get(&voter) else {
                node.stats.placement().record_health(voter, false, now);
                continue;
            };
            let unfit = if !status.can_lead || status.cannot_forward || status.has_fault {
                Some(Unfit::Fault)
            } else if status.linked_voters < own.linked_voters {
                Some(Unfit::FewerLinks)
            } else if node.stats.placement().has_fast_clock(voter) {
                Some(Unfit::FastClock)
            } else {
                (node.stored_index(voter) < Some(applied_before)).then_some(Unfit::Lagging)
            };
            node.stats.placement().record_health(voter, unfit.is_none(), now);

            if let Some(unfit) = unfit.filter(|_| status.priority > own.priority)
                && self.logged.insert(voter, unfit) != Some(unfit)
            {
                let why = unfit.to_string();
                logging::warn!(node = voter, why, "a node of higher priority cannot take over");
            }
        }

        let best = node.ranked_successors().first().copied();
        if let Some(to) = best.filter(|best| node.effective_priority(*best) > own.priority)
            && self.attempt.as_ref().is_none_or(JoinHandle::is_finished)
        {
            self.attempt = Some(tokio::spawn(transfer(Arc::clone(node), to)));
        }
    }
}

/// Makes one attempt to transfer leadership to `to`.
async fn transfer(node: Arc<ClusterNode>, to: NodeId) {
    // A transfer pauses the log, so start it only if the target is keeping up at this moment. An
    // operator may suspend priorities during the wait.
    let is_caught_up = node.await_caught_up(to, node.timing.election).await;
    if node.ensure_leader().is_err() || node.effective_priority(to) <= node.status().priority {
        return;
    }
    if !is_caught_up {
        let why = Unfit::Lagging.to_string();
        logging::warn!(node = to, why, "a node of higher priority cannot take over");
        return node.stats.placement().record_health(to, false, node.clocks.raw());
    }

    let error = match node.transfer(Some(to)).await {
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
