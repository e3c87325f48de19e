//! Runs work that may block, such as disk access, outside the event loop.
//!
//! Only [repeatable threads], which must behave the same for the same seed, do the work in place.
//!
//! [repeatable threads]: crate::runtime::make_deterministic

use std::io;

use tollkeeper_platform::priority::Priority;

use crate::runtime::is_deterministic;

/// Runs `work` on a thread for blocking work and returns its result. A repeatable thread runs it in
/// place: with other threads, two runs with the same seed could differ.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if is_deterministic() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Does blocking work that grows with the state, at a priority that gives way to checks.
pub(crate) fn at_low_priority<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    if is_deterministic() { work() } else { Priority::Low.run(name, work) }
}

/// Like [`spawn_blocking`], on the thread for long scripts.
pub(crate) fn spawn_slow(work: impl FnOnce() + Send + 'static) {
    if is_deterministic() {
        return work();
    }
    tollkeeper_redis::slow_thread::spawn(work);
}

/// Like [`run_blocking`], for work that nobody waits for.
pub(crate) fn spawn_blocking(work: impl FnOnce() + Send + 'static) {
    if is_deterministic() {
        return work();
    }
    tokio::task::spawn_blocking(work);
}
