//! Accepts a port's connections and distributes them over worker threads.
//!
//! All frontends use this module, so TLS, connection limits and shutdown work the same for each.
//!
//! One task accepts sockets and hands each to a *worker*: a thread with its own single-threaded
//! runtime. The worker admits the connection and passes it to the protocol's handler. Until then,
//! the connection is *pending*.
//!
//! Connections of the binary and Redis protocols run on as few workers as the load allows, and
//! migrate when the load changes. Other connections are assigned round-robin, and never migrate.
//!
//! | module | purpose |
//! | --- | --- |
//! | `acceptor` | admits or refuses a client |
//! | `handler` | the interface to a frontend, including migration |
//! | `worker` | the loop of one worker |
//! | `connection_group` | maps connections to workers |
//! | `load_meter`, `balancer` | adapt that mapping to the load |

mod acceptor;

mod handler;

mod worker;

mod connection_group;

mod load_meter;

mod balancer;

#[cfg(test)]
pub(crate) mod tests;

use std::future::Future;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::sleep;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::{Connections, Service, UnservedCause};

use super::endpoints::{Endpoints, Peer};
use super::port_access::PortAccess;

use acceptor::ConnectionAcceptor;
use balancer::{Balancer, INTERVAL, LoadSample};
use connection_group::ConnectionGroup;
use load_meter::LoadMeter;
use worker::{IncomingConnection, NewConnection, WorkerSetup};

pub(crate) use connection_group::Placement;
pub(crate) use handler::{
    AcceptedConnection, ConnectionFuture, ConnectionHandler, Migration, non_migrating,
};

/// The capacity of each worker's queue. Accepting pauses while the next worker's queue is full.
const QUEUED_CONNECTIONS_MAX: usize = 1024;

/// The pause after a failed accept, so that the loop does not spin without file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// The reason why a connection is refused before it reaches the handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionRefusal {
    /// The port has run out of connections, memory or file descriptors.
    Full,
    /// The port requires TLS, and the client has not started a handshake.
    NeedsTls,
    /// The client has presented neither a certificate nor a token.
    NeedsCertificate,
}

impl ConnectionRefusal {
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::Full => "the server has as many connections as it allows",
            Self::NeedsTls => "this port only speaks TLS: connect with TLS and a certificate",
            Self::NeedsCertificate => {
                "the client must show a certificate: see `tollkeeper cert client`"
            }
        }
    }
}

/// The protocol-specific parts of a [`Listener`].
pub struct Frontend {
    /// Also the prefix of the workers' thread names.
    pub protocol: Protocol,
    /// The port's connection count and limits.
    pub connections: Arc<Connections>,
    /// The protocols to offer in the TLS handshake, in order of preference.
    pub alpn_names: &'static [&'static str],
    /// Returns the bytes to send to a refused client.
    ///
    /// `None` means that the frontend does not refuse for this reason. The connection then waits
    /// for capacity (`Full`), or goes on to the handler, where the client may still send a token.
    pub encode_refusal: Arc<EncodeRefusal>,
    /// Creates a worker's handler. Runs once on each worker's thread. The channel's value becomes
    /// true at shutdown.
    pub make_handler: Arc<MakeHandler>,
}

type MakeHandler = dyn Fn(watch::Receiver<bool>) -> Box<dyn ConnectionHandler> + Send + Sync;

type EncodeRefusal = dyn Fn(ConnectionRefusal) -> Option<Vec<u8>> + Send + Sync;

/// Returns an `EncodeRefusal` that admits a client without a certificate if the port accepts
/// tokens, because the client may still send one.
pub(crate) fn token_aware_refusal(
    port_access: &Arc<PortAccess>,
    service: &Arc<Service>,
    encode: fn(ConnectionRefusal) -> Vec<u8>,
) -> Arc<EncodeRefusal> {
    let port_access = Arc::clone(port_access);
    let service = Arc::clone(service);
    Arc::new(move |reason| {
        let token_may_follow = reason == ConnectionRefusal::NeedsCertificate
            && port_access.accepts_tokens(&service.loaded().principals);
        (!token_may_follow).then(|| encode(reason))
    })
}

/// A port's listening sockets and worker threads.
pub struct Listener {
    endpoints: Endpoints,
    acceptor: Arc<ConnectionAcceptor>,
    /// One queue for each worker.
    queues: Arc<[mpsc::Sender<IncomingConnection>]>,
    threads: Vec<JoinHandle<()>>,
    balancer: Balancer,
    /// Whether this protocol's connections migrate between workers.
    is_balanced: bool,
    measure_load: Box<dyn FnMut() -> LoadSample + Send + Sync>,
    stop: watch::Sender<bool>,
}

impl Listener {
    /// Starts the worker threads. No connection is accepted until [`Self::serve`] runs.
    ///
    /// At shutdown, open connections get `grace` to finish.
    ///
    /// # Errors
    ///
    /// Fails if a thread or its runtime cannot be started.
    pub fn open(
        frontend: Frontend,
        endpoints: Endpoints,
        port_access: Arc<PortAccess>,
        workers: NonZeroUsize,
        grace: Duration,
    ) -> io::Result<Self> {
        let protocol = frontend.protocol;
        let make_handler = Arc::clone(&frontend.make_handler);
        let acceptor = Arc::new(ConnectionAcceptor::new(frontend, port_access, workers));
        let (stop, stopped) = watch::channel(false);
        let (queues, connections): (Vec<_>, Vec<_>) =
            (0..workers.get()).map(|_| mpsc::channel(QUEUED_CONNECTIONS_MAX)).unzip();
        let queues = Arc::from(queues);

        let mut threads = Vec::new();
        let mut runtimes = Vec::new();
        for (index, connections) in connections.into_iter().enumerate() {
            let setup = WorkerSetup {
                index,
                acceptor: Arc::clone(&acceptor),
                queues: Arc::clone(&queues),
                stopped: stopped.clone(),
                grace,
            };
            let (thread, runtime) =
                setup.start(protocol, Arc::clone(&make_handler), connections)?;
            threads.push(thread);
            runtimes.push(runtime);
        }

        // A connection cannot be taken back from the HTTP libraries, so it cannot migrate.
        let is_balanced = matches!(protocol, Protocol::Binary | Protocol::Resp);
        let connection_groups = (0..workers.get())
            .map(|index| ConnectionGroup::new(if is_balanced { 0 } else { index }));
        let balancer = Balancer::new(connection_groups.collect());
        acceptor.connections.set_workers(balancer.active_workers().len() as u64);

        let mut meter = LoadMeter::new(runtimes);
        let measure_load = Box::new(move || meter.measure());
        Ok(Self { endpoints, acceptor, queues, threads, balancer, is_balanced, measure_load, stop })
    }

    /// Accepts connections until `stop` completes, then closes the listening sockets and waits for
    /// the workers to exit.
    pub async fn serve(mut self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let mut next_balancing = pin!(sleep(INTERVAL));
        let waits_for_capacity = (self.acceptor.encode_refusal)(ConnectionRefusal::Full).is_none();
        let pending_permits =
            Arc::new(Semaphore::new(self.acceptor.port_access.file_descriptors.pending_max));

        let mut group_index = 0;
        loop {
            let accept = async {
                let file_descriptor = Arc::clone(&pending_permits).acquire_owned().await;
                if waits_for_capacity {
                    self.acceptor.connections.wait_for_capacity().await;
                }
                let (socket, peer) = self.endpoints.accept().await?;
                Ok::<_, io::Error>((socket, peer, file_descriptor.map_err(io::Error::other)?))
            };
            tokio::select! {
                accepted = accept => match accepted {
                    Ok((socket, peer, file_descriptor)) => {
                        group_index = (group_index + 1) % self.balancer.groups().len();
                        self.dispatch(group_index, socket, peer, file_descriptor).await;
                    }
                    Err(error) => self.back_off(error).await,
                },
                () = &mut next_balancing, if self.is_balanced && self.balancer.can_rebalance() => {
                    self.balancer.rebalance(&(self.measure_load)());
                    self.acceptor.connections.set_workers(self.balancer.active_workers().len() as u64);
                    next_balancing.set(sleep(INTERVAL));
                }
                () = &mut stop => break,
            }
        }

        drop(self.endpoints);
        let _ = self.stop.send(true);
        let join = || {
            for thread in self.threads {
                let _ = thread.join();
            }
        };
        let _ = tokio::task::spawn_blocking(join).await;
    }

    /// Adds a new connection to the group `group_index`, and sends the connection to a worker.
    async fn dispatch(
        &self,
        group_index: usize,
        socket: OwnedFd,
        peer: Peer,
        file_descriptor: OwnedSemaphorePermit,
    ) {
        let group = Arc::clone(&self.balancer.groups()[group_index]);
        let connection = NewConnection { socket, peer, file_descriptor, group };

        // Each worker has only its share of the slots for handshakes and unauthenticated clients.
        // Connections that may hold a slot for long are therefore spread over all workers, and
        // migrate to their group's worker later. There are as many workers as groups, so the same
        // index cycles through both.
        let round_robin_worker = group_index;
        let worker = if self.can_accept_immediately(&connection) {
            connection.group.worker()
        } else {
            round_robin_worker
        };

        // Backpressure: while the queue is full, new connections stay in the kernel's backlog.
        let _ = self.queues[worker].send(IncomingConnection::New(connection)).await;
    }

    /// Returns whether `connection` needs no handshake or authentication, and is the only pending
    /// connection.
    fn can_accept_immediately(&self, connection: &NewConnection) -> bool {
        let access = &self.acceptor.port_access;
        let free_descriptors = connection.file_descriptor.semaphore().available_permits();
        let pending_connections = access.file_descriptors.pending_max - free_descriptors;

        pending_connections == 1 && access.tls.is_none() && access.trusts(connection.peer)
    }

    /// Reports a failed accept and pauses, unless the client merely aborted its connection.
    async fn back_off(&self, error: io::Error) {
        if error.kind() != io::ErrorKind::ConnectionAborted {
            let detail = format!("cannot accept a connection: {error}");
            self.acceptor.connections.unserved.record(UnservedCause::OpenFiles, None, &detail);
            sleep(ACCEPT_BACKOFF).await;
        }
    }
}
