//! Finds free loopback ports for the demo's nodes. Binding port 0 would not work, because a
//! restarted node needs its previous ports.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use super::error::DemoError;

/// Below the ephemeral range, where an outgoing connection could take the port of a node that is
/// down.
const PORTS: Range<u16> = 17_400..20_000;

const PORTS_PER_NODE: u16 = 10;
const PORTS_PER_DEMO: u16 = 50;

/// One node's listen addresses.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) binary: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) redis: SocketAddr,
}

/// A range of `PORTS_PER_DEMO` ports that is reserved for one demo.
pub(super) struct PortBlock {
    first: u16,
    /// A UDP socket on the first port, which keeps other demos out of the block. The kernel
    /// releases it even after a crash.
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

    /// Returns a node's addresses. In the first block, node 2's ports start at 17420.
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
