//! Runs a worker's ready connections in phases: all read, then all decide, then all write.
//!
//! A system call leaves the CPU's caches and branch predictors cold, so consecutive decisions are
//! cheaper. A client with many connections also wakes only once for all its replies.
//!
//! A connection joins this *lockstep* by yielding after its read and before its write. It never
//! waits for input that has not arrived. Yielding costs an extra poll even if no other connection
//! is ready, so the worker backs off after several such misses.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;

/// The backoff starts after this many consecutive joins found no other connection.
const MISSES_MAX: u32 = 3;

/// The number of reads that skip the lockstep during a backoff.
const BACKOFF_READS: u32 = 64;

/// The lockstep state that a worker's connections share.
#[derive(Default)]
pub(super) struct Lockstep {
    /// Incremented whenever a connection enters or leaves `join`.
    progress: Cell<u32>,
    misses: Cell<u32>,
    backoff_remaining: Cell<u32>,
}

impl Lockstep {
    /// Returns whether a connection that has just read should call [`Self::join`]. Call it once per
    /// read, because it counts down the backoff.
    #[inline]
    pub(super) fn should_join(&self) -> bool {
        self.backoff_remaining.replace(self.backoff_remaining.get().saturating_sub(1)) == 0
    }

    /// Lets the other ready connections read, and returns whether there were any. If so, the caller
    /// should call [`yield_to_ready`] before it writes.
    pub(super) async fn join(&self) -> bool {
        let own_progress = self.progress.get().wrapping_add(1);
        self.progress.set(own_progress);
        yield_to_ready().await;
        let others_ran = self.progress.get() != own_progress;
        self.progress.update(|progress| progress.wrapping_add(1));

        self.misses.update(|misses| if others_ran { 0 } else { misses.saturating_add(1) });
        if self.misses.get() >= MISSES_MAX {
            self.backoff_remaining.set(BACKOFF_READS);
        }
        others_ran
    }
}

/// Moves this task to the back of the run queue. Unlike `yield_now`, this does not make the runtime
/// poll for I/O, which would cost a system call.
pub(super) async fn yield_to_ready() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if core::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lone_reads_rarely_try_and_reads_that_come_together_go_in_step() {
        let lockstep = Lockstep::default();
        let mut attempts = 0;
        for _ in 0..MISSES_MAX + 10 * (BACKOFF_READS + 1) + BACKOFF_READS {
            if lockstep.should_join() {
                attempts += 1;
                assert!(!lockstep.join().await);
            }
        }
        assert_eq!(attempts, MISSES_MAX + 10);

        let read = async || lockstep.should_join() && lockstep.join().await;
        for _ in 0..100 {
            assert_eq!(tokio::join!(biased; read(), read(), read()), (true, true, true));
        }
    }
}
