//! Finds out when files have changed, or when SIGHUP asks to load them again.
//!
//! Once a second the files are read and compared with the last contents. So it does not matter how
//! they were changed: an editor may write in place, a file may replace another, or a symbolic link
//! may lead to another directory. New contents may be half written, so they count only if they are
//! still the same a second later.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::Signal;
use tokio::time::{Interval, MissedTickBehavior};

/// How often the files are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Watches files. A `T` has their contents, or the reason why they cannot be read.
pub(super) struct Watcher<T> {
    read: Arc<dyn Fn() -> T + Send + Sync>,
    current: T,
    candidate: Option<T>,
    hang_up: Signal,
    ticks: Interval,
}

impl<T: PartialEq + Send + 'static> Watcher<T> {
    /// Watches what `read` reads. `current` is already loaded.
    pub(super) fn new(
        current: T,
        hang_up: Signal,
        read: impl Fn() -> T + Send + Sync + 'static,
    ) -> Self {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { read: Arc::new(read), current, candidate: None, hang_up, ticks }
    }

    /// Waits until the files must be loaded again, and returns their contents.
    pub(super) async fn changed(&mut self) -> &T {
        loop {
            let is_signalled = tokio::select! {
                signalled = self.hang_up.recv() => signalled.is_some(),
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
