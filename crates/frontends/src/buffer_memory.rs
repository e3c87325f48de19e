//! Counts the memory of a connection's buffers, so that clients cannot use up the node's.

use std::sync::atomic::Ordering;

use tollkeeper_service::UnservedCause;

use super::reporter::UnservedReporter;

/// Every connection may have this many bytes of buffers without borrowing.
const BASE_BYTES: u64 = 8 << 10;

/// The most that one read takes while there is little to borrow. Then fewer requests wait.
const SHORT_READ_BYTES: usize = 1024;

/// About what requests take while they wait for a cluster, for each of their bytes.
pub(super) const WAITING_BYTES_PER_BYTE: usize = 16;

/// What a client is told whose request finds no memory.
pub(super) const NO_MEMORY: &str = "connections have used up their part of the server's memory";

/// What one buffer of a connection has borrowed of the memory for all connections. Dropping it
/// gives that back.
#[derive(Default)]
pub(super) struct BufferMemoryGuard {
    reporter: UnservedReporter,
    bytes: usize,
}

impl BufferMemoryGuard {
    /// The loan for an empty buffer of the reporter's connection.
    pub(super) fn new(reporter: &UnservedReporter) -> Self {
        Self { reporter: reporter.clone(), bytes: 0 }
    }

    /// Notes the size of the buffer, and returns whether there is memory for it. If not, this
    /// reports the shortage, and the caller must free the buffer.
    #[inline]
    pub(super) fn try_resize(&mut self, bytes: usize) -> bool {
        if bytes == self.bytes || self.update_accounting(bytes) {
            return true;
        }
        self.reporter.report(UnservedCause::TooManyConnections, &NO_MEMORY);
        false
    }

    /// As [`BufferMemoryGuard::try_resize`], for a connection with only one such buffer. A short one is never
    /// refused.
    #[inline]
    pub(super) fn try_resize_if_long(&mut self, bytes: usize) -> bool {
        if bytes as u64 > BASE_BYTES {
            return self.try_resize(bytes);
        }
        self.resize(bytes);
        true
    }

    /// Notes a size without refusing it. This is for memory that is soon freed anyway, such as that
    /// of requests that wait for the cluster.
    #[inline]
    pub(super) fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.update_accounting(bytes);
        }
    }

    /// How many bytes the next read may take, if the buffer has `headroom` bytes free.
    #[inline]
    pub(super) fn read_max(&self, headroom: usize) -> usize {
        if self.reporter.is_memory_low() { headroom.min(SHORT_READ_BYTES) } else { headroom }
    }

    fn update_accounting(&mut self, bytes: usize) -> bool {
        let from = std::mem::replace(&mut self.bytes, bytes) as u64;
        let to = bytes as u64;
        let Some(account) = &self.reporter.0 else { return true };
        let before = account.buffer_bytes.load(Ordering::Relaxed);
        let after = before - from + to;
        account.buffer_bytes.store(after, Ordering::Relaxed);

        let had = before.saturating_sub(BASE_BYTES);
        let needs = after.saturating_sub(BASE_BYTES);
        had == needs || account.connections.try_resize_buffer(had, needs, to)
    }
}

impl Drop for BufferMemoryGuard {
    fn drop(&mut self) {
        self.resize(0);
    }
}
