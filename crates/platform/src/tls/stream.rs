//! One stream type for plain TCP, TLS and Unix socket connections, so that a frontend needs only
//! one loop. The cost is one branch per read or write.

use std::io::{self, IoSlice, Read, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::unix::UnixConnection;

pub use Stream::{Encrypted, Plain, Unix};

/// An open connection.
#[derive(Debug)]
pub enum Stream {
    Plain(TcpStream),
    /// A TLS connection whose handshake is complete.
    Encrypted(Box<TlsStream<TcpStream>>),
    /// A Unix socket, which never uses TLS.
    Unix(UnixConnection),
}

impl Stream {
    /// Writes as many bytes as possible without waiting.
    ///
    /// # Errors
    ///
    /// Fails with `WouldBlock` if nothing can be written now, or with the connection's error.
    #[inline]
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Plain(stream) => stream.try_write(bytes),
            Unix(stream) => stream.socket()?.get_ref().write(bytes),
            Encrypted(stream) => {
                // No task is woken for this write. If TLS buffers any bytes, the caller must flush.
                let mut context = Context::from_waker(Waker::noop());
                match Pin::new(stream).poll_write(&mut context, bytes) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Returns whether all written bytes have reached the socket. TLS may buffer bytes until the
    /// stream is flushed.
    #[inline]
    pub fn is_flushed(&self) -> bool {
        match self {
            Plain(_) | Unix(_) => true,
            Encrypted(stream) => !stream.get_ref().1.wants_write(),
        }
    }

    /// Reads into `buffer`, and returns the number of bytes, which is 0 at the end of the stream.
    ///
    /// On a TCP socket that is ready, this costs half as much as `poll_read`, because it bypasses
    /// tokio's cooperative scheduling. After filling the buffer, the caller must therefore yield or
    /// call [`Self::poll_readable`].
    ///
    /// # Errors
    ///
    /// Fails with the connection's error.
    #[inline]
    pub fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if let Plain(stream) = &*self {
            let mut received = 0;
            let result = stream.try_io(Interest::READABLE, || {
                received = (&*SockRef::from(stream)).read(buffer)?;
                // A short read has drained the socket, and this error clears its readiness.
                let is_drained = 0 < received && received < buffer.len();
                if is_drained { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
            match result {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Poll::Ready(Err(error));
                }
                Err(_) if received == 0 => {}
                _ => return Poll::Ready(Ok(received)),
            }
        }

        let mut buffer = ReadBuf::new(buffer);
        Pin::new(self).poll_read(context, &mut buffer).map_ok(|()| buffer.filled().len())
    }

    /// Returns `Pending` only if a read would, and costs less than that read.
    ///
    /// # Errors
    ///
    /// Fails if the socket is no longer registered with a runtime.
    #[inline]
    pub fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Plain(stream) => stream.poll_read_ready(context),
            // TLS may have buffered input.
            Encrypted(_) | Unix(_) => Poll::Ready(Ok(())),
        }
    }

    /// Waits until the socket reports an error, such as a connection reset.
    ///
    /// # Errors
    ///
    /// Fails if the socket is no longer registered with a runtime.
    pub async fn wait_for_error(&self) -> io::Result<()> {
        match self {
            Plain(stream) => stream.ready(Interest::ERROR).await.map(drop),
            Encrypted(stream) => stream.get_ref().0.ready(Interest::ERROR).await.map(drop),
            Unix(stream) => stream.socket()?.ready(Interest::ERROR).await.map(drop),
        }
    }

    /// Registers the socket with the current runtime instead of the previous one. Briefly needs a
    /// second file descriptor.
    ///
    /// # Errors
    ///
    /// Fails on an operating system error. The stream then keeps working through its old runtime.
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

    /// Holds back small writes until the stream is uncorked or shut down, for at most 200 ms. The
    /// last bytes and the end of the stream then arrive together. Has an effect only on Linux.
    ///
    /// # Errors
    ///
    /// Fails on an operating system error.
    pub fn set_cork(&self, is_corked: bool) -> io::Result<()> {
        let socket = match self {
            Plain(stream) => stream,
            Encrypted(stream) => stream.get_ref().0,
            Unix(_) => return Ok(()),
        };
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(socket).set_tcp_cork(is_corked)?;
        #[cfg(not(target_os = "linux"))]
        let _ = (socket, is_corked);
        Ok(())
    }

    pub fn local_ip(&self) -> Option<IpAddr> {
        let socket = match self {
            Plain(stream) => stream,
            Encrypted(stream) => stream.get_ref().0,
            Unix(_) => return None,
        };
        Some(socket.local_addr().ok()?.ip().to_canonical())
    }

    /// Returns the certificate that the other end presented, if any. The handshake has verified it
    /// against our CA.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        match self {
            Plain(_) | Unix(_) => None,
            Encrypted(stream) => stream.get_ref().1.peer_certificates()?.first(),
        }
    }
}

/// Forwards a method call on a pinned [`Stream`] to the underlying connection.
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

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    async fn receive(stream: &mut Stream) -> Vec<u8> {
        let mut buffer = [0; 4];
        let received = poll_fn(|context| stream.poll_receive(context, &mut buffer)).await.unwrap();
        buffer[..received].to_vec()
    }

    #[tokio::test]
    async fn a_short_read_waits_for_more_input_and_a_full_read_does_not() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut stream = Plain(listener.accept().await.unwrap().0);
        let context = &mut Context::from_waker(Waker::noop());

        for _ in 0..2 {
            client.write_all(b"abcdef").unwrap();
            assert_eq!(receive(&mut stream).await, b"abcd");
            assert!(stream.poll_readable(context).is_ready());
            assert_eq!(receive(&mut stream).await, b"ef");
            assert!(stream.poll_readable(context).is_pending());
        }

        client.write_all(b"abcd").unwrap();
        assert_eq!(receive(&mut stream).await, b"abcd");
        assert!(stream.poll_receive(context, &mut [0; 4]).is_pending());

        client.write_all(b"z").unwrap();
        drop(client);
        assert_eq!(receive(&mut stream).await, b"z");
        assert_eq!(receive(&mut stream).await, b"");
    }
}
