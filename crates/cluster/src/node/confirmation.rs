//! Waits until the other voters have applied an operator's change.
//!
//! The node that receives a check resolves it, using its own copy of the identities and overrides.
//! A follower that has yet to apply an upgrade would therefore bill the customer's next request
//! under the old plan. So the node that submitted the change polls the other voters' status, which
//! every release reports, until each has applied the entry.
//!
//! Status requests share a connection with votes. Concurrent changes therefore take turns, with at
//! most one request in flight per peer, and one response confirms all the changes that it covers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::peer::Links;
use crate::types::NodeId;

use super::ClusterNode;
use super::status::{FULL_STATUS_REQUEST, NodeStatus};

/// The bounds on the timeout for a confirmation, which grows with the election timeout.
const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The pause between status requests doubles from the minimum to the maximum.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(16);

/// The progress of each other voter.
pub(super) type PeerProgress = Mutex<BTreeMap<NodeId, Arc<VoterProgress>>>;

#[derive(Default)]
pub(super) struct VoterProgress {
    /// The last index that the voter reported as applied. The lock is held while polling.
    applied: tokio::sync::Mutex<u64>,
    /// The last index that the voter failed to confirm in time.
    missed: Mutex<u64>,
}

impl VoterProgress {
    fn missed(&self) -> MutexGuard<'_, u64> {
        self.missed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the other voters have applied every entry that this node has applied. Returns
/// the voters that did not confirm in time.
///
/// Must run on the state machine's thread. Another thread can receive the result of a change
/// before its entry is recorded as applied.
pub async fn confirm_applied(running: &ClusterNode) -> Vec<NodeId> {
    let index = running.proposals.applied().log_id.map_or(0, |log_id| log_id.index);
    let within = running.timing.stall_timeout(TIMEOUT_MIN).min(TIMEOUT_MAX);
    let confirmations = other_voters(running).into_iter().map(|(node, progress)| async move {
        match timeout(within, poll_applied(running, node, &progress, index)).await {
            Ok(true) => None,
            Ok(false) => Some(node),
            Err(_) => {
                *progress.missed() = index;
                Some(node)
            }
        }
    });
    join_all(confirmations).await.into_iter().flatten().collect()
}

fn other_voters(running: &ClusterNode) -> BTreeMap<NodeId, Arc<VoterProgress>> {
    let others = running.raft.voter_ids().filter(|node| *node != running.proposals.node());
    let mut known = running.peer_progress.lock().unwrap_or_else(PoisonError::into_inner);
    *known = others.map(|node| (node, known.get(&node).cloned().unwrap_or_default())).collect();
    known.clone()
}

/// Polls `node` until it has applied `index`. Returns `false` at once if the node is out of
/// contact, so that one failed node does not slow down every change.
async fn poll_applied(
    running: &ClusterNode,
    node: NodeId,
    progress: &VoterProgress,
    index: u64,
) -> bool {
    let mut applied = progress.applied.lock().await;
    let mut pause = POLL_INTERVAL_MIN;
    while *applied < index {
        if !running.links.is_up(node) {
            return false;
        }
        let response = running.peers.request(node, Bytes::from_static(FULL_STATUS_REQUEST)).await;
        if let Some(status) = response.ok().and_then(|bytes| NodeStatus::decode(bytes, 0)) {
            *applied = status.applied;
        }
        if *applied >= index {
            break;
        }
        // The node is connected, but is stuck or far behind.
        if *applied < *progress.missed() {
            return false;
        }
        sleep(pause).await;
        pause = (2 * pause).min(POLL_INTERVAL_MAX);
    }
    true
}
