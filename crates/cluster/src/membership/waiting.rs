//! Connects a node with an empty data directory to other nodes. It has no Raft, so it never votes.
//! It waits for an invitation, or for a new number on its [seat] (`seats.rs`). `states` decides
//! what each message does, and this file reads and writes their bytes.
//!
//! A *ticket* is a number that an empty node hands to a leader. The node takes a new number only
//! together with its latest ticket. To *found* a cluster is to create it by `cluster init`.
//!
//! [seat]: crate::stable_node_id

mod states;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tollkeeper_disk::{InstanceIdentity, replacement_remedy};
use tollkeeper_platform::logging;

use crate::formats::wire::read_text;
use crate::host::Clocks;
use crate::node::{INVITATION, NO_QUORUM_ADVICE, STATUS_REQUEST};
use crate::peer::{
    self, BoxFuture, Caller, LinkDirection, Listen, LocalNode, NO_CLUSTER, Net, Peers,
};
use crate::state_machine::StateMachine;
use crate::timing::Timing;
use crate::types::{NodeId, SnapshotFile, SnapshotMeta};

use states::{EmptyNode, Message, Origin, Outcome};

pub use states::{Invitation, Refusal};

/// The released name by which operators filter these log lines.
const LOG_TARGET: &str = "tollkeeper::cluster::waiting";

/// The peer request for a ticket. The answer has 8 bytes.
const TICKET_REQUEST: u8 = 4;

/// First byte of an invitation under a new number. The ticket, the number and the cluster's id and
/// seed follow.
const REPLACEMENT_INVITATION: u8 = 5;

/// The answer to an invitation that the node follows.
pub(crate) const ACCEPTED: &[u8] = b"ok";

/// A node that is about to wait.
pub struct JoinConfig {
    /// The number with which it was started.
    pub stable_node_id: NodeId,
    /// The name of its cluster.
    pub name: String,
    /// A random number from which its tickets count. `None`: it takes no new number.
    pub first_ticket: Option<u64>,
    /// The clocks by which a cluster's claim on the node ends.
    pub clocks: Arc<dyn Clocks>,
}

/// A node that waits.
pub struct WaitingNode {
    /// Its transport, which must [serve](WaitingNode::serve).
    pub peers: Peers,
    /// What the node has heard from peers and operators so far.
    pub state: Arc<WaitingState>,
    /// Resolves when it joins the cluster of another node.
    pub invitation: oneshot::Receiver<Invitation>,
}

/// The state of a node that waits, which its peers and its operator share.
pub struct WaitingState {
    stable_node_id: NodeId,
    accepts_new_id: bool,
    clocks: Arc<dyn Clocks>,
    node: Mutex<EmptyNode>,
    join: Mutex<Option<oneshot::Sender<Invitation>>>,
    /// Why it takes no part, once a peer has taken it for a member.
    pub problem: Arc<OnceLock<String>>,
}

/// A `cluster init` that runs at this node. If this is dropped before its end, the node is empty
/// again.
pub struct ClusterBootstrap<'s>(&'s WaitingState);

impl WaitingNode {
    /// Answers the requests of peers until the future is dropped. It is boxed so that only this
    /// crate compiles the server.
    pub fn serve(peers: Peers, listener: Box<dyn Listen>) -> BoxFuture<'static, ()> {
        Box::pin(async move { peers.serve_peer_requests::<StateMachine>(listener).await })
    }
}

impl JoinConfig {
    /// Makes the transport on which the node waits.
    ///
    /// # Errors
    /// The cluster's name is too long.
    pub fn into_waiting(self, net: Arc<dyn Net>, timing: Timing) -> io::Result<WaitingNode> {
        let Self { stable_node_id, name, first_ticket, clocks } = self;
        let mut local = LocalNode::new(stable_node_id, NO_CLUSTER, name)?;
        local.is_waiting = true;

        let (join, invitation) = oneshot::channel();
        let state = Arc::new(WaitingState {
            stable_node_id,
            accepts_new_id: first_ticket.is_some(),
            clocks,
            node: Mutex::new(EmptyNode::new(stable_node_id, first_ticket)),
            join: Mutex::new(Some(join)),
            problem: Arc::default(),
        });
        let handler = Arc::clone(&state);
        let peers = Peers::new(net, local, Arc::new(NoSnapshots), handler, timing);
        Ok(WaitingNode { peers, state, invitation })
    }
}

/// Invites these nodes, all at the same time. Returns for each whether it accepts, or why not. A
/// node saves nothing until [`confirm`], or another peer request for a member, reaches it.
pub async fn invite(
    peers: &Peers,
    nodes: &[NodeId],
    identity: InstanceIdentity,
) -> Vec<io::Result<()>> {
    join_all(nodes.iter().map(|node| invite_one(peers, *node, identity))).await
}

async fn invite_one(peers: &Peers, node: NodeId, identity: InstanceIdentity) -> io::Result<()> {
    let request = [&[INVITATION][..], &identity.encode()].concat();
    match peers.request(node, request.into()).await? {
        answer if answer == ACCEPTED => Ok(()),
        answer if answer.is_empty() => Err(io::Error::other("it does not take the invitation")),
        answer => Err(io::Error::other(read_text(&answer))),
    }
}

/// Tells nodes that were invited that they are members now. If this is lost, the next request for
/// their status does the same.
pub async fn confirm(peers: &Peers, nodes: &[NodeId]) {
    let request = Bytes::from_static(&[STATUS_REQUEST]);
    join_all(nodes.iter().map(|node| peers.request(*node, request.clone()))).await;
}

/// Takes a ticket from the waiting node that answers as `node`.
pub(crate) async fn request_ticket(peers: &Peers, node: NodeId, within: Duration) -> Option<u64> {
    let answer =
        peers.request_with_timeout(node, Bytes::from_static(&[TICKET_REQUEST]), Some(within)).await;
    answer.ok()?.try_get_u64_le().ok()
}

/// The peer request that gives a number to the node whose last ticket this is.
pub(crate) fn encode_replacement(ticket: u64, node: NodeId, identity: InstanceIdentity) -> Bytes {
    let ticket = ticket.to_le_bytes();
    let node = node.to_le_bytes();
    [&[REPLACEMENT_INVITATION][..], &ticket, &node, &identity.encode()].concat().into()
}

/// Reads a peer request. Returns `None` if it is malformed.
fn read_message(request: &[u8]) -> Option<Message> {
    let (&kind, mut rest) = request.split_first()?;
    Some(match kind {
        INVITATION => Message::Invite(InstanceIdentity::decode(rest).ok()?),
        TICKET_REQUEST => Message::TicketRequest,
        REPLACEMENT_INVITATION => {
            let ticket = rest.try_get_u64_le().ok()?;
            let node = rest.try_get_u64_le().ok()?;
            let identity = InstanceIdentity::decode(rest).ok()?;
            Message::Replace { ticket, invitation: Invitation { node, identity } }
        }
        _ => Message::MemberRequest,
    })
}

impl WaitingState {
    /// Begins a `cluster init` at this node.
    ///
    /// # Errors
    /// Why the node creates no cluster now.
    pub fn begin_bootstrap(&self) -> Result<ClusterBootstrap<'_>, Refusal> {
        self.lock().begin_bootstrap(self.now())?;
        Ok(ClusterBootstrap(self))
    }

    /// From now on, the node neither joins nor creates a cluster.
    pub fn close(&self) {
        self.lock().close();
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.clocks.raw())
    }

    fn lock(&self) -> MutexGuard<'_, EmptyNode> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says, once, that a peer takes this node for a member.
    fn report_data_loss(&self, peer: NodeId) {
        let node = self.stable_node_id;
        self.problem.get_or_init(|| {
            let remedy = if self.accepts_new_id {
                "a leader with --self-replace gives it a new number by itself".to_owned()
            } else {
                replacement_remedy(node)
            };
            let problem = format!(
                "node {peer} knows node {node} as a member, but this data directory is empty, so \
                 the node takes no part; {remedy}. {NO_QUORUM_ADVICE}"
            );
            logging::error!(target: LOG_TARGET, "{problem}");
            problem
        });
    }

    fn join(&self, peer: NodeId, invitation: Invitation) {
        logging::info!(target: LOG_TARGET, peer, node = invitation.node, "joins a cluster");
        let join = self.join.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(join) = join {
            // Nobody listens if the node is stopping.
            let _ = join.send(invitation);
        }
    }
}

impl ClusterBootstrap<'_> {
    /// Checks that the node may go on.
    ///
    /// # Errors
    /// A peer has taken it for a member meanwhile, or it stops.
    pub fn check(&self) -> Result<(), Refusal> {
        self.0.lock().ensure_bootstrapping()
    }

    /// Creates the cluster with `save`, unless the node may no longer. No message is handled
    /// meanwhile.
    ///
    /// # Errors
    /// Those of [`ClusterBootstrap::check`] and of `save`.
    pub fn finish<E: From<Refusal>>(
        self,
        cluster: [u8; 16],
        save: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut node = self.0.lock();
        node.ensure_bootstrapping()?;
        save()?;
        node.end_bootstrap(Some(cluster));
        Ok(())
    }
}

impl Drop for ClusterBootstrap<'_> {
    fn drop(&mut self) {
        self.0.lock().end_bootstrap(None);
    }
}

impl peer::PeerHandler for WaitingState {
    fn on_frame(&self, _: NodeId, _: u64, _: Bytes) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn on_link_up(&self, _: NodeId, _: LinkDirection, _: u64) {}

    fn on_link_down(&self, _: NodeId, _: LinkDirection, _: u64) {}

    fn handle_request(&self, from: Caller, request: Bytes) -> Bytes {
        let Some(message) = read_message(&request) else { return Bytes::new() };
        let sender = Origin { cluster: from.cluster, node: from.node, at: self.now() };
        let outcome = self.lock().handle(sender, message);
        match outcome {
            Ok(Outcome::Join(invitation)) => self.join(from.node, invitation),
            Ok(Outcome::DataLost) => self.report_data_loss(from.node),
            _ => {}
        }

        match (message, outcome) {
            (_, Ok(Outcome::Accepted)) | (Message::Replace { .. }, Ok(Outcome::Join(_))) => {
                Bytes::from_static(ACCEPTED)
            }
            (_, Ok(Outcome::Ticket(ticket))) => Bytes::copy_from_slice(&ticket.to_le_bytes()),
            // The other askers would take a text for a ticket, or for a status.
            (Message::Invite(_), Err(refusal)) => refusal.to_string().into(),
            _ => Bytes::new(),
        }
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
