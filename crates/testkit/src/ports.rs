//! Reserves TCP ports for servers that must keep their addresses. Other servers listen on port 0.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;

/// Below the ephemeral range, which starts at 32768. Any other socket could take an ephemeral port
/// while its server is down.
const PORTS: Range<u16> = 20_000..30_000;

const BLOCK_SIZE: usize = 16;

/// Reserves `count` loopback ports, at most 16, until this process exits. No other test in any
/// process gets the same ports.
pub fn reserve(count: usize) -> Vec<SocketAddr> {
    assert!(count <= BLOCK_SIZE);
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let try_reserve = |first: u16| {
        // A leaked UDP socket on the block's first port acts as a lock among test processes.
        std::mem::forget(UdpSocket::bind(address(first)).ok()?);
        let block: Vec<SocketAddr> = (first..).take(count).map(address).collect();
        // Probe by connecting rather than listening. A child process that another thread spawns at
        // that moment would briefly keep the listener open.
        block.iter().all(|address| TcpStream::connect(address).is_err()).then_some(block)
    };
    PORTS.step_by(BLOCK_SIZE).find_map(try_reserve).expect("all ports are taken")
}
