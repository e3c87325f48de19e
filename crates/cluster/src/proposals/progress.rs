//! How long this node has waited for the log, in a form that every thread reads without a lock.
//!
//! Frontends learn from it whether a request should wait for the log at all. `proposals.rs` writes
//! it. The node has *caught up* once it has applied a proposal that it made since its start.
//!
//! Waits are measured in [raw time], the nanoseconds of this node's monotonic clock.
//!
//! [raw time]: crate::Clocks::raw

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_engine::batch::{LogHealth, SubmitError};
use tollkeeper_engine::time::Nanos;

use crate::timing::Timing;

#[derive(Default)]
pub(crate) struct Progress {
    /// The raw time at which the longest wait began, plus one. Zero: nothing waits.
    waiting_since: AtomicU64,
    is_leaderless: AtomicBool,
    has_caught_up: AtomicBool,
}

impl Progress {
    /// Publishes the raw time at which the longest wait began, or that nothing waits.
    pub(crate) fn record_wait(&self, since: Option<u64>, has_leader: bool) {
        self.is_leaderless.store(!has_leader, Ordering::Relaxed);
        // Pairs with the load in `log_health`: whoever sees a wait sees its reason.
        self.waiting_since.store(since.map_or(0, |since| since + 1), Ordering::Release);
    }

    pub(crate) fn record_caught_up(&self) {
        // Release: whoever sees this also sees the clock and the table of that entry.
        self.has_caught_up.store(true, Ordering::Release);
    }

    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// A new proposal is expected to take at least as long as the longest wait so far. For example,
    /// if one has waited for 80 ms, the log is late for a request that wants its answer `within` 50
    /// ms. `raw` reads the clock, and is called only if something waits.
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
