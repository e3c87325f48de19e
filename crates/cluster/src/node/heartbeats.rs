//! Sends the leader's heartbeats on the [tick](crate::timing::tick), so that an idle node wakes
//! once for all its regular work. openraft's own timer for heartbeats is off.

use std::sync::Weak;

use tokio::time::sleep_until;

use crate::timing::tick::Tick;
use crate::types::Vote;

use super::ClusterNode;

/// Sends heartbeats whenever this node leads, until the node is dropped.
pub(super) async fn run_heartbeats(node: Weak<ClusterNode>, tick: Tick) {
    while let Some(node) = node.upgrade() {
        let mut votes = node.raft.watch_vote_progress();
        let this_node = node.proposals.node();
        // A committed vote for this node means that it was elected. If it no longer leads with that
        // vote, Raft ignores the call of `heartbeat` below.
        let is_own = |vote: &Option<Vote>| {
            vote.is_some_and(|vote| vote.committed && vote.leader_id.node_id == this_node)
        };
        let leads = is_own(&votes.get());

        if leads {
            // This fails only if Raft has stopped, which `ClusterNode::wait_stopped` reports.
            let _ = node.raft.trigger().heartbeat().await;
        }
        drop(node);

        if leads {
            // The next heartbeat is due at the next tick, at most `Tick::FAST` from now.
            sleep_until(tick.fast()).await;
        } else if votes.wait_until(is_own).await.is_err() {
            return;
        }
    }
}
