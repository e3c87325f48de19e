//! Keeps the order of requests when a client [moves to the leader](super::leader).
//!
//! For example, a release may still be on its way through the old node. A check that went straight
//! to the leader could overtake it, and find the permit in use. So checks wait for the reports and
//! releases that began before the move.

use core::mem;
use core::sync::atomic::AtomicBool;
use core::sync::atomic::Ordering::Relaxed;
use core::time::Duration;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{RwLock, watch};
use tokio::time::timeout;

#[derive(Debug, Default)]
pub(super) struct Drain {
    /// Has a receiver for each running report or release that began after the last move.
    in_flight: Mutex<watch::Sender<()>>,
    /// Locked for writing while checks must wait.
    gate: RwLock<()>,
    /// Whether `gate` is locked, so that checks need not touch it otherwise. It is set before the
    /// node in use changes, so a check that sees the new node sees this too.
    is_closed: AtomicBool,
}

impl Drain {
    /// A report or a release calls this before it chooses its node, and keeps the result until it
    /// has ended.
    pub(super) fn track(&self) -> watch::Receiver<()> {
        self.lock_in_flight().subscribe()
    }

    /// A check calls this after it has chosen its node.
    pub(super) async fn wait(&self) {
        if self.is_closed.load(Relaxed) {
            drop(self.gate.read().await);
        }
    }

    /// Calls `switch`, which says whether it has changed the node in use. If so, checks wait until
    /// the earlier reports and releases have ended.
    pub(super) async fn switch_and_drain(&self, wait_max: Duration, switch: impl FnOnce() -> bool) {
        let _shut = self.gate.write().await;
        self.is_closed.store(true, Relaxed);
        if switch() {
            let earlier = mem::take(&mut *self.lock_in_flight());
            let _ = timeout(wait_max, earlier.closed()).await;
        }
        self.is_closed.store(false, Relaxed);
    }

    fn lock_in_flight(&self) -> MutexGuard<'_, watch::Sender<()>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
