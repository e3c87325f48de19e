//! What a node with an empty data directory answers to other nodes. It has no Raft, so it never votes. It
//! waits for an invitation, or for a new number on its seat (`seats.rs`).

use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::sync::oneshot;

use crate::disk::{InstanceIdentity, how_to_replace};

use super::node::INVITATION;
use super::peer::{self, BoxFuture, LinkDirection, LocalNode, NO_CLUSTER, Net, Peers};
use super::timing::Timing;
use super::types::{NodeId, SnapshotFile, SnapshotMeta, seat_of};

/// The question for a ticket. The answer has 8 bytes.
const ASK_TICKET: u8 = 4;

/// First byte of an invitation under a new number. The ticket, the number and the cluster's id and seed follow.
const SUCCESSION: u8 = 5;

/// The answer to an invitation that the node follows.
pub const ACCEPTED: &[u8] = b"ok";

/// A node that is about to wait.
pub struct Newcomer {
    /// The number with which it was started.
    pub seat: NodeId,
    /// The name of its cluster.
    pub name: String,
    /// A random number from which its tickets count. `None`: it takes no new number.
    pub first_ticket: Option<u64>,
}

/// A node that waits.
pub struct Waiting {
    /// Its transport, which must [serve questions](Peers::serve_questions).
    pub peers: Peers,
    /// Why it takes no part, once a peer has taken it for a member.
    pub problem: Arc<OnceLock<String>>,
    /// Resolves at the first invitation.
    pub invited: oneshot::Receiver<Invitation>,
}

/// As what a node joins.
#[derive(Clone, Copy, Debug)]
pub struct Invitation {
    /// Its number.
    pub node: NodeId,
    /// The id and the seed of the cluster.
    pub identity: InstanceIdentity,
}

impl Newcomer {
    /// Makes the transport on which the node waits.
    ///
    /// # Errors
    /// The cluster's name is too long.
    pub fn wait(self, net: Arc<dyn Net>, timing: Timing) -> io::Result<Waiting> {
        let Self { seat, name, first_ticket } = self;
        let mut local = LocalNode::new(seat, NO_CLUSTER, name)?;
        local.is_waiting = true;
        let ((join, invited), problem) = (oneshot::channel(), Arc::default());
        let door = Mutex::new(Door { ticket: first_ticket, join: Some(join) });
        let inbox = Arc::new(Inbox { seat, door, problem: Arc::clone(&problem) });
        let peers = Peers::new(net, local, Arc::new(NoSnapshots), inbox, timing);
        Ok(Waiting { peers, problem, invited })
    }
}

/// Takes a ticket from the waiting node that answers as `node`.
pub(super) async fn ask_ticket(peers: &Peers, node: NodeId, within: Duration) -> Option<u64> {
    let answer = peers.ask_within(node, Bytes::from_static(&[ASK_TICKET]), Some(within)).await;
    answer.ok()?.try_get_u64_le().ok()
}

/// The question that gives a number to the node whose last ticket this is.
pub(super) fn succession(ticket: u64, node: NodeId, identity: InstanceIdentity) -> Bytes {
    let (ticket, node) = (ticket.to_le_bytes(), node.to_le_bytes());
    [&[SUCCESSION][..], &ticket, &node, &identity.encode()].concat().into()
}

struct Inbox {
    seat: NodeId,
    door: Mutex<Door>,
    problem: Arc<OnceLock<String>>,
}

struct Door {
    /// The only ticket that is valid.
    ticket: Option<u64>,
    /// `None` once the node is invited.
    join: Option<oneshot::Sender<Invitation>>,
}

impl Inbox {
    /// Notes that a peer takes this node for a member. So it has lost its data.
    fn note_member(&self, peer: NodeId, takes_new_number: bool) {
        let node = self.seat;
        self.problem.get_or_init(|| {
            let remedy = match takes_new_number {
                true => "a leader with --self-replace gives it a new number, while the other nodes \
                         have a majority"
                    .to_owned(),
                false => how_to_replace(node),
            };
            let problem = format!(
                "node {peer} knows node {node} as a member, but this data directory is empty, so the \
                 node takes no part; {remedy}"
            );
            tracing::error!("{problem}");
            problem
        });
    }

    /// The number in an invitation that is valid, and the bytes after it.
    fn number_in<'q>(&self, question: &'q [u8], door: &Door) -> Option<(NodeId, &'q [u8])> {
        let (&kind, mut rest) = question.split_first()?;
        if kind == INVITATION {
            return Some((self.seat, rest));
        }
        let (ticket, node) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
        (door.ticket == Some(ticket) && seat_of(node) == self.seat).then_some((node, rest))
    }
}

impl peer::PeerHandler for Inbox {
    fn on_frame(&self, _: NodeId, _: u64, _: Bytes) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn on_link_up(&self, _: NodeId, _: LinkDirection, _: u64) {}

    fn on_link_down(&self, _: NodeId, _: LinkDirection, _: u64) {}

    fn answer_question(&self, from: NodeId, question: Bytes) -> Bytes {
        let mut door = self.door.lock().unwrap_or_else(PoisonError::into_inner);
        match question.first() {
            Some(&INVITATION | &SUCCESSION) => {
                let Some((node, rest)) = self.number_in(&question, &door) else {
                    return Bytes::new();
                };
                let Ok(identity) = InstanceIdentity::decode(rest) else { return Bytes::new() };
                if let Some(join) = door.join.take() {
                    tracing::info!(peer = from, node, "joins a cluster");
                    let _ = join.send(Invitation { node, identity });
                }
                door.ticket = None;
                Bytes::from_static(ACCEPTED)
            }
            Some(&ASK_TICKET) => {
                door.ticket = door.ticket.map(|ticket| ticket.wrapping_add(1));
                door.ticket.iter().flat_map(|ticket| ticket.to_le_bytes()).collect()
            }
            _ => {
                if door.join.is_some() {
                    self.note_member(from, door.ticket.is_some());
                }
                Bytes::new()
            }
        }
    }

    fn on_join(&self, _cluster: [u8; 16], _from: NodeId) -> io::Result<()> {
        Ok(())
    }
}

struct NoSnapshots;

impl peer::SnapshotStore for NoSnapshots {
    fn read(&self, _: SnapshotFile) -> io::Result<Box<dyn peer::OutgoingSnapshot>> {
        Err(io::Error::other("the node has not joined, and has no snapshots"))
    }

    fn receive(&self, _: &SnapshotMeta, _: u64) -> io::Result<Box<dyn peer::IncomingSnapshot>> {
        Err(io::Error::other("the node has not joined"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::peer::PeerHandler;
    use crate::cluster::types::SEATS;
    use crate::engine::time::UtcTime;

    #[test]
    fn only_the_last_ticket_gives_a_number_and_only_once() {
        let (join, mut invited) = oneshot::channel();
        let door = Mutex::new(Door { ticket: Some(u64::MAX), join: Some(join) });
        let inbox = Inbox { seat: 3, door, problem: Arc::default() };
        let ticket = || inbox.answer_question(1, [ASK_TICKET][..].into()).try_get_u64_le().ok();
        let identity = InstanceIdentity { id: [1; 16], seed: [2; 16], made_at: UtcTime::default() };
        let takes =
            |ticket, node| inbox.answer_question(1, succession(ticket, node, identity)) == ACCEPTED;
        let (first, second) = (ticket().unwrap(), ticket().unwrap());
        assert!(!takes(first, SEATS + 3) && !takes(second, SEATS + 2));
        assert!(takes(second, 2 * SEATS + 3));
        assert!(!takes(second, 3 * SEATS + 3) && ticket().is_none());
        assert_eq!(invited.try_recv().unwrap().node, 2 * SEATS + 3);
    }
}
