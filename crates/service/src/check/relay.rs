//! Wakes a frontend's thread once for all the requests that a log entry completes.
//!
//! The runtime makes a system call for each task that another thread wakes, even if the task's
//! thread is already awake. So the Raft thread only queues the tasks. The first one wakes the
//! thread's *relay*, a task that wakes the others from within the thread.

use std::cell::OnceCell;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;

use crate::lock;

thread_local!(static RELAY: OnceCell<Arc<WakeRelay>> = const { OnceCell::new() });

/// One thread's queue of tasks to wake.
#[derive(Default)]
struct WakeRelay {
    /// Has at most one entry for each poll of a read that waits for the log.
    due: Mutex<Vec<Arc<RelayWaker>>>,
    has_due: Notify,
}

/// A waker that queues `task` on its thread's relay.
struct RelayWaker {
    relay: Arc<WakeRelay>,
    task: Waker,
    /// Whether the waker was used since the last poll.
    is_woken: AtomicBool,
}

impl Wake for RelayWaker {
    fn wake(self: Arc<Self>) {
        // Release pairs with the swap in `begin_poll`, so the next poll sees the cause of the wakeup.
        if self.is_woken.swap(true, Ordering::Release) {
            return;
        }

        let mut due = lock(&self.relay.due);
        let is_first = due.is_empty();
        due.push(Arc::clone(&self));
        drop(due);

        if is_first {
            self.relay.has_due.notify_one();
        }
    }
}

/// Runs this thread's relay, which must keep running for as long as the thread serves requests.
///
/// On a thread without a relay, tasks are woken individually.
pub async fn run_wake_relay() {
    let relay = RELAY.with(|relay| Arc::clone(relay.get_or_init(Arc::default)));
    let mut due_wakers = Vec::new();
    loop {
        relay.has_due.notified().await;
        core::mem::swap(&mut due_wakers, &mut lock(&relay.due));
        for waker in due_wakers.drain(..) {
            waker.task.wake_by_ref();
        }
    }
}

/// A cached waker for polling a future through the thread's relay. `None` before the first poll,
/// and on a thread without a relay.
#[derive(Default)]
pub(super) struct RelayPoller(Option<Arc<RelayWaker>>);

impl RelayPoller {
    /// Polls `reply` so that its wakeup goes through the relay, if this thread has one.
    pub(super) fn poll<F: Future + Unpin>(
        &mut self,
        reply: &mut F,
        context: &Context<'_>,
    ) -> Poll<F::Output> {
        let Some(waker) = self.begin_poll(context) else { return Poll::Pending };
        Pin::new(reply).poll(&mut Context::from_waker(&waker))
    }

    /// Returns the waker to poll with, which goes through the relay if this thread has one.
    ///
    /// Returns `None` if the waker of the last poll has not been used yet. A connection with many
    /// reads in flight then polls only those that can make progress.
    pub(super) fn begin_poll(&mut self, context: &Context<'_>) -> Option<Waker> {
        let task = context.waker();
        match &self.0 {
            Some(waker) if waker.task.will_wake(task) => {
                // Acquire pairs with the swap in `wake`.
                if !waker.is_woken.swap(false, Ordering::Acquire) {
                    return None;
                }
            }
            _ => {
                self.0 = RELAY.with(|relay| relay.get().cloned()).map(|relay| {
                    Arc::new(RelayWaker { relay, task: task.clone(), is_woken: false.into() })
                });
            }
        }
        Some(self.0.clone().map_or_else(|| task.clone(), Waker::from))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn entries_with_answers() {
        let [of_relay, of_tasks] = [(); 2].map(|()| Arc::new(Wakes::default()));
        let wakes = || [&of_relay, &of_tasks].map(|wakes| wakes.0.swap(0, Ordering::SeqCst));
        let wakers = [&of_relay, &of_tasks].map(|wakes| Waker::from(Arc::clone(wakes)));
        let [mut in_relay, in_task] = wakers.each_ref().map(Context::from_waker);
        let mut relay = pin!(run_wake_relay());
        assert!(relay.as_mut().poll(&mut in_relay).is_pending());

        for answers in [1, 50, 2] {
            let mut replies = Vec::new();
            for answer in 0..answers {
                let (sender, mut reply) = oneshot::channel();
                let mut poller = RelayPoller::default();
                assert!(poller.poll(&mut reply, &in_task).is_pending());
                assert!(poller.begin_poll(&in_task).is_none(), "nothing has happened yet");
                sender.send(answer).unwrap();
                replies.push((poller, reply));
            }
            assert_eq!(wakes(), [1, 0]);

            assert!(relay.as_mut().poll(&mut in_relay).is_pending());
            assert_eq!(wakes(), [0, answers]);
            for (answer, (poller, reply)) in replies.iter_mut().enumerate() {
                assert_eq!(poller.poll(reply, &in_task), Poll::Ready(Ok(answer)));
            }
        }
    }

    /// On a thread of its own, because a thread keeps its relay.
    #[test]
    fn any_number_of_answers_wake_the_thread_once_and_each_task_once() {
        std::thread::spawn(entries_with_answers).join().unwrap();
    }
}
