//! Publishes how long this node has been waiting for the log, for lock-free reads from any thread.
//!
//! `Proposals` writes the values, and frontends use them to decide whether a request should wait
//! for the log at all. Times are nanoseconds on the monotonic clock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_engine::batch::{LogHealth, SubmitError};
use tollkeeper_engine::time::Nanos;

use crate::timing::Timing;

#[derive(Default)]
pub(crate) struct Progress {
    /// The start of the longest current wait plus one, or 0 if nothing is waiting.
    waiting_since: AtomicU64,
    is_leaderless: AtomicBool,
    /// Whether this node has applied one of its own proposals since it started.
    has_caught_up: AtomicBool,
}

impl Progress {
    /// Publishes the start of the longest current wait. `None` means that nothing is waiting.
    pub(crate) fn record_wait(&self, since: Option<u64>, has_leader: bool) {
        self.is_leaderless.store(!has_leader, Ordering::Relaxed);
        // Pairs with the Acquire load in `log_health`, so a reader that sees the wait also sees
        // `is_leaderless`.
        self.waiting_since.store(since.map_or(0, |since| since + 1), Ordering::Release);
    }

    pub(crate) fn record_caught_up(&self) {
        // Pairs with the Acquire load in `has_caught_up`, so a reader that sees the flag also sees
        // the clock and the table as of the applied entry.
        self.has_caught_up.store(true, Ordering::Release);
    }

    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// Estimates the log's health, assuming that a new proposal would take at least as long as the
    /// longest current wait.
    ///
    /// For example, if a proposal has waited 80 ms, the log is late for a request that needs a
    /// response `within` 50 ms. `raw` reads the clock, and is called only if something is waiting.
    #[inline]
    pub(crate) fn log_health(
        &self,
        raw: impl FnOnce() -> u64,
        within: Option<Nanos>,
        timing: Timing,
    ) -> LogHealth {
        let Some(since) = self.waiting_since.load(Ordering::Acquire).checked_sub(1) else {
            return LogHealth::Healthy;
        };

        let waited = raw().saturating_sub(since);
        let is_leaderless = self.is_leaderless.load(Ordering::Relaxed);
        let reason = if is_leaderless { SubmitError::NoQuorum } else { SubmitError::SlowLog };
        if u128::from(waited) >= timing.stall_threshold().as_nanos() {
            LogHealth::Stalled(reason)
        } else if let Some(within) = within
            && waited >= within.get()
        {
            LogHealth::Late(reason)
        } else {
            LogHealth::Healthy
        }
    }
}
