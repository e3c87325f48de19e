//! The states of a node with an empty data directory, and what each command and each message of a
//! peer does in each. Pure. `docs/internals/lifecycle.md` has this table, and the later states.
//!
//! Nothing here is on disk, so a restart leads back to `Empty`, and a command that fails leaves
//! nothing behind. A cluster *claims* the node for [`CLAIM_TTL`] after it has invited it or has
//! asked it as a member. Meanwhile no other cluster gets the node.
//!
//! Nodes keep their [seats], the values of `--node-id`, when they get new numbers in Raft. An empty
//! node hands [tickets] to leaders, and takes a new number only together with its latest ticket.
//!
//! [seats]: crate::stable_node_id
//! [tickets]: crate::membership::waiting

use std::time::Duration;

use tollkeeper_disk::{InstanceIdentity, format_id};

use crate::types::{NodeId, stable_node_id};

/// For how long a message of a cluster keeps other clusters away. Members ask each other once a
/// second.
pub(super) const CLAIM_TTL: Duration = Duration::from_secs(5);

/// The cluster that a node joins, and its number there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// Its number.
    pub node: NodeId,
    /// The id and the seed of the cluster.
    pub identity: InstanceIdentity,
}

/// Who has sent a message, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) cluster: [u8; 16],
    pub(super) node: NodeId,
    /// By this node's raw clock.
    pub(super) at: Duration,
}

/// What a peer sends to a node that waits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Message {
    /// `cluster init` or `cluster add` wants the node. The command may still fail.
    Invite(InstanceIdentity),
    /// A peer request that nodes only ask their members.
    MemberRequest,
    /// A leader wants to give the node a new number.
    TicketRequest,
    /// The leader has committed the new number.
    Replace { ticket: u64, invitation: Invitation },
}

/// What a message has led to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The node agrees, and need not do anything yet.
    Accepted,
    /// The node must save this, and start as a member.
    Join(Invitation),
    /// The only ticket that is valid now.
    Ticket(u64),
    /// The sender takes this node for a member, so the node has lost its data.
    DataLost,
    /// The message means nothing in this state.
    Ignored,
}

/// Why a node that waits does not take part in a cluster, or does not create one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A peer has taken it for a member.
    #[error(
        "node {by} of the existing cluster {} knows it as a member that has lost its data. Only if \
         that cluster is gone for good, stop all its nodes, and start this node again",
        format_id(*.cluster)
    )]
    AlreadyMember {
        /// The id of that cluster.
        cluster: [u8; 16],
        /// The peer that has asked last.
        by: NodeId,
    },
    /// It has just accepted an invitation.
    #[error("node {by} has just invited it to another cluster")]
    Invited {
        /// The node that has invited it.
        by: NodeId,
    },
    /// An operator creates a cluster at it.
    #[error("`cluster init` is running there; run it at only one node")]
    Bootstrapping,
    /// It waits no longer.
    #[error("it has just joined another cluster, or it is stopping")]
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Empty,
    /// It joins once that cluster asks it as a member.
    Invited {
        identity: InstanceIdentity,
        by: Origin,
    },
    /// `cluster init` runs at this node.
    Bootstrapping,
    /// It has joined this cluster, or stops without one.
    Done(Option<[u8; 16]>),
}

/// What a node that waits knows.
#[derive(Debug)]
pub(super) struct EmptyNode {
    stable_node_id: NodeId,
    phase: Phase,
    /// The last peer that has taken it for a member. Once there is one, the node is *lost*: it
    /// creates no cluster until it starts again, even if that peer falls silent.
    claim: Option<Origin>,
    /// The only ticket that is valid. `None`: the node takes no new number.
    ticket: Option<u64>,
}

impl EmptyNode {
    pub(super) fn new(stable_node_id: NodeId, first_ticket: Option<u64>) -> Self {
        Self { stable_node_id, phase: Phase::Empty, claim: None, ticket: first_ticket }
    }

    /// Handles a message of a peer.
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

    /// `cluster init` begins at this node.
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

    /// Checks that nothing has ended the `cluster init` that has begun.
    pub(super) fn ensure_bootstrapping(&self) -> Result<(), Refusal> {
        self.ensure_unclaimed()?;
        if self.phase == Phase::Bootstrapping { Ok(()) } else { Err(Refusal::Done) }
    }

    /// `cluster init` has ended, with the id of the new cluster or without one.
    pub(super) fn end_bootstrap(&mut self, created: Option<[u8; 16]>) {
        if self.phase == Phase::Bootstrapping {
            self.phase = if created.is_some() { Phase::Done(created) } else { Phase::Empty };
        }
    }

    /// The node waits no longer, because it stops or has found a restored backup.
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

    /// Checks that no other cluster than the sender's claims this node.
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
