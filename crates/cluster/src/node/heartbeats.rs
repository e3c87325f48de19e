//! Sends the leader's heartbeats.
//!
//! openraft's heartbeat timer is disabled in favor of the node's shared [`Tick`], so that an idle
//! node wakes once for all of its periodic work.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use tokio::time::sleep_until;

use crate::timing::tick::Tick;
use crate::types::Vote;

use super::ClusterNode;

/// Sends a heartbeat on each fast tick while this node is the leader, until the node is dropped.
pub(super) async fn run_heartbeats(node: Weak<ClusterNode>, tick: Tick) {
    while let Some(node) = node.upgrade() {
        let mut votes = node.raft.watch_vote_progress();
        let this_node = node.proposals.node();
        // A committed vote for this node means that it was elected. If it has since lost
        // leadership, Raft ignores the trigger below.
        let is_own = |vote: &Option<Vote>| {
            vote.is_some_and(|vote| vote.committed && vote.leader_id.node_id == this_node)
        };
        let vote = votes.get();
        let leads = is_own(&vote);

        if let Some(vote) = vote.filter(|_| leads) {
            node.last_led_term.store(vote.leader_id.term, Ordering::Relaxed);
            // This fails only if Raft has stopped, which `ClusterNode::wait_stopped` reports.
            let _ = node.raft.trigger().heartbeat().await;
        }
        drop(node);

        if leads {
            sleep_until(tick.fast()).await;
        } else if votes.wait_until(is_own).await.is_err() {
            return;
        }
    }
}
