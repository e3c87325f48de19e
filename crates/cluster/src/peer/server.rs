//! Accepts peer connections, and passes their messages to Raft or to the `PeerHandler`.
//!
//! Each peer has at most one connection per purpose. The server also dials back when a peer
//! requests it (see `dial_back`).

mod append_entries;

mod control;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::storage::RaftStateMachine;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tollkeeper_platform::logging;

use crate::formats::wire::{self, FrameKind, HandshakeRefusal, Purpose, SnapshotBegin, UsedBy};
use crate::types::{NodeId, SnapshotFile, TypeConfig};

use super::connection::{KeepAlive, PeerConnection};
use super::link::{LinkConnection, LinkDirection};
use super::net::{BoxFuture, Handshake, Listen, with_timeout};
use super::snapshots::{self, RECEIVING_MAX, RECEIVING_WAIT};
use super::validation::LocalRaftState;
use super::{Environment, PEERS_MAX, Peer, Peers, handshake};

/// The number of variants of [`Purpose`].
const PURPOSES: usize = 5;
const CONNECTIONS_MAX: usize = PURPOSES * PEERS_MAX;
/// The maximum number of concurrent handshakes. A further connection evicts the oldest.
const HANDSHAKES_MAX: usize = 32;
/// The delay after a failed accept, for example when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

type Raft<M> = openraft::Raft<TypeConfig, M>;

impl Peers {
    /// Accepts and serves peers until the future is dropped, which closes their connections.
    pub async fn serve<M>(&self, listener: Box<dyn Listen>, raft: Raft<M>)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
    {
        self.accept_peers(listener, Some(raft)).await;
    }

    /// Serves only peer requests, for a node that has not joined a cluster and so has no Raft
    /// instance.
    pub(crate) async fn serve_peer_requests<M>(&self, listener: Box<dyn Listen>)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
    {
        self.accept_peers::<M>(listener, None).await;
    }

    async fn accept_peers<M>(&self, listener: Box<dyn Listen>, raft: Option<Raft<M>>)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
    {
        let server = Arc::new(Server {
            environment: Arc::clone(&self.0.environment),
            raft,
            incoming: Mutex::default(),
            snapshot_permits: Semaphore::new(RECEIVING_MAX),
            in_flight_token: Arc::default(),
            connections: Semaphore::new(CONNECTIONS_MAX),
        });

        // One sender for each of the newest connections. Dropping a sender closes its connection if
        // the handshake is still in progress, so stalled handshakes cannot lock out a peer.
        let mut newest: VecDeque<oneshot::Sender<_>> = VecDeque::new();
        let mut is_failing = false;
        // Dropping the set aborts all of its tasks.
        let mut tasks = JoinSet::new();
        let mut connect_requests = self.0.environment.dial_backs.request_receiver.lock().await;

        loop {
            let accepted = select! {
                accepted = listener.accept() => accepted,
                Some((peer, purpose)) = connect_requests.recv() => {
                    let server = Arc::clone(&server);
                    tasks.spawn(async move { server.dial_back(&peer, purpose).await });
                    continue;
                }
                Some(_) = tasks.join_next() => continue,
            };
            let (handshake, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    if !is_failing {
                        logging::warn!(%error, "cannot accept peers");
                    }
                    is_failing = true;
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            is_failing = false;

            let (slot, evicted) = oneshot::channel();
            if newest.len() >= HANDSHAKES_MAX
                && newest.pop_front().is_some_and(|oldest| !oldest.is_closed())
            {
                // Let the evicted task close its socket first, or a flood could exhaust the file
                // descriptors.
                tokio::task::yield_now().await;
            }
            newest.push_back(slot);
            debug_assert!(newest.len() <= HANDSHAKES_MAX, "handshakes are bounded");

            let server = Arc::clone(&server);
            tasks.spawn(async move { server.handle_incoming(handshake, &from, evicted).await });
        }
    }
}

struct Server<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
{
    environment: Arc<Environment>,
    /// `None` while this node waits to join a cluster.
    raft: Option<Raft<M>>,
    incoming: Mutex<BTreeMap<(NodeId, Purpose), Incoming>>,
    /// Limits how many snapshots are received concurrently.
    snapshot_permits: Semaphore,
    in_flight_token: append_entries::InFlightToken,
    connections: Semaphore,
}

/// A handle to the task that serves one connection.
struct Incoming {
    number: u64,
    /// Tells the task that a newer connection has replaced its own.
    replace: oneshot::Sender<()>,
    /// Closes once the task has released all of its resources.
    ended: oneshot::Receiver<()>,
}

/// A guard that unregisters a connection, unless a newer connection has replaced it.
struct RegisteredConnection<'a> {
    incoming: &'a Mutex<BTreeMap<(NodeId, Purpose), Incoming>>,
    key: (NodeId, Purpose),
    number: u64,
}

impl Drop for RegisteredConnection<'_> {
    fn drop(&mut self) {
        let mut incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
        if incoming.get(&self.key).is_some_and(|incoming| incoming.number == self.number) {
            incoming.remove(&self.key);
        }
    }
}

impl<M> Server<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
{
    fn raft(&self) -> io::Result<&Raft<M>> {
        let text = "the node has not joined a cluster yet";
        self.raft.as_ref().ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, text))
    }

    async fn local_raft_state(&self) -> io::Result<LocalRaftState> {
        let local = self.raft()?.with_raft_state(|state| LocalRaftState {
            vote: *state.vote_ref(),
            committed: state.local_committed().copied(),
        });
        local.await.map_err(io::Error::other)
    }

    /// Performs the handshake, unless `evicted` resolves first, and then serves the peer until the
    /// connection ends.
    async fn handle_incoming(
        &self,
        handshake: Handshake,
        from: &str,
        evicted: oneshot::Receiver<()>,
    ) {
        let Environment { counts, dial_backs, .. } = &*self.environment;
        let greet = async {
            let (stream, is_node) = handshake.await?;
            let mut connection =
                PeerConnection::new(stream, &[FrameKind::Hello], Arc::clone(counts));
            let hello =
                handshake::accept(&mut connection, &is_node, from, &self.environment).await?;
            Ok((connection, hello))
        };
        let greeted = select! {
            greeted = with_timeout(self.environment.timing.handshake_timeout(), greet) => greeted,
            _ = evicted => Err(io::Error::other("the connection was evicted by newer connections")),
        };

        let (connection, hello) = match greeted {
            Ok(greeted) => greeted,
            Err(error) => return self.record_refused(from, &error),
        };
        if hello.used_by == UsedBy::Acceptor {
            return dial_backs.deliver(hello.from, hello.purpose, connection);
        }

        // Correct peers never open this many connections. If this one is a peer, it will retry.
        let Ok(_permit) = self.connections.try_acquire() else {
            counts.refused.fetch_add(1, Relaxed);
            return;
        };
        counts.accepted.fetch_add(1, Relaxed);
        self.serve_until_replaced(connection, hello.from, hello.purpose, from).await;
    }

    /// Counts and logs a failed handshake.
    fn record_refused(&self, from: &str, error: &io::Error) {
        let counts = &self.environment.counts;
        let refused = counts.refused.fetch_add(1, Relaxed) + 1;

        let refusal = error.get_ref().and_then(|cause| cause.downcast_ref::<HandshakeRefusal>());
        let is_fault =
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied);
        match refusal {
            Some(refusal) if counts.error_log_throttle.try_acquire() => {
                logging::warn!(from, reason = ?refusal.reason, refused, "peer {refusal}");
            }
            None if is_fault && counts.error_log_throttle.try_acquire() => {
                logging::warn!(from, refused, "refused a connection: {error}");
            }
            _ => logging::debug!(from, %error, "the connection is not from a peer"),
        }
    }

    /// Dials `peer` at its request, and serves the connection as if the peer had dialed.
    async fn dial_back(&self, peer: &Peer, purpose: Purpose) {
        let Ok(_permit) = self.connections.try_acquire() else { return };
        match handshake::connect(&self.environment, peer, purpose, UsedBy::Acceptor).await {
            Ok(connection) => {
                self.serve_until_replaced(connection, peer.node, purpose, &peer.address()).await
            }
            Err(error) => {
                logging::debug!(peer = peer.node, %error, "cannot connect back to the peer")
            }
        }
    }

    /// Serves a connection until it ends, a newer connection replaces it, or the peer is removed
    /// from the cluster.
    async fn serve_until_replaced(
        &self,
        mut connection: PeerConnection,
        peer: NodeId,
        purpose: Purpose,
        at: &str,
    ) {
        let Environment { local, counts, next_connection, .. } = &*self.environment;
        let number = next_connection.fetch_add(1, Relaxed);

        // `_ended` is dropped last, which tells a newer connection that this one is fully cleaned
        // up.
        let (_ended, ended) = oneshot::channel();
        let (replace, replaced) = oneshot::channel();
        let registered =
            RegisteredConnection { incoming: &self.incoming, key: (peer, purpose), number };
        let old = {
            let mut incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
            incoming.insert(registered.key, Incoming { number, replace, ended })
        };
        if let Some(old) = old {
            // The send fails if the old task has already ended. Nothing is ever sent on `ended`:
            // its error signals that the old task is gone.
            let _ = old.replace.send(());
            let _ = old.ended.await;
        }

        logging::debug!(peer, at, %purpose, "connected");
        let mut removals = local.removed.subscribe();
        let removed = async { drop(removals.wait_for(|nodes| nodes.contains(&peer)).await) };
        let served = select! {
            served = self.serve(&mut connection, peer, purpose) => served,
            _ = replaced => Err(io::Error::other("the peer opened a newer connection")),
            () = removed => Err(io::Error::other("the node was removed from the cluster")),
        };

        let Err(error) = served else { return };
        if error.kind() == io::ErrorKind::InvalidData {
            let protocol_errors = counts.protocol_errors.fetch_add(1, Relaxed) + 1;
            if counts.error_log_throttle.try_acquire() {
                logging::warn!(peer, at, %purpose, broken = protocol_errors, %error, "connection closed");
            }
        } else {
            logging::debug!(peer, at, %purpose, %error, "connection closed");
        }
    }

    async fn serve(
        &self,
        connection: &mut PeerConnection,
        peer: NodeId,
        purpose: Purpose,
    ) -> io::Result<()> {
        match purpose {
            Purpose::Append => self.serve_appends(connection, peer).await,
            Purpose::Heartbeat => self.serve_heartbeats(connection, peer).await,
            Purpose::Snapshot => self.serve_snapshots(connection, peer).await,
            Purpose::Control => self.serve_calls(connection, peer).await,
            Purpose::Link => self.serve_link(connection, peer).await,
        }
    }

    async fn serve_snapshots(
        &self,
        connection: &mut PeerConnection,
        peer: NodeId,
    ) -> io::Result<()> {
        let mut keep_alive = KeepAlive::accepted(&self.environment);
        loop {
            connection.set_expected(&[FrameKind::SnapshotBegin, FrameKind::Ping]);
            select! {
                frame = connection.flush_and_read_if(true) => {
                    let frame = frame?;
                    if frame.kind == FrameKind::SnapshotBegin {
                        connection.set_expected(&[FrameKind::SnapshotChunk, FrameKind::SnapshotEnd]);
                        if let Err(error) = self.receive_snapshot(connection, peer, &frame.body).await {
                            snapshots::send_failure(connection, &error).await?;
                            return Err(error);
                        }
                    }
                }
                () = keep_alive.wait_tick() => keep_alive.ping(connection)?,
            }
        }
    }

    /// Receives and installs the snapshot that the frame `begin` announces.
    async fn receive_snapshot(
        &self,
        connection: &mut PeerConnection,
        peer: NodeId,
        begin: &[u8],
    ) -> io::Result<()> {
        let mut begin = wire::read_snapshot_begin(begin)?;
        let Ok(Ok(_permit)) = timeout(RECEIVING_WAIT, self.snapshot_permits.acquire()).await else {
            let text = "another snapshot is being received";
            return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
        };

        self.check_snapshot(peer, &begin).await?;
        let snapshot = snapshots::receive(&self.environment, connection, &begin).await?;
        if snapshot.meta.last_log_id.is_some_and(|last| last.leader_id > begin.vote.leader_id) {
            return Err(io::Error::other("this node has a snapshot of a later leader"));
        }

        // Validate again, because this node may have committed more entries during the transfer.
        begin.meta = snapshot.meta.clone();
        self.check_snapshot(peer, &begin).await?;

        let install = self.raft()?.install_full_snapshot(begin.vote, snapshot);
        let answer =
            snapshots::with_progress(connection, install).await?.map_err(io::Error::other)?;
        connection.encode_frame(|out| wire::put_snapshot_done(answer.vote, out))?;
        with_timeout(snapshots::CHUNK_TIME_MAX, connection.flush()).await
    }

    /// Rejects a snapshot that contradicts this node's committed entries. openraft would terminate
    /// the process on such a snapshot.
    async fn check_snapshot(&self, peer: NodeId, begin: &SnapshotBegin) -> io::Result<()> {
        let local = self.local_raft_state().await?;
        local.check_vote(peer, &begin.vote)?;
        local.check_log(&begin.vote, begin.meta.last_log_id, &[])
    }

    /// Passes a link's frames to the handler in order, and stops reading while the handler is busy.
    async fn serve_link(&self, connection: &mut PeerConnection, peer: NodeId) -> io::Result<()> {
        connection.set_expected(&[FrameKind::Link, FrameKind::Ping]);
        let mut keep_alive = KeepAlive::accepted(&self.environment);
        let link = LinkConnection::new(&self.environment, peer, LinkDirection::In);
        link.notify_up();

        let mut connect_requests = self.environment.dial_backs.register_link(peer);
        let mut handler_ready: Option<BoxFuture<'static, ()>> = None;

        loop {
            let is_free = handler_ready.is_none();
            let wait = async {
                match handler_ready.as_mut() {
                    Some(handler_ready) => handler_ready.await,
                    None => core::future::pending().await,
                }
            };
            select! {
                frame = connection.flush_and_read_if(is_free) => {
                    let frame = frame?;
                    if frame.kind == FrameKind::Link {
                        let handler = &self.environment.handler;
                        handler_ready = handler.on_frame(peer, link.connection, frame.body);
                    }
                }
                () = wait => handler_ready = None,
                Some(purpose) = connect_requests.recv() => {
                    connection.encode_frame(|out| wire::put_dial_back(purpose, out))?;
                }
                // Nothing is read while the handler is busy, so silence does not mean that the peer
                // is down.
                () = keep_alive.wait_tick() => {
                    if !is_free {
                        keep_alive.reset_idle();
                    }
                    keep_alive.ping(connection)?;
                }
            }
        }
    }
}
