//! Buffers input from a Unix socket while a write is blocked.
//!
//! Many clients write a whole pipeline before they read any reply. The kernel buffers megabytes for
//! TCP, but only about 200 KB for a Unix socket. Beyond that, client and server would deadlock on
//! their writes unless the server kept reading.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tollkeeper_platform::tls::{Stream, Unix};

use crate::buffer_memory::BufferMemoryGuard;

const BYTES_MAX: usize = 32 << 20;

/// The report for a connection that ends with a full read-ahead buffer.
pub(super) const TOO_LONG: &str = "a client has sent a pipeline of over 32 MiB without reading \
    replies. Only the first commands ran, and a retry runs them again: send shorter pipelines";

pub(super) struct ReadAhead {
    bytes: VecDeque<u8>,
    memory: BufferMemoryGuard,
}

impl ReadAhead {
    pub(super) fn new(memory: BufferMemoryGuard) -> Self {
        Self { bytes: VecDeque::new(), memory }
    }

    /// Returns whether another read of `read_bytes` could exceed `BYTES_MAX`.
    pub(super) fn is_full(&self, read_bytes: usize) -> bool {
        self.bytes.len() + read_bytes > BYTES_MAX
    }

    /// Buffers the input that is ready, if `stream` is a Unix socket. Fails if the memory budget is
    /// exhausted.
    pub(super) fn fill(
        &mut self,
        stream: &mut Stream,
        scratch: &mut [u8],
        context: &mut Context<'_>,
    ) -> io::Result<()> {
        while matches!(stream, Unix(_)) && !self.is_full(scratch.len()) {
            let mut buffer = ReadBuf::new(scratch);
            let polled = Pin::new(&mut *stream).poll_read(context, &mut buffer)?;
            if polled.is_pending() || buffer.filled().is_empty() {
                break;
            }

            let needed = self.bytes.len() + buffer.filled().len();
            let capacity = needed.next_power_of_two().max(self.bytes.capacity());
            if !self.memory.try_resize(capacity) {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            self.bytes.reserve_exact(capacity - self.bytes.len());
            self.bytes.extend(buffer.filled());
        }
        Ok(())
    }

    /// Reads buffered input first, and from `stream` only if there is none.
    #[inline]
    pub(super) fn poll_read(
        &mut self,
        stream: &mut Stream,
        buffer: &mut ReadBuf<'_>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes.is_empty() {
            return Pin::new(stream).poll_read(context, buffer);
        }

        let (front, _) = self.bytes.as_slices();
        let count = front.len().min(buffer.remaining());
        buffer.put_slice(&front[..count]);
        self.bytes.drain(..count);
        if self.bytes.is_empty() {
            self.bytes = VecDeque::new();
            self.memory.resize(0);
        }
        Poll::Ready(Ok(()))
    }
}
