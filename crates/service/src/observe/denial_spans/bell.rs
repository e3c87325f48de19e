//! Lets the store's thread sleep while there are neither denials nor queries.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

/// Any thread may ring it, and one thread waits for it.
#[derive(Default)]
pub(super) struct Bell {
    has_rung: AtomicBool,
    waiter: OnceLock<Thread>,
}

impl Bell {
    /// Ends the wait, or else the next one. Until then, further calls only read a flag.
    #[inline]
    pub(super) fn ring(&self) {
        if !self.has_rung.load(Ordering::SeqCst) {
            self.has_rung.store(true, Ordering::SeqCst);
            if let Some(waiter) = self.waiter.get() {
                waiter.unpark();
            }
        }
    }

    /// Parks this thread for at most `time_max`, unless the bell has rung since the last call.
    pub(super) fn wait(&self, time_max: Duration) {
        self.waiter.get_or_init(thread::current);
        if !self.has_rung.swap(false, Ordering::SeqCst) {
            thread::park_timeout(time_max);
        }
    }
}
