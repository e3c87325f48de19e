//! Memory accounting for connection buffers.
//!
//! Slow clients must not exhaust a node's memory with partial requests or unread replies. Each
//! connection has a small allowance, and borrows anything beyond it from a shared pool.

use std::sync::atomic::Ordering;

use tollkeeper_service::UnservedCause;

use super::reporter::UnservedReporter;

/// How much a connection may buffer without borrowing from the pool.
const BASE_BYTES: u64 = 8 << 10;

/// The maximum size of a read while the pool is low, so that fewer requests wait in memory.
const SHORT_READ_BYTES: usize = 1024;

/// The estimated memory of a request that waits for the log, per byte on the wire.
pub(super) const WAITING_BYTES_PER_BYTE: usize = 16;

pub(super) const NO_MEMORY: &str = "connections have used up their part of the server's memory";

/// The accounted size of one buffer. Dropping the guard returns the bytes to the pool.
#[derive(Default)]
pub(super) struct BufferMemoryGuard {
    reporter: UnservedReporter,
    bytes: usize,
}

impl BufferMemoryGuard {
    pub(super) fn new(reporter: &UnservedReporter) -> Self {
        Self { reporter: reporter.clone(), bytes: 0 }
    }

    /// Records the new size. If it exceeds the budget, reports the shortage and returns false, and
    /// the caller must free the buffer.
    #[inline]
    pub(super) fn try_resize(&mut self, bytes: usize) -> bool {
        if bytes == self.bytes || self.update_accounting(bytes) {
            return true;
        }
        self.reporter.report(UnservedCause::TooManyConnections, &NO_MEMORY);
        false
    }

    /// Behaves like `try_resize`, but always accepts up to `BASE_BYTES`. Use this for at most one
    /// buffer per connection.
    #[inline]
    pub(super) fn try_resize_if_long(&mut self, bytes: usize) -> bool {
        if bytes as u64 > BASE_BYTES {
            return self.try_resize(bytes);
        }
        self.resize(bytes);
        true
    }

    /// Records the new size, even if it exceeds the budget. Use this for memory that is freed soon
    /// anyway, such as requests that wait for the log.
    #[inline]
    pub(super) fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.update_accounting(bytes);
        }
    }

    /// Returns how many bytes to read next, given `headroom` free bytes in the buffer.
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

        let borrowed_before = before.saturating_sub(BASE_BYTES);
        let borrowed_after = after.saturating_sub(BASE_BYTES);
        borrowed_before == borrowed_after
            || account.connections.try_resize_buffer(borrowed_before, borrowed_after, to)
    }
}

impl Drop for BufferMemoryGuard {
    fn drop(&mut self) {
        self.resize(0);
    }
}
