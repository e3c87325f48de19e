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
/// [`PAUSE_READS`] reads.
const MISSES_MAX: u32 = 3;

/// How many reads pass without a try then.
const PAUSE_READS: u32 = 64;

/// What the connections of one thread share to go in step.
#[derive(Default)]
pub(super) struct Lockstep {
    /// Changes whenever a connection steps aside after its read, and when it goes on.
    moves: Cell<u32>,
    misses: Cell<u32>,
    pause_left: Cell<u32>,
}

impl Lockstep {
    /// Whether the connection that has just read should call [`Lockstep::join`]. Call it once for
    /// each read, because it also counts down a pause.
    #[inline]
    pub(super) fn is_worth_trying(&self) -> bool {
        self.pause_left.replace(self.pause_left.get().saturating_sub(1)) == 0
    }

    /// Lets the other ready connections read. Returns whether there were any. The caller should
    /// then [`step_aside`] before it writes.
    pub(super) async fn join(&self) -> bool {
        let own_move = self.moves.get().wrapping_add(1);
        self.moves.set(own_move);
        step_aside().await;
        let has_company = self.moves.get() != own_move;
        self.moves.update(|moves| moves.wrapping_add(1));

        self.misses.update(|misses| if has_company { 0 } else { misses.saturating_add(1) });
        if self.misses.get() >= MISSES_MAX {
            self.pause_left.set(PAUSE_READS);
        }
        has_company
    }
}

/// Lets the tasks that are ready run first. Unlike `yield_now`, it does not make the runtime look
/// for new input, which would be a system call.
pub(super) async fn step_aside() {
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
        let mut tries = 0;
        for _ in 0..MISSES_MAX + 10 * (PAUSE_READS + 1) + PAUSE_READS {
            if lockstep.is_worth_trying() {
                tries += 1;
                assert!(!lockstep.join().await);
            }
        }
        assert_eq!(tries, MISSES_MAX + 10);

        let read = async || lockstep.is_worth_trying() && lockstep.join().await;
        for _ in 0..100 {
            assert_eq!(tokio::join!(biased; read(), read(), read()), (true, true, true));
        }
    }
}
