//! Limits the number of connections to a port, and the memory that they use.
//!
//! Each connection is charged a typical base cost when it is accepted. For a large request or
//! response it borrows more from a pool that several ports share, and is refused if the pool is
//! exhausted.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;
use tollkeeper_platform::metrics::cells::Protocol;

use crate::observe::unserved::Unserved;

/// A port may have this many connections even if other ports have exhausted the shared memory.
const CONNECTIONS_MIN: u64 = 32;

/// The additional base cost of a TLS connection.
const TLS_BYTES: u64 = 32 << 10;

/// The last quarter of the buffer pool is reserved for buffers up to this size, so that a flood of
/// large requests cannot starve small ones.
const SMALL_BUFFER_BYTES_MAX: u64 = 16 << 10;

/// The memory accounting that a set of ports shares, in bytes. Relaxed ordering is enough, because
/// each value is read independently.
pub(super) struct ConnectionMemory {
    /// The base cost of all open connections.
    open: AtomicU64,
    open_max: u64,
    /// Buffer memory beyond the base cost.
    borrowed: AtomicU64,
    borrowed_max: u64,
}

impl ConnectionMemory {
    pub(super) fn new(open_max: u64, borrowed_max: u64) -> Arc<Self> {
        Arc::new(Self {
            open: AtomicU64::new(0),
            open_max,
            borrowed: AtomicU64::new(0),
            borrowed_max,
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.open.load(Ordering::Relaxed) + self.borrowed.load(Ordering::Relaxed)
    }
}

/// The connection count and connection limit of one port.
pub struct Connections {
    open: AtomicU64,
    max: AtomicU64,
    /// The number of worker threads that serve the port.
    workers: AtomicU64,
    /// The shared pool, and the base cost of one connection in bytes. Unset if the node has no
    /// budget.
    memory: OnceLock<(Arc<ConnectionMemory>, u64)>,
    closed: Notify,
    /// The connections and calls on this port that got no decision.
    pub unserved: Unserved,
}

/// A guard that counts one connection as open until it is dropped.
pub struct ConnectionGuard(Arc<Connections>);

impl Connections {
    pub fn new(max: u64) -> Arc<Self> {
        Arc::new(Self {
            open: AtomicU64::new(0),
            max: AtomicU64::new(max),
            workers: AtomicU64::new(0),
            memory: OnceLock::new(),
            closed: Notify::new(),
            unserved: Unserved::default(),
        })
    }

    /// Charges this port's connections to `pool`. Call this before the port opens. Only the first
    /// call has an effect.
    pub(super) fn set_memory_pool(
        &self,
        pool: &Arc<ConnectionMemory>,
        protocol: Protocol,
        has_tls: bool,
    ) {
        let kibibytes = match protocol {
            Protocol::Binary => 12,
            Protocol::Resp => 16,
            Protocol::Http | Protocol::Admin => 32,
            Protocol::Envoy => 48,
        };
        let bytes_each = (kibibytes << 10) + if has_tls { TLS_BYTES } else { 0 };
        let _ = self.memory.set((Arc::clone(pool), bytes_each));
    }

    /// Counts a new connection. Returns `None` if the port is at its limit or out of memory.
    pub fn try_acquire(self: &Arc<Self>) -> Option<ConnectionGuard> {
        let before = self.open.fetch_add(1, Ordering::Relaxed);
        let has_memory = match self.memory.get() {
            Some((pool, bytes_each)) => {
                pool.open.fetch_add(*bytes_each, Ordering::Relaxed) + bytes_each <= pool.open_max
            }
            None => true,
        };

        let exceeds_budget = !has_memory && before >= CONNECTIONS_MIN;
        if before >= self.max() || exceeds_budget {
            self.release();
            return None;
        }
        Some(ConnectionGuard(Arc::clone(self)))
    }

    fn release(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        if let Some((pool, bytes_each)) = self.memory.get() {
            pool.open.fetch_sub(*bytes_each, Ordering::Relaxed);
        }
    }

    /// Changes a connection's borrowed bytes from `from` to `to`, for a buffer of `buffer` bytes.
    ///
    /// Returns whether the connection may keep the memory, which is always the case if it shrinks
    /// or is the only borrower. The change is recorded even if the result is `false`.
    pub fn try_resize_buffer(&self, from: u64, to: u64, buffer: u64) -> bool {
        let Some((pool, _)) = self.memory.get() else { return true };
        let borrowed_by_others =
            pool.borrowed.fetch_add(to.wrapping_sub(from), Ordering::Relaxed) - from;
        let max = if buffer > SMALL_BUFFER_BYTES_MAX {
            pool.borrowed_max / 4 * 3
        } else {
            pool.borrowed_max
        };
        to <= from || borrowed_by_others == 0 || borrowed_by_others + to <= max
    }

    /// Returns whether more than half of the buffer pool is borrowed.
    #[inline]
    pub fn is_memory_low(&self) -> bool {
        let Some((pool, _)) = self.memory.get() else { return false };
        pool.borrowed.load(Ordering::Relaxed) > pool.borrowed_max / 2
    }

    /// Returns how many concurrent TLS handshakes the budget allows.
    pub fn handshakes_max(&self) -> usize {
        self.memory
            .get()
            .map_or(usize::MAX, |(pool, _)| (pool.borrowed_max / TLS_BYTES / 2) as usize)
    }

    /// Waits until the port is below its connection limit. Only the accept task may call this.
    pub async fn wait_for_capacity(&self) {
        while self.open() >= self.max() {
            // `notify_one` stores a permit, so a close just before this line is not missed.
            self.closed.notified().await;
        }
    }

    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    /// Returns the connection limit, or fewer if the shared memory cannot hold that many
    /// connections even while the other ports have none.
    pub fn effective_max(&self) -> u64 {
        let Some((pool, bytes_each)) = self.memory.get() else { return self.max() };
        self.max().min((pool.open_max / bytes_each).max(CONNECTIONS_MIN))
    }

    /// Sets the connection limit. Call this before the port opens.
    pub fn set_max(&self, max: u64) {
        self.max.store(max, Ordering::Relaxed);
    }

    pub fn workers(&self) -> u64 {
        self.workers.load(Ordering::Relaxed)
    }

    pub fn set_workers(&self, count: u64) {
        self.workers.store(count, Ordering::Relaxed);
    }

    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.release();
        self.0.closed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the metric reported the setting, although the memory allowed far fewer.
    #[test]
    fn the_effective_maximum_is_the_number_of_connections_that_a_port_accepts() {
        for (memory, has_tls, expected) in
            [(1 << 20, false, 85), (2 << 20, true, 46), (0, false, 32), (1 << 30, false, 100)]
        {
            let connections = Connections::new(100);
            let pool = ConnectionMemory::new(memory, 0);
            connections.set_memory_pool(&pool, Protocol::Binary, has_tls);
            let open: Vec<_> = std::iter::from_fn(|| connections.try_acquire()).collect();
            assert_eq!([open.len() as u64, connections.effective_max()], [expected; 2]);
        }
    }
}
