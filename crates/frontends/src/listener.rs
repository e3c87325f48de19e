//! Accepts the connections of a frontend and spreads them over its threads in turn. A connection
//! stays on its thread for life. All frontends use this file, so TLS, the maximum of connections
//! and the shutdown work the same for all of them.
//!
//! A connection counts towards the maximum only once its client has done the handshake of TLS.
//! Until then it can lose its slot to newer ones. So can a stranger: a client that has shown
//! neither a certificate nor a token, at a port where it must. Strangers only get a few of the
//! connections. So neither keeps anybody out, however many they are.
//!
//! Every socket holds one of the port's [`Descriptors`]: first one for those that enter, and then
//! one for connections. So a port that is full can still tell clients why it turns them away.

use std::future::Future;
use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{self, LocalOptions};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_platform::tls::{Plain, Stream, Tls, begins_with_tls, explain};
use tollkeeper_policy::{Principals, Rights};
use tollkeeper_service::{ConnectionGuard, Connections, UnservedCause, relay_wakes};

use super::access::{Access, Client};
use super::connection_slots::ConnectionSlots;
use super::descriptors::Descriptors;
use super::endpoints::{Endpoints, Peer};
use super::head_end::HeadEnd;
use super::reporter::{NO_MEMORY, Reporter};

/// The most connections that wait for one thread to take them.
const QUEUED_CONNECTIONS_MAX: usize = 1024;

/// Pause after an accept that failed because descriptors or memory ran out. The cause will last for
/// a while, and retrying in a tight loop would only burn the processor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

/// The most connections of one thread that wait for their client's handshake, or for capacity. One
/// more takes the slot of an older one.
const ENTERING_MAX: usize = 256;

/// However little memory there is, a thread does this many handshakes at a time.
const HANDSHAKES_MIN: usize = 32;

/// The most strangers of one thread, and the share of all connections that they may have: one of so
/// many. One more takes the slot of an older one.
const STRANGERS_MAX: u64 = 256;
const STRANGERS_SHARE: u64 = 4;

/// How long a client may take for its first byte, and then for the handshake of TLS.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// How often a connection that has done its handshake looks for capacity.
const CAPACITY_PAUSE: Duration = Duration::from_millis(10);

/// How long a client that is turned away has to read why. One of HTTP/1 has as long to begin its
/// request, and then to end its head.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(1);

/// A busy thread looks for input and timers after this many polls of tasks. A request may take three.
const POLLS_PER_LOOK: u32 = 128;

/// Runs until a connection has ended.
pub(super) type ConnectionFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Serves a connection. Each thread has one of these for all its connections.
pub(super) type ConnectionHandler = Box<dyn Fn(AcceptedConnection) -> ConnectionFuture>;

/// A socket on its way to a thread, the client's address, and its descriptor while it enters.
type QueuedConnection = (OwnedFd, Peer, OwnedSemaphorePermit);

/// An open connection, and the client at its other end.
pub struct AcceptedConnection {
    pub(super) stream: Stream,
    pub(super) client: Client,
    /// Becomes true when the frontend shuts down. The connection then sends the replies that it
    /// owes, and ends.
    pub(super) stopped: watch::Receiver<bool>,
}

#[cfg(test)]
impl AcceptedConnection {
    /// A connection without TLS, whose client may do everything.
    pub(super) fn trusted(stream: tokio::net::TcpStream, stopped: watch::Receiver<bool>) -> Self {
        let client = Client::trusted(tollkeeper_policy::Rights::ALL);
        Self { stream: Plain(stream), client, stopped }
    }
}

/// Who may connect to a listener, and what for.
pub struct PortAccess {
    /// The certificates for TLS. `None`: the listener does not speak it.
    tls: Option<Arc<Tls>>,
    /// Whether clients may connect without TLS, and without a certificate or a token, because only
    /// trusted ones can reach the address.
    pub is_open: bool,
    /// The file descriptors that its connections may have.
    pub descriptors: Descriptors,
    /// Principals of this listener only, from the files that its settings name.
    pub(super) own: Principals,
    pub(super) everybody: Arc<Access>,
    pub(super) nobody: Arc<Access>,
}

impl PortAccess {
    /// `rights` are those of clients without a token, while there are no principals.
    pub fn new(tls: Option<Arc<Tls>>, is_open: bool, rights: Rights, own: Principals) -> Self {
        let everybody = match rights {
            Rights::NONE => Arc::default(),
            rights => Arc::new(Access::of_everybody(rights)),
        };
        let descriptors = Descriptors::default();
        Self { tls, is_open, descriptors, own, everybody, nobody: Arc::default() }
    }

    /// The files with certificates, and when the first certificate in each expires.
    pub fn certificates(&self) -> Vec<(&'static str, UtcTime)> {
        let files = self.tls.iter().flat_map(|tls| tls.expirations());
        files.map(|(file, at)| (file, UtcTime::from_nanos(at.as_nanos() as u64))).collect()
    }

    /// Whether this client needs neither TLS, nor a certificate or a token.
    pub(super) fn is_open_to(&self, peer: Peer) -> bool {
        self.is_open || peer == Peer::UnixSocket
    }

    /// Whether any token would be right.
    pub(super) fn takes_tokens(&self, principals: &Principals) -> bool {
        self.own.have_tokens() || principals.have_tokens()
    }
}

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
    pub protocols: &'static [&'static str],
    /// The last bytes for a client that is turned away. `None`: it is not. It waits for capacity,
    /// or may still show a token.
    pub refuse: Arc<dyn Fn(ConnectionRefusal) -> Option<Vec<u8>> + Send + Sync>,
    /// Runs once on each thread, and returns what serves that thread's connections. Its argument
    /// becomes true when the frontend shuts down.
    pub serve: Arc<dyn Fn(watch::Receiver<bool>) -> ConnectionHandler + Send + Sync>,
}

/// A frontend with an open port. [`Listener::serve`] starts to accept connections.
pub struct Listener {
    endpoints: Endpoints,
    entrance: Arc<Entrance>,
    /// For each thread the connections that it has not taken yet.
    queues: Vec<mpsc::Sender<QueuedConnection>>,
    threads: Vec<JoinHandle<()>>,
    stop: watch::Sender<bool>,
}

/// Lets clients in, or turns them away.
struct Entrance {
    protocol: Protocol,
    port_access: Arc<PortAccess>,
    connections: Arc<Connections>,
    /// The most strangers of one thread.
    strangers_max: usize,
    /// The most connections of one thread that wait for their handshake, or for capacity.
    entering_max: usize,
    protocols: &'static [&'static str],
    refuse: Arc<dyn Fn(ConnectionRefusal) -> Option<Vec<u8>> + Send + Sync>,
}

impl Listener {
    /// Starts `count` threads for `endpoints`. On shutdown the open connections have `grace` to
    /// end.
    ///
    /// # Errors
    /// The operating system cannot start a thread.
    pub fn open(
        frontend: Frontend,
        endpoints: Endpoints,
        port_access: Arc<PortAccess>,
        count: NonZeroUsize,
        grace: Duration,
    ) -> io::Result<Self> {
        let Frontend { protocol, connections, protocols, refuse, serve } = frontend;
        let strangers_max = connections.max() / STRANGERS_SHARE / count.get() as u64;
        let strangers_max = strangers_max.clamp(1, STRANGERS_MAX) as usize;
        // Half of the descriptors stay for the newer connections that take these slots.
        let entering_max = (port_access.descriptors.entering / 2 / count).clamp(1, ENTERING_MAX);
        let handshakes_max = (connections.handshakes_max() / count).max(HANDSHAKES_MIN);
        let has_tls = port_access.tls.is_some();
        let entering_max = if has_tls { entering_max.min(handshakes_max) } else { entering_max };
        let entrance = Entrance {
            protocol,
            port_access,
            connections,
            strangers_max,
            entering_max,
            protocols,
            refuse,
        };
        let entrance = Arc::new(entrance);

        let (stop, stopped) = watch::channel(false);
        let mut queues = Vec::new();
        let mut threads = Vec::new();
        for index in 0..count.get() {
            let (queue, queued) = mpsc::channel(QUEUED_CONNECTIONS_MAX);
            let serve = Arc::clone(&serve);
            let stopped = stopped.clone();
            let entrance = Arc::clone(&entrance);
            let thread = std::thread::Builder::new().name(format!("{}-{index}", protocol.name()));
            let (built, is_built) = std::sync::mpsc::channel();
            threads.push(thread.spawn(move || {
                let mut builder = runtime::Builder::new_current_thread();
                builder.event_interval(POLLS_PER_LOOK);
                let runtime = match builder.enable_all().build_local(LocalOptions::default()) {
                    Ok(runtime) => runtime,
                    Err(error) => return drop(built.send(error)),
                };
                drop(built);
                runtime.block_on(async {
                    run(entrance, serve(stopped.clone()), queued, stopped, grace).await;
                });
            })?);
            if let Ok(error) = is_built.recv() {
                return Err(error);
            }
            queues.push(queue);
        }
        Ok(Self { endpoints, entrance, queues, threads, stop })
    }

    /// Accepts connections until `stop` completes. Then waits for the open ones to end.
    pub async fn serve(self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let waits = (self.entrance.refuse)(ConnectionRefusal::Full).is_none();
        let entering = Arc::new(Semaphore::new(self.entrance.port_access.descriptors.entering));
        let mut turn = 0;
        loop {
            let accept = async {
                let descriptor = Arc::clone(&entering).acquire_owned().await;
                if waits {
                    self.entrance.connections.has_capacity().await;
                }
                let (stream, peer) = self.endpoints.accept().await?;
                Ok::<_, io::Error>((stream, peer, descriptor.map_err(io::Error::other)?))
            };
            let accepted = tokio::select! {
                accepted = accept => accepted,
                () = &mut stop => break,
            };
            let (stream, peer, descriptor) = match accepted {
                Ok(accepted) => accepted,
                // The client has left already.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    let unserved = &self.entrance.connections.unserved;
                    let cause = UnservedCause::OpenFiles;
                    unserved.note(
                        cause,
                        None,
                        &format_args!("cannot accept a connection: {error}"),
                    );
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            turn += 1;
            // If the thread's queue is full, this waits, and new connections stay in the system's
            // backlog.
            let queue = &self.queues[turn % self.queues.len()];
            let _ = queue.send((stream, peer, descriptor)).await;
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
}

impl Entrance {
    /// Does the handshake of TLS if the client begins one, and finds out who the client is and
    /// whether there is capacity. Returns `None` if the client was turned away.
    async fn enter(&self, stream: Stream, peer: Peer) -> Option<Entered> {
        let reporter = Reporter::new(self.protocol, Arc::clone(&self.connections), peer.ip());
        let stream = match (stream, &self.port_access.tls) {
            // Boxed, because the handshake needs much more memory than what comes after it.
            (Plain(stream), Some(tls)) => {
                Box::pin(self.shake_hands(tls, stream, &reporter)).await?
            }
            (stream, _) => stream,
        };
        let mut client =
            Client::new(Arc::clone(&self.port_access), peer, stream.certificate().cloned());
        if client.is_stranger()
            && let Some(message) = (self.refuse)(ConnectionRefusal::NeedsCertificate)
        {
            let report =
                || reporter.report(UnservedCause::NotAllowed, &"a client has no certificate");
            return refuse(stream, &message, report).await;
        }
        loop {
            let descriptor = self.port_access.descriptors.take();
            let (cause, detail) = match descriptor.map(|held| (held, self.connections.admit())) {
                Some((descriptor, Some(guard))) => {
                    client.reporter = reporter;
                    return Some(Entered { stream, client, guards: (descriptor, guard) });
                }
                Some((_, None)) if self.connections.open() < self.connections.max() => {
                    (UnservedCause::TooManyConnections, NO_MEMORY)
                }
                Some((_, None)) => {
                    (UnservedCause::TooManyConnections, ConnectionRefusal::Full.message())
                }
                None => {
                    (UnservedCause::OpenFiles, "the limit of open files allows no more connections")
                }
            };
            if let Some(message) = (self.refuse)(ConnectionRefusal::Full) {
                reporter.report(cause, &detail);
                return refuse(stream, &message, || {}).await;
            }
            sleep(CAPACITY_PAUSE).await;
        }
    }

    /// Reports a client that has lost its slot to a newer one before it was let in.
    fn evict(&self, peer: Peer) -> Option<Entered> {
        let (cause, detail) = match self.entering_max {
            ENTERING_MAX => (UnservedCause::TooManyConnections, "too many clients connect at once"),
            _ => (
                UnservedCause::OpenFiles,
                "more clients connect at once than open files or memory allow",
            ),
        };
        self.connections.unserved.note(cause, Some(peer.ip()), &detail);
        None
    }

    async fn shake_hands(
        &self,
        tls: &Tls,
        stream: tokio::net::TcpStream,
        reporter: &Reporter,
    ) -> Option<Stream> {
        let begins = timeout(HANDSHAKE_TIME_MAX, begins_with_tls(&stream)).await;
        if matches!(begins, Ok(Ok(true))) {
            let accept = tls.accept(stream, self.protocols);
            let accepted = timeout(HANDSHAKE_TIME_MAX, accept).await;
            let late = io::Error::new(io::ErrorKind::TimedOut, "the client did not finish it");
            let accepted = accepted.unwrap_or(Err(late)).map_err(explain);
            let report = |why: io::Error| match why.kind() {
                // It has merely left. One that refuses our certificate says so first.
                UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe => {}
                _ => {
                    let detail = format_args!("TLS failed with a client: {why}");
                    reporter.report(UnservedCause::TlsHandshake, &detail);
                }
            };
            return accepted.map_err(report).ok();
        }
        // A client that has sent nothing yet may also be one that keeps a connection in reserve.
        let stream = Plain(stream);
        let report = || reporter.report(UnservedCause::NeedsTls, &"a client does not speak TLS");
        match (self.refuse)(ConnectionRefusal::NeedsTls) {
            Some(message) if !self.port_access.is_open => refuse(stream, &message, report).await,
            _ => Some(stream),
        }
    }
}

/// A client that was let in.
struct Entered {
    stream: Stream,
    client: Client,
    /// Its descriptor, and its slot among the connections.
    guards: (OwnedSemaphorePermit, ConnectionGuard),
}

/// Tells a client why it is turned away, and closes the connection. Calls `report` if the client has
/// sent anything. One that only connects is a probe.
async fn refuse<T>(mut stream: Stream, message: &[u8], report: impl FnOnce()) -> Option<T> {
    let has_sent = message.starts_with(b"HTTP/1") && discard_head(&mut stream).await;
    let tell = async {
        // A client that has left may still have sent something.
        let _ = stream.write_all(message).await;
        let _ = stream.shutdown().await;
        if has_sent || stream.read(&mut [0; 1]).await? > 0 {
            report();
        }
        // If bytes of the client were left unread, it would only see a reset connection.
        while stream.read(&mut [0; 1024]).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    let _ = timeout(REFUSAL_TIME_MAX, tell).await;
    None
}

/// Waits for a head of HTTP/1, see [`HeadEnd`]. Returns whether the client has sent anything.
async fn discard_head(stream: &mut Stream) -> bool {
    let mut head_end = HeadEnd::default();
    let mut bytes = [0; 1024];
    let first = timeout(REFUSAL_TIME_MAX, stream.read(&mut bytes)).await;
    let Ok(Ok(count @ 1..)) = first else { return false };
    head_end.scan(&bytes[..count]);
    let rest = async {
        while !head_end.has_arrived()
            && let Ok(count @ 1..) = stream.read(&mut bytes).await
        {
            head_end.scan(&bytes[..count]);
        }
    };
    let _ = timeout(REFUSAL_TIME_MAX, rest).await;
    true
}

/// Serves the connections of one thread until the frontend shuts down and `grace` has passed.
async fn run(
    entrance: Arc<Entrance>,
    serve: ConnectionHandler,
    mut queued: mpsc::Receiver<QueuedConnection>,
    stopped: watch::Receiver<bool>,
    grace: Duration,
) {
    tokio::task::spawn_local(relay_wakes());
    let serve = Rc::new(serve);
    let mut tasks = JoinSet::new();
    let mut stop = stopped.clone();
    let entering = Rc::new(ConnectionSlots::default());
    let strangers = Rc::new(ConnectionSlots::default());
    loop {
        tokio::select! {
            Some((stream, peer, descriptor)) = queued.recv() => {
                let Ok(stream) = peer.stream(stream) else { continue };
                let entrance = Arc::clone(&entrance);
                let serve = Rc::clone(&serve);
                let entering = Rc::clone(&entering);
                let strangers = Rc::clone(&strangers);
                let slot = entering.take(entrance.entering_max, peer.ip());
                let is_open = entrance.port_access.is_open_to(peer);
                let mut stopping = stopped.clone();
                let stopped = stopped.clone();
                tasks.spawn_local(async move {
                    let entered = tokio::select! {
                        biased;
                        // A handshake is costly, so none goes on that has lost its slot.
                        () = slot.taken(), if !is_open => entrance.evict(peer),
                        entered = entrance.enter(stream, peer) => entered,
                        () = slot.taken() => entrance.evict(peer),
                        // Handshakes do not hold up the shutdown.
                        _ = stopping.wait_for(|stop| *stop) => None,
                    };
                    drop((slot, descriptor));
                    let Some(Entered { stream, mut client, guards }) = entered else { return };
                    if stream.certificate().is_some() {
                        entering.mark_familiar(peer.ip());
                    }
                    let take = || strangers.take(entrance.strangers_max, peer.ip());
                    let slot = client.is_stranger().then(take);
                    let taken = slot.as_ref().map(|slot| slot.taken());
                    client.slot = slot;
                    let served = serve(AcceptedConnection { stream, client, stopped });
                    match taken {
                        None => served.await,
                        Some(taken) => tokio::select! {
                            () = served => {}
                            () = taken => {}
                        },
                    }
                    drop(guards);
                });
            }
            Some(_) = tasks.join_next() => {}
            _ = stop.wait_for(|stop| *stop) => break,
        }
    }
    let all = async { while tasks.join_next().await.is_some() {} };
    let _ = timeout(grace, all).await;
}
