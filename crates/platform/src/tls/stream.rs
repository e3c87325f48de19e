//! A connection with or without TLS, as one type. A frontend's loop is the same for both, and a
//! plain connection only pays for a comparison at each read and write.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::AsyncWrite;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_util::either::Either;

pub use Either::{Left as Plain, Right as Encrypted};

/// A connection that is [`Plain`], or [`Encrypted`] and past its handshake.
pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Gives a connection on a Unix socket the type of one over TCP, and takes it out of its runtime. The
/// system reads, writes and shuts down both with the same calls, so a [`Stream`] need not tell them
/// apart. Only the calls for IP addresses and for options of TCP return an error.
///
/// # Errors
/// Those of the operating system.
pub fn unix_as_tcp(stream: UnixStream) -> io::Result<std::net::TcpStream> {
    Ok(OwnedFd::from(stream.into_std()?).into())
}

/// What a [`Stream`] can do besides reading and writing.
pub trait StreamExt {
    /// Writes as much as the socket takes without waiting.
    ///
    /// # Errors
    /// Those of the connection, and `WouldBlock` if it takes nothing now.
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Whether the socket has taken all that was written. TLS may hold some of it back, until the
    /// stream is flushed.
    fn is_flushed(&self) -> bool;

    /// The socket below.
    fn socket(&self) -> &TcpStream;

    /// The address of this end.
    ///
    /// # Errors
    /// Those of the operating system.
    fn local_ip(&self) -> io::Result<IpAddr>;

    /// The certificate of our CA that the other end has shown, if any.
    fn certificate(&self) -> Option<&CertificateDer<'static>>;
}

impl StreamExt for Stream {
    #[inline]
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Plain(stream) => stream.try_write(bytes),
            Encrypted(stream) => {
                // No task is woken for this write. If TLS holds bytes back, the caller flushes.
                let mut context = Context::from_waker(Waker::noop());
                match Pin::new(stream).poll_write(&mut context, bytes) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    #[inline]
    fn is_flushed(&self) -> bool {
        match self {
            Plain(_) => true,
            Encrypted(stream) => !stream.get_ref().1.wants_write(),
        }
    }

    fn socket(&self) -> &TcpStream {
        match self {
            Plain(stream) => stream,
            Encrypted(stream) => stream.get_ref().0,
        }
    }

    fn local_ip(&self) -> io::Result<IpAddr> {
        Ok(self.socket().local_addr()?.ip().to_canonical())
    }

    fn certificate(&self) -> Option<&CertificateDer<'static>> {
        match self {
            Plain(_) => None,
            Encrypted(stream) => stream.get_ref().1.peer_certificates()?.first(),
        }
    }
}
