//! Counts the open connections of a frontend, and limits them and their memory.
//!
//! An open connection counts with what it usually takes. For a long request or reply it borrows
//! more, and is refused if other connections have borrowed all that there is.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;
use tollkeeper_platform::metrics::cells::Protocol;

use crate::observe::unserved::Unserved;

/// Each port takes this many connections, however many the other ports have.
const CONNECTIONS_MIN: u64 = 32;

/// What TLS adds to a connection.
const TLS_BYTES: u64 = 32 << 10;

/// Buffers above this size only get three quarters of what there is to borrow. So a flood of long
/// requests leaves memory for many short ones.
const SMALL_BUFFER_BYTES_MAX: u64 = 16 << 10;

/// The memory of the connections of one or several ports. All operations are relaxed: each number
/// is read by itself.
pub(super) struct ConnectionMemory {
    open: AtomicU64,
    open_max: u64,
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

/// The open connections of a frontend.
pub struct Connections {
    open: AtomicU64,
    max: AtomicU64,
    workers: AtomicU64,
    /// Where their memory is counted, and the bytes of each. Unset: there is no budget.
    memory: OnceLock<(Arc<ConnectionMemory>, u64)>,
    /// Notified when a connection closes.
    closed: Notify,
    /// The frontend's callers that got no decision.
    pub unserved: Unserved,
}

/// An open connection. Dropping it reduces the count.
pub struct ConnectionGuard(Arc<Connections>);

impl Connections {
    /// No open connections, and at most `max` of them later.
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

    /// Counts the memory of the connections in `pool`. Call it before the port opens.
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
        // Only the first call counts.
        let _ = self.memory.set((Arc::clone(pool), bytes_each));
    }

    /// Counts a new connection. Returns `None` if there are too many, or there is no memory for it.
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

    /// Changes what a connection has borrowed, `from` one number of bytes `to` another. Returns
    /// whether it may keep that, for a buffer of `buffer` bytes. It always may if it is the only
    /// one that borrows. The change is counted even if the result is false.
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

    /// Whether half of what there is to borrow is gone.
    #[inline]
    pub fn is_memory_low(&self) -> bool {
        let Some((pool, _)) = self.memory.get() else { return false };
        pool.borrowed.load(Ordering::Relaxed) > pool.borrowed_max / 2
    }

    /// How many handshakes of TLS there is memory for.
    pub fn handshakes_max(&self) -> usize {
        self.memory
            .get()
            .map_or(usize::MAX, |(pool, _)| (pool.borrowed_max / TLS_BYTES / 2) as usize)
    }

    /// Waits until another connection may open. Only the task that accepts connections may call it.
    pub async fn wait_for_capacity(&self) {
        while self.open() >= self.max() {
            // If a connection closes just before this line, the notification is stored.
            self.closed.notified().await;
        }
    }

    /// The most connections that may be open at one time.
    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    /// Sets the maximum, before the port opens.
    pub fn set_max(&self, max: u64) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// How many threads serve the connections now.
    pub fn workers(&self) -> u64 {
        self.workers.load(Ordering::Relaxed)
    }

    /// Notes how many threads serve the connections now.
    pub fn set_workers(&self, count: u64) {
        self.workers.store(count, Ordering::Relaxed);
    }

    /// The number of open connections.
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
