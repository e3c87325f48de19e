//! Chooses the ports of servers that must keep their addresses. All others listen on port 0.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;

/// The system chooses ports from 32768 on, for port 0 and for outgoing connections. Any other socket
/// could get such a port while its server is down.
const PORTS: Range<u16> = 20_000..30_000;

/// Ports are reserved in blocks of this many.
const BLOCK_SIZE: usize = 16;

/// Addresses that no other test gets, in this process or in another one.
pub fn reserve(count: usize) -> Vec<SocketAddr> {
    assert!(count <= BLOCK_SIZE);
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let try_reserve = |first: u16| {
        // A UDP socket is the lock of a block, until this process ends.
        std::mem::forget(UdpSocket::bind(address(first)).ok()?);
        let block: Vec<SocketAddr> = (first..).take(count).map(address).collect();
        // This does not try to listen. A process that another thread starts just then would keep the
        // listener open for a moment.
        block.iter().all(|address| TcpStream::connect(address).is_err()).then_some(block)
    };
    PORTS.step_by(BLOCK_SIZE).find_map(try_reserve).expect("all ports are taken")
}
