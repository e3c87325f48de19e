//! Lets Raft's own timer rest while the cluster is healthy.
//!
//! openraft looks at its clock five times for each heartbeat, on every node. But a follower that hears
//! its leader has nothing to find there, and a leader only that a heartbeat is due. So the leader sends
//! heartbeats from here, and the timer runs only on nodes that miss them.

use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep_until;

use crate::cluster::beat::Beat;
use crate::cluster::host::Disk;
use crate::cluster::timing::Timing;

use super::ClusterNode;

/// How often a follower looks whether it hears its leader, and how old the last heartbeat may be.
const LISTEN_EVERY: Duration = Beat::FAST.saturating_mul(2);

// The timer runs before it is needed: a follower waits out the leader's lease before an election.
const _: () = assert!(2 * LISTEN_EVERY.as_millis() < Timing::DEFAULT.election_max().as_millis());

/// Runs until the node is dropped.
pub(super) async fn keep_heartbeats<S: Disk>(node: Weak<ClusterNode<S>>, beat: Beat) {
    let mut ticks = true;
    while let Some(node) = node.upgrade() {
        let leads = node.raft.as_leader().is_ok() && node.raft.is_leader();
        let follows = !leads && node.inbox.has_heard_leader(node.clocks.read().raw, LISTEN_EVERY);
        if ticks == (leads || follows) {
            ticks = !ticks;
            node.raft.runtime_config().tick(ticks);
        }
        if leads {
            let _ = node.raft.trigger().heartbeat().await;
        }
        let mut role = node.raft.server_metrics();
        drop(role.borrow_and_update());
        drop(node);
        select! {
            () = sleep_until(if follows { beat.next(LISTEN_EVERY) } else { beat.fast() }) => {}
            changed = role.changed() => if changed.is_err() {
                return;
            },
        }
    }
}
