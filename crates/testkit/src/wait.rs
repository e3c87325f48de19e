//! Polls for a condition, so that tests need no fixed sleeps.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// How long a test waits before it fails.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Polls until `condition` returns `true`. Panics with `description` after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn until(description: &str, mut condition: impl FnMut() -> bool) {
    eventually(|| condition().then_some(()).ok_or(description));
}

/// Retries `attempt` until it succeeds. Panics with the last error after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn eventually<T, E: Debug>(attempt: impl FnMut() -> Result<T, E>) -> T {
    eventually_within(WAIT_TIMEOUT, attempt)
}

/// Retries like [`eventually`] with a custom timeout, for a guaranteed time bound or an unusually
/// long wait.
#[track_caller]
pub fn eventually_within<T, E: Debug>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let started_at = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => {
                std::thread::sleep(next_poll_interval(started_at.elapsed(), timeout, &error))
            }
        }
    }
}

/// Polls like [`until`], without blocking other tasks.
pub async fn until_async(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually_async(async || condition().await.then_some(()).ok_or(description)).await;
}

/// Retries like [`eventually`], without blocking other tasks.
pub async fn eventually_async<T, E: Debug>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let started_at = Instant::now();
    loop {
        let pause = match attempt().await {
            Ok(value) => return value,
            Err(error) => next_poll_interval(started_at.elapsed(), WAIT_TIMEOUT, &error),
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns a delay that grows with `waited`, because each poll may spawn a process. Panics once
/// `timeout` has passed.
#[track_caller]
fn next_poll_interval(waited: Duration, timeout: Duration, last_error: &dyn Debug) -> Duration {
    assert!(waited < timeout, "waited in vain for {timeout:?}: {last_error:?}");
    (waited / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}
