//! Automatic replacement of members that have lost their data (`--self-replace`).
//!
//! Raft assumes that a node never forgets its votes or its log, so a node with an empty disk cannot
//! safely rejoin under its old Raft node id. The leader instead assigns it the next Raft node id
//! for its [stable node id](stable_node_id):
//!
//! 1. The leader requests a *ticket* from the empty node, which invalidates all earlier tickets.
//! 2. The leader commits the new id as a learner, and removes any other learner with the same
//!    stable node id.
//! 3. The leader sends the new id and the ticket to the node.
//! 4. Once the node has caught up, one membership change promotes it and removes the old voter.
//!
//! Step 2 fails if the membership has changed since before step 1. As a result, no id is committed
//! twice, only one process can adopt an id, and the id of a removed learner can no longer be
//! adopted. After a crash at any step, a leader either starts over with another id or continues
//! with step 4.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use tokio::time::sleep_until;
use tollkeeper_disk::InstanceIdentity;
use tollkeeper_platform::logging;

use crate::membership::waiting::{ACCEPTED, encode_replacement, request_ticket};
use crate::membership::{KEEPS_REMOVED_VOTERS, MembershipChanges, MembershipError};
use crate::node::ClusterNode;
use crate::types::{
    LogId, Member, MemberFault, Membership, NodeId, STABLE_NODE_ID_MODULUS, stable_node_id,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why an empty node has not been replaced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplacementError {
    /// This node is not the leader, or another membership change is in progress.
    #[error("only a leader whose last membership change is committed can assign a Raft node id")]
    MembershipUnstable,
    #[error("no empty node with --self-replace responds at {0}")]
    NoTicket(String),
    /// The node did not confirm its new id, but may have adopted it.
    #[error("the node at {0} has not confirmed its new Raft node id")]
    Unconfirmed(String),
    #[error(transparent)]
    Refused(MembershipError),
}

/// Adds the empty node at `member` as a learner, and returns its new Raft node id. Safe to
/// retry after any error.
pub async fn replace_empty_node(
    leader: &ClusterNode,
    stable_id: NodeId,
    member: Member,
    identity: InstanceIdentity,
) -> Result<NodeId, ReplacementError> {
    let _changing = leader.membership_lock.lock().await;
    let replacer =
        Replacer::if_stable(leader, identity).ok_or(ReplacementError::MembershipUnstable)?;

    let node = replacer.next_node_id(stable_id);
    let address = member.peer.clone();
    // The first request also has to wait for the connection.
    let within = 2 * leader.timing.handshake_timeout();
    let steps = async {
        let no_ticket = || ReplacementError::NoTicket(address.clone());
        leader.peers.add_peer(node, &member).map_err(|_| no_ticket())?;
        let ticket = request_ticket(&leader.peers, node, within).await.ok_or_else(no_ticket)?;

        let dropped = replacer
            .members
            .membership()
            .non_write_voter_ids()
            .filter(|old| stable_node_id(*old) == stable_id);
        let change = ChangeMembers::Batch(vec![
            ChangeMembers::RemoveNodes(dropped.collect()),
            ChangeMembers::AddNodes([(node, member)].into()),
        ]);
        replacer.change_membership(change).await?;
        logging::info!(seat = stable_id, node, "assigning a new Raft node id to an empty node");

        let request = encode_replacement(ticket, node, identity);
        match leader.peers.request_with_timeout(node, request, Some(within)).await {
            Ok(answer) if answer == ACCEPTED => Ok(node),
            _ => Err(ReplacementError::Unconfirmed(address)),
        }
    };
    leader.while_joining(node, steps).await
}

/// A leader's view of a committed membership, on which its changes are conditional.
struct Replacer<'a> {
    leader: &'a ClusterNode,
    members: Membership,
    identity: InstanceIdentity,
}

impl<'a> Replacer<'a> {
    /// Returns `None` unless this node is the leader and has applied the latest membership entry.
    /// Only then is its set of removed nodes complete.
    fn if_stable(leader: &'a ClusterNode, identity: InstanceIdentity) -> Option<Self> {
        leader.ensure_leader().ok()?;
        let members = Membership::clone(&leader.raft.metrics().borrow_watched().membership_config);
        let is_applied = leader.proposals.applied().log_id >= *members.log_id();
        is_applied.then_some(Self { leader, members, identity })
    }

    /// Advances every pending replacement by one step. `before` is the log id of the membership at
    /// the previous call.
    async fn reconcile_all(&self, before: Option<LogId>) -> Result<(), ReplacementError> {
        if self.members.get_joint_config().len() > 1 {
            // Joint consensus takes two entries, and a leader may fail between them. Complete the
            // change if it is still pending since the previous call.
            let second_entry = ChangeMembers::AddVoterIds([].into());
            let is_left_over = before == *self.members.log_id();
            return if is_left_over { self.change_membership(second_entry).await } else { Ok(()) };
        }

        let node_ids = || self.members.nodes().map(|(node, _)| *node);
        let is_newest = |node: &NodeId| {
            !node_ids().any(|other| other > *node && stable_node_id(other) == stable_node_id(*node))
        };
        let mut result = Ok(());
        for node in node_ids().filter(is_newest).collect::<Vec<_>>() {
            result = result.and(self.reconcile_node(node).await);
        }
        result
    }

    /// Performs the next replacement step for `node`, if any. `node` must be the newest member with
    /// its stable node id.
    async fn reconcile_node(&self, node: NodeId) -> Result<(), ReplacementError> {
        let Some(member) = self.members.get_node(&node) else { return Ok(()) };
        let stable_id = stable_node_id(node);
        if self.leader.peers.faults().contains(&(node, MemberFault::Empty)) {
            return replace_empty_node(self.leader, stable_id, member.clone(), self.identity)
                .await
                .map(drop);
        }
        if node == stable_id || self.leader.is_voter(node) {
            return Ok(());
        }
        if self.leader.peer_statuses().contains_key(&node) {
            let promoted = MembershipChanges::new(self.leader).promote(node).await;
            return promoted.map(drop).map_err(ReplacementError::Refused);
        }

        // The learner is unresponsive. The old voter may be back with its data, for example if its
        // volume was merely unmounted. In that case, abandon the replacement.
        match self.members.voter_ids().find(|voter| stable_node_id(*voter) == stable_id) {
            Some(old) if self.leader.fetch_status(old).await.is_some() => {
                self.change_membership(ChangeMembers::RemoveNodes([node].into())).await
            }
            _ => Ok(()),
        }
    }

    /// Returns a Raft node id for `stable_id` that is higher than any that a current or removed
    /// member has used for it.
    fn next_node_id(&self, stable_id: NodeId) -> NodeId {
        let removed = self.leader.peers.local().removed.borrow();
        let used = self.members.nodes().map(|(node, _)| *node).chain(removed.iter().copied());
        let highest =
            used.filter(|node| stable_node_id(*node) == stable_id).fold(stable_id, NodeId::max);

        let next = highest.saturating_add(STABLE_NODE_ID_MODULUS);
        debug_assert!(
            next == NodeId::MAX
                || self.members.get_node(&next).is_none() && !removed.contains(&next),
            "a Raft node id is assigned only once"
        );
        next
    }

    /// Commits `change`, unless the membership has changed since `self` was created.
    async fn change_membership(
        &self,
        change: ChangeMembers<NodeId, Member>,
    ) -> Result<(), ReplacementError> {
        let unchanged =
            Precondition::LastMembershipLogId { last_membership_log_id: *self.members.log_id() };
        MembershipChanges::new(self.leader).await_first_commit().await;
        let changed =
            self.leader.raft.change_membership_if(change, KEEPS_REMOVED_VOTERS, [unchanged]).await;
        changed
            .map(drop)
            .map_err(|error| ReplacementError::Refused(MembershipError::Raft(Box::new(error))))
    }
}

/// Replaces empty members whenever this node is the leader. Returns once the node is dropped.
pub async fn run_self_replacement(running: Weak<ClusterNode>, identity: InstanceIdentity) {
    let Some(peers) = running.upgrade().map(|node| node.peers.clone()) else { return };
    peers.local().reuses_stable_node_ids.store(true, Ordering::Relaxed);
    let tick = peers.tick();
    drop(peers);

    let mut before = None;
    let mut logged = None;
    loop {
        sleep_until(tick.next(CHECK_INTERVAL)).await;
        let Some(running) = running.upgrade() else { return };
        let Some(replacer) = Replacer::if_stable(&running, identity) else { continue };

        let error = replacer.reconcile_all(before).await.err();
        if error != logged
            && let Some(error) = &error
        {
            logging::warn!("an empty node is not replaced yet: {error}");
        }
        before = *replacer.members.log_id();
        logged = error;
    }
}
