//! The async runtime that openraft runs on.
//!
//! The simulation must run the same code as the binary, and reproduce a run from its seed. This
//! runtime is therefore tokio, except for the two parts whose randomness cannot be seeded: the RNG
//! and the watch channel, which wakes its receivers in random order.

// The deprecated item is the re-export `openraft::impls::TokioRuntime`.
#![allow(deprecated, reason = "tokio's runtime goes by a name that openraft wants to drop")]

pub(crate) mod blocking;

use core::cell::Cell;
use core::fmt;
use core::pin::pin;
use core::task::{Context, Poll, Waker};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use openraft::OptionalSend;
use openraft::impls::TokioRuntime;
use openraft::rt::AsyncRuntime;
use openraft::rt::deterministic_rng::DeterministicRng;

mod watch;

std::thread_local! {
    // The function that returns the next RNG seed. `None` unless the thread is deterministic.
    static SEEDS: Cell<Option<fn() -> u64>> = const { Cell::new(None) };
}

/// Makes the nodes on the current thread depend only on their inputs, for the simulation.
/// openraft's RNGs are seeded from `seeds`, and blocking work runs inline.
pub fn make_deterministic(seeds: fn() -> u64) {
    SEEDS.set(Some(seeds));
}

pub(crate) fn is_deterministic() -> bool {
    SEEDS.get().is_some()
}

/// The tokio runtime, with a seedable RNG and a deterministic watch channel.
pub struct Runtime(TokioRuntime);

type Seeded = DeterministicRng<TokioRuntime>;

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runtime")
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Seeded as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = watch::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = match SEEDS.get() {
            Some(next_seed) => next_seed(),
            None => RandomState::new().hash_one(0),
        };
        let future = pin!(Seeded::scope(seed, async { Seeded::thread_rng() }));
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(rng) => rng,
            Poll::Pending => unreachable!("it waits for nothing"),
        }
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::runtime::Suite;

    use super::Runtime;

    /// Covers the contract of our watch channel and random numbers, which replace tokio's.
    #[test]
    fn passes_the_conformance_suite_of_openraft() {
        Suite::<Runtime>::test_all();
    }
}
