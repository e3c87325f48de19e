//! The listening sockets of a frontend: a TCP port, a Unix socket, or both.

use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use tokio::net::{TcpListener, TcpStream};
use tollkeeper_platform::tls::{Plain, Stream, Unix, UnixConnection};

use super::socket_file::SocketFile;

#[derive(Default)]
pub struct Endpoints {
    tcp: Option<TcpListener>,
    unix: Option<SocketFile>,
}

/// The remote end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    Tcp(IpAddr),
    /// The socket file's permissions control who can connect.
    UnixSocket,
}

impl Peer {
    /// Registers an accepted socket with the current thread's runtime.
    pub(super) fn register_stream(self, socket: OwnedFd) -> io::Result<Stream> {
        match self {
            Self::Tcp(_) => TcpStream::from_std(socket.into()).map(Plain),
            Self::UnixSocket => UnixConnection::new(socket.into()).map(Unix),
        }
    }

    /// Returns the IP address, which is loopback for a Unix socket.
    pub(super) fn ip(self) -> IpAddr {
        match self {
            Self::Tcp(address) => address,
            Self::UnixSocket => Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl Endpoints {
    /// Listens on `address`, and returns it with the actual port. Must be called inside a runtime.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error, typically that the address is in use.
    pub fn bind(&mut self, address: SocketAddr) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        self.tcp.insert(TcpListener::from_std(listener)?).local_addr()
    }

    pub fn attach(&mut self, socket: SocketFile) {
        self.unix = Some(socket);
    }

    /// Accepts a connection, and returns its socket unregistered, so that any thread can serve it.
    pub(super) async fn accept(&self) -> io::Result<(OwnedFd, Peer)> {
        tokio::select! {
            accepted = self.accept_tcp() => accepted,
            accepted = self.accept_unix() => accepted,
        }
    }

    async fn accept_tcp(&self) -> io::Result<(OwnedFd, Peer)> {
        let Some(listener) = &self.tcp else { return pending().await };
        let (stream, address) = listener.accept().await?;
        // Frontends write whole replies, so Nagle's algorithm would only add latency.
        let _ = stream.set_nodelay(true);
        // On `[::]`, an IPv4 client has a mapped address such as `::ffff:10.0.0.1`.
        Ok((stream.into_std()?.into(), Peer::Tcp(address.ip().to_canonical())))
    }

    async fn accept_unix(&self) -> io::Result<(OwnedFd, Peer)> {
        let Some(socket) = &self.unix else { return pending().await };
        Ok((socket.accept().await?.into_std()?.into(), Peer::UnixSocket))
    }
}
