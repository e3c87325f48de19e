//! Runs many checks concurrently, and yields their results in order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// A queue of futures that are started, and yield their outputs, in the order they were pushed.
///
/// The client sends a request when its future is first polled. Polling from oldest to newest
/// ensures that requests are sent, and therefore decided, in order.
pub(super) struct OrderedFutures<F: Future> {
    states: VecDeque<FutureState<F>>,
}

enum FutureState<F: Future> {
    Pending(Pin<Box<F>>),
    Done(F::Output),
}

impl<F: Future> Default for OrderedFutures<F> {
    fn default() -> Self {
        Self { states: VecDeque::new() }
    }
}

impl<F: Future> OrderedFutures<F> {
    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    pub(super) fn push(&mut self, future: F) {
        self.states.push_back(FutureState::Pending(Box::pin(future)));
    }

    /// Returns the output of the oldest future, or `None` if the queue is empty.
    pub(super) async fn next(&mut self) -> Option<F::Output> {
        poll_fn(|context| {
            for state in &mut self.states {
                if let FutureState::Pending(future) = state
                    && let Poll::Ready(output) = future.as_mut().poll(context)
                {
                    *state = FutureState::Done(output);
                }
            }
            match self.states.pop_front() {
                Some(FutureState::Done(output)) => Poll::Ready(Some(output)),
                Some(waiting) => {
                    self.states.push_front(waiting);
                    Poll::Pending
                }
                None => Poll::Ready(None),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn futures_start_and_finish_in_order() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let begun = RefCell::new(Vec::new());
        let begin = async |number: usize| {
            begun.borrow_mut().push(number);
            // Older futures take longer.
            for _ in number..100 {
                tokio::task::yield_now().await;
            }
            number
        };
        let finished = runtime.block_on(async {
            let mut waiting = OrderedFutures::default();
            (0..100).for_each(|number| waiting.push(begin(number)));
            let mut finished = Vec::new();
            while let Some(number) = waiting.next().await {
                finished.push(number);
            }
            finished
        });
        let all: Vec<usize> = (0..100).collect();
        assert_eq!((&finished, &*begun.borrow()), (&all, &all));
    }
}
