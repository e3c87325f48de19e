//! A worker thread, which serves its share of a port's connections on a single-threaded runtime.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{self, LocalOptions, RuntimeMetrics};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tollkeeper_platform::logging;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::run_wake_relay;

use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::endpoints::Peer;

use super::MakeHandler;
use super::acceptor::{AcceptedClient, ConnectionAcceptor, ResourceGuards};
use super::connection_group::{ConnectionGroup, Placement};
use super::handler::{AcceptedConnection, ConnectionHandler, Migration};

/// How many task polls a busy runtime makes between checks for I/O and timers. One request may take
/// three polls.
const EVENT_INTERVAL: u32 = 128;

pub(super) enum IncomingConnection {
    New(NewConnection),
    Migrated(Migration, Arc<ConnectionGroup>, ResourceGuards),
}

/// A socket that is not yet registered with a worker's runtime.
pub(super) struct NewConnection {
    pub(super) socket: OwnedFd,
    pub(super) peer: Peer,
    /// Counts the socket against the port's limit of pending connections.
    pub(super) file_descriptor: OwnedSemaphorePermit,
    pub(super) group: Arc<ConnectionGroup>,
}

pub(super) struct WorkerSetup {
    pub(super) index: usize,
    pub(super) acceptor: Arc<ConnectionAcceptor>,
    /// The queues of all the port's workers, for migrations.
    pub(super) queues: Arc<[mpsc::Sender<IncomingConnection>]>,
    pub(super) stopped: watch::Receiver<bool>,
    /// How long connections may take to finish at shutdown.
    pub(super) grace: Duration,
}

struct Worker {
    setup: WorkerSetup,
    handler: Box<dyn ConnectionHandler>,
    /// Connections that have not reached the handler yet.
    pending: ConnectionSlots,
    /// Connections from untrusted peers that have no certificate and have not sent a valid token
    /// yet.
    unauthenticated: ConnectionSlots,
}

impl WorkerSetup {
    /// Spawns the worker's thread, and blocks until its runtime is built.
    pub(super) fn start(
        self,
        protocol: Protocol,
        make_handler: Arc<MakeHandler>,
        connections: mpsc::Receiver<IncomingConnection>,
    ) -> io::Result<(JoinHandle<()>, RuntimeMetrics)> {
        let name = format!("{}-{}", protocol.name(), self.index);
        let (built_tx, built) = std::sync::mpsc::channel();
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            let mut builder = runtime::Builder::new_current_thread();
            builder.event_interval(EVENT_INTERVAL);
            let runtime = match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(built_tx.send(Err(error))),
            };
            let _ = built_tx.send(Ok(runtime.metrics()));

            runtime.block_on(async {
                let worker = Worker {
                    handler: make_handler(self.stopped.clone()),
                    setup: self,
                    pending: ConnectionSlots::default(),
                    unauthenticated: ConnectionSlots::default(),
                };
                Rc::new(worker).run(connections).await;
            });
        })?;
        Ok((thread, built.recv().map_err(io::Error::other)??))
    }
}

impl Worker {
    /// Serves connections until shutdown, then waits for them for at most the grace period.
    async fn run(self: Rc<Self>, mut connections: mpsc::Receiver<IncomingConnection>) {
        tokio::task::spawn_local(run_wake_relay());
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some(connection) = connections.recv() => self.spawn_connection(connection, &mut tasks),
                Some(_) = tasks.join_next() => {}
                () = self.stopped() => break,
            }
        }

        // Connections that are still queued also get a graceful shutdown.
        connections.close();
        let all = async {
            while let Some(connection) = connections.recv().await {
                self.spawn_connection(connection, &mut tasks);
            }
            while tasks.join_next().await.is_some() {}
        };
        let _ = timeout(self.setup.grace, all).await;
    }

    async fn stopped(&self) {
        let _ = self.setup.stopped.clone().wait_for(|stop| *stop).await;
    }

    fn spawn_connection(self: &Rc<Self>, incoming: IncomingConnection, tasks: &mut JoinSet<()>) {
        let worker = Rc::clone(self);
        match incoming {
            IncomingConnection::New(connection) => {
                let slot =
                    self.pending.acquire(self.setup.acceptor.pending_max, connection.peer.ip());
                tasks.spawn_local(worker.serve_new(connection, slot));
            }
            IncomingConnection::Migrated(migration, connection_group, guards) => {
                tasks.spawn_local(worker.serve_migrated(migration, connection_group, guards));
            }
        }
    }

    async fn serve_new(self: Rc<Self>, connection: NewConnection, slot: Rc<ConnectionSlot>) {
        let NewConnection { socket, peer, file_descriptor, group } = connection;
        let Ok(stream) = peer.register_stream(socket) else { return };
        let acceptor = &self.setup.acceptor;
        let accepted_client = tokio::select! {
            biased;
            // Handshakes are expensive, so eviction takes priority over continuing one.
            () = slot.evicted(), if !acceptor.port_access.trusts(peer) => acceptor.report_evicted(peer),
            accepted_client = acceptor.accept(stream, peer) => accepted_client,
            () = slot.evicted() => acceptor.report_evicted(peer),
            // Handshakes do not delay shutdown.
            () = self.stopped() => None,
        };
        drop((slot, file_descriptor));
        let Some(AcceptedClient { stream, client, guards }) = accepted_client else { return };
        if stream.peer_certificate().is_some() {
            self.pending.mark_known(peer.ip());
        }

        let stopped = self.setup.stopped.clone();
        let accepted =
            AcceptedConnection { stream, client, stopped, placement: self.placement(&group) };
        let migration = match accepted.client.is_unauthenticated() {
            true => self.serve_unauthenticated(accepted).await,
            false => self.handler.serve(accepted).await,
        };
        if let Some(migration) = migration {
            self.migrate(migration, group, guards).await;
        }
    }

    /// Serves a connection that can be evicted until its client authenticates.
    async fn serve_unauthenticated(&self, mut accepted: AcceptedConnection) -> Option<Migration> {
        let client = &mut accepted.client;
        let slot = self
            .unauthenticated
            .acquire(self.setup.acceptor.unauthenticated_max, client.address.ip());
        let (unauthenticated_slot, authenticated) = oneshot::channel();
        client.unauthenticated_slot = Some(unauthenticated_slot);

        let mut served = self.handler.serve(accepted);
        tokio::select! {
            // Authentication takes priority, so an authenticated client is never evicted.
            biased;
            _ = authenticated => drop(slot),
            () = slot.evicted() => return None,
            migration = &mut served => return migration,
        }
        served.await
    }

    async fn serve_migrated(
        self: Rc<Self>,
        mut moved: Migration,
        connection_group: Arc<ConnectionGroup>,
        guards: ResourceGuards,
    ) {
        if let Err(error) = moved.stream.move_to_current_runtime() {
            logging::debug!(%error, "a connection has moved, but its old worker still watches it");
        }
        if let Some(migration) =
            moved.resume(&*self.handler, self.placement(&connection_group)).await
        {
            self.migrate(migration, connection_group, guards).await;
        }
    }

    fn placement(&self, connection_group: &Arc<ConnectionGroup>) -> Placement {
        Placement { group: Arc::clone(connection_group), worker: self.setup.index }
    }

    /// Sends a connection to its group's worker. If that worker has stopped, the connection
    /// finishes on this one.
    async fn migrate(
        &self,
        migration: Migration,
        connection_group: Arc<ConnectionGroup>,
        guards: ResourceGuards,
    ) {
        match self.setup.queues[connection_group.worker()].reserve().await {
            Ok(permit) => {
                permit.send(IncomingConnection::Migrated(migration, connection_group, guards))
            }
            Err(_) => drop(migration.resume(&*self.handler, Placement::default()).await),
        }
    }
}
