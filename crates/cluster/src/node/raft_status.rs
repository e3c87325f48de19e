//! A summary of a node's Raft state, for status output and for code that does not depend on
//! openraft.

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::types::{ListedMember, LogId, NodeId, list_members};

use super::ClusterNode;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    pub node: NodeId,
    /// One of `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub state: &'static str,
    /// See [`ClusterNode::leader`].
    pub leader: Option<NodeId>,
    pub term: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index of the last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// The index of the last purged entry.
    pub purged: Option<u64>,
    pub members: Vec<ListedMember>,
}

impl ClusterNode {
    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |log_id: Option<LogId>| log_id.map(|log_id| log_id.index);

        RaftStatus {
            node: metrics.id,
            state: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "stopped",
            },
            leader: self.leader(),
            term: metrics.current_term,
            applied: index(metrics.last_applied).unwrap_or_default(),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
            members: list_members(&metrics.membership_config),
        }
    }
}
