//! Hashes the state on another thread, while entries are applied. The table serves one hash or one
//! snapshot at a time, and a hash gives way.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;
use tollkeeper_engine::state::PendingHash;

use crate::runtime::blocking::{at_low_priority, spawn_blocking};

/// A hash that another thread takes, or has taken.
pub(crate) struct HashTask {
    /// Cleared to make the other thread give up. No other data depends on it, so relaxed ordering
    /// is enough.
    keep_running: Arc<AtomicBool>,
    /// Nothing is sent here. The other thread drops the sender once it no longer needs the table.
    table_released: oneshot::Receiver<()>,
}

impl HashTask {
    /// Finishes a hash, and passes the result to `note`.
    pub(crate) fn start(
        hash: PendingHash,
        on_hash: impl FnOnce(Option<u64>) + Send + 'static,
    ) -> Self {
        let keep_running = Arc::new(AtomicBool::new(true));
        let (table_in_use, table_released) = oneshot::channel();
        let hash_task = Self { keep_running: Arc::clone(&keep_running), table_released };
        let goes_on = move || {
            std::thread::yield_now();
            keep_running.load(Ordering::Relaxed) && !table_in_use.is_closed()
        };
        spawn_blocking(move || on_hash(at_low_priority("hash", || hash.finish(goes_on))));
        hash_task
    }

    /// Returns once the table is free. The hash is given up if it still needs the table.
    pub(crate) async fn cancel(self) {
        self.keep_running.store(false, Ordering::Relaxed);
        // Nothing is ever sent.
        let _ = self.table_released.await;
    }
}
