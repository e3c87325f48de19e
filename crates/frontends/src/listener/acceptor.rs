//! Lets the clients of a port in, or turns them away.
//!
//! A connection counts towards the maximum only once its client has done the handshake of TLS.
//! Until then it can lose its [slot](crate::ConnectionSlot) to newer ones. So can a
//! [stranger](Client::is_unauthenticated), and strangers only get a few of the connections. So neither
//! keeps anybody out, however many they are.
//!
//! Every socket has one of the port's [`FileDescriptors`](crate::FileDescriptors): first one for
//! those that enter, and then one for connections. So a port that is full can still tell clients
//! why it turns them away.

use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_platform::tls::{Plain, Stream, Tls, begins_with_tls, explain};
use tollkeeper_service::{ConnectionGuard, Connections, UnservedCause};

use crate::buffer_memory::NO_MEMORY;
use crate::client::Client;
use crate::endpoints::Peer;
use crate::head_scanner::HeadScanner;
use crate::port_access::PortAccess;
use crate::reporter::UnservedReporter;

use super::{ConnectionRefusal, EncodeRefusal, Frontend};

/// The most connections of one thread that wait for their client's handshake, or for capacity. One
/// more takes the slot of an older one.
const PENDING_MAX: usize = 256;

/// However little memory there is, a thread does this many handshakes at a time.
const HANDSHAKES_MIN: usize = 32;

/// The most strangers of one thread. One more takes the slot of an older one.
const UNAUTHENTICATED_MAX: u64 = 256;

/// At most one in so many of a port's connections is a stranger's.
const CONNECTIONS_PER_UNAUTHENTICATED: u64 = 4;

/// How long a client may take for its first byte, and then for the handshake of TLS.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// How often a connection that has done its handshake looks for capacity.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a client that is turned away has to read why. One of HTTP/1 has as long to begin its
/// request, and then to end its head.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(1);

/// What all workers of a port need to let a client in.
pub(super) struct ConnectionAcceptor {
    protocol: Protocol,
    pub(super) port_access: Arc<PortAccess>,
    pub(super) connections: Arc<Connections>,
    /// The most strangers of one thread.
    pub(super) unauthenticated_max: usize,
    /// The most connections of one thread that wait for their handshake, or for capacity.
    pub(super) pending_max: usize,
    alpn_names: &'static [&'static str],
    pub(super) encode_refusal: Arc<EncodeRefusal>,
}

impl ConnectionAcceptor {
    /// The entrance of a port with `count` workers.
    pub(super) fn new(
        frontend: Frontend,
        port_access: Arc<PortAccess>,
        count: NonZeroUsize,
    ) -> Self {
        let Frontend { protocol, connections, alpn_names, encode_refusal, .. } = frontend;
        let unauthenticated_max =
            connections.max() / CONNECTIONS_PER_UNAUTHENTICATED / count.get() as u64;
        let unauthenticated_max = unauthenticated_max.clamp(1, UNAUTHENTICATED_MAX) as usize;

        // Half of the file descriptors stay for the newer connections that take these slots.
        let pending_max =
            (port_access.file_descriptors.pending_max / 2 / count).clamp(1, PENDING_MAX);
        let handshakes_max = (connections.handshakes_max() / count).max(HANDSHAKES_MIN);
        let has_tls = port_access.tls.is_some();
        let pending_max = if has_tls { pending_max.min(handshakes_max) } else { pending_max };
        Self {
            protocol,
            port_access,
            connections,
            unauthenticated_max,
            pending_max,
            alpn_names,
            encode_refusal,
        }
    }

    /// Does the handshake of TLS if the client begins one, and finds out who the client is and
    /// whether there is capacity. Returns `None` if the client was turned away.
    pub(super) async fn accept(&self, stream: Stream, peer: Peer) -> Option<AcceptedClient> {
        let reporter =
            UnservedReporter::new(self.protocol, Arc::clone(&self.connections), peer.ip());
        let stream = match (stream, &self.port_access.tls) {
            // Boxed, because the handshake needs much more memory than what comes after it.
            (Plain(stream), Some(tls)) => Box::pin(self.handshake(tls, stream, &reporter)).await?,
            (stream, _) => stream,
        };

        let mut client =
            Client::new(Arc::clone(&self.port_access), peer, stream.peer_certificate().cloned());
        if client.is_unauthenticated()
            && let Some(message) = (self.encode_refusal)(ConnectionRefusal::NeedsCertificate)
        {
            let report =
                || reporter.report(UnservedCause::NotAllowed, &"a client has no certificate");
            return refuse(stream, &message, report).await;
        }

        loop {
            let file_descriptor = self.port_access.file_descriptors.try_acquire();
            let (cause, detail) = match file_descriptor
                .map(|slot| (slot, self.connections.try_acquire()))
            {
                Some((file_descriptor, Some(guard))) => {
                    client.reporter = reporter;
                    let guards =
                        ResourceGuards { _file_descriptor: file_descriptor, _connection: guard };
                    return Some(AcceptedClient { stream, client, guards });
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

            if let Some(message) = (self.encode_refusal)(ConnectionRefusal::Full) {
                reporter.report(cause, &detail);
                return refuse(stream, &message, || {}).await;
            }
            sleep(CAPACITY_POLL_INTERVAL).await;
        }
    }

    /// Reports a client that has lost its slot to a newer one before it was let in.
    pub(super) fn report_evicted(&self, peer: Peer) -> Option<AcceptedClient> {
        let (cause, detail) = match self.pending_max {
            PENDING_MAX => (UnservedCause::TooManyConnections, "too many clients connect at once"),
            _ => (
                UnservedCause::OpenFiles,
                "more clients connect at once than open files or memory allow",
            ),
        };
        self.connections.unserved.record(cause, Some(peer.ip()), &detail);
        None
    }

    async fn handshake(
        &self,
        tls: &Tls,
        stream: tokio::net::TcpStream,
        reporter: &UnservedReporter,
    ) -> Option<Stream> {
        let speaks_tls = timeout(HANDSHAKE_TIME_MAX, begins_with_tls(&stream)).await;
        if matches!(speaks_tls, Ok(Ok(true))) {
            let accept = tls.accept(stream, self.alpn_names);
            let accepted = timeout(HANDSHAKE_TIME_MAX, accept).await;
            let late = io::Error::new(io::ErrorKind::TimedOut, "the client did not finish it");
            let accepted = accepted.unwrap_or(Err(late)).map_err(explain);
            return accepted.map_err(|reason| report_failed_handshake(reporter, &reason)).ok();
        }

        // A client that has sent nothing yet may also be one that keeps a spare connection.
        let stream = Plain(stream);
        let report = || reporter.report(UnservedCause::NeedsTls, &"a client does not speak TLS");
        match (self.encode_refusal)(ConnectionRefusal::NeedsTls) {
            Some(message) if !self.port_access.is_trusted => refuse(stream, &message, report).await,
            _ => Some(stream),
        }
    }
}

fn report_failed_handshake(reporter: &UnservedReporter, reason: &io::Error) {
    // A client that refuses our certificate says so before it leaves.
    let has_merely_left =
        matches!(reason.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe);
    if !has_merely_left {
        let detail = format_args!("TLS failed with a client: {reason}");
        reporter.report(UnservedCause::TlsHandshake, &detail);
    }
}

/// A client that was let in.
pub(super) struct AcceptedClient {
    pub(super) stream: Stream,
    pub(super) client: Client,
    pub(super) guards: ResourceGuards,
}

/// The file descriptor of a connection, and its slot among the connections of its port.
pub(super) struct ResourceGuards {
    _file_descriptor: OwnedSemaphorePermit,
    _connection: ConnectionGuard,
}

/// Tells a client why it is turned away, and closes the connection. Calls `report` if the client
/// has sent anything. One that only connects is a probe.
async fn refuse<T>(mut stream: Stream, message: &[u8], report: impl FnOnce()) -> Option<T> {
    let has_sent = message.starts_with(b"HTTP/1") && discard_head(&mut stream).await;
    let send_refusal = async {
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
    let _ = timeout(REFUSAL_TIME_MAX, send_refusal).await;
    None
}

/// Waits for a head of HTTP/1, see [`HeadScanner`]. Returns whether the client has sent anything.
async fn discard_head(stream: &mut Stream) -> bool {
    let mut head_scanner = HeadScanner::default();
    let mut bytes = [0; 1024];
    let first = timeout(REFUSAL_TIME_MAX, stream.read(&mut bytes)).await;
    let Ok(Ok(count @ 1..)) = first else { return false };
    head_scanner.scan(&bytes[..count]);

    let rest = async {
        while !head_scanner.is_complete()
            && let Ok(count @ 1..) = stream.read(&mut bytes).await
        {
            head_scanner.scan(&bytes[..count]);
        }
    };
    let _ = timeout(REFUSAL_TIME_MAX, rest).await;
    true
}
