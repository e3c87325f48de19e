//! Counts the open connections of a frontend, and limits them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use super::unserved::Unserved;

/// The open connections of a frontend.
pub struct Connections {
    open: AtomicU64,
    max: AtomicU64,
    /// Notified when a connection closes.
    ended: Notify,
    /// Its callers that got no decision.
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
            ended: Notify::new(),
            unserved: Unserved::default(),
        })
    }

    /// Counts a new connection. Returns `None` if there are too many.
    pub fn admit(self: &Arc<Self>) -> Option<ConnectionGuard> {
        if self.open.fetch_add(1, Ordering::Relaxed) >= self.max() {
            self.open.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        Some(ConnectionGuard(Arc::clone(self)))
    }

    /// Waits until another connection may open. Only the task that accepts connections may call it.
    pub async fn has_room(&self) {
        while self.open() >= self.max() {
            // If a connection closes just before this line, the notification is stored.
            self.ended.notified().await;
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

    /// The number of open connections.
    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        self.0.ended.notify_one();
    }
}
