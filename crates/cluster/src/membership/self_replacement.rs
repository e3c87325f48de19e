//! Self-replacement: the leader brings back a node that has lost its data, under a new number.
//!
//! Raft trusts that a number keeps its votes and entries. So an empty node gets the next number of
//! its [seat](stable_node_id), in four steps:
//!
//! 1. The leader takes a *ticket* from the empty node, which voids all earlier tickets.
//! 2. It commits the new number as a learner, in place of any other learner on that seat.
//! 3. It sends the node the number with the ticket.
//! 4. Once the node has caught up, one change gives it the vote of the seat's old number.
//!
//! Step 2 fails if the members have changed since before step 1. So no number is committed twice,
//! only one process can take it, and a [learner] that is dropped can no longer be taken. After a
//! crash at any step, a leader begins again with another number, or goes on with step 4.
//!
//! [learner]: crate::CatchUpStatus::Learner

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use tokio::time::sleep_until;
use tollkeeper_disk::InstanceIdentity;
use tollkeeper_platform::logging;

use crate::formats::versions::WALL_TIME_STEPS_APPLY_VERSION;
use crate::membership::waiting::{ACCEPTED, encode_replacement, request_ticket};
use crate::membership::{KEEPS_REMOVED_VOTERS, MembershipError};
use crate::node::ClusterNode;
use crate::types::{
    LogId, Member, MemberFault, Membership, NodeId, STABLE_NODE_ID_MODULUS, stable_node_id,
};

/// The released name by which operators filter these log lines.
const LOG_TARGET: &str = "tollkeeper::cluster::seats";

/// How often the leader looks at the seats.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a seat has no new node yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplacementError {
    /// This node does not lead, or another change of the members has not ended.
    #[error("only a leader whose last change of the members is committed can give out a number")]
    MembershipUnstable,
    /// A member would refuse the certificate of the seat for another number.
    #[error("node {0} may run an older version, which knows no seats; upgrade it first")]
    OutdatedMember(NodeId),
    /// The node gave no ticket.
    #[error("no empty node with --self-replace answers at {0}")]
    NoTicket(String),
    /// The node did not confirm its number. It may have taken it.
    #[error("the node at {0} has not confirmed its number")]
    Unconfirmed(String),
    /// The change of the members was refused.
    #[error(transparent)]
    Refused(MembershipError),
}

impl ClusterNode {
    /// Makes the empty node on a seat a learner, and returns its new number.
    ///
    /// # Errors
    /// See [`ReplacementError`]. It is safe to try again.
    pub async fn replace_empty_node(
        &self,
        stable_id: NodeId,
        member: Member,
        identity: InstanceIdentity,
    ) -> Result<NodeId, ReplacementError> {
        let _changing = self.membership_lock.lock().await;
        let replacer =
            Replacer::if_stable(self, identity).ok_or(ReplacementError::MembershipUnstable)?;
        let is_older = |rules: Option<u8>| {
            rules.map_or_else(
                || !self.supports_deferred_charges(),
                |rules| rules < WALL_TIME_STEPS_APPLY_VERSION,
            )
        };
        if let Some(node) = self.find_member_by_version(is_older) {
            return Err(ReplacementError::OutdatedMember(node));
        }

        let node = replacer.next_node_id(stable_id);
        let address = member.peer.clone();
        // The first peer request also waits for its connection.
        let within = 2 * self.timing.handshake_timeout();
        let steps = async {
            let no_ticket = || ReplacementError::NoTicket(address.clone());
            self.peers.add_peer(node, &member).map_err(|_| no_ticket())?;
            let ticket = request_ticket(&self.peers, node, within).await.ok_or_else(no_ticket)?;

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
            logging::info!(target: LOG_TARGET, seat = stable_id, node, "gives an empty node a new number");

            let request = encode_replacement(ticket, node, identity);
            match self.peers.request_with_timeout(node, request, Some(within)).await {
                Ok(answer) if answer == ACCEPTED => Ok(node),
                _ => Err(ReplacementError::Unconfirmed(address)),
            }
        };
        self.while_joining(node, steps).await
    }
}

/// The seats as a leader has found them at one moment.
struct Replacer<'a> {
    leader: &'a ClusterNode,
    members: Membership,
    identity: InstanceIdentity,
}

impl<'a> Replacer<'a> {
    /// The seats, if this node leads and has applied the entry of its members. Then it also knows
    /// all that were removed.
    fn if_stable(leader: &'a ClusterNode, identity: InstanceIdentity) -> Option<Self> {
        leader.ensure_leader().ok()?;
        let members = Membership::clone(&leader.raft.metrics().borrow_watched().membership_config);
        let is_applied = leader.proposals.applied().log_id >= *members.log_id();
        is_applied.then_some(Self { leader, members, identity })
    }

    /// Does what is due on each seat. `before` is the log entry that had the members at the
    /// leader's last look.
    async fn reconcile_all(&self, before: Option<LogId>) -> Result<(), ReplacementError> {
        if self.members.get_joint_config().len() > 1 {
            // A change of the voters has two entries. A leader may die between them.
            let second_entry = ChangeMembers::AddVoterIds([].into());
            let is_left_over = before == *self.members.log_id();
            return if is_left_over { self.change_membership(second_entry).await } else { Ok(()) };
        }

        let numbers = || self.members.nodes().map(|(node, _)| *node);
        let is_newest = |node: &NodeId| {
            !numbers().any(|other| other > *node && stable_node_id(other) == stable_node_id(*node))
        };
        let mut result = Ok(());
        for node in numbers().filter(is_newest).collect::<Vec<_>>() {
            result = result.and(self.reconcile_node(node).await);
        }
        result
    }

    /// Does the next step for a member that has the highest number on its seat, if one is due.
    async fn reconcile_node(&self, node: NodeId) -> Result<(), ReplacementError> {
        let Some(member) = self.members.get_node(&node) else { return Ok(()) };
        let stable_id = stable_node_id(node);
        if self.leader.peers.faults().contains(&(node, MemberFault::Empty)) {
            return self
                .leader
                .replace_empty_node(stable_id, member.clone(), self.identity)
                .await
                .map(drop);
        }
        if node == stable_id || self.leader.is_voter(node) {
            return Ok(());
        }
        if self.leader.peer_statuses().contains_key(&node) {
            return self.leader.promote(node).await.map(drop).map_err(ReplacementError::Refused);
        }

        // The seat's old node may be back with its data, for example if its volume was only not
        // mounted. If it answers now, the silent learner that was to replace it is removed.
        match self.members.voter_ids().find(|voter| stable_node_id(*voter) == stable_id) {
            Some(old) if self.leader.fetch_status(old).await.is_some() => {
                self.change_membership(ChangeMembers::RemoveNodes([node].into())).await
            }
            _ => Ok(()),
        }
    }

    /// A number on this seat that is above those of all members and all removed nodes.
    fn next_node_id(&self, stable_id: NodeId) -> NodeId {
        let removed = self.leader.peers.local().removed.borrow();
        let used = self.members.nodes().map(|(node, _)| *node).chain(removed.iter().copied());
        let highest =
            used.filter(|node| stable_node_id(*node) == stable_id).fold(stable_id, NodeId::max);

        let next = highest.saturating_add(STABLE_NODE_ID_MODULUS);
        debug_assert!(
            next == NodeId::MAX
                || self.members.get_node(&next).is_none() && !removed.contains(&next),
            "a number is given out only once"
        );
        next
    }

    /// Changes the members, unless they have changed meanwhile.
    async fn change_membership(
        &self,
        change: ChangeMembers<NodeId, Member>,
    ) -> Result<(), ReplacementError> {
        let unchanged =
            Precondition::LastMembershipLogId { last_membership_log_id: *self.members.log_id() };
        self.leader.await_first_commit().await;
        let changed =
            self.leader.raft.change_membership_if(change, KEEPS_REMOVED_VOTERS, [unchanged]).await;
        changed
            .map(drop)
            .map_err(|error| ReplacementError::Refused(MembershipError::Raft(Box::new(error))))
    }
}

/// Replaces empty nodes whenever this node leads, until it is dropped.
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
            logging::warn!(target: LOG_TARGET, "an empty node is not replaced yet: {error}");
        }
        before = *replacer.members.log_id();
        logged = error;
    }
}
