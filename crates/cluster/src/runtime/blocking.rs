//! Moves blocking work, such as disk I/O, off the event loop.
//!
//! On a [deterministic](crate::runtime::make_deterministic) thread the work runs inline instead,
//! because other threads could make two runs with the same seed differ.

use std::io;

use tollkeeper_platform::priority::Priority;

use crate::runtime::is_deterministic;

/// Runs `work` on tokio's blocking pool. Fails if `work` panics or is cancelled.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if is_deterministic() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Runs `work` at a lower priority than checks, and blocks until it is done. Use this for work that
/// is proportional to the size of the state.
pub(crate) fn at_low_priority<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    if is_deterministic() { work() } else { Priority::Low.run(name, work) }
}

/// Starts `work` on the thread for long-running Redis scripts, without waiting for it.
pub(crate) fn spawn_slow(work: impl FnOnce() + Send + 'static) {
    if is_deterministic() {
        return work();
    }
    tollkeeper_redis::slow_thread::spawn(work);
}

/// Starts `work` on tokio's blocking pool, without waiting for it.
pub(crate) fn spawn_blocking(work: impl FnOnce() + Send + 'static) {
    if is_deterministic() {
        return work();
    }
    tokio::task::spawn_blocking(work);
}
