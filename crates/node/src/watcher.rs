//! Detects changes to files by polling their contents once per second.
//!
//! Comparing contents works however a file is changed: written in place, replaced, or reached
//! through a symbolic link that now points elsewhere. New contents may be half written, so they are
//! reported only once two consecutive reads agree. SIGHUP reports the current contents immediately,
//! even if they are unchanged.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::Signal;
use tokio::time::{Interval, MissedTickBehavior};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A watcher of files. `T` holds their contents, or the reason why they cannot be read.
pub(super) struct Watcher<T> {
    read: Arc<dyn Fn() -> T + Send + Sync>,
    current: T,
    /// New contents that have been read once, and await confirmation.
    candidate: Option<T>,
    sighup: Signal,
    ticks: Interval,
}

impl<T: PartialEq + Send + 'static> Watcher<T> {
    /// Creates a watcher that compares the results of `read` with `current`, the contents that are
    /// already loaded. `read` may block.
    pub(super) fn new(
        current: T,
        sighup: Signal,
        read: impl Fn() -> T + Send + Sync + 'static,
    ) -> Self {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { read: Arc::new(read), current, candidate: None, sighup, ticks }
    }

    /// Waits for a change or SIGHUP, and returns the contents.
    pub(super) async fn changed(&mut self) -> &T {
        loop {
            let is_signalled = tokio::select! {
                signalled = self.sighup.recv() => signalled.is_some(),
                _ = self.ticks.tick() => false,
            };
            let read = Arc::clone(&self.read);
            let Ok(found) = tokio::task::spawn_blocking(move || read()).await else { continue };

            if !is_signalled {
                if found == self.current {
                    self.candidate = None;
                    continue;
                }
                if self.candidate.as_ref() != Some(&found) {
                    self.candidate = Some(found);
                    continue;
                }
            }
            self.candidate = None;
            self.current = found;
            return &self.current;
        }
    }
}
