//! The background task that reacts to changes in the node's vote, role, leader or membership.
//!
//! The task is separate from the monitor, which can wait for a peer for longer than a term lasts.

use std::sync::{Arc, Weak};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::Notify;

use super::ClusterNode;

/// Records each new leader for the back-off, and notifies `role_changed` of each change. Runs until
/// Raft stops or the node is dropped.
pub(super) async fn watch_role(node: Weak<ClusterNode>, role_changed: Arc<Notify>) {
    let Some(mut updates) = node.upgrade().map(|node| node.raft.server_metrics()) else { return };
    let mut previous = None;

    while updates.changed().await.is_ok() {
        // Raft publishes an update for every message from the leader.
        let role =
            RaftServerMetrics { last_leader_contact: None, ..updates.borrow_watched().clone() };
        if previous.as_ref() == Some(&role) {
            continue;
        }
        previous = Some(role);

        let Some(node) = node.upgrade() else { return };
        record_elected_leader(&node);
        role_changed.notify_one();
    }
}

/// Records the leader that Raft knows. Unlike [`ClusterNode::leader`], this does not require a
/// heartbeat, because a term can end before its first heartbeat arrives.
fn record_elected_leader(node: &ClusterNode) {
    let (leader, term) = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_leader, metrics.current_term)
    };
    if let Some(leader) = leader {
        node.stats.placement().record_election(leader, term, node.clocks.raw());
    }
}
