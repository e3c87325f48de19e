//! Where a port listens: at a TCP address, on a Unix socket, or both.

use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use tokio::net::{TcpListener, TcpStream};
use tollkeeper_platform::tls::{Plain, Stream, Unix, UnixConnection};

use super::socket_file::SocketFile;

/// The listening sockets of one port.
#[derive(Default)]
pub struct Endpoints {
    tcp: Option<TcpListener>,
    unix: Option<SocketFile>,
}

/// Where a connection comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    Tcp(IpAddr),
    /// The permissions of the socket's file have let it in.
    UnixSocket,
}

impl Peer {
    /// Gives the socket of this peer to the current runtime.
    pub(super) fn register_stream(self, socket: OwnedFd) -> io::Result<Stream> {
        match self {
            Self::Tcp(_) => TcpStream::from_std(socket.into()).map(Plain),
            Self::UnixSocket => UnixConnection::new(socket.into()).map(Unix),
        }
    }

    /// Its address. All clients of Unix sockets count as loopback.
    pub(super) fn ip(self) -> IpAddr {
        match self {
            Self::Tcp(address) => address,
            Self::UnixSocket => Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl Endpoints {
    /// Listens at `address`, within a runtime. Returns it with the port that the system chose for
    /// 0.
    ///
    /// # Errors
    /// Those of the operating system, usually that the address is in use.
    pub fn bind(&mut self, address: SocketAddr) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        self.tcp.insert(TcpListener::from_std(listener)?).local_addr()
    }

    /// Also accepts the clients of a Unix socket.
    pub fn attach(&mut self, socket: SocketFile) {
        self.unix = Some(socket);
    }

    /// Waits for a connection. It belongs to no runtime yet.
    pub(super) async fn accept(&self) -> io::Result<(OwnedFd, Peer)> {
        tokio::select! {
            accepted = self.accept_tcp() => accepted,
            accepted = self.accept_unix() => accepted,
        }
    }

    async fn accept_tcp(&self) -> io::Result<(OwnedFd, Peer)> {
        let Some(listener) = &self.tcp else { return pending().await };
        let (stream, address) = listener.accept().await?;
        // Frontends write whole replies, so waiting to fill a segment would only delay them.
        let _ = stream.set_nodelay(true);
        // On `[::]`, clients of IPv4 would have addresses such as `::ffff:10.0.0.1`.
        Ok((stream.into_std()?.into(), Peer::Tcp(address.ip().to_canonical())))
    }

    async fn accept_unix(&self) -> io::Result<(OwnedFd, Peer)> {
        let Some(socket) = &self.unix else { return pending().await };
        Ok((socket.accept().await?.into_std()?.into(), Peer::UnixSocket))
    }
}
