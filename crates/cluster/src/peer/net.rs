//! The interface to the network, which a simulation can replace, and TCP with TLS behind it. Also
//! timeouts and backoff.
//!
//! A *plain* connection has no TLS.
//!
//! Certificates name [seats], the values of `--node-id`. So a certificate stays valid when its node
//! gets a new number in Raft.
//!
//! [seats]: crate::stable_node_id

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

/// A future that the method of a trait object can return.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Both directions of a connection.
pub trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// An open connection of any [`Net`].
pub type Stream = Box<dyn AsyncStream>;

/// Tells whether the other end of a connection can be a certain node, by its certificate.
pub type Identity = Box<dyn Fn(NodeId) -> bool + Send + Sync>;

/// Does the handshake of TLS with whoever has connected, if the network speaks it. The caller sets
/// a timeout.
pub type Handshake = BoxFuture<'static, io::Result<(Stream, Identity)>>;

/// Opens and accepts connections: over [`Tcp`], or in a simulation.
pub trait Net: Send + Sync + 'static {
    /// Connects to `node` at `HOST:PORT`. The caller sets a timeout.
    fn connect<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;

    /// Listens on `HOST:PORT`. With port 0, the system chooses a free port.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>>;
}

/// An address on which this node listens.
pub trait Listen: Send + Sync {
    /// Waits for the next connection. Also returns where it comes from.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, String)>>;

    /// The address, as `HOST:PORT`.
    ///
    /// # Errors
    /// The operating system cannot tell the address.
    fn address(&self) -> io::Result<String>;
}

/// TCP sockets of the operating system, with or without TLS.
#[derive(Clone, Default)]
pub struct Tcp {
    /// The certificates by which nodes know each other. `None`: they do not speak TLS, and trust
    /// whoever connects.
    pub tls: Option<Arc<Tls>>,
    /// Whether this node also connects to nodes without TLS, and lets them connect. This is for a
    /// cluster that is moving to TLS.
    pub allows_plaintext: bool,
    /// The addresses behind the names of peers.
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
                // A node without TLS takes the handshake for an invalid frame, and hangs up.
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
    // We collect frames before we write them, so Nagle's algorithm would only delay them.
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
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it does not speak TLS"));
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

/// A connection whose other end may be any node.
pub fn unauthenticated(stream: impl AsyncStream + 'static) -> (Stream, Identity) {
    (Box::new(stream), Box::new(|_| true))
}

/// Fails with `TimedOut` unless `work` is done within `time`.
pub(super) async fn with_timeout<T>(
    time: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(time, work).await.unwrap_or_else(|_| Err(timed_out(time)))
}

/// The error for a peer that did not answer within `time`.
pub(super) fn timed_out(time: Duration) -> io::Error {
    let text = format!("no answer within {} ms", time.as_millis());
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Waiting times that double with each failure, up to a maximum.
pub(super) struct Backoff {
    next: Duration,
}

impl Backoff {
    /// The first waiting time.
    pub(super) const MIN: Duration = Duration::from_millis(10);
    /// The longest waiting time.
    pub(super) const MAX: Duration = Duration::from_millis(500);

    pub(super) fn new() -> Self {
        Self { next: Self::MIN }
    }

    /// Returns the time to wait after this failure, and doubles the next one.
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
