//! Self-replacement: the leader brings back a node that has lost its data, under a new number.
//!
//! Raft trusts that a number keeps its votes and entries. So an empty node gets the next number of
//! its [seat](seat_of), in four steps:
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
//! [learner]: crate::CatchUp::Learns

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use tokio::time::sleep_until;
use tollkeeper_disk::InstanceIdentity;
use tollkeeper_platform::logging;

use crate::formats::versions::SKIPS_RULES;
use crate::membership::waiting::{ACCEPTED, ask_ticket, succession};
use crate::membership::{KEEPS_REMOVED_VOTERS, MembershipError};
use crate::node::ClusterNode;
use crate::types::{Flaw, LogId, Member, Membership, NodeId, SEATS, seat_of};

/// The released name by which operators filter these log lines.
const LOG_TARGET: &str = "tollkeeper::cluster::seats";

/// How often the leader looks at the seats.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Why a seat has no new node yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SeatError {
    /// This node does not lead, or another change of the members has not ended.
    #[error("only a leader whose last change of the members is committed can give out a number")]
    Unsettled,
    /// A member would refuse the certificate of the seat for another number.
    #[error("node {0} may run an older version, which knows no seats; upgrade it first")]
    OlderMember(NodeId),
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
    /// See [`SeatError`]. It is safe to try again.
    pub async fn fill_seat(
        &self,
        seat: NodeId,
        member: Member,
        identity: InstanceIdentity,
    ) -> Result<NodeId, SeatError> {
        let _changing = self.changing.lock().await;
        let seats = Seats::settled(self, identity).ok_or(SeatError::Unsettled)?;
        let is_older = |rules: Option<u8>| {
            rules.map_or_else(|| !self.takes_late_charges(), |rules| rules < SKIPS_RULES)
        };
        if let Some(node) = self.member_with_rules(is_older) {
            return Err(SeatError::OlderMember(node));
        }

        let node = seats.next_number(seat);
        let address = member.peer.clone();
        // The first peer request also waits for its connection.
        let within = 2 * self.timing.greeting();
        let steps = async {
            let no_ticket = || SeatError::NoTicket(address.clone());
            self.peers.add_peer(node, &member).map_err(|_| no_ticket())?;
            let ticket = ask_ticket(&self.peers, node, within).await.ok_or_else(no_ticket)?;

            let dropped = seats
                .members
                .membership()
                .non_write_voter_ids()
                .filter(|old| seat_of(*old) == seat);
            let change = ChangeMembers::Batch(vec![
                ChangeMembers::RemoveNodes(dropped.collect()),
                ChangeMembers::AddNodes([(node, member)].into()),
            ]);
            seats.change(change).await?;
            logging::info!(target: LOG_TARGET, seat, node, "gives an empty node a new number");

            let request = succession(ticket, node, identity);
            match self.peers.ask_within(node, request, Some(within)).await {
                Ok(answer) if answer == ACCEPTED => Ok(node),
                _ => Err(SeatError::Unconfirmed(address)),
            }
        };
        self.while_joining(node, steps).await
    }
}

/// The seats as a leader has found them at one moment.
struct Seats<'a> {
    leader: &'a ClusterNode,
    members: Membership,
    identity: InstanceIdentity,
}

impl<'a> Seats<'a> {
    /// The seats, if this node leads and has applied the entry of its members. Then it also knows
    /// all that were removed.
    fn settled(leader: &'a ClusterNode, identity: InstanceIdentity) -> Option<Self> {
        leader.must_lead().ok()?;
        let members = Membership::clone(&leader.raft.metrics().borrow_watched().membership_config);
        let is_applied = leader.proposals.applied().log_id >= *members.log_id();
        is_applied.then_some(Self { leader, members, identity })
    }

    /// Does what is due on each seat. `before` is the log entry that had the members at the
    /// leader's last look.
    async fn tend_all(&self, before: Option<LogId>) -> Result<(), SeatError> {
        if self.members.get_joint_config().len() > 1 {
            // A change of the voters has two entries. A leader may die between them.
            let second_entry = ChangeMembers::AddVoterIds([].into());
            let is_left_over = before == *self.members.log_id();
            return if is_left_over { self.change(second_entry).await } else { Ok(()) };
        }

        let numbers = || self.members.nodes().map(|(node, _)| *node);
        let is_newest = |node: &NodeId| {
            !numbers().any(|other| other > *node && seat_of(other) == seat_of(*node))
        };
        let mut result = Ok(());
        for node in numbers().filter(is_newest).collect::<Vec<_>>() {
            result = result.and(self.tend_seat(node).await);
        }
        result
    }

    /// Does the next step for a member that has the highest number on its seat, if one is due.
    async fn tend_seat(&self, node: NodeId) -> Result<(), SeatError> {
        let Some(member) = self.members.get_node(&node) else { return Ok(()) };
        let seat = seat_of(node);
        if self.leader.peers.flaws().contains(&(node, Flaw::Empty)) {
            return self.leader.fill_seat(seat, member.clone(), self.identity).await.map(drop);
        }
        if node == seat || self.leader.is_voter(node) {
            return Ok(());
        }
        if self.leader.peer_statuses().contains_key(&node) {
            return self.leader.promote(node).await.map(drop).map_err(SeatError::Refused);
        }

        // The seat's old node may be back with its data, for example if its volume was only not
        // mounted. If it answers now, the silent learner that was to replace it is removed.
        match self.members.voter_ids().find(|voter| seat_of(*voter) == seat) {
            Some(old) if self.leader.ask_status(old).await.is_some() => {
                self.change(ChangeMembers::RemoveNodes([node].into())).await
            }
            _ => Ok(()),
        }
    }

    /// A number on this seat that is above those of all members and all removed nodes.
    fn next_number(&self, seat: NodeId) -> NodeId {
        let removed = self.leader.peers.local().removed.borrow();
        let used = self.members.nodes().map(|(node, _)| *node).chain(removed.iter().copied());
        let highest = used.filter(|node| seat_of(*node) == seat).fold(seat, NodeId::max);

        let next = highest.saturating_add(SEATS);
        debug_assert!(
            next == NodeId::MAX
                || self.members.get_node(&next).is_none() && !removed.contains(&next),
            "a number is given out only once"
        );
        next
    }

    /// Changes the members, unless they have changed meanwhile.
    async fn change(&self, change: ChangeMembers<NodeId, Member>) -> Result<(), SeatError> {
        let unchanged =
            Precondition::LastMembershipLogId { last_membership_log_id: *self.members.log_id() };
        self.leader.await_first_commit().await;
        let changed =
            self.leader.raft.change_membership_if(change, KEEPS_REMOVED_VOTERS, [unchanged]).await;
        changed
            .map(drop)
            .map_err(|error| SeatError::Refused(MembershipError::Raft(Box::new(error))))
    }
}

/// Replaces empty nodes whenever this node leads, until it is dropped.
pub async fn keep_seats(running: Weak<ClusterNode>, identity: InstanceIdentity) {
    let Some(peers) = running.upgrade().map(|node| node.peers.clone()) else { return };
    peers.local().reuses_seats.store(true, Ordering::Relaxed);
    let tick = peers.tick();
    drop(peers);

    let mut before = None;
    let mut logged = None;
    loop {
        sleep_until(tick.next(LOOK_EVERY)).await;
        let Some(running) = running.upgrade() else { return };
        let Some(seats) = Seats::settled(&running, identity) else { continue };

        let error = seats.tend_all(before).await.err();
        if error != logged
            && let Some(error) = &error
        {
            logging::warn!(target: LOG_TARGET, "an empty node is not replaced yet: {error}");
        }
        before = *seats.members.log_id();
        logged = error;
    }
}
