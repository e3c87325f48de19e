//! A connection with or without TLS, or on a Unix socket, as one type. A frontend's loop is the
//! same for all, and only pays for a comparison at each read and write.

use std::io::{self, IoSlice, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::unix::UnixConnection;

pub use Stream::{Encrypted, Plain, Unix};

/// An open connection.
#[derive(Debug)]
pub enum Stream {
    /// TCP without TLS.
    Plain(TcpStream),
    /// TLS, past its handshake.
    Encrypted(Box<TlsStream<TcpStream>>),
    /// A Unix socket, which never has TLS.
    Unix(UnixConnection),
}

impl Stream {
    /// Writes as much as the socket takes without waiting.
    ///
    /// # Errors
    /// Those of the connection, and `WouldBlock` if it takes nothing now.
    #[inline]
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Plain(stream) => stream.try_write(bytes),
            Unix(stream) => stream.socket()?.get_ref().write(bytes),
            Encrypted(stream) => {
                // No task is woken for this write. If TLS buffers bytes, the caller flushes.
                let mut context = Context::from_waker(Waker::noop());
                match Pin::new(stream).poll_write(&mut context, bytes) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Whether the socket has taken all that was written. TLS may buffer some of it until the
    /// stream is flushed.
    #[inline]
    pub fn is_flushed(&self) -> bool {
        match self {
            Plain(_) | Unix(_) => true,
            Encrypted(stream) => !stream.get_ref().1.wants_write(),
        }
    }

    /// Waits until the socket has an error, such as a reset by the other end.
    ///
    /// # Errors
    /// The runtime no longer watches the socket.
    pub async fn wait_for_error(&self) -> io::Result<()> {
        match self {
            Plain(stream) => stream.ready(Interest::ERROR).await.map(drop),
            Encrypted(stream) => stream.get_ref().0.ready(Interest::ERROR).await.map(drop),
            Unix(stream) => stream.socket()?.ready(Interest::ERROR).await.map(drop),
        }
    }

    /// Lets the current runtime watch the socket, in place of the one that has done so. For a
    /// moment this takes a second file descriptor.
    ///
    /// # Errors
    /// Those of the operating system. The stream still works then, through its old runtime.
    pub fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match self {
            Plain(stream) => stream,
            Encrypted(stream) => stream.get_mut().0,
            Unix(stream) => {
                *stream = UnixConnection::new(stream.socket()?.get_ref().try_clone()?)?;
                return Ok(());
            }
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// The IP address of this end, if it has one.
    pub fn local_ip(&self) -> Option<IpAddr> {
        let socket = match self {
            Plain(stream) => stream,
            Encrypted(stream) => stream.get_ref().0,
            Unix(_) => return None,
        };
        Some(socket.local_addr().ok()?.ip().to_canonical())
    }

    /// The certificate of our CA that the other end has shown, if any.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        match self {
            Plain(_) | Unix(_) => None,
            Encrypted(stream) => stream.get_ref().1.peer_certificates()?.first(),
        }
    }
}

/// Calls a method of the connection in a pinned stream.
macro_rules! forward {
    ($stream:ident.$method:ident($($argument:ident),*)) => {
        match $stream.get_mut() {
            Plain(stream) => Pin::new(stream).$method($($argument),*),
            Encrypted(stream) => Pin::new(stream).$method($($argument),*),
            Unix(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        forward!(self.poll_read(context, buffer))
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_shutdown(context))
    }
}
