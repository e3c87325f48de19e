//! The transport: connections between this node and the other nodes, its *peers*.
//!
//! Each purpose has a connection of its own, so that nothing long delays what is urgent:
//!
//! | purpose | carries |
//! | --- | --- |
//! | append | log entries from the leader |
//! | heartbeat | heartbeats from the leader |
//! | snapshot | snapshots from the leader |
//! | control | votes, leadership transfers, and peer requests with one reply each |
//! | link, one each way | frames of other parts of the node, in order |
//!
//! The node that needs a connection opens it. If it cannot, it asks the other one to (`callbacks`).
//! A new connection for the same purpose replaces the old one. With TLS, a certificate proves which
//! node is at the other end, and whoever has none learns nothing. `wire` defines the bytes. This
//! module decides nothing. No bytes of a peer cause a panic, or make a buffer larger than the
//! maxima of `wire`. Every queue has a maximum.
//!
//! `runs` notices a peer that has lost data, or has been started twice. Peers may have different
//! releases, and [`crate::versions`] says which entries each of them can apply.

mod addresses;
mod append_stream;
mod connection;
mod control;
mod counts;
mod dial_back;
mod dialer;
mod handshake;
mod incarnations;
mod link;
mod net;
mod outbox;
mod raft_network;
mod server;
mod snapshots;
mod validation;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::AbortHandle;
use tollkeeper_platform::logging;

use crate::formats::entry::Malformed;
use crate::formats::versions::{FIRST_APPLY_VERSION, apply_version_for_protocol};
use crate::formats::wire::{REQUEST_BYTES_MAX, read_numbered};
use crate::timing::Timing;
use crate::timing::tick::Tick;
use crate::types::{Member, MemberFault, NodeId};

pub use addresses::AddressBook;
pub use counts::TransportCounts;
pub use handshake::{LocalNode, NO_CLUSTER};
pub use link::{LINK_QUEUE_BYTES_MAX, LINK_QUEUE_FRAMES_MAX, LinkDirection, LinkError, Links};
pub use net::{
    AsyncStream, BoxFuture, Handshake, Identity, Listen, Net, Stream, Tcp, unauthenticated,
};
pub use raft_network::{NetworkFactory, PeerNetwork};
pub use snapshots::{IncomingSnapshot, OutgoingSnapshot, SnapshotStore};

use control::{CallSender, PeerCall};
use dial_back::DialBacks;
use incarnations::{HAS_NO_LOG, IncarnationTracker};
use link::LinkQueue;

/// The most peers that a node knows.
pub const PEERS_MAX: usize = 32;
/// The protocol version of a peer to which this node has not connected yet.
const NO_VERSION: u16 = 0;
/// Connections are numbered from here on.
const FIRST_CONNECTION: u64 = 1;

/// The node that has sent a peer request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The id of its cluster. Only a node that waits to join hears from other clusters than its
    /// own.
    pub cluster: [u8; 16],
    /// The node's number in that cluster.
    pub node: NodeId,
}

/// Handles what the peers send. The event loop calls these functions, so they must not block.
pub trait PeerHandler: Send + Sync + 'static {
    /// A frame arrived over the link from `from`. The frames of one connection arrive in the order
    /// in which they were sent, each at most once. If this returns a future, the link is not read
    /// until the future is done.
    fn on_frame(
        &self,
        from: NodeId,
        connection: u64,
        frame: Bytes,
    ) -> Option<BoxFuture<'static, ()>>;

    /// A link has a new connection. For an outgoing link, pass `connection` to [`Peers::send`] from
    /// now on. Frames that were sent over earlier connections may be lost. The numbers of
    /// connections rise.
    fn on_link_up(&self, peer: NodeId, direction: LinkDirection, connection: u64);

    /// This connection of a link is closed. No more frames arrive or leave over it.
    fn on_link_down(&self, peer: NodeId, direction: LinkDirection, connection: u64);

    /// Answers a request that a peer has sent with [`Peers::request`]. The reply has at most 16 KiB.
    fn handle_request(&self, from: Caller, request: Bytes) -> Bytes;

    /// Begins to answer a request that takes a while. Returns `None` for any other request.
    fn handle_request_async(&self, _request: &[u8]) -> Option<BoxFuture<'static, Bytes>> {
        None
    }

    /// Checks that this node can apply the data of a log entry, before it takes the entry.
    ///
    /// # Errors
    /// Another version wrote the entry.
    fn check_entry(&self, _data: &[u8]) -> Result<(), Malformed> {
        Ok(())
    }

    /// The version of the [rules](crate::versions) by which all new log entries are applied. A peer
    /// whose release is too old to know these rules is refused.
    fn active_version(&self) -> u8 {
        FIRST_APPLY_VERSION
    }

    /// Whether the log can take entries with requests, after `bytes` more.
    fn has_capacity_for(&self, _bytes: usize) -> bool {
        true
    }

    /// Whether this node's disk has lately stalled more than once.
    fn is_disk_stalling(&self) -> bool {
        false
    }

    /// The index of the last entry that this node has, in its log or in its snapshot.
    fn last_index(&self) -> u64 {
        HAS_NO_LOG
    }

    /// The peer `by` has found a [`MemberFault`] of this node, which must not go on.
    fn on_fault(&self, _by: NodeId, _flaw: MemberFault) {}

    /// Raft accepted a heartbeat of the leader, which has committed its log up to this index.
    fn on_heartbeat(&self, _committed: u64) {}
}

/// The transport of one node. All clones share it. Dropping the last one closes the connections
/// that this node opened.
#[derive(Clone)]
pub struct Peers(Arc<SharedPeers>);

struct SharedPeers {
    environment: Arc<Environment>,
    known: RwLock<BTreeMap<NodeId, KnownPeer>>,
}

/// What all tasks of the transport share.
struct Environment {
    net: Arc<dyn Net>,
    local: LocalNode,
    snapshots: Arc<dyn SnapshotStore>,
    handler: Arc<dyn PeerHandler>,
    counts: Arc<TransportCounts>,
    dial_backs: DialBacks,
    incarnations: IncarnationTracker,
    /// The number of the next connection.
    next_connection: AtomicU64,
    tick: Tick,
    timing: Timing,
}

/// Another node.
struct Peer {
    node: NodeId,
    address: RwLock<String>,
    /// The protocol version of the newest connection that this node opened, or [`NO_VERSION`].
    version: AtomicU16,
    /// Why the last connection failed, if an operator must act.
    last_error: Mutex<Option<String>>,
    /// Whether the peer is there, but this node could not connect to it the last time.
    is_blocked: AtomicBool,
    control: CallSender,
    link: LinkQueue,
}

impl Peer {
    fn address(&self) -> String {
        self.address.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Logs why a connection failed if an operator must act. Each reason is logged once, until a
    /// connection succeeds.
    fn record_error(&self, latest: Option<String>) {
        let mut last_error = lock(&self.last_error);
        if let Some(reason) = &latest
            && *last_error != latest
        {
            logging::warn!(peer = self.node, address = self.address(), "cannot connect: {reason}");
        }
        *last_error = latest;
    }
}

/// A peer, and the tasks that keep its connections. Dropping it ends the tasks.
struct KnownPeer {
    peer: Arc<Peer>,
    control_task: AbortHandle,
    link_task: AbortHandle,
}

impl Drop for KnownPeer {
    fn drop(&mut self) {
        self.control_task.abort();
        self.link_task.abort();
    }
}

impl Peers {
    /// The transport of the node `local`. It knows no peers yet.
    pub fn new(
        net: Arc<dyn Net>,
        local: LocalNode,
        snapshots: Arc<dyn SnapshotStore>,
        handler: Arc<dyn PeerHandler>,
        timing: Timing,
    ) -> Self {
        let environment = Environment {
            net,
            local,
            snapshots,
            handler,
            counts: Arc::default(),
            dial_backs: DialBacks::new(),
            incarnations: IncarnationTracker::default(),
            next_connection: AtomicU64::new(FIRST_CONNECTION),
            tick: Tick::start(),
            timing,
        };
        Self(Arc::new(SharedPeers { environment: Arc::new(environment), known: RwLock::default() }))
    }

    /// This node, as its peers see it.
    pub fn local(&self) -> &LocalNode {
        &self.0.environment.local
    }

    /// The moments at which the transport sends pings. The node's other regular work should keep to
    /// them.
    pub(super) fn tick(&self) -> Tick {
        self.0.environment.tick
    }

    /// What the transport counts.
    pub fn counts(&self) -> &Arc<TransportCounts> {
        &self.0.environment.counts
    }

    /// Makes the connections that Raft uses.
    pub fn network_factory(&self) -> NetworkFactory {
        NetworkFactory(self.clone())
    }

    /// Adds a peer, and keeps a link to it from now on. If the peer is known, its new address
    /// applies from the next connection on. Does nothing for this node itself. Must run on a tokio
    /// runtime.
    ///
    /// # Errors
    /// This node knows [`PEERS_MAX`] other peers.
    pub fn add_peer(&self, node: NodeId, member: &Member) -> io::Result<()> {
        if node == self.local().node {
            return Ok(());
        }
        self.get_or_add(node, member).map(drop)
    }

    /// Forgets the peers that are not members any more, and closes the connections to them.
    pub fn retain_members(&self, mut is_member: impl FnMut(NodeId) -> bool) {
        let known = self.0.known.read().unwrap_or_else(PoisonError::into_inner);
        let all_are_members = known.keys().all(|node| is_member(*node));
        drop(known);

        if !all_are_members {
            let mut known = self.0.known.write().unwrap_or_else(PoisonError::into_inner);
            for (node, _peer) in known.extract_if(.., |node, _| !is_member(*node)) {
                self.0.environment.incarnations.forget(node);
            }
        }
    }

    /// Notes the [incarnation](incarnations) of a peer, and the index of a committed entry that it has on
    /// disk.
    pub(super) fn record_status(&self, node: NodeId, incarnation: u64, durable_index: u64) {
        self.0.environment.incarnations.record_status(node, incarnation, durable_index);
    }

    /// Notes that a member has answered like a node that waits to join, and so may have lost its
    /// data.
    pub(super) fn record_empty(&self, node: NodeId) {
        self.0.environment.incarnations.record_empty(node);
    }

    /// The peers that have lost their data, or have a clone.
    pub fn faults(&self) -> Vec<(NodeId, MemberFault)> {
        self.0.environment.incarnations.faults()
    }

    /// The newest [rules](crate::versions) that a node knew when this node last connected to it.
    /// Returns `None` if this node has not connected to it since it started.
    pub fn apply_version_of(&self, node: NodeId) -> Option<u8> {
        if node == self.local().node {
            return Some(apply_version_for_protocol(self.local().version_max));
        }

        let known = self.0.known.read().unwrap_or_else(PoisonError::into_inner);
        let version = known.get(&node).map(|known| known.peer.version.load(Ordering::Relaxed));
        version.filter(|version| *version != NO_VERSION).map(apply_version_for_protocol)
    }

    /// Queues a frame of at most 1 MiB for the link to `node`, over the connection that
    /// [`on_link_up`](PeerHandler::on_link_up) named. Frames arrive in the order of these calls,
    /// each at most once. If the connection breaks, the last ones are lost.
    ///
    /// # Errors
    /// The frame was not queued.
    pub fn send(&self, node: NodeId, connection: u64, frame: Bytes) -> Result<(), LinkError> {
        let known = self.0.known.read().unwrap_or_else(PoisonError::into_inner);
        known.get(&node).ok_or(LinkError::Down)?.peer.link.send(connection, frame)
    }

    /// Sends `node` a request of at most 16 KiB, and waits at most [`Timing::request_timeout`] for the reply.
    ///
    /// # Errors
    /// The node is unknown, cannot be reached, or does not reply in time.
    pub async fn request(&self, node: NodeId, request: Bytes) -> io::Result<Bytes> {
        self.request_with_timeout(node, request, None).await
    }

    /// Like [`Peers::request`], but `within` replaces the usual timeout.
    ///
    /// # Errors
    /// As [`Peers::request`].
    pub async fn request_with_timeout(
        &self,
        node: NodeId,
        request: Bytes,
        within: Option<Duration>,
    ) -> io::Result<Bytes> {
        if request.len() > REQUEST_BYTES_MAX {
            let found = request.len();
            let text = format!(
                "the question must have at most {REQUEST_BYTES_MAX} bytes, but has {found}"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }

        let peer = {
            let known = self.0.known.read().unwrap_or_else(PoisonError::into_inner);
            known.get(&node).map(|known| Arc::clone(&known.peer))
        };
        let Some(peer) = peer else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("node {node} is not a known peer"),
            ));
        };

        let timeout = within.unwrap_or(self.0.environment.timing.request_timeout());
        let answer = peer.control.call(PeerCall::Request(request), timeout).await?;
        let (_, reply) = read_numbered(answer.body)?;
        Ok(reply)
    }

    /// Returns a peer, and adds it if it is new.
    fn get_or_add(&self, node: NodeId, member: &Member) -> io::Result<Arc<Peer>> {
        let mut known = self.0.known.write().unwrap_or_else(PoisonError::into_inner);
        let count = known.len();
        debug_assert!(count <= PEERS_MAX, "known peers are bounded");

        match known.entry(node) {
            Entry::Occupied(known) => {
                let peer = &known.get().peer;
                let mut address = peer.address.write().unwrap_or_else(PoisonError::into_inner);
                if *address != member.peer {
                    address.clone_from(&member.peer);
                }
                drop(address);
                Ok(Arc::clone(peer))
            }
            Entry::Vacant(_) if count >= PEERS_MAX => {
                let text =
                    format!("this node already knows {count} peers, which is the most allowed");
                Err(io::Error::new(io::ErrorKind::QuotaExceeded, text))
            }
            Entry::Vacant(slot) => {
                let (control, calls) = CallSender::new();
                let peer = Arc::new(Peer {
                    node,
                    address: RwLock::new(member.peer.clone()),
                    version: AtomicU16::new(NO_VERSION),
                    last_error: Mutex::default(),
                    is_blocked: AtomicBool::new(false),
                    control,
                    link: LinkQueue::default(),
                });

                let environment = &self.0.environment;
                let control = control::run(Arc::clone(environment), Arc::clone(&peer), calls);
                let link = link::run(Arc::clone(environment), Arc::clone(&peer));
                let control_task = tokio::spawn(control).abort_handle();
                let link_task = tokio::spawn(link).abort_handle();
                slot.insert(KnownPeer { peer: Arc::clone(&peer), control_task, link_task });
                Ok(peer)
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
