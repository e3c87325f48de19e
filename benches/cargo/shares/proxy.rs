//! A TCP proxy that adds a fixed delay in each direction, to simulate the distance between regions.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const CHUNK_BYTES_MAX: usize = 16 * 1024;

/// The proxy stops reading when this many chunks are in flight in one direction.
const CHUNKS_MAX: usize = 4096;

/// Returns an address on loopback that leads to `target`, with this delay in each direction. The
/// proxy runs until the process ends.
pub(crate) fn start(target: SocketAddr, delay: Duration) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("its address");
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // If this fails, the connection closes and the node connects again.
            let _ = TcpStream::connect(target).and_then(|far| {
                forward(&near, &far, delay)?;
                forward(&far, &near, delay)
            });
        }
    });
    address
}

/// One thread reads chunks, and another writes each when it is due. So delays do not add up.
fn forward(from: &TcpStream, to: &TcpStream, delay: Duration) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    to.set_nodelay(true)?;
    let (sender, receiver) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = [0; CHUNK_BYTES_MAX];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = receiver.iter().try_for_each(|(due_at, chunk): (Instant, Vec<u8>)| {
            thread::sleep(due_at.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}
