//! Lets the store's thread sleep while there are no denials or queries.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

/// A wakeup flag with a single waiting thread.
#[derive(Default)]
pub(super) struct Notifier {
    is_notified: AtomicBool,
    waiter: OnceLock<Thread>,
}

impl Notifier {
    /// Ends the current wait, or else the next one. Until then, further calls only read the flag.
    #[inline]
    pub(super) fn notify(&self) {
        if !self.is_notified.load(Ordering::SeqCst) {
            self.is_notified.store(true, Ordering::SeqCst);
            if let Some(waiter) = self.waiter.get() {
                waiter.unpark();
            }
        }
    }

    /// Blocks until notified or for `time_max`, and may return early. Always call it from the same
    /// thread.
    pub(super) fn wait(&self, time_max: Duration) {
        self.waiter.get_or_init(thread::current);
        // Pairs with the load and store in `notify`.
        if !self.is_notified.swap(false, Ordering::SeqCst) {
            thread::park_timeout(time_max);
        }
    }
}
