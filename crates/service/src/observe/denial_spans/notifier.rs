//! Lets the store's thread sleep while there are neither denials nor queries.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

/// Any thread may ring it, and one thread waits for it.
#[derive(Default)]
pub(super) struct Notifier {
    is_notified: AtomicBool,
    waiter: OnceLock<Thread>,
}

impl Notifier {
    /// Ends the wait, or else the next one. Until then, further calls only read a flag.
    #[inline]
    pub(super) fn notify(&self) {
        if !self.is_notified.load(Ordering::SeqCst) {
            self.is_notified.store(true, Ordering::SeqCst);
            if let Some(waiter) = self.waiter.get() {
                waiter.unpark();
            }
        }
    }

    /// Parks this thread for at most `time_max`, unless the bell has rung since the last call.
    pub(super) fn wait(&self, time_max: Duration) {
        self.waiter.get_or_init(thread::current);
        if !self.is_notified.swap(false, Ordering::SeqCst) {
            thread::park_timeout(time_max);
        }
    }
}
