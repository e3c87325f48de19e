//! Admits or refuses a new connection, without letting unidentified clients lock others out.
//!
//! A connection counts towards the port's maximum only after its TLS handshake. Until then it holds
//! a [slot](crate::ConnectionSlot), from which a newer connection can evict it. An
//! [unauthenticated](Client::is_unauthenticated) client can be evicted in the same way, and such
//! clients get only a fraction of the connections.
//!
//! Every socket holds one of the port's [`FileDescriptors`](crate::FileDescriptors). Pending
//! connections have a separate pool, so a full port can still tell a client why it is refused.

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

/// The maximum number of connections per worker that wait for a handshake or for capacity. A
/// further connection evicts an older one.
const PENDING_MAX: usize = 256;

/// Each worker may run this many handshakes at once, however small the memory budget is.
const HANDSHAKES_MIN: usize = 32;

/// The maximum number of unauthenticated connections per worker. A further connection evicts an
/// older one.
const UNAUTHENTICATED_MAX: u64 = 256;

/// At most one in this many of a port's connections may be unauthenticated.
const CONNECTIONS_PER_UNAUTHENTICATED: u64 = 4;

/// The timeout for a client's first byte, and again for its TLS handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// How often a connection that waits for capacity checks again.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a refused client has to read the refusal. Before that, an HTTP/1 client has this long
/// to start its request, and this long again to finish the head.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(1);

/// The rules for admitting connections to one port, shared by the port's workers.
pub(super) struct ConnectionAcceptor {
    protocol: Protocol,
    pub(super) port_access: Arc<PortAccess>,
    pub(super) connections: Arc<Connections>,
    /// Per worker.
    pub(super) unauthenticated_max: usize,
    /// Per worker.
    pub(super) pending_max: usize,
    alpn_names: &'static [&'static str],
    pub(super) encode_refusal: Arc<EncodeRefusal>,
}

impl ConnectionAcceptor {
    /// Divides the port's limits among `workers` workers.
    pub(super) fn new(
        frontend: Frontend,
        port_access: Arc<PortAccess>,
        workers: NonZeroUsize,
    ) -> Self {
        let Frontend { protocol, connections, alpn_names, encode_refusal, .. } = frontend;
        let unauthenticated_max =
            connections.max() / CONNECTIONS_PER_UNAUTHENTICATED / workers.get() as u64;
        let unauthenticated_max = unauthenticated_max.clamp(1, UNAUTHENTICATED_MAX) as usize;

        // Half of the descriptors are kept for the newer connections that evict these.
        let pending_max =
            (port_access.file_descriptors.pending_max / 2 / workers).clamp(1, PENDING_MAX);
        let handshakes_max = (connections.handshakes_max() / workers).max(HANDSHAKES_MIN);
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

    /// Runs the TLS handshake if the port has TLS and the client starts one, and reserves the
    /// connection's resources.
    ///
    /// Returns `None` if the client was refused or the handshake failed.
    pub(super) async fn accept(&self, stream: Stream, peer: Peer) -> Option<AcceptedClient> {
        let reporter =
            UnservedReporter::new(self.protocol, Arc::clone(&self.connections), peer.ip());
        let stream = match (stream, &self.port_access.tls) {
            // Boxed, because the handshake's future is much larger than the rest of this one.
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
                    (UnservedCause::OpenFiles, "the open file limit allows no more connections")
                }
            };

            if let Some(message) = (self.encode_refusal)(ConnectionRefusal::Full) {
                reporter.report(cause, &detail);
                return refuse(stream, &message, || {}).await;
            }
            sleep(CAPACITY_POLL_INTERVAL).await;
        }
    }

    /// Reports that a pending connection was evicted by a newer one. Always returns `None`.
    pub(super) fn report_evicted(&self, peer: Peer) -> Option<AcceptedClient> {
        let (cause, detail) = match self.pending_max {
            PENDING_MAX => {
                (UnservedCause::TooManyConnections, "too many clients are connecting at once")
            }
            _ => (
                UnservedCause::OpenFiles,
                "more clients are connecting at once than the open file limit or memory allows",
            ),
        };
        self.connections.unserved.record(cause, Some(peer.ip()), &detail);
        None
    }

    /// Runs the TLS handshake. A plaintext client is let through if the port is trusted, or if the
    /// protocol leaves the refusal to its handler.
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
            let late = io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out");
            let accepted = accepted.unwrap_or(Err(late)).map_err(explain);
            return accepted.map_err(|reason| report_failed_handshake(reporter, &reason)).ok();
        }

        // A client that has sent nothing yet may just be keeping a spare connection.
        let stream = Plain(stream);
        let report = || reporter.report(UnservedCause::NeedsTls, &"a client does not speak TLS");
        match (self.encode_refusal)(ConnectionRefusal::NeedsTls) {
            Some(message) if !self.port_access.is_trusted => refuse(stream, &message, report).await,
            _ => Some(stream),
        }
    }
}

/// Reports the failure, unless the client merely disconnected.
fn report_failed_handshake(reporter: &UnservedReporter, reason: &io::Error) {
    // A client that rejects the server's certificate sends an alert first, so it is reported.
    let has_disconnected =
        matches!(reason.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe);
    if !has_disconnected {
        let detail = format_args!("TLS failed with a client: {reason}");
        reporter.report(UnservedCause::TlsHandshake, &detail);
    }
}

pub(super) struct AcceptedClient {
    pub(super) stream: Stream,
    pub(super) client: Client,
    pub(super) guards: ResourceGuards,
}

/// A connection's claim on the port's limits, released on drop.
pub(super) struct ResourceGuards {
    _file_descriptor: OwnedSemaphorePermit,
    _connection: ConnectionGuard,
}

/// Sends `message` and closes the connection. Always returns `None`.
///
/// Calls `report` only if the client sends something, so that TCP health checks are not reported.
async fn refuse<T>(mut stream: Stream, message: &[u8], report: impl FnOnce()) -> Option<T> {
    let has_sent = message.starts_with(b"HTTP/1") && discard_head(&mut stream).await;
    let send_refusal = async {
        // Write errors are ignored: a client that has disconnected may still have sent something.
        let _ = stream.write_all(message).await;
        let _ = stream.shutdown().await;
        if has_sent || stream.read(&mut [0; 1]).await? > 0 {
            report();
        }
        // Closing with unread input would reset the connection, and the client could lose the
        // message.
        while stream.read(&mut [0; 1024]).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    let _ = timeout(REFUSAL_TIME_MAX, send_refusal).await;
    None
}

/// Reads and discards an HTTP/1 request head (see [`HeadScanner`] for why). Returns whether the
/// client sent anything.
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
