//! The handshake at the start of each connection. The node that connects says which cluster and
//! node it is, which protocol versions it speaks, and which node it wants. If anything does not
//! match, the other node refuses. The reason is only in its log, because whoever connected may be a
//! stranger.
//!
//! The node that connects sends a *hello*, and gets a *welcome* or a *refusal*. If their protocol
//! version has it, both then send an *introduction*: their run, their last log index, and what they
//! remember of the other.
//!
//! A node *waits* while it has no data and has not joined a cluster.
//!
//! The introductions show whether one of the two [runs] has lost data or is a clone. A node whose
//! release is too old for the [rules] of the log is refused too.
//!
//! [runs]: crate::peer::incarnations
//! [rules]: crate::versions

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use tokio::sync::watch;
use tollkeeper_platform::logging;
use tollkeeper_platform::tls::explain;

use crate::formats::versions::{
    INTRODUCTION_PROTOCOL, PROTOCOL_MAX, PROTOCOL_MIN, apply_version_for_protocol,
};
use crate::formats::wire::{
    self, FrameKind, HandshakeRefusal, Hello, Introduction, Purpose, RefusalReason, UsedBy, Welcome,
};
use crate::types::{NodeId, RemovedNodes, stable_node_id};

use super::connection::{PeerConnection, closed_by_peer};
use super::incarnations::FaultyEnd;
use super::net::with_timeout;
use super::{Environment, Identity, Peer, lock};

/// The cluster id of a node that belongs to no cluster yet. Such a node connects to nobody.
pub const NO_CLUSTER: [u8; 16] = [0; 16];

/// This node, as its peers see it.
pub struct LocalNode {
    /// Its number in the cluster.
    pub node: NodeId,
    /// The name of the cluster, at most 64 bytes. It must be the same on all nodes, so that a node
    /// with a wrong configuration does not join by mistake.
    pub name: String,
    /// The highest protocol version that this node speaks. A simulation lowers it.
    pub version_max: u16,
    /// A random number that distinguishes this run of the node from others.
    pub incarnation: u64,
    cluster: RwLock<[u8; 16]>,
    /// The nodes whose connections this node refuses.
    pub(crate) removed: Arc<RemovedNodes>,
    /// A leader that has refused this node because it was removed.
    pub(crate) removal_confirmed_by: watch::Sender<Option<NodeId>>,
    /// Whether this node leads, with a majority. Only then does it confirm a removal.
    pub(crate) is_leader: AtomicBool,
    /// Whether a [seat](stable_node_id) may be used again. If not, the certificate of a removed node is
    /// valid only for numbers among the `members`.
    pub(crate) reuses_stable_node_ids: AtomicBool,
    pub(crate) members: Mutex<BTreeSet<NodeId>>,
    /// Whether this node has no data yet. Then it answers every cluster of its name, for every
    /// number on its seat.
    pub(crate) is_waiting: bool,
}

impl LocalNode {
    /// Describes a node that speaks the newest protocol. `cluster` may be [`NO_CLUSTER`].
    ///
    /// # Errors
    /// The name is longer than 64 bytes.
    pub fn new(node: NodeId, cluster: [u8; 16], name: impl Into<String>) -> io::Result<Self> {
        let name = name.into();
        if name.len() > wire::NAME_BYTES_MAX {
            let found = name.len();
            let max = wire::NAME_BYTES_MAX;
            let text = format!("the cluster's name must have at most {max} bytes, but has {found}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }

        Ok(Self {
            node,
            name,
            version_max: PROTOCOL_MAX,
            incarnation: 0,
            cluster: RwLock::new(cluster),
            removed: Arc::default(),
            removal_confirmed_by: watch::Sender::default(),
            is_leader: AtomicBool::new(false),
            reuses_stable_node_ids: AtomicBool::new(false),
            members: Mutex::default(),
            is_waiting: false,
        })
    }

    /// The cluster's id, or [`NO_CLUSTER`].
    pub fn cluster(&self) -> [u8; 16] {
        *self.cluster.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the id under which a node that waits would create a cluster.
    pub fn set_cluster(&self, cluster: [u8; 16]) {
        *self.cluster.write().unwrap_or_else(PoisonError::into_inner) = cluster;
    }
}

/// Opens a connection to `peer`, and notes which version the peer speaks.
pub(super) async fn dial(
    environment: &Environment,
    peer: &Peer,
    purpose: Purpose,
) -> io::Result<PeerConnection> {
    let connection = dial_or_dial_back(environment, peer, purpose).await?;
    peer.version.store(connection.version, Relaxed);
    Ok(connection)
}

/// Opens a connection to `peer`, or has the peer open it if this node cannot.
async fn dial_or_dial_back(
    environment: &Environment,
    peer: &Peer,
    purpose: Purpose,
) -> io::Result<PeerConnection> {
    let dial_backs = &environment.dial_backs;
    let time = environment.timing.handshake_timeout();

    // If the peer has a link to this node, it is up. So a failure means that only connections from
    // this node to the peer are blocked.
    let Some(link) = dial_backs.link_of(peer.node) else {
        return connect(environment, peer, purpose, UsedBy::Dialer).await;
    };

    // Connecting and asking the peer to connect are tried one after the other. If both connections
    // opened, the second one would replace the first one at the peer.
    if peer.is_blocked.load(Relaxed)
        && let Ok(connection) = dial_backs.request_connection(&link, peer.node, purpose, time).await
    {
        return Ok(connection);
    }

    let dialed = connect(environment, peer, purpose, UsedBy::Dialer).await;
    let called = match dialed {
        Ok(_) => None,
        // If asking fails too, the caller gets the error in `dialed`.
        Err(_) => dial_backs.request_connection(&link, peer.node, purpose, time).await.ok(),
    };

    let was_blocked = peer.is_blocked.swap(called.is_some(), Relaxed);
    if let Err(error) = &dialed
        && called.is_some()
        && !was_blocked
    {
        logging::warn!(
            peer = peer.node,
            address = peer.address(),
            %error,
            "cannot connect, so the peer opens the connections: check its address and the firewall"
        );
    }
    called.map_or(dialed, Ok)
}

/// Connects to `peer` and does the handshake.
pub(super) async fn connect(
    environment: &Environment,
    peer: &Peer,
    purpose: Purpose,
    used_by: UsedBy,
) -> io::Result<PeerConnection> {
    let Environment { local, counts, .. } = environment;
    let node = peer.node;
    let address = peer.address();
    let cluster = local.cluster();
    if cluster == NO_CLUSTER {
        return Err(io::Error::other(
            "this node belongs to no cluster yet, so it cannot connect to peers",
        ));
    }
    if stable_node_id(node) == stable_node_id(local.node) {
        return Err(io::Error::other(
            "that number is on this node's own seat, and has its address",
        ));
    }

    let hello = Hello {
        version_min: PROTOCOL_MIN,
        version_max: local.version_max,
        cluster,
        name: local.name.clone(),
        from: local.node,
        to: node,
        purpose,
        used_by,
    };
    let greeting = client_handshake(environment, &address, &hello);
    let dialed =
        with_timeout(environment.timing.handshake_timeout(), greeting).await.map_err(explain);

    let failure = dialed.as_ref().err().filter(|error| {
        let is_refused = error.get_ref().is_some_and(|cause| cause.is::<HandshakeRefusal>());
        is_refused || error.kind() == io::ErrorKind::InvalidData
    });
    peer.record_error(failure.map(ToString::to_string));
    let count = if dialed.is_ok() { &counts.dialed } else { &counts.dial_failures };
    count.fetch_add(1, Relaxed);
    dialed
}

/// Connects to `address`, and does the dialer's part of the handshake. The caller sets a timeout.
async fn client_handshake(
    environment: &Environment,
    address: &str,
    hello: &Hello,
) -> io::Result<PeerConnection> {
    let Environment { net, local, counts, .. } = environment;
    let node = hello.to;
    let about = environment.incarnations.introduction_for(node);
    let stream = net.connect(node, address).await?;
    let expected = &[FrameKind::Welcome, FrameKind::Refusal];
    let mut connection = PeerConnection::new(stream, expected, Arc::clone(counts));

    connection.put(|out| wire::put_hello(hello, out))?;
    let answer = connection.expect_frame().await?;
    if answer.kind == FrameKind::Refusal {
        let refusal = wire::read_refusal(&answer.body)?;
        if refusal.is_confirmed_removal() {
            local.removal_confirmed_by.send_replace(Some(node));
        }
        return Err(io::Error::new(io::ErrorKind::ConnectionRefused, refusal));
    }

    let welcome = wire::read_welcome(&answer.body)?;
    connection.version = check_welcome(&welcome, hello, address)?;
    connection.cluster = hello.cluster;
    check_release(environment, node, connection.version).map_err(io::Error::other)?;

    if connection.version >= INTRODUCTION_PROTOCOL {
        let peer_intro = read_introduction(&mut connection).await?;
        let local_intro = send_introduction(&mut connection, environment, about).await?;
        verify_introductions(environment, node, &local_intro, &peer_intro, None)?;
    }
    Ok(connection)
}

/// Returns the protocol version to speak, if the node at `address` is the one that was wanted.
fn check_welcome(welcome: &Welcome, hello: &Hello, address: &str) -> io::Result<u16> {
    let node = hello.to;
    let version = welcome.version;
    let text = if welcome.from != node || welcome.cluster != hello.cluster {
        format!(
            "expected node {node} of cluster {} at {address}, but found node {} of cluster {}",
            format_cluster_id(hello.cluster),
            welcome.from,
            format_cluster_id(welcome.cluster)
        )
    } else if !(hello.version_min..=hello.version_max).contains(&version) {
        format!("node {node} chose protocol version {version}, which this node did not offer")
    } else {
        return Ok(version);
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// Sends this node's introduction, and returns it. `about` has the part about the other end.
async fn send_introduction(
    connection: &mut PeerConnection,
    environment: &Environment,
    about: Introduction,
) -> io::Result<Introduction> {
    debug_assert!(connection.version >= INTRODUCTION_PROTOCOL, "the peer expects an introduction");

    let incarnation = environment.local.incarnation;
    let last_index = environment.handler.last_index();
    let local_intro = Introduction { incarnation, last_index, ..about };
    connection.put(|out| wire::put_introduction(&local_intro, out))?;
    connection.flush().await?;
    Ok(local_intro)
}

async fn read_introduction(connection: &mut PeerConnection) -> io::Result<Introduction> {
    connection.set_expected(&[FrameKind::Introduction]);
    let peer_intro = wire::read_introduction(&connection.expect_frame().await?.body)?;
    connection.incarnation = Some(peer_intro.incarnation);
    Ok(peer_intro)
}

/// Fails if either end has lost data or is a clone, see [`IncarnationTracker::verify_introductions`](super::incarnations::IncarnationTracker::verify_introductions).
fn verify_introductions(
    environment: &Environment,
    node: NodeId,
    local_intro: &Introduction,
    peer_intro: &Introduction,
    caller: Option<&str>,
) -> io::Result<()> {
    let met = environment.incarnations.verify_introductions(node, local_intro, peer_intro, caller);
    if let Err(FaultyEnd::Local(fault)) = &met {
        environment.handler.on_fault(node, fault.clone());
    }
    met.map_err(io::Error::other)
}

/// The text of a refusal for a node that may be a stranger.
const UNAUTHENTICATED_DETAIL: &str = "the log of the node that refused says why";

/// Does the handshake on a connection that a peer opened from `address`. Afterwards, the caller
/// must say which frames it expects.
pub(super) async fn accept(
    connection: &mut PeerConnection,
    is_node: &Identity,
    address: &str,
    environment: &Environment,
) -> io::Result<Hello> {
    let local = &environment.local;
    let frame = connection.read_frame().await?.ok_or_else(closed_by_peer)?;
    let hello = wire::read_hello(&frame.body)?;
    if !is_node(hello.from) {
        // A caller without the certificate gets no answer, not even a refusal.
        let text = format!("it has no certificate of node {}", hello.from);
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }

    let checked = check_hello(&hello, local);
    let is_of_cluster = checked.is_ok();
    let checked = checked.and_then(|version| check_release(environment, hello.from, version));
    if hello.used_by == UsedBy::Acceptor
        && !environment.dial_backs.is_awaited(hello.from, hello.purpose)
    {
        return Err(io::Error::other("this node no longer needs the connection"));
    }

    match checked {
        Ok(version) => {
            let welcome = Welcome { version, cluster: hello.cluster, from: hello.to };
            connection.put(|out| wire::put_welcome(&welcome, out))?;
            connection.version = version;
            connection.cluster = hello.cluster;
            if version >= INTRODUCTION_PROTOCOL {
                let about = environment.incarnations.introduction_for(hello.from);
                let local_intro = send_introduction(connection, environment, about).await?;
                let peer_intro = read_introduction(connection).await?;
                verify_introductions(
                    environment,
                    hello.from,
                    &local_intro,
                    &peer_intro,
                    Some(address),
                )?;
            }
            connection.flush().await.map(|()| hello)
        }
        Err(refusal) => {
            // Details go only to nodes that have given the cluster's name and id. `check_hello`
            // answers `Removed` only after it has compared both.
            let detail = match refusal.reason {
                RefusalReason::Removed => refusal.detail.clone(),
                RefusalReason::Version if is_of_cluster => refusal.detail.clone(),
                _ => UNAUTHENTICATED_DETAIL.to_owned(),
            };
            let public_refusal = HandshakeRefusal { reason: refusal.reason.redacted(), detail };
            connection.put(|out| wire::put_refusal(&public_refusal, out))?;
            connection.flush().await?;
            Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal))
        }
    }
}

/// Returns the protocol version to speak, or why to refuse.
pub(super) fn check_hello(hello: &Hello, local: &LocalNode) -> Result<u16, HandshakeRefusal> {
    let refuse = |reason, detail| Err(HandshakeRefusal { reason, detail });
    let Hello { version_min, version_max, cluster, name: ref peer_name, from, to, .. } = *hello;
    let local_cluster = local.cluster();

    if *peer_name != local.name {
        let detail = format!(
            "node {from} belongs to the cluster named {peer_name:?}, but node {} to {:?}",
            local.node, local.name
        );
        return refuse(RefusalReason::Name, detail);
    }

    // A connection that this node will use itself must lead to its own cluster.
    let takes_any_cluster = local.is_waiting && hello.used_by == UsedBy::Dialer;
    let is_foreign = cluster != local_cluster && !takes_any_cluster;
    if cluster == NO_CLUSTER || is_foreign {
        return Err(wrong_cluster_refusal(hello, local_cluster));
    }

    let expected_id = if local.is_waiting { stable_node_id(to) } else { to };
    if local.node != expected_id {
        let detail = format!("node {from} wants node {to}, but has reached node {}", local.node);
        return refuse(RefusalReason::WrongNode, detail);
    }
    if from == local.node {
        let detail = format!("two nodes have the id of node {from}, or it connects to itself");
        return refuse(RefusalReason::Itself, detail);
    }

    if local.removed.borrow().contains(&from) {
        return Err(removed_refusal(from, local));
    }
    let may_reuse_stable_node_id =
        || local.reuses_stable_node_ids.load(Relaxed) || lock(&local.members).contains(&from);
    if local.removed.borrow().contains(&stable_node_id(from)) && !may_reuse_stable_node_id() {
        // This node may just be behind. So the reason is not `Removed`, at which the peer may
        // delete its data.
        let detail = format!(
            "node {from} is on the seat of a removed node, and node {} runs without --self-replace",
            local.node
        );
        return refuse(RefusalReason::WrongNode, detail);
    }

    // Versions are compared last, so that no stranger is told this reason.
    let local_max = local.version_max;
    if version_min > local_max || version_max < PROTOCOL_MIN || version_min > version_max {
        let detail = format!(
            "node {from} speaks protocol versions {version_min} to {version_max}, but node {} \
              speaks {PROTOCOL_MIN} to {local_max}",
            local.node
        );
        return refuse(RefusalReason::Version, detail);
    }
    Ok(version_max.min(local_max))
}

fn removed_refusal(node: NodeId, local: &LocalNode) -> HandshakeRefusal {
    let remedy = if local.reuses_stable_node_ids.load(Relaxed) {
        "with --self-replace it deletes its data once it reaches the leader. If it knows no node \
         that leads, empty its --data"
    } else {
        "start it with an empty --data and a --node-id that was never used"
    };
    let detail = format!("node {node} was removed from the cluster; {remedy}");
    let refusal = HandshakeRefusal { reason: RefusalReason::Removed, detail };
    if local.is_leader.load(Relaxed) { refusal.confirmed() } else { refusal }
}

/// Returns the protocol version of a peer, unless that peer could not apply the log.
fn check_release(
    environment: &Environment,
    node: NodeId,
    version: u16,
) -> Result<u16, HandshakeRefusal> {
    let known = apply_version_for_protocol(version);
    let needed = environment.handler.active_version();
    if known >= needed {
        return Ok(version);
    }

    let detail = format!(
        "node {node} runs an older version, but all members have been upgraded: the log needs \
         rules {needed}, and that node knows only rules {known}. Start it with the version of the \
         others"
    );
    Err(HandshakeRefusal { reason: RefusalReason::Version, detail })
}

fn wrong_cluster_refusal(hello: &Hello, local_cluster: [u8; 16]) -> HandshakeRefusal {
    let found = format_cluster_id(hello.cluster);
    let expected = format_cluster_id(local_cluster);
    let detail = format!(
        "node {} belongs to the cluster with id {found}, but this node to {expected}",
        hello.from
    );
    HandshakeRefusal { reason: RefusalReason::Cluster, detail }
}

fn format_cluster_id(cluster: [u8; 16]) -> String {
    if cluster == NO_CLUSTER { "none".to_owned() } else { tollkeeper_disk::format_id(cluster) }
}
