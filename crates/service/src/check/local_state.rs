//! The state that [local fallback](super::FallbackDecider) and [deferred
//! writes](super::DeferredWrites) share: the engine's [`LocalFallback`] behind a lock, and the
//! signals that wake the tasks using it. None of this state is replicated.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tokio::sync::Notify;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::local::LocalFallback;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};

use crate::{Core, lock};

use super::provisional_times::ProvisionalTimes;

/// The memory for local fallback on a node that has no memory budget.
const BYTES_MAX: u64 = 8 << 20;

/// How many counter resets can be queued before the sender has to take the lock.
const RESETS_MAX: usize = 256;

pub(super) struct LocalState {
    local: Mutex<LocalFallback>,
    /// Queues counter resets, so that the Raft thread does not wait for a lock whose holder may
    /// have been descheduled.
    reset_sender: SyncSender<Charge>,
    reset_receiver: Mutex<Receiver<Charge>>,
    /// Whether resets may be queued.
    has_resets: AtomicBool,
    /// The latest fallback time that a standalone node has used. Relaxed ordering is enough,
    /// because the lock orders its uses.
    pub(super) latest_nanos: AtomicU64,
    /// Never lock `local` while holding this lock.
    pub(super) provisional_times: Mutex<ProvisionalTimes>,
    /// The most that the node's time has been ahead of its uptime since the log last confirmed that
    /// time. Relaxed ordering is enough, because no other value depends on it.
    pub(super) lead_nanos_max: AtomicI64,
    /// Wakes the task that replicates deferred writes.
    pub(super) wake_flusher: Arc<Notify>,
    /// Wakes the task that records deferred writes on disk.
    pub(super) writes_deferred: Notify,
    /// The runtime that takes over waiting for outcomes when a frontend's runtime shuts down.
    pub(super) background_runtime: OnceLock<tokio::runtime::Handle>,
    /// The waits that have moved to `background_runtime`.
    pub(super) background_tasks: Mutex<tokio::task::JoinSet<()>>,
    /// How long checks on the HTTP and Redis ports wait for the log before they fall back.
    pub(super) decision_timeout: OnceLock<Nanos>,
}

impl LocalState {
    pub(super) fn new() -> Self {
        let local = Mutex::new(LocalFallback::new(BYTES_MAX));
        let (reset_sender, reset_receiver) = sync_channel(RESETS_MAX);
        Self {
            local,
            reset_sender,
            reset_receiver: Mutex::new(reset_receiver),
            has_resets: AtomicBool::new(false),
            latest_nanos: AtomicU64::new(0),
            provisional_times: Mutex::default(),
            lead_nanos_max: AtomicI64::new(i64::MIN),
            wake_flusher: Arc::default(),
            writes_deferred: Notify::new(),
            background_runtime: OnceLock::new(),
            background_tasks: Mutex::default(),
            decision_timeout: OnceLock::new(),
        }
    }

    /// Returns `now` on the clock of the fallback counters, which neither jumps nor moves
    /// backwards.
    ///
    /// Cluster time jumps when a member catches up, so a member uses its uptime. A standalone node
    /// only has to hide small differences between its threads' timestamps.
    pub(super) fn fallback_time(&self, core: &Core, now: Now) -> Now {
        let nanos = if core.can_time_jump() {
            core.uptime().get()
        } else {
            let nanos = now.time.as_nanos();
            self.latest_nanos.fetch_max(nanos, Ordering::Relaxed).max(nanos)
        };
        Now { time: Timestamp::from_nanos(nanos), ..now }
    }

    /// Signals that there may be new deferred writes.
    pub(super) fn notify_deferred_writes(&self) {
        self.wake_flusher.notify_one();
        self.writes_deferred.notify_one();
    }

    /// Resets the charge's fallback counter before the next decision.
    pub(super) fn reset(&self, charge: Charge) {
        let is_queued = self.reset_sender.try_send(charge).is_ok();
        // Release pairs with the swap in `lock`, which then finds the reset in the queue.
        self.has_resets.swap(true, Ordering::Release);
        if !is_queued {
            self.lock().reset(&[charge]);
        }
    }

    /// Locks the fallback state, and applies the queued resets.
    pub(super) fn lock(&self) -> MutexGuard<'_, LocalFallback> {
        let mut local = lock(&self.local);
        if self.has_resets.load(Ordering::Relaxed) && self.has_resets.swap(false, Ordering::Acquire)
        {
            for charge in lock(&self.reset_receiver).try_iter().take(RESETS_MAX) {
                local.reset(&[charge]);
            }
        }
        local
    }
}
