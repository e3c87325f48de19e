//! A Unix socket connection that avoids spurious wakeups.
//!
//! Tokio's `UnixStream` always registers for write readiness. On a Unix socket, Linux signals write
//! readiness whenever the other end reads, so each request would wake the thread twice. This type
//! registers for it only after a write would have blocked.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// The maximum size of one read. This bounds how much of the caller's buffer must be zeroed first.
const READ_BYTES_MAX: usize = 64 << 10;

/// A connection on a Unix socket. A single task must do both its reads and its writes.
#[derive(Debug)]
pub struct UnixConnection {
    /// `None` if registering for write readiness failed. All operations then fail.
    socket: Option<AsyncFd<UnixStream>>,
    has_write_interest: bool,
}

impl UnixConnection {
    /// Wraps a non-blocking socket. Must be called within a runtime.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered with the runtime.
    pub fn new(socket: UnixStream) -> io::Result<Self> {
        let socket = register(socket, Interest::READABLE)?;
        Ok(Self { socket: Some(socket), has_write_interest: false })
    }

    pub(super) fn socket(&self) -> io::Result<&AsyncFd<UnixStream>> {
        self.socket.as_ref().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    fn poll_write_with(
        &mut self,
        context: &mut Context<'_>,
        write: impl Fn(&UnixStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        if !self.has_write_interest {
            match write(self.socket()?.get_ref()) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.add_write_interest()?,
                written => return Poll::Ready(written),
            }
            // Registering again discarded the waker of any pending read, so the task must poll
            // again.
            context.waker().wake_by_ref();
        }

        loop {
            let mut ready = ready!(self.socket()?.poll_write_ready(context))?;
            if let Ok(written) = ready.try_io(|socket| write(socket.get_ref())) {
                return Poll::Ready(written);
            }
        }
    }

    #[cold]
    fn add_write_interest(&mut self) -> io::Result<()> {
        let socket = self.socket.take().ok_or(ErrorKind::NotConnected)?.into_inner();
        self.socket = Some(register(socket, Interest::READABLE | Interest::WRITABLE)?);
        self.has_write_interest = true;
        Ok(())
    }
}

#[allow(unsafe_code)]
fn register(socket: UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    // SAFETY: `UnixStream` owns its descriptor, which stays open and unchanged until the `AsyncFd`
    // releases it.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

impl AsyncRead for UnixConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.socket()?.poll_read_ready(context))?;
            let read_bytes = buffer.remaining().min(READ_BYTES_MAX);
            let space = buffer.initialize_unfilled_to(read_bytes);
            let Ok(read) = ready.try_io(|socket| socket.get_ref().read(space)) else { continue };
            let read = read?;

            // A short read has drained the socket. Clearing readiness saves a read that would
            // block.
            if (1..read_bytes).contains(&read) {
                ready.clear_ready();
            }
            buffer.advance(read);
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for UnixConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, |mut socket| socket.write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, |mut socket| socket.write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket()?.get_ref().shutdown(Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// The long message fills the socket while a read of the same task waits.
    #[tokio::test]
    async fn an_echo_is_whole_and_only_a_full_socket_is_watched_for_writability() {
        for (bytes, fills_socket) in [(1, false), (4000, false), (8 << 20, true)] {
            let (near, far) = tokio::net::UnixStream::pair().unwrap();
            let near = UnixConnection::new(near.into_std().unwrap()).unwrap();
            tokio::spawn(async {
                let (mut from, mut to) = far.into_split();
                tokio::io::copy(&mut from, &mut to).await.unwrap();
            });

            let sent: Vec<u8> = (0..bytes).map(|index: u32| (index % 251) as u8).collect();
            let mut echo = Vec::new();
            let (mut reader, mut writer) = tokio::io::split(near);
            let write = async {
                writer.write_all(&sent).await?;
                writer.shutdown().await
            };
            tokio::try_join!(reader.read_to_end(&mut echo), write).unwrap();
            assert!(echo == sent, "{bytes}");
            assert_eq!(reader.unsplit(writer).has_write_interest, fills_socket);
        }
    }
}
