//! Wakes a frontend's thread once for all the requests that a log entry completes.
//!
//! The runtime makes a system call for each task that another thread wakes, even if the task's
//! thread is already awake. So the Raft thread only queues the tasks. The first one wakes the
//! thread's *relay*, a task that wakes the others from within the thread.

use std::cell::OnceCell;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;

use crate::lock;

thread_local!(static RELAY: OnceCell<Arc<WakeRelay>> = const { OnceCell::new() });

/// One thread's queue of tasks to wake.
#[derive(Default)]
struct WakeRelay {
    /// Has at most one entry for each of the thread's requests that waits for the log.
    due: Mutex<Vec<Arc<RelayWaker>>>,
    has_due: Notify,
}

/// A waker that queues `task` on its thread's relay.
struct RelayWaker {
    relay: Arc<WakeRelay>,
    task: Waker,
}

impl Wake for RelayWaker {
    fn wake(self: Arc<Self>) {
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
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        let task = context.waker();
        if !self.0.as_ref().is_some_and(|waker| waker.task.will_wake(task)) {
            let relay = RELAY.with(|relay| relay.get().cloned());
            self.0 = relay.map(|relay| Arc::new(RelayWaker { relay, task: task.clone() }));
        }

        let relayed = self.0.clone().map(Waker::from);
        Pin::new(reply).poll(&mut Context::from_waker(relayed.as_ref().unwrap_or(task)))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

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
        let [mut in_relay, mut in_task] = wakers.each_ref().map(Context::from_waker);
        let mut relay = pin!(run_wake_relay());
        assert!(relay.as_mut().poll(&mut in_relay).is_pending());

        for answers in [1, 50, 2] {
            let mut replies = Vec::new();
            for answer in 0..answers {
                let (sender, mut reply) = oneshot::channel();
                assert!(RelayPoller::default().poll(&mut reply, &mut in_task).is_pending());
                sender.send(answer).unwrap();
                replies.push(reply);
            }
            assert_eq!(wakes(), [1, 0]);

            assert!(relay.as_mut().poll(&mut in_relay).is_pending());
            assert_eq!(wakes(), [0, answers]);
            for (answer, reply) in replies.iter_mut().enumerate() {
                assert_eq!(
                    RelayPoller::default().poll(reply, &mut in_task),
                    Poll::Ready(Ok(answer))
                );
            }
        }
    }

    /// On a thread of its own, because a thread keeps its relay.
    #[test]
    fn any_number_of_answers_wake_the_thread_once_and_each_task_once() {
        std::thread::spawn(entries_with_answers).join().unwrap();
    }
}
