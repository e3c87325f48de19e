//! Runs a node that has an empty data directory until it joins or creates a cluster.
//!
//! An empty node cannot tell a first start from a lost disk, so it must not vote. A *waiting* node
//! runs no Raft instance. It waits to be invited, to be assigned a new Raft node id (see
//! `self_replacement`), or to *bootstrap* a cluster with `cluster init`. This module encodes and
//! decodes the messages, and `states` decides their effect.
//!
//! A *ticket* is a number that a waiting node issues to a leader. The node accepts a new Raft node
//! id only together with its latest ticket.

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

/// The first byte of a request for a ticket. The response is a little-endian `u64`.
const TICKET_REQUEST: u8 = 4;

/// The first byte of an invitation to join under a new Raft node id. It is followed by the ticket,
/// the node id, and the cluster's id and seed.
const REPLACEMENT_INVITATION: u8 = 5;

/// The response to an accepted invitation.
pub(crate) const ACCEPTED: &[u8] = b"ok";

/// The settings of a waiting node.
pub struct JoinConfig {
    pub stable_node_id: NodeId,
    /// The name of the cluster.
    pub name: String,
    /// A random initial value for the ticket counter. With `None`, the node never accepts a new
    /// Raft node id.
    pub first_ticket: Option<u64>,
    /// Used to expire a cluster's claim on the node.
    pub clocks: Arc<dyn Clocks>,
}

/// A node that is waiting to join a cluster.
pub struct WaitingNode {
    /// The transport. The caller must run it with [`WaitingNode::serve`].
    pub peers: Peers,
    pub state: Arc<WaitingState>,
    /// Resolves when the node should join another node's cluster.
    pub invitation: oneshot::Receiver<Invitation>,
}

/// The state of a waiting node, shared by the peer listener and the admin API.
pub struct WaitingState {
    stable_node_id: NodeId,
    accepts_new_id: bool,
    clocks: Arc<dyn Clocks>,
    node: Mutex<EmptyNode>,
    join: Mutex<Option<oneshot::Sender<Invitation>>>,
    /// The error to report to operators, once a peer has treated this empty node as a member.
    pub problem: Arc<OnceLock<String>>,
}

/// A guard for a running `cluster init`. The node refuses invitations meanwhile. Dropping the guard
/// without finishing makes the node available again.
pub struct ClusterBootstrap<'s>(&'s WaitingState);

impl WaitingNode {
    /// Responds to peer requests until the future is dropped. The future is boxed so that only this
    /// crate compiles the server.
    pub fn serve(peers: Peers, listener: Box<dyn Listen>) -> BoxFuture<'static, ()> {
        Box::pin(async move { peers.serve_peer_requests::<StateMachine>(listener).await })
    }
}

impl JoinConfig {
    /// Creates the waiting node and its transport. Fails if the cluster name is too long.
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

/// Invites `nodes` to the cluster `identity` concurrently, and returns a result for each node, in
/// order.
///
/// An invited node persists nothing until it receives [`confirm`] or another request that is only
/// sent to members.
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
        answer if answer.is_empty() => Err(io::Error::other("the node rejected the invitation")),
        answer => Err(io::Error::other(read_text(&answer))),
    }
}

/// Tells invited nodes that they are now members. If the message is lost, the next periodic status
/// request has the same effect.
pub async fn confirm(peers: &Peers, nodes: &[NodeId]) {
    let request = Bytes::from_static(&[STATUS_REQUEST]);
    join_all(nodes.iter().map(|node| peers.request(*node, request.clone()))).await;
}

pub(crate) async fn request_ticket(peers: &Peers, node: NodeId, within: Duration) -> Option<u64> {
    let answer =
        peers.request_with_timeout(node, Bytes::from_static(&[TICKET_REQUEST]), Some(within)).await;
    answer.ok()?.try_get_u64_le().ok()
}

pub(crate) fn encode_replacement(ticket: u64, node: NodeId, identity: InstanceIdentity) -> Bytes {
    let ticket = ticket.to_le_bytes();
    let node = node.to_le_bytes();
    [&[REPLACEMENT_INVITATION][..], &ticket, &node, &identity.encode()].concat().into()
}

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
    pub fn begin_bootstrap(&self) -> Result<ClusterBootstrap<'_>, Refusal> {
        self.lock().begin_bootstrap(self.now())?;
        Ok(ClusterBootstrap(self))
    }

    /// Refuses all further invitations and bootstrap attempts.
    pub fn close(&self) {
        self.lock().close();
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.clocks.raw())
    }

    fn lock(&self) -> MutexGuard<'_, EmptyNode> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn report_data_loss(&self, peer: NodeId) {
        let node = self.stable_node_id;
        self.problem.get_or_init(|| {
            let remedy = if self.accepts_new_id {
                "a leader with --self-replace assigns it a new Raft node id automatically"
                    .to_owned()
            } else {
                replacement_remedy(node)
            };
            let problem = format!(
                "node {peer} lists node {node} as a member, but this data directory is empty, so \
                 the node does not participate in the cluster; {remedy}. {NO_QUORUM_ADVICE}"
            );
            logging::error!("{problem}");
            problem
        });
    }

    fn join(&self, peer: NodeId, invitation: Invitation) {
        logging::info!(peer, node = invitation.node, "joining a cluster");
        let join = self.join.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(join) = join {
            // The receiver is gone if the node is shutting down.
            let _ = join.send(invitation);
        }
    }
}

impl ClusterBootstrap<'_> {
    /// Fails if a peer has since treated this node as a member, or if the node is shutting down.
    pub fn check(&self) -> Result<(), Refusal> {
        self.0.lock().ensure_bootstrapping()
    }

    /// Calls `save` to persist the new cluster, unless [`ClusterBootstrap::check`] would fail. No
    /// message is handled while `save` runs.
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
            // Only an invitation is refused with text. Other callers would parse the text as a
            // ticket or a status.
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
