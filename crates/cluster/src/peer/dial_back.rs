//! A firewall or a wrong address may keep this node from connecting to a peer. This node then asks
//! the peer to connect instead. It sends that request over the [link] that the peer keeps to it. So
//! any two nodes can work together if one of them can connect to the other.
//!
//! Two nodes have separate connections for separate [purposes], such as heartbeats and snapshots.
//! Each request names the purpose of the connection that is wanted.
//!
//! [link]: crate::peer::link
//! [purposes]: crate::peer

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

/// The most requests that wait for the link to one peer. There are five purposes.
const WAITING_MAX: usize = 16;

/// The most requests to connect, from all peers together, that can wait at this node.
const INCOMING_MAX: usize = WAITING_MAX * PEERS_MAX;

/// Asks a peer to open a connection for a purpose.
pub(super) type ConnectRequests = mpsc::Sender<Purpose>;

/// The requests to connect that this node has sent and received.
pub(super) struct DialBacks {
    /// The links that peers keep to this node.
    links: Mutex<BTreeMap<NodeId, ConnectRequests>>,
    /// The tasks of this node that have asked a peer to connect, and wait for the connection.
    waiting: Mutex<BTreeMap<(NodeId, Purpose), oneshot::Sender<PeerConnection>>>,
    request_sender: mpsc::Sender<(Arc<Peer>, Purpose)>,
    /// The requests from peers. The server locks this receiver and opens the connections.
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

    /// Registers a link that a peer has opened. Returns the requests that the link must send to the
    /// peer.
    pub(super) fn register_link(&self, peer: NodeId) -> mpsc::Receiver<Purpose> {
        let (link, requests) = mpsc::channel(WAITING_MAX);
        let mut links = lock(&self.links);
        links.retain(|_, link| !link.is_closed());
        links.insert(peer, link);
        requests
    }

    /// The link that a peer keeps to this node. `None` also if the peer runs a version that does
    /// not connect when it is asked.
    pub(super) fn link_of(&self, peer: NodeId) -> Option<ConnectRequests> {
        lock(&self.links).get(&peer).filter(|link| !link.is_closed()).cloned()
    }

    /// Asks `peer` to connect to this node, and returns the connection.
    ///
    /// # Errors
    /// The peer does not connect within `time`, or its link ends.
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

    /// Whether somebody waits for this connection.
    pub(super) fn is_awaited(&self, peer: NodeId, purpose: Purpose) -> bool {
        lock(&self.waiting).get(&(peer, purpose)).is_some_and(|waiter| !waiter.is_closed())
    }

    /// Passes a connection that `peer` has opened to whoever waits for it.
    pub(super) fn deliver(&self, peer: NodeId, purpose: Purpose, connection: PeerConnection) {
        if let Some(waiter) = lock(&self.waiting).remove(&(peer, purpose)) {
            // If the waiter has given up, the connection is dropped, which closes it.
            let _ = waiter.send(connection);
        }
    }

    /// Notes that `peer` asks this node to connect. If the queue is full, the request is dropped,
    /// and the peer asks again.
    pub(super) fn enqueue_request(&self, peer: &Arc<Peer>, purpose: Purpose) {
        let _ = self.request_sender.try_send((Arc::clone(peer), purpose));
    }
}
