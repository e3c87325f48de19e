//! Hashes the state on another thread, while entries are applied. The table serves one hash or one
//! snapshot at a time, and a hash gives way.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;
use tollkeeper_engine::state::PendingHash;

use crate::runtime::blocking::{at_low_priority, start_blocking};

/// A hash that another thread takes, or has taken.
pub(crate) struct Hashing {
    /// Cleared to make the other thread give up. No other data depends on it, so relaxed ordering
    /// is enough.
    is_wanted: Arc<AtomicBool>,
    /// Nothing is sent here. The other thread drops the sender once it no longer needs the table.
    uses_table: oneshot::Receiver<()>,
}

impl Hashing {
    /// Finishes a hash, and passes the result to `note`.
    pub(crate) fn start(
        hash: PendingHash,
        note: impl FnOnce(Option<u64>) + Send + 'static,
    ) -> Self {
        let is_wanted = Arc::new(AtomicBool::new(true));
        let (table_in_use, uses_table) = oneshot::channel();
        let hashing = Self { is_wanted: Arc::clone(&is_wanted), uses_table };
        let goes_on = move || {
            std::thread::yield_now();
            is_wanted.load(Ordering::Relaxed) && !table_in_use.is_closed()
        };
        start_blocking(move || note(at_low_priority("hash", || hash.finish(goes_on))));
        hashing
    }

    /// Returns once the table is free. The hash is given up if it still needs the table.
    pub(crate) async fn give_way(self) {
        self.is_wanted.store(false, Ordering::Relaxed);
        // Nothing is ever sent.
        let _ = self.uses_table.await;
    }
}
