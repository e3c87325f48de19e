//! Finds free ports for the nodes. A node that comes back needs its old ports, so port 0 will not
//! do.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use super::error::DemoError;

/// These lie below the ports that a system gives to outgoing connections. One of those could take a
/// node's port while the node is down.
const PORTS: Range<u16> = 17_400..20_000;

const PORTS_PER_NODE: u16 = 10;
const PORTS_PER_DEMO: u16 = 50;

/// Where a node listens.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) binary: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) redis: SocketAddr,
}

/// Consecutive ports that no other demo takes while this value lives.
pub(super) struct PortBlock {
    first: u16,
    /// Only one process can bind the first port for UDP, and the system frees it after a crash too.
    _lock: UdpSocket,
}

impl PortBlock {
    pub(super) fn find() -> Result<Self, DemoError> {
        let found = PORTS.step_by(PORTS_PER_DEMO.into()).find_map(Self::try_reserve);
        found.ok_or(DemoError::NoPorts { first: PORTS.start, last: PORTS.end - 1 })
    }

    fn try_reserve(first: u16) -> Option<Self> {
        let lock = UdpSocket::bind(loopback(first)).ok()?;
        let is_free =
            (first..first + PORTS_PER_DEMO).all(|port| TcpListener::bind(loopback(port)).is_ok());
        is_free.then_some(Self { first, _lock: lock })
    }

    /// The addresses of a node. In the first block, node 2 has the ports from 17420 on.
    pub(super) fn addresses(&self, node: u16) -> Addresses {
        assert!(node * PORTS_PER_NODE < PORTS_PER_DEMO);
        let first = self.first + node * PORTS_PER_NODE;
        Addresses {
            binary: loopback(first),
            peer: loopback(first + 1),
            admin: loopback(first + 2),
            http: loopback(first + 3),
            redis: loopback(first + 4),
        }
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
