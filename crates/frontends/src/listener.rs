//! Accepts the connections of a frontend, and deals them to its threads, the *workers*. All
//! frontends use this module, so TLS, the maximum of connections and the shutdown work the same for
//! all.
//!
//! | file | does |
//! | --- | --- |
//! | `entrance` | lets a client in, or turns it away |
//! | `handler` | what a frontend gets for a connection, and how that moves to another worker |
//! | `worker` | the loop of one worker |
//! | `lanes` | says which worker serves which connections |
//! | `load_meter`, `balancer` | change that by the load |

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

/// The most connections that wait for one thread to take them.
const QUEUED_CONNECTIONS_MAX: usize = 1024;

/// Pause after an accept that failed because file descriptors or memory ran out. The cause will
/// last for a while, and retrying in a tight loop would only burn the processor.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// Why a client is turned away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionRefusal {
    /// There are too many connections.
    Full,
    /// The client does not speak TLS.
    NeedsTls,
    /// The client has shown neither a certificate nor a token.
    NeedsCertificate,
}

impl ConnectionRefusal {
    /// What to tell the client.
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

/// What the listener must know about a frontend.
pub struct Frontend {
    /// What it speaks. The names of its threads begin with that.
    pub protocol: Protocol,
    /// Its open connections, and the most that it may have.
    pub connections: Arc<Connections>,
    /// The protocols that clients may choose in the handshake of TLS, the best one first.
    pub alpn_names: &'static [&'static str],
    /// Makes the last bytes for a client that is turned away. It returns `None` if the frontend
    /// does not turn clients away for that reason: the client then waits for capacity, or may still
    /// show a token.
    pub encode_refusal: Arc<EncodeRefusal>,
    /// Runs once on each thread, and returns what serves that thread's connections. Its argument
    /// becomes true when the frontend shuts down.
    pub make_handler: Arc<MakeHandler>,
}

type MakeHandler = dyn Fn(watch::Receiver<bool>) -> Box<dyn ConnectionHandler> + Send + Sync;

type EncodeRefusal = dyn Fn(ConnectionRefusal) -> Option<Vec<u8>> + Send + Sync;

/// [`Frontend::encode_refusal`] for a protocol whose clients show their token after they have connected. It
/// lets a client without a certificate in if the port takes tokens.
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

/// A frontend with an open port. [`Listener::serve`] starts to accept connections.
pub struct Listener {
    endpoints: Endpoints,
    acceptor: Arc<ConnectionAcceptor>,
    /// For each worker, the connections that it has not taken yet.
    queues: Arc<[mpsc::Sender<IncomingConnection>]>,
    threads: Vec<JoinHandle<()>>,
    balancer: Balancer,
    /// Whether connections can move between workers. Otherwise each worker keeps one [`ConnectionGroup`].
    is_balanced: bool,
    measure_load: Box<dyn FnMut() -> LoadSample + Send + Sync>,
    stop: watch::Sender<bool>,
}

impl Listener {
    /// Starts the threads that serve `endpoints`. On shutdown the open connections have `grace` to
    /// end.
    ///
    /// # Errors
    /// The operating system cannot start a thread.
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

        // The HTTP libraries do not give a connection back.
        let is_balanced = matches!(protocol, Protocol::Binary | Protocol::Resp);
        // If connections can move, the first worker begins with all lanes.
        let connection_groups = (0..workers.get())
            .map(|index| ConnectionGroup::new(if is_balanced { 0 } else { index }));
        let balancer = Balancer::new(connection_groups.collect());
        acceptor.connections.set_workers(balancer.active_workers().len() as u64);

        let mut meter = LoadMeter::new(runtimes);
        let measure_load = Box::new(move || meter.measure());
        Ok(Self { endpoints, acceptor, queues, threads, balancer, is_balanced, measure_load, stop })
    }

    /// Accepts connections until `stop` completes. Then waits for the open ones to end.
    pub async fn serve(mut self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let mut next_balancing = pin!(sleep(INTERVAL));
        let waits_for_capacity = (self.acceptor.encode_refusal)(ConnectionRefusal::Full).is_none();
        let entering =
            Arc::new(Semaphore::new(self.acceptor.port_access.file_descriptors.pending_max));

        let mut lane_index = 0;
        loop {
            let accept = async {
                let file_descriptor = Arc::clone(&entering).acquire_owned().await;
                if waits_for_capacity {
                    self.acceptor.connections.wait_for_capacity().await;
                }
                let (socket, peer) = self.endpoints.accept().await?;
                Ok::<_, io::Error>((socket, peer, file_descriptor.map_err(io::Error::other)?))
            };
            tokio::select! {
                accepted = accept => match accepted {
                    Ok((socket, peer, file_descriptor)) => {
                        lane_index = (lane_index + 1) % self.balancer.groups().len();
                        self.dispatch(lane_index, socket, peer, file_descriptor).await;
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

    /// Puts a new connection into a [`ConnectionGroup`], and sends it to the worker that lets it in.
    async fn dispatch(
        &self,
        lane_index: usize,
        socket: OwnedFd,
        peer: Peer,
        file_descriptor: OwnedSemaphorePermit,
    ) {
        let group = Arc::clone(&self.balancer.groups()[lane_index]);
        let connection = NewConnection { socket, peer, file_descriptor, group };

        // Each worker has only its fraction of the slots for handshakes and strangers. So
        // connections that may need a slot for long are spread over all workers, and move to the
        // worker of their lane later. There are as many workers as lanes, so going through the
        // lanes in order also goes through the workers.
        let round_robin_worker = lane_index;
        let worker = if self.can_accept_immediately(&connection) {
            connection.group.worker()
        } else {
            round_robin_worker
        };

        // If the queue is full, this waits, and new connections stay in the system's backlog.
        let _ = self.queues[worker].send(IncomingConnection::New(connection)).await;
    }

    /// Whether a connection needs neither a handshake nor a token, and is not one of a burst.
    fn can_accept_immediately(&self, connection: &NewConnection) -> bool {
        let access = &self.acceptor.port_access;
        let free_descriptors = connection.file_descriptor.semaphore().available_permits();
        let entering_connections = access.file_descriptors.pending_max - free_descriptors;

        entering_connections == 1 && access.tls.is_none() && access.trusts(connection.peer)
    }

    /// Reports that no connection could be accepted, unless its client has merely left.
    async fn back_off(&self, error: io::Error) {
        if error.kind() != io::ErrorKind::ConnectionAborted {
            let detail = format!("cannot accept a connection: {error}");
            self.acceptor.connections.unserved.record(UnservedCause::OpenFiles, None, &detail);
            sleep(ACCEPT_BACKOFF).await;
        }
    }
}
