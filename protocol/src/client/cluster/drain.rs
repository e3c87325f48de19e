//! Preserves the order of requests when the client switches to the leader.
//!
//! A release may still be in transit through the old node. A check sent straight to the leader
//! could overtake the release, and find the permit still in use. Checks therefore wait for the
//! releases and reports that began before the switch.

use core::mem;
use core::sync::atomic::AtomicBool;
use core::sync::atomic::Ordering::Relaxed;
use core::time::Duration;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{RwLock, watch};
use tokio::time::timeout;

#[derive(Debug, Default)]
pub(super) struct Drain {
    /// Has one receiver for each running release or report that began after the last switch.
    in_flight: Mutex<watch::Sender<()>>,
    /// Write-locked during a switch.
    gate: RwLock<()>,
    /// Whether `gate` is locked, which lets `wait` skip the lock otherwise.
    ///
    /// `Relaxed` is enough: the flag is set before the `Release` that changes the preferred node,
    /// so a check that sees the new node also sees the flag.
    is_closed: AtomicBool,
}

impl Drain {
    /// Tracks a release or report until the returned value is dropped. Call this before choosing a
    /// node.
    pub(super) fn track(&self) -> watch::Receiver<()> {
        self.lock_in_flight().subscribe()
    }

    /// Waits for any switch in progress. A check must call this after choosing its node.
    pub(super) async fn wait(&self) {
        if self.is_closed.load(Relaxed) {
            drop(self.gate.read().await);
        }
    }

    /// Calls `switch`, which returns whether it changed the preferred node. If so, holds back
    /// checks until the calls tracked so far finish or `wait_max` elapses.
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
