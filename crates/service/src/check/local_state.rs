//! The data that local answers and arrears both use: the engine's [`LocalFallback`] under its lock, and the
//! means to wake those who act on it.
//!
//! A node gives [local answers](super::FallbackDecider) when no exact decision comes in time. What it
//! must tell the log afterwards are its [arrears](super::DeferredWrites).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tokio::sync::Notify;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::local::LocalFallback;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};

use crate::{Core, lock};

/// The memory for local answers on a node without a budget.
const BYTES_MAX: u64 = 8 << 20;

/// The most resets that are left to whoever takes the lock next.
const RESETS_MAX: usize = 256;

/// What the service keeps for local answers.
pub(super) struct LocalState {
    local: Mutex<LocalFallback>,
    /// Raft's thread leaves resets here, because a thread with the lock may have lost its
    /// processor.
    pub(super) reset_sender: SyncSender<Charge>,
    reset_receiver: Mutex<Receiver<Charge>>,
    /// The latest time that a single node has used for private counters. Relaxed: the lock orders
    /// its uses.
    pub(super) latest_nanos: AtomicU64,
    /// Wakes the task that sends corrections.
    pub(super) wake_flusher: Arc<Notify>,
    /// Wakes whoever notes arrears on the disk.
    pub(super) writes_deferred: Notify,
    /// A runtime that outlasts those of the frontends.
    pub(super) background_runtime: OnceLock<tokio::runtime::Handle>,
    /// The tasks that go on waiting for outcomes on the `lasting` runtime.
    pub(super) background_tasks: Mutex<tokio::task::JoinSet<()>>,
    /// How long checks on the HTTP and Redis ports wait for the log.
    pub(super) decision_timeout: OnceLock<Nanos>,
}

impl LocalState {
    pub(super) fn new() -> Self {
        let local = Mutex::new(LocalFallback::new(BYTES_MAX));
        let (reset_sender, resets) = sync_channel(RESETS_MAX);
        Self {
            local,
            reset_sender,
            reset_receiver: Mutex::new(resets),
            latest_nanos: AtomicU64::new(0),
            wake_flusher: Arc::default(),
            writes_deferred: Notify::new(),
            background_runtime: OnceLock::new(),
            background_tasks: Mutex::default(),
            decision_timeout: OnceLock::new(),
        }
    }

    /// The time of private counters, which neither jumps nor goes back. Cluster time jumps when a
    /// member catches up, so a member takes its uptime. On a single node only the stamps of threads
    /// differ a little.
    pub(super) fn fallback_time(&self, core: &Core, now: Now) -> Now {
        let nanos = if core.can_time_jump() {
            core.uptime().get()
        } else {
            let nanos = now.time.as_nanos();
            self.latest_nanos.fetch_max(nanos, Ordering::Relaxed).max(nanos)
        };
        Now { time: Timestamp::from_nanos(nanos), ..now }
    }

    /// Says that the node may owe the log something new.
    pub(super) fn notify_deferred_writes(&self) {
        self.wake_flusher.notify_one();
        self.writes_deferred.notify_one();
    }

    /// Takes the lock, and first performs the resets that Raft's thread has left in `reset`.
    pub(super) fn lock(&self) -> MutexGuard<'_, LocalFallback> {
        let mut local = lock(&self.local);
        for charge in lock(&self.reset_receiver).try_iter().take(RESETS_MAX) {
            local.reset(&[charge]);
        }
        local
    }
}
