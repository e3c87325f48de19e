//! A connection on a Unix socket that wakes its thread only for input.
//!
//! Tokio's own type always asks to be told of room for writing. On a Unix socket, Linux tells that
//! whenever the other end has read something, so each request would wake the thread twice. This
//! type asks only once a write has had to wait.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// The most bytes of one read. So much of the caller's buffer may have to be zeroed first.
const READ_BYTES_MAX: usize = 64 << 10;

/// A connection on a Unix socket. One task must do both its reads and its writes.
#[derive(Debug)]
pub struct UnixConnection {
    /// `None` if the runtime could not begin to watch for room. All calls then fail.
    socket: Option<AsyncFd<UnixStream>>,
    has_write_interest: bool,
}

impl UnixConnection {
    /// Takes a socket that does not block, within a runtime.
    ///
    /// # Errors
    /// The runtime cannot watch it.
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
            // The runtime has forgotten a read that was waiting, so the task must poll it again.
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
    // Safety: a `UnixStream` owns its one descriptor, and nothing replaces it in the `AsyncFd`.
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

            // A short read has emptied the socket. That saves the call that would say so.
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
