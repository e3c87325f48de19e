//! An echo server that gives a lower bound on the cost of a request.
//!
//! The server has one epoll thread, and does one read and one write per request. Clients must have
//! only one request in flight.

use std::io::{self, ErrorKind, Read, Write};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

/// What Tollkeeper replies to an allowed `CL.THROTTLE`.
const REPLY: &[u8] = b"*5\r\n:0\r\n:1000000\r\n:999999\r\n:-1\r\n:0\r\n";

const LISTENER: Token = Token(usize::MAX);

pub(crate) fn serve(address: &str) -> io::Result<()> {
    let (mut poll, mut events) = (Poll::new()?, Events::with_capacity(256));
    let mut listener = TcpListener::bind(address.parse().map_err(io::Error::other)?)?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut streams: Vec<Option<TcpStream>> = Vec::new();
    let mut input = [0; 4096];
    loop {
        poll.poll(&mut events, None)?;
        for event in &events {
            if event.token() == LISTENER {
                while let Ok((mut stream, _)) = listener.accept() {
                    stream.set_nodelay(true)?;
                    let token = Token(streams.len());
                    poll.registry().register(&mut stream, token, Interest::READABLE)?;
                    streams.push(Some(stream));
                }
            } else if let Some(stream) = &mut streams[event.token().0] {
                match stream.read(&mut input) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    // A read that does not begin a command has the rest of an answered one.
                    Ok(1..) if input[0] != b'*' => {}
                    Ok(1..) => stream.write_all(REPLY)?,
                    Ok(0) | Err(_) => streams[event.token().0] = None,
                }
            }
        }
    }
}
