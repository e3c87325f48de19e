//! The state machine of a node with an empty data directory. No I/O.
//!
//! Nothing here is persisted, so a restart returns to `Empty` and a failed command leaves nothing
//! behind. `docs/internals/lifecycle.md` has the transition table, including the states after
//! joining.
//!
//! A cluster *claims* the node for `CLAIM_TTL` by inviting it or treating it as a member. No other
//! cluster can add the node during that time. The parent module defines tickets.

use std::time::Duration;

use tollkeeper_disk::{InstanceIdentity, format_id};

use crate::types::{NodeId, stable_node_id};

/// How long a message from one cluster reserves the node against other clusters. Members poll each
/// other every second, which renews the claim.
pub(super) const CLAIM_TTL: Duration = Duration::from_secs(5);

/// The cluster to join, and the Raft node id to use in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invitation {
    pub node: NodeId,
    pub identity: InstanceIdentity,
}

/// The sender of a message, and the time of receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) cluster: [u8; 16],
    pub(super) node: NodeId,
    /// On this node's raw clock.
    pub(super) at: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Message {
    /// An invitation from `cluster init` or `cluster add`. The command may still fail.
    Invite(InstanceIdentity),
    /// Any request that nodes send only to members of their cluster.
    MemberRequest,
    /// A leader is about to assign this node a new Raft node id.
    TicketRequest,
    /// The leader has committed the new Raft node id.
    Replace { ticket: u64, invitation: Invitation },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The invitation is accepted, but there is nothing to do yet.
    Accepted,
    /// The node must persist the invitation and start as a member.
    Join(Invitation),
    /// A new ticket, which invalidates all earlier ones.
    Ticket(u64),
    /// The sender considers this node a member, so the node must have lost its data.
    DataLost,
    Ignored,
}

/// The reason why a waiting node will not join or create a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "node {by} of the existing cluster {} lists this node as a member that has lost its data. \
         Only if that cluster is permanently lost, stop all its nodes, and start this node again",
        format_id(*.cluster)
    )]
    AlreadyMember { cluster: [u8; 16], by: NodeId },
    #[error("node {by} has just invited the node to another cluster")]
    Invited { by: NodeId },
    #[error("`cluster init` is already running on the node; run it on only one node")]
    Bootstrapping,
    #[error("the node has just joined another cluster, or is stopping")]
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Empty,
    /// The node joins as soon as the inviting cluster sends a [`Message::MemberRequest`].
    Invited {
        identity: InstanceIdentity,
        by: Origin,
    },
    /// `cluster init` is running on this node.
    Bootstrapping,
    /// The node belongs to the cluster with this id, or with `None` was closed without joining one.
    Done(Option<[u8; 16]>),
}

/// The state of a node that has no data yet.
#[derive(Debug)]
pub(super) struct EmptyNode {
    stable_node_id: NodeId,
    phase: Phase,
    /// The last peer that treated this node as a member without having invited it. Once set, this
    /// prevents bootstrapping until the node restarts, even after the claim has expired.
    claim: Option<Origin>,
    /// The only valid ticket. `None` if self-replacement is disabled.
    ticket: Option<u64>,
}

impl EmptyNode {
    pub(super) fn new(stable_node_id: NodeId, first_ticket: Option<u64>) -> Self {
        Self { stable_node_id, phase: Phase::Empty, claim: None, ticket: first_ticket }
    }

    pub(super) fn handle(&mut self, from: Origin, message: Message) -> Result<Outcome, Refusal> {
        match (self.phase, message) {
            (Phase::Done(joined), Message::Invite(_)) if joined == Some(from.cluster) => {
                Ok(Outcome::Accepted)
            }
            (Phase::Done(_), Message::MemberRequest) => Ok(Outcome::Ignored),
            (Phase::Done(_), _) => Err(Refusal::Done),

            (Phase::Invited { identity, by }, Message::MemberRequest)
                if by.cluster == from.cluster =>
            {
                Ok(self.join(Invitation { node: self.stable_node_id, identity }))
            }
            (_, Message::MemberRequest) => {
                self.claim = Some(from);
                Ok(Outcome::DataLost)
            }

            (Phase::Bootstrapping, _) => Err(Refusal::Bootstrapping),

            (_, Message::Invite(identity)) if identity.id == from.cluster => {
                self.ensure_available_to(from)?;
                self.phase = Phase::Invited { identity, by: from };
                Ok(Outcome::Accepted)
            }
            (_, Message::TicketRequest) => {
                self.ensure_available_to(from)?;
                self.ticket = self.ticket.map(|ticket| ticket.wrapping_add(1));
                Ok(self.ticket.map_or(Outcome::Ignored, Outcome::Ticket))
            }
            (_, Message::Replace { ticket, invitation })
                if self.ticket == Some(ticket)
                    && stable_node_id(invitation.node) == self.stable_node_id
                    && invitation.identity.id == from.cluster =>
            {
                self.ensure_available_to(from)?;
                Ok(self.join(invitation))
            }
            (_, Message::Invite(_) | Message::Replace { .. }) => Ok(Outcome::Ignored),
        }
    }

    pub(super) fn begin_bootstrap(&mut self, now: Duration) -> Result<(), Refusal> {
        self.ensure_unclaimed()?;
        match self.phase {
            Phase::Invited { by, .. } if by.is_claim_active(now) => {
                Err(Refusal::Invited { by: by.node })
            }
            Phase::Bootstrapping => Err(Refusal::Bootstrapping),
            Phase::Done(_) => Err(Refusal::Done),
            Phase::Empty | Phase::Invited { .. } => {
                self.phase = Phase::Bootstrapping;
                Ok(())
            }
        }
    }

    pub(super) fn ensure_bootstrapping(&self) -> Result<(), Refusal> {
        self.ensure_unclaimed()?;
        if self.phase == Phase::Bootstrapping { Ok(()) } else { Err(Refusal::Done) }
    }

    /// Ends a bootstrap. `created` is the id of the new cluster, or `None` on failure.
    pub(super) fn end_bootstrap(&mut self, created: Option<[u8; 16]>) {
        if self.phase == Phase::Bootstrapping {
            self.phase = if created.is_some() { Phase::Done(created) } else { Phase::Empty };
        }
    }

    /// Stops waiting, because the node is shutting down or has found a restored backup.
    pub(super) fn close(&mut self) {
        if !matches!(self.phase, Phase::Done(_)) {
            self.phase = Phase::Done(None);
        }
    }

    fn join(&mut self, invitation: Invitation) -> Outcome {
        debug_assert_eq!(stable_node_id(invitation.node), self.stable_node_id);
        self.phase = Phase::Done(Some(invitation.identity.id));
        Outcome::Join(invitation)
    }

    fn ensure_unclaimed(&self) -> Result<(), Refusal> {
        self.claim.map_or(Ok(()), |claim| Err(claim.to_refusal()))
    }

    /// Fails if a cluster other than the sender's has recently invited or claimed this node.
    fn ensure_available_to(&self, from: Origin) -> Result<(), Refusal> {
        let is_duplicate =
            |sender: &Origin| sender.cluster != from.cluster && sender.is_claim_active(from.at);
        match (self.claim.filter(is_duplicate), self.phase) {
            (Some(claim), _) => Err(claim.to_refusal()),
            (None, Phase::Invited { by, .. }) if is_duplicate(&by) => {
                Err(Refusal::Invited { by: by.node })
            }
            (None, _) => Ok(()),
        }
    }
}

impl Origin {
    fn is_claim_active(self, now: Duration) -> bool {
        now < self.at + CLAIM_TTL
    }

    fn to_refusal(self) -> Refusal {
        Refusal::AlreadyMember { cluster: self.cluster, by: self.node }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tollkeeper_engine::time::UtcTime;

    use super::*;
    use crate::types::STABLE_NODE_ID_MODULUS;

    const STABLE_NODE_ID: NodeId = 3;

    fn identity(cluster: u8) -> InstanceIdentity {
        InstanceIdentity { id: [cluster; 16], seed: [2; 16], created_at: UtcTime::default() }
    }

    fn sender(cluster: u8, at: Duration) -> Origin {
        Origin { cluster: [cluster; 16], node: 1, at }
    }

    fn succeed(cluster: u8, ticket: u64, node: NodeId) -> Message {
        Message::Replace { ticket, invitation: Invitation { node, identity: identity(cluster) } }
    }

    #[test]
    fn only_the_last_ticket_gives_a_number_and_only_once() {
        let mut node = EmptyNode::new(STABLE_NODE_ID, Some(u64::MAX));
        let mut handle = |message| node.handle(sender(1, Duration::ZERO), message);
        assert_eq!(handle(Message::TicketRequest), Ok(Outcome::Ticket(0)));
        assert_eq!(handle(Message::TicketRequest), Ok(Outcome::Ticket(1)));
        assert_eq!(handle(succeed(1, 0, STABLE_NODE_ID_MODULUS + 3)), Ok(Outcome::Ignored));
        assert_eq!(handle(succeed(1, 1, STABLE_NODE_ID_MODULUS + 2)), Ok(Outcome::Ignored));

        let invitation = Invitation { node: 2 * STABLE_NODE_ID_MODULUS + 3, identity: identity(1) };
        assert_eq!(handle(succeed(1, 1, invitation.node)), Ok(Outcome::Join(invitation)));
        assert_eq!(handle(succeed(1, 1, 3 * STABLE_NODE_ID_MODULUS + 3)), Err(Refusal::Done));
        assert_eq!(handle(Message::TicketRequest), Err(Refusal::Done));
    }

    proptest! {
        #[test]
        fn a_node_joins_once_by_invitation_and_a_lost_one_creates_no_cluster(
            steps in vec((0..7_u8, 1..3_u8, 0..4_u64), 0..30),
        ) {
            let mut node = EmptyNode::new(STABLE_NODE_ID, Some(0));
            let mut now = Duration::ZERO;
            let mut ticket = 0;
            let mut is_bootstrapping = false;
            let mut joins = 0;
            let mut invited_by = None;
            let mut lost_to: Option<Origin> = None;

            for (step, cluster, seconds) in steps {
                now += Duration::from_secs(seconds);
                let message = match step {
                    0 => Message::Invite(identity(cluster)),
                    1 => Message::MemberRequest,
                    2 => Message::TicketRequest,
                    3 => succeed(cluster, ticket, STABLE_NODE_ID_MODULUS + STABLE_NODE_ID),
                    4 => {
                        is_bootstrapping |= node.begin_bootstrap(now).is_ok();
                        continue;
                    }
                    _ => {
                        let creates = step == 5 && node.ensure_bootstrapping().is_ok();
                        prop_assert!(!creates || is_bootstrapping && lost_to.is_none());
                        joins += u32::from(creates);
                        node.end_bootstrap(creates.then_some([9; 16]));
                        is_bootstrapping = false;
                        continue;
                    }
                };

                let from = sender(cluster, now);
                let is_claimed = lost_to.is_some_and(|by| by.cluster != from.cluster && by.is_claim_active(now));
                match node.handle(from, message) {
                    Ok(Outcome::Accepted) if joins == 0 => {
                        prop_assert!(!is_claimed && !is_bootstrapping);
                        invited_by = Some(cluster);
                    }
                    Ok(Outcome::Join(invitation)) => {
                        prop_assert_eq!(invitation.identity, identity(cluster));
                        prop_assert!(invitation.node != STABLE_NODE_ID || invited_by == Some(cluster));
                        joins += 1;
                    }
                    Ok(Outcome::Ticket(next)) => ticket = next,
                    Ok(Outcome::DataLost) => lost_to = Some(from),
                    _ => {}
                }
            }
            prop_assert!(joins <= 1);

            // Whatever came before, silence frees a node that has not joined.
            node.end_bootstrap(None);
            let invited = node.handle(sender(7, now + CLAIM_TTL), Message::Invite(identity(7)));
            prop_assert_eq!(invited == Ok(Outcome::Accepted), joins == 0);
        }
    }
}
