//! The network interface under the transport, its implementation over TCP and TLS, and helpers for
//! timeouts and backoff.
//!
//! Certificates name stable node ids (`--node-id`), so a certificate stays valid when its node gets
//! a new Raft node id.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;
use tollkeeper_platform::tls::{Tls, begins_with_tls};

use crate::types::{NodeId, stable_node_id};

use super::addresses::AddressBook;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

pub trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// An open connection of any [`Net`].
pub type Stream = Box<dyn AsyncStream>;

/// A predicate that tells whether the remote end's certificate is valid for the given node.
pub type Identity = Box<dyn Fn(NodeId) -> bool + Send + Sync>;

/// The TLS handshake of an accepted connection, if the network uses TLS. The caller must set a
/// timeout.
pub type Handshake = BoxFuture<'static, io::Result<(Stream, Identity)>>;

/// A network that opens and accepts connections: [`Tcp`], or a simulation.
pub trait Net: Send + Sync + 'static {
    /// Connects to `node` at `address` (`HOST:PORT`). The caller must set a timeout.
    fn connect<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;

    /// Listens on `address` (`HOST:PORT`). Port 0 selects a free port.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>>;
}

/// A listening socket.
pub trait Listen: Send + Sync {
    /// Waits for the next connection, and returns its handshake and remote address.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, String)>>;

    /// Returns the local address as `HOST:PORT`.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report the address.
    fn address(&self) -> io::Result<String>;
}

/// The operating system's TCP sockets, with optional TLS.
#[derive(Clone, Default)]
pub struct Tcp {
    /// The certificates for mutual authentication. With `None`, connections are plaintext and every
    /// dialer is trusted.
    pub tls: Option<Arc<Tls>>,
    /// Whether to also dial and accept nodes without TLS, while a cluster migrates to TLS.
    pub allows_plaintext: bool,
    pub addresses: Arc<AddressBook>,
}

struct Listener {
    listener: TcpListener,
    net: Tcp,
}

impl Net for Tcp {
    fn connect<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let stream = self.addresses.connect(address, open).await?;
            let Some(tls) = &self.tls else { return Ok(Box::new(stream) as Stream) };
            match tls.connect_to_peer(stable_node_id(node), stream).await {
                Ok(stream) => Ok(Box::new(stream) as Stream),
                // A node without TLS reads the TLS handshake as an invalid frame, and disconnects.
                Err(error)
                    if self.allows_plaintext && error.kind() != io::ErrorKind::InvalidData =>
                {
                    Ok(Box::new(self.addresses.connect(address, open).await?) as Stream)
                }
                Err(error) => Err(error),
            }
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            let net = self.clone();
            Ok(Box::new(Listener { listener, net }) as Box<dyn Listen>)
        })
    }
}

async fn open(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(&addresses[..]).await?;
    // Frames are already batched before they are written, so Nagle's algorithm would only add
    // latency.
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Listen for Listener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, String)>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            stream.set_nodelay(true)?;
            Ok((Box::pin(self.net.clone().handshake(stream)) as Handshake, from.to_string()))
        })
    }

    fn address(&self) -> io::Result<String> {
        Ok(self.listener.local_addr()?.to_string())
    }
}

impl Tcp {
    async fn handshake(self, stream: TcpStream) -> io::Result<(Stream, Identity)> {
        let Some(tls) = self.tls else { return Ok(unauthenticated(stream)) };
        if !begins_with_tls(&stream).await? {
            if self.allows_plaintext {
                return Ok(unauthenticated(stream));
            }
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer does not speak TLS"));
        }

        let stream = tls.accept_peer(stream).await?;
        let certificate = stream.peer_certificate().cloned();
        let is_node = move |node| {
            certificate.as_ref().is_some_and(|certificate| {
                tls.is_node_certificate(certificate, stable_node_id(node))
            })
        };
        Ok((Box::new(stream), Box::new(is_node)))
    }
}

/// Wraps a stream whose remote end is trusted to be whichever node it claims to be.
pub fn unauthenticated(stream: impl AsyncStream + 'static) -> (Stream, Identity) {
    (Box::new(stream), Box::new(|_| true))
}

pub(super) async fn with_timeout<T>(
    time: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(time, work).await.unwrap_or_else(|_| Err(timed_out(time)))
}

pub(super) fn timed_out(time: Duration) -> io::Error {
    let text = format!("no response within {} ms", time.as_millis());
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Exponential backoff between connection attempts.
pub(super) struct Backoff {
    next: Duration,
}

impl Backoff {
    pub(super) const MIN: Duration = Duration::from_millis(10);
    pub(super) const MAX: Duration = Duration::from_millis(500);

    pub(super) fn new() -> Self {
        Self { next: Self::MIN }
    }

    /// Returns the delay for this failure, and doubles the next one.
    pub(super) fn next(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(Self::MAX);
        delay
    }

    pub(super) async fn wait(&mut self) {
        sleep(self.next()).await;
    }

    pub(super) fn reset(&mut self) {
        self.next = Self::MIN;
    }
}
