//! Lets the connections that are ready together go in step: all read, then all decide, then all
//! write. A system call leaves the processor's caches and branch predictions cold, so decisions are
//! cheaper in a row. And a client with many connections wakes once for their replies.
//!
//! Nobody waits for input that has not arrived. But a connection that steps aside in vain pays for
//! one more poll, so a thread whose requests come alone tries it only now and then.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;

/// After this many tries in a row that found no other connection, the thread stops trying for
/// [`BACKOFF_READS`] reads.
const MISSES_MAX: u32 = 3;

/// How many reads pass without a try then.
const BACKOFF_READS: u32 = 64;

/// What the connections of one thread share to go in step.
#[derive(Default)]
pub(super) struct Lockstep {
    /// Changes whenever a connection steps aside after its read, and when it goes on.
    progress: Cell<u32>,
    misses: Cell<u32>,
    backoff_remaining: Cell<u32>,
}

impl Lockstep {
    /// Whether the connection that has just read should call [`Lockstep::join`]. Call it once for
    /// each read, because it also counts down a pause.
    #[inline]
    pub(super) fn should_join(&self) -> bool {
        self.backoff_remaining.replace(self.backoff_remaining.get().saturating_sub(1)) == 0
    }

    /// Lets the other ready connections read. Returns whether there were any. The caller should
    /// then [`yield_to_ready`] before it writes.
    pub(super) async fn join(&self) -> bool {
        let own_move = self.progress.get().wrapping_add(1);
        self.progress.set(own_move);
        yield_to_ready().await;
        let has_company = self.progress.get() != own_move;
        self.progress.update(|progress| progress.wrapping_add(1));

        self.misses.update(|misses| if has_company { 0 } else { misses.saturating_add(1) });
        if self.misses.get() >= MISSES_MAX {
            self.backoff_remaining.set(BACKOFF_READS);
        }
        has_company
    }
}

/// Lets the tasks that are ready run first. Unlike `yield_now`, it does not make the runtime look
/// for new input, which would be a system call.
pub(super) async fn yield_to_ready() {
    let mut has_stepped = false;
    poll_fn(|context| {
        if core::mem::replace(&mut has_stepped, true) {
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
