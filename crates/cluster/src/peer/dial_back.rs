//! Reverse connections, for a peer that this node cannot dial.
//!
//! A firewall or a wrong address can block connections in one direction. The blocked node then
//! requests a *dial-back* over the link that the peer keeps to it, and the peer opens a connection
//! for the requested purpose. Two nodes can therefore work together as long as either can dial the
//! other.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::formats::wire::Purpose;
use crate::types::NodeId;

use super::connection::PeerConnection;
use super::net::with_timeout;
use super::{PEERS_MAX, Peer, lock};

/// The maximum number of dial-back requests queued on one peer's link. There are only five
/// purposes.
const WAITING_MAX: usize = 16;

/// The maximum number of queued dial-back requests from all peers.
const INCOMING_MAX: usize = WAITING_MAX * PEERS_MAX;

/// A channel for asking one peer to dial back.
pub(super) type ConnectRequests = mpsc::Sender<Purpose>;

/// The dial-backs that this node awaits, and those that peers have requested from it.
pub(super) struct DialBacks {
    /// The incoming link of each peer.
    links: Mutex<BTreeMap<NodeId, ConnectRequests>>,
    /// The tasks that have requested a dial-back and are waiting for the connection.
    waiting: Mutex<BTreeMap<(NodeId, Purpose), oneshot::Sender<PeerConnection>>>,
    request_sender: mpsc::Sender<(Arc<Peer>, Purpose)>,
    /// The requests from peers. The server holds the lock while it runs, and dials for each
    /// request.
    pub(super) request_receiver: tokio::sync::Mutex<mpsc::Receiver<(Arc<Peer>, Purpose)>>,
}

impl DialBacks {
    pub(super) fn new() -> Self {
        let (request_sender, receiver) = mpsc::channel(INCOMING_MAX);
        Self {
            links: Mutex::default(),
            waiting: Mutex::default(),
            request_sender,
            request_receiver: receiver.into(),
        }
    }

    /// Registers an incoming link. Returns the requests that the link must relay to the peer.
    pub(super) fn register_link(&self, peer: NodeId) -> mpsc::Receiver<Purpose> {
        let (link, requests) = mpsc::channel(WAITING_MAX);
        let mut links = lock(&self.links);
        links.retain(|_, link| !link.is_closed());
        links.insert(peer, link);
        requests
    }

    /// Returns the incoming link of `peer`, or `None` if there is none or the peer's version does
    /// not support dial-back.
    pub(super) fn link_of(&self, peer: NodeId) -> Option<ConnectRequests> {
        lock(&self.links).get(&peer).filter(|link| !link.is_closed()).cloned()
    }

    /// Asks `peer` to dial back, and returns the connection.
    ///
    /// # Errors
    ///
    /// Fails if the peer does not connect within `time`, or its link closes.
    pub(super) async fn request_connection(
        &self,
        link: &ConnectRequests,
        peer: NodeId,
        purpose: Purpose,
        time: Duration,
    ) -> io::Result<PeerConnection> {
        let (waiter, connection) = oneshot::channel();
        {
            let mut waiting = lock(&self.waiting);
            waiting.retain(|_, waiter| !waiter.is_closed());
            waiting.insert((peer, purpose), waiter);
        }

        link.try_send(purpose).map_err(|_| io::ErrorKind::NotConnected)?;
        let called = async {
            select! {
                connection = connection => connection.map_err(io::Error::other),
                () = link.closed() => Err(io::ErrorKind::NotConnected.into()),
            }
        };
        with_timeout(time, called).await
    }

    pub(super) fn is_awaited(&self, peer: NodeId, purpose: Purpose) -> bool {
        lock(&self.waiting).get(&(peer, purpose)).is_some_and(|waiter| !waiter.is_closed())
    }

    /// Hands a dialed-back connection to the task that requested it, or closes the connection if
    /// that task has stopped waiting.
    pub(super) fn deliver(&self, peer: NodeId, purpose: Purpose, connection: PeerConnection) {
        if let Some(waiter) = lock(&self.waiting).remove(&(peer, purpose)) {
            let _ = waiter.send(connection);
        }
    }

    /// Queues a dial-back request from `peer`. If the queue is full, the request is dropped and the
    /// peer will retry.
    pub(super) fn enqueue_request(&self, peer: &Arc<Peer>, purpose: Purpose) {
        let _ = self.request_sender.try_send((Arc::clone(peer), purpose));
    }
}
