//! Hashes the state on another thread, so that a checksum entry does not delay later entries.
//!
//! The table supports only one hash or snapshot at a time, and a snapshot takes precedence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;
use tollkeeper_engine::state::PendingHash;

use crate::runtime::blocking::{at_low_priority, spawn_blocking};

/// A handle to a running or finished hash. Dropping the handle abandons the hash.
pub(crate) struct HashTask {
    /// Cleared to abandon the hash. Relaxed ordering is enough: no other data is published through
    /// this flag.
    keep_running: Arc<AtomicBool>,
    /// Never receives a value. The hashing thread drops the sender once it no longer needs the
    /// table.
    table_released: oneshot::Receiver<()>,
}

impl HashTask {
    /// Finishes `hash` in the background, and passes the result to `on_hash`. The result is `None`
    /// if the hash was abandoned.
    pub(crate) fn start(
        hash: PendingHash,
        on_hash: impl FnOnce(Option<u64>) + Send + 'static,
    ) -> Self {
        let keep_running = Arc::new(AtomicBool::new(true));
        let (table_in_use, table_released) = oneshot::channel();
        let hash_task = Self { keep_running: Arc::clone(&keep_running), table_released };
        let should_continue = move || {
            std::thread::yield_now();
            keep_running.load(Ordering::Relaxed) && !table_in_use.is_closed()
        };
        spawn_blocking(move || on_hash(at_low_priority("hash", || hash.finish(should_continue))));
        hash_task
    }

    /// Abandons the hash if it still needs the table, and waits until the table is released.
    pub(crate) async fn cancel(self) {
        self.keep_running.store(false, Ordering::Relaxed);
        let _ = self.table_released.await;
    }
}
