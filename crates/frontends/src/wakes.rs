//! Helpers that avoid needless polls and timers on the request path.
//!
//! A task cannot tell which of its futures woke it, so it polls them all. A connection would thus
//! poll its timers and its shutdown signal for every request. A future that wakes its own task is
//! also polled once more for nothing.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// A waker that records whether it was woken, so that its futures are polled only then.
pub(super) struct FlagWaker {
    shared: Arc<Shared>,
    waker: Waker,
}

struct Shared {
    /// While this is set, the task is already due to poll, so further wakes do nothing.
    needs_poll: AtomicBool,
    task: Waker,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        // `Release` pairs with the `Acquire` in `take_woken`.
        if !self.needs_poll.swap(true, Ordering::Release) {
            self.task.wake_by_ref();
        }
    }
}

impl FlagWaker {
    /// Creates a waker for the current task, initially marked as woken. It must stay in that task.
    pub(super) async fn new() -> Self {
        let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let shared = Arc::new(Shared { needs_poll: AtomicBool::new(true), task });
        Self { waker: Arc::clone(&shared).into(), shared }
    }

    /// Clears the flag and, if it was set, returns the context to poll with.
    pub(super) fn take_woken(&self) -> Option<Context<'_>> {
        // `Acquire` pairs with the `Release` in `wake`.
        self.shared
            .needs_poll
            .swap(false, Ordering::Acquire)
            .then(|| Context::from_waker(&self.waker))
    }

    /// Makes the next `take_woken` succeed, without waking the task. The caller must poll before it
    /// waits.
    pub(super) fn mark_woken(&self) {
        // Relaxed ordering is enough: the same task reads the flag.
        self.shared.needs_poll.swap(true, Ordering::Relaxed);
    }
}

/// Polls `future` only after its own waker has fired. This suits timeouts that share a task with
/// requests.
pub(super) async fn poll_when_woken<F: Future>(future: F) -> F::Output {
    let waker = FlagWaker::new().await;
    let mut future = pin!(future);
    poll_fn(|_| {
        waker.take_woken().map_or(Poll::Pending, |mut context| future.as_mut().poll(&mut context))
    })
    .await
}

/// Works like `timeout`, but creates no timer if `future` is ready at once.
pub(super) async fn lazy_timeout<F: Future>(
    time_max: Duration,
    future: F,
) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    match poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await {
        Poll::Ready(output) => Ok(output),
        Poll::Pending => timeout(time_max, future).await,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::sync::oneshot;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_future_is_polled_at_first_and_when_it_is_woken() {
        let (sender, mut receiver) = oneshot::channel();
        let polls = Cell::new(0);
        let counted = poll_fn(|context| {
            polls.set(polls.get() + 1);
            pin!(&mut receiver).poll(context)
        });
        let busy = async {
            for _ in 0..10 {
                yield_now().await;
            }
            // From another task, so that only the waker can bring the last poll.
            tokio::spawn(async { sender.send(7) });
        };
        assert_eq!(tokio::join!(poll_when_woken(counted), busy).0, Ok(7));
        assert_eq!(polls.get(), 2);
    }
}
