//! Transfers leadership away from a leader whose log stays full.
//!
//! Such a leader cannot serve requests but keeps sending heartbeats, so the followers would never
//! start an election.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tollkeeper_platform::logging;

use crate::timing::tick::Tick;
use crate::types::NodeId;

use super::ClusterNode;
use super::status::NodeStatus;

/// How long to tolerate a full disk before handing over. A purge in progress finishes sooner.
const PURGE_TIME: Duration = Tick::FAST.saturating_mul(3);

/// A node's attempts to hand over leadership. At most one runs at a time.
#[derive(Default)]
pub(super) struct Handover {
    attempt: Option<JoinHandle<()>>,
}

impl Handover {
    /// Starts a handover if this node is the leader and its log has been full for too long.
    pub(super) fn on_log_full(&mut self, node: &Arc<ClusterNode>, full_for: Duration) {
        let has_snapshot_failed = matches!(*node.stats.files.local_snapshot.borrow(), Some(Err(_)));
        let wait_max = if has_snapshot_failed || node.log.is_disk_full() {
            PURGE_TIME
        } else {
            // The log has only reached its budget, and a snapshot will soon allow a purge.
            node.timing.stall_timeout(PURGE_TIME)
        };

        let should_hand_over = full_for >= wait_max && node.ensure_leader().is_ok();
        if should_hand_over && self.attempt.as_ref().is_none_or(JoinHandle::is_finished) {
            self.attempt = Some(tokio::spawn(hand_over(Arc::clone(node))));
        }
    }
}

/// Makes one attempt to transfer leadership. The final sleep delays the next attempt.
async fn hand_over(node: Arc<ClusterNode>) {
    // Fetch new statuses, because the monitor's may be a second old.
    let others = node.raft.voter_ids().filter(|voter| *voter != node.proposals.node());
    let others: Vec<NodeId> = others.collect();
    let answers = join_all(others.iter().map(|other| node.fetch_status(*other))).await;
    let statuses =
        others.into_iter().zip(answers).filter_map(|(other, status)| Some((other, status?)));

    if let Some(to) = successor(&statuses.collect()) {
        let why = "its log is full";
        let error = node.leadership().transfer(Some(to)).await.err().map(|error| error.to_string());
        logging::warn!(why, to, error, "this node cannot serve requests; transferring leadership");
    }

    drop(node);
    sleep(Tick::SLOW).await;
}

/// Returns the most up-to-date voter among those that can lead.
pub(super) fn successor(voters: &BTreeMap<NodeId, NodeStatus>) -> Option<NodeId> {
    let able = voters.iter().filter(|(_, status)| status.can_lead);
    able.max_by_key(|(_, status)| status.applied).map(|(node, _)| *node)
}
