//! The handshake that opens every peer connection.
//!
//! 1. The dialer sends a *hello* with its cluster, its node id, its protocol versions and the node
//!    that it wants to reach.
//! 2. The acceptor replies with a *welcome*, or with a *refusal* if anything does not match. The
//!    dialer may not belong to the cluster, so most reasons appear only in the acceptor's log. A
//!    node whose release does not support the log's active apply version is refused too.
//! 3. Each end sends an *introduction*: its incarnation, its last log index, and what it remembers
//!    about the other end. The introductions reveal a node that has lost data or is a duplicate
//!    (see `incarnations`).
//!
//! A node is *waiting* while it has no data and has not joined a cluster.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use tokio::sync::watch;
use tollkeeper_platform::logging;
use tollkeeper_platform::tls::explain;

use crate::formats::versions::{PROTOCOL_MAX, PROTOCOL_MIN, apply_version_for_protocol};
use crate::formats::wire::{
    self, FrameKind, HandshakeRefusal, Hello, Introduction, Purpose, RefusalReason, UsedBy, Welcome,
};
use crate::types::{NodeId, RemovedNodes, stable_node_id};

use super::connection::{PeerConnection, closed_by_peer};
use super::incarnations::FaultyEnd;
use super::net::with_timeout;
use super::{Environment, Identity, Peer, lock};

/// The cluster id of a node that has no cluster yet. Such a node dials no peers.
pub const NO_CLUSTER: [u8; 16] = [0; 16];

/// This node's identity, and the state that decides which peers it accepts.
pub struct LocalNode {
    pub node: NodeId,
    /// The cluster's name, at most 64 bytes. It must match on all nodes, which keeps a
    /// misconfigured node from joining by accident.
    pub name: String,
    /// The highest supported protocol version. Simulations lower it.
    pub version_max: u16,
    /// A random number that identifies this process lifetime of the node.
    pub incarnation: u64,
    cluster: RwLock<[u8; 16]>,
    /// The removed nodes, whose connections are refused.
    pub(crate) removed: Arc<RemovedNodes>,
    /// The leader that refused this node as removed, if any.
    pub(crate) removal_confirmed_by: watch::Sender<Option<NodeId>>,
    /// Whether this node is a leader with a quorum. Only such a node confirms a removal.
    pub(crate) is_leader: AtomicBool,
    /// Whether the stable node id of a removed node may be reused. If not, that node's certificate
    /// is accepted only for Raft node ids in `members`.
    pub(crate) reuses_stable_node_ids: AtomicBool,
    pub(crate) members: Mutex<BTreeSet<NodeId>>,
    /// True while this node has no data. It then accepts connections from any cluster with its
    /// name, addressed to any Raft node id that has its stable node id.
    pub(crate) is_waiting: bool,
}

impl LocalNode {
    /// Creates a node that supports the newest protocol version. `cluster` may be [`NO_CLUSTER`].
    ///
    /// # Errors
    ///
    /// Fails if `name` is longer than 64 bytes.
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

    /// Returns the cluster id, or [`NO_CLUSTER`].
    pub fn cluster(&self) -> [u8; 16] {
        *self.cluster.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the id that a waiting node would use to create a cluster.
    pub fn set_cluster(&self, cluster: [u8; 16]) {
        *self.cluster.write().unwrap_or_else(PoisonError::into_inner) = cluster;
    }
}

/// Opens a connection to `peer`, directly or by dial-back, and records the peer's protocol version.
pub(super) async fn dial(
    environment: &Environment,
    peer: &Peer,
    purpose: Purpose,
) -> io::Result<PeerConnection> {
    let connection = dial_or_dial_back(environment, peer, purpose).await?;
    peer.version.store(connection.version, Relaxed);
    Ok(connection)
}

async fn dial_or_dial_back(
    environment: &Environment,
    peer: &Peer,
    purpose: Purpose,
) -> io::Result<PeerConnection> {
    let dial_backs = &environment.dial_backs;
    let time = environment.timing.handshake_timeout();

    // An incoming link shows that the peer is up, so a failed dial then means that only this
    // direction is blocked.
    let Some(link) = dial_backs.link_of(peer.node) else {
        return connect(environment, peer, purpose, UsedBy::Dialer).await;
    };

    // Dialing and dial-back are tried in sequence, never concurrently. If both succeeded, the
    // second connection would replace the first at the peer.
    if peer.needs_dial_back.load(Relaxed)
        && let Ok(connection) = dial_backs.request_connection(&link, peer.node, purpose, time).await
    {
        return Ok(connection);
    }

    let dialed = connect(environment, peer, purpose, UsedBy::Dialer).await;
    let called = match dialed {
        Ok(_) => None,
        // If the dial-back fails too, report the error from the direct dial.
        Err(_) => dial_backs.request_connection(&link, peer.node, purpose, time).await.ok(),
    };

    let was_blocked = peer.needs_dial_back.swap(called.is_some(), Relaxed);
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

/// Dials `peer` directly and performs the handshake, with a timeout.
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
            "that Raft node id has the same stable node id and address as this node",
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

/// Connects to `address` and performs the dialer's side of the handshake. The caller must set a
/// timeout.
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

    connection.encode_frame(|out| wire::put_hello(hello, out))?;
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
    check_apply_version(environment, node, connection.version).map_err(io::Error::other)?;

    let peer_intro = read_introduction(&mut connection).await?;
    let local_intro = send_introduction(&mut connection, environment, about).await?;
    verify_introductions(environment, node, &local_intro, &peer_intro, None)?;
    Ok(connection)
}

/// Checks that the intended node responded, and returns the negotiated protocol version.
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

/// Sends this node's introduction and returns it. `about` supplies the fields that describe the
/// peer.
async fn send_introduction(
    connection: &mut PeerConnection,
    environment: &Environment,
    about: Introduction,
) -> io::Result<Introduction> {
    let incarnation = environment.local.incarnation;
    let last_index = environment.handler.last_index();
    let local_intro = Introduction { incarnation, last_index, ..about };
    connection.encode_frame(|out| wire::put_introduction(&local_intro, out))?;
    connection.flush().await?;
    Ok(local_intro)
}

async fn read_introduction(connection: &mut PeerConnection) -> io::Result<Introduction> {
    connection.set_expected(&[FrameKind::Introduction]);
    let peer_intro = wire::read_introduction(&connection.expect_frame().await?.body)?;
    connection.incarnation = Some(peer_intro.incarnation);
    Ok(peer_intro)
}

/// Fails if either end has lost data or is a duplicate. A fault of this node is also reported to
/// the handler.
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

/// The refusal text for a dialer that may not belong to the cluster.
const UNAUTHENTICATED_DETAIL: &str = "see the log of the refusing node for the reason";

/// Performs the acceptor's side of the handshake. Afterwards, the caller must set the expected
/// frame kinds.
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
        // A dialer without the certificate gets no response, not even a refusal.
        let text = format!("it has no certificate of node {}", hello.from);
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }

    let checked = check_hello(&hello, local);
    let is_of_cluster = checked.is_ok();
    let checked = checked.and_then(|version| check_apply_version(environment, hello.from, version));
    if hello.used_by == UsedBy::Acceptor
        && !environment.dial_backs.is_awaited(hello.from, hello.purpose)
    {
        return Err(io::Error::other("this node no longer needs the connection"));
    }

    match checked {
        Ok(version) => {
            let welcome = Welcome { version, cluster: hello.cluster, from: hello.to };
            connection.encode_frame(|out| wire::put_welcome(&welcome, out))?;
            connection.version = version;
            connection.cluster = hello.cluster;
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
            connection.flush().await.map(|()| hello)
        }
        Err(refusal) => {
            // Only a node that knows the cluster's name and id gets the details. `check_hello`
            // returns `Removed` only after checking both.
            let detail = match refusal.reason {
                RefusalReason::Removed => refusal.detail.clone(),
                RefusalReason::Version if is_of_cluster => refusal.detail.clone(),
                _ => UNAUTHENTICATED_DETAIL.to_owned(),
            };
            let public_refusal = HandshakeRefusal { reason: refusal.reason.redacted(), detail };
            connection.encode_frame(|out| wire::put_refusal(&public_refusal, out))?;
            connection.flush().await?;
            Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal))
        }
    }
}

/// Returns the highest protocol version that both nodes support, or the reason to refuse the peer.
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

    // A dial-back carries this node's own requests, so it must come from this node's cluster.
    let takes_any_cluster = local.is_waiting && hello.used_by == UsedBy::Dialer;
    let is_foreign = cluster != local_cluster && !takes_any_cluster;
    if cluster == NO_CLUSTER || is_foreign {
        return Err(wrong_cluster_refusal(hello, local_cluster));
    }

    let expected_id = if local.is_waiting { stable_node_id(to) } else { to };
    if local.node != expected_id {
        let detail =
            format!("node {from} tried to connect to node {to}, but reached node {}", local.node);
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
        // This node may merely be behind, so the reason must not be `Removed`, which can make the
        // peer delete its data.
        let detail = format!(
            "node {from} has the stable node id of a removed node, and node {} runs without \
             --self-replace",
            local.node
        );
        return refuse(RefusalReason::WrongNode, detail);
    }

    // Check the versions last, so that only nodes of this cluster are given this reason.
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
        "with --self-replace it deletes its data once it reaches the leader. If none of its known \
         peers is the leader, empty its --data"
    } else {
        "start it with an empty --data and a --node-id that was never used"
    };
    let detail = format!("node {node} was removed from the cluster; {remedy}");
    let refusal = HandshakeRefusal { reason: RefusalReason::Removed, detail };
    if local.is_leader.load(Relaxed) { refusal.confirmed() } else { refusal }
}

/// Returns `version`, or refuses a peer that is too old for the log's active apply version.
fn check_apply_version(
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
         apply version {needed}, and that node supports only up to {known}. Upgrade it to the same \
         release as the other nodes"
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
