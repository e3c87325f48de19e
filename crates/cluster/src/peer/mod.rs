//! The transport between this node and the other nodes of the cluster, its *peers*.
//!
//! On a single connection, a large append or a snapshot would delay heartbeats and votes. Two nodes
//! therefore have a separate connection for each *purpose*:
//!
//! | purpose | carries |
//! | --- | --- |
//! | append | log entries from the leader |
//! | heartbeat | heartbeats from the leader |
//! | snapshot | snapshots from the leader |
//! | control | votes, leadership transfers, and peer requests with one reply each |
//! | link (one in each direction) | ordered frames from other components of the node |
//!
//! The node that needs a connection dials it, or asks the peer to dial back if that fails (see
//! `dial_back`). A new connection replaces the previous one for the same peer and purpose. With
//! TLS, a certificate authenticates each node, and an unauthenticated client learns nothing.
//!
//! The transport contains no rate-limiting logic. No input from a peer causes a panic or grows a
//! buffer beyond the maximum sizes in `formats::wire`, which defines the encoding. Every queue is
//! bounded.
//!
//! `incarnations` detects a peer that has lost data or was started twice. Peers may run different
//! releases; `formats::versions` determines which entries each peer can apply.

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

pub const PEERS_MAX: usize = 32;
/// The protocol version of a peer that this node has not yet connected to.
const NO_VERSION: u16 = 0;
const FIRST_CONNECTION: u64 = 1;

/// The peer that sent a request, as identified in the handshake.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The sender's cluster id. It can differ from this node's only while this node waits to join a
    /// cluster.
    pub cluster: [u8; 16],
    pub node: NodeId,
}

/// The callbacks from the transport into the rest of the node. They run on the event loop, so they
/// must not block.
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles a frame from the link of `from`. The frames of one connection are delivered in order
    /// and at most once.
    ///
    /// To apply backpressure, return a future: the link is not read again until the future
    /// completes.
    fn on_frame(
        &self,
        from: NodeId,
        connection: u64,
        frame: Bytes,
    ) -> Option<BoxFuture<'static, ()>>;

    /// Reports that a link has a new connection. Connection numbers increase monotonically.
    ///
    /// For an outgoing link, pass `connection` to [`Peers::send`] from now on. Frames sent on
    /// earlier connections may have been lost.
    fn on_link_up(&self, peer: NodeId, direction: LinkDirection, connection: u64);

    /// Reports that a link's connection has closed and will carry no more frames.
    fn on_link_down(&self, peer: NodeId, direction: LinkDirection, connection: u64);

    /// Responds to a request sent with [`Peers::request`]. The reply must not exceed 16 KiB.
    fn handle_request(&self, from: Caller, request: Bytes) -> Bytes;

    /// Starts handling a long-running request. Returns `None` to leave the request to
    /// `handle_request`.
    fn handle_request_async(&self, _request: &[u8]) -> Option<BoxFuture<'static, Bytes>> {
        None
    }

    /// Checks that this node can apply a log entry, before the entry is accepted.
    ///
    /// # Errors
    ///
    /// Fails if the entry was written by an incompatible version.
    fn check_entry(&self, _data: &[u8]) -> Result<(), Malformed> {
        Ok(())
    }

    /// Returns the apply version of all new log entries. Peers that do not support this version are
    /// refused.
    fn active_version(&self) -> u8 {
        FIRST_APPLY_VERSION
    }

    /// Returns whether the log could still accept client requests after growing by `bytes`.
    fn has_capacity_for(&self, _bytes: usize) -> bool {
        true
    }

    /// Returns whether this node's disk has recently stalled more than once.
    fn is_disk_stalling(&self) -> bool {
        false
    }

    /// Returns the index of the last entry in this node's log or snapshot.
    fn last_index(&self) -> u64 {
        HAS_NO_LOG
    }

    /// Reports that the peer `by` has detected a fault in this node. The node must stop.
    fn on_fault(&self, _by: NodeId, _flaw: MemberFault) {}

    /// Reports that Raft has accepted a heartbeat. `committed` is the leader's commit index.
    fn on_heartbeat(&self, _committed: u64) {}
}

/// A shared handle to this node's transport. Dropping the last clone closes the connections that
/// this node dialed.
#[derive(Clone)]
pub struct Peers(Arc<SharedPeers>);

struct SharedPeers {
    environment: Arc<Environment>,
    known: RwLock<BTreeMap<NodeId, KnownPeer>>,
}

/// The state shared by all tasks of the transport.
struct Environment {
    net: Arc<dyn Net>,
    local: LocalNode,
    snapshots: Arc<dyn SnapshotStore>,
    handler: Arc<dyn PeerHandler>,
    counts: Arc<TransportCounts>,
    dial_backs: DialBacks,
    incarnations: IncarnationTracker,
    next_connection: AtomicU64,
    tick: Tick,
    timing: Timing,
}

struct Peer {
    node: NodeId,
    address: RwLock<String>,
    /// The protocol version of the latest connection that this node dialed, or `NO_VERSION`.
    version: AtomicU16,
    /// Why the last dial failed, if the cause needs an operator's attention.
    last_error: Mutex<Option<String>>,
    /// True if the last direct dial failed although the peer is up and could dial back.
    needs_dial_back: AtomicBool,
    control: CallSender,
    link: LinkQueue,
}

impl Peer {
    fn address(&self) -> String {
        self.address.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Logs a dial error unless it repeats the previous one. `None` clears the recorded error.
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

/// A peer and its tasks. Dropping the value aborts the tasks.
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

    pub fn local(&self) -> &LocalNode {
        &self.0.environment.local
    }

    /// Returns the schedule on which the transport sends pings. Other periodic work should share
    /// it, to minimize wakeups.
    pub(super) fn tick(&self) -> Tick {
        self.0.environment.tick
    }

    pub fn counts(&self) -> &Arc<TransportCounts> {
        &self.0.environment.counts
    }

    pub fn network_factory(&self) -> NetworkFactory {
        NetworkFactory(self.clone())
    }

    /// Adds a peer and keeps a link to it. For a known peer, sets the address for future
    /// connections. Does nothing for the local node. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if this node already knows [`PEERS_MAX`] other peers.
    pub fn add_peer(&self, node: NodeId, member: &Member) -> io::Result<()> {
        if node == self.local().node {
            return Ok(());
        }
        self.get_or_add(node, member).map(drop)
    }

    /// Removes the peers that are no longer members, and closes the connections to them.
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

    /// Records a peer's incarnation, and the index of a committed entry that it has on disk.
    pub(super) fn record_status(&self, node: NodeId, incarnation: u64, durable_index: u64) {
        self.0.environment.incarnations.record_status(node, incarnation, durable_index);
    }

    /// Records that a member reported that it is waiting to join, so it may have lost its data.
    pub(super) fn record_empty(&self, node: NodeId) {
        self.0.environment.incarnations.record_empty(node);
    }

    /// Returns the peers that have lost data or have a duplicate process.
    pub fn faults(&self) -> Vec<(NodeId, MemberFault)> {
        self.0.environment.incarnations.faults()
    }

    /// Returns the highest apply version that `node` supported when this node last dialed it, or
    /// `None` if this process has never connected to it.
    pub fn apply_version_of(&self, node: NodeId) -> Option<u8> {
        if node == self.local().node {
            return Some(apply_version_for_protocol(self.local().version_max));
        }

        let known = self.0.known.read().unwrap_or_else(PoisonError::into_inner);
        let version = known.get(&node).map(|known| known.peer.version.load(Ordering::Relaxed));
        version.filter(|version| *version != NO_VERSION).map(apply_version_for_protocol)
    }

    /// Queues a frame of at most 1 MiB on the link to `node`. `connection` is the number that was
    /// passed to [`PeerHandler::on_link_up`].
    ///
    /// Frames are delivered in order and at most once. If the connection breaks, the most recent
    /// frames may be lost.
    ///
    /// # Errors
    ///
    /// An error means that the frame was not queued.
    pub fn send(&self, node: NodeId, connection: u64, frame: Bytes) -> Result<(), LinkError> {
        let known = self.0.known.read().unwrap_or_else(PoisonError::into_inner);
        known.get(&node).ok_or(LinkError::Down)?.peer.link.send(connection, frame)
    }

    /// Sends `node` a request of at most 16 KiB, and waits up to [`Timing::request_timeout`] for
    /// the reply.
    ///
    /// # Errors
    ///
    /// Fails if the request is too long, or if the node is unknown, unreachable or too slow.
    pub async fn request(&self, node: NodeId, request: Bytes) -> io::Result<Bytes> {
        self.request_with_timeout(node, request, None).await
    }

    /// Sends a request like [`Peers::request`]. If given, `within` replaces the default timeout.
    ///
    /// # Errors
    ///
    /// See [`Peers::request`].
    pub async fn request_with_timeout(
        &self,
        node: NodeId,
        request: Bytes,
        within: Option<Duration>,
    ) -> io::Result<Bytes> {
        if request.len() > REQUEST_BYTES_MAX {
            let found = request.len();
            let text =
                format!("the request must have at most {REQUEST_BYTES_MAX} bytes, but has {found}");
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

    /// Returns the peer after updating its address. Spawns the tasks of a new peer.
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
                let text = format!("this node already has {count} peers, which is the maximum");
                Err(io::Error::new(io::ErrorKind::QuotaExceeded, text))
            }
            Entry::Vacant(slot) => {
                let (control, calls) = CallSender::new();
                let peer = Arc::new(Peer {
                    node,
                    address: RwLock::new(member.peer.clone()),
                    version: AtomicU16::new(NO_VERSION),
                    last_error: Mutex::default(),
                    needs_dial_back: AtomicBool::new(false),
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
