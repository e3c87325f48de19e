//! Waits for events. Each function here looks again and again, and fails the test after [`WAIT_TIMEOUT`].

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Longer than anything in these tests takes. A test that waits this long has failed.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The shortest and the longest pause between two looks. It grows with the wait, because a look may start
/// a process.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Waits until `holds` returns true.
#[track_caller]
pub fn until(description: &str, mut holds: impl FnMut() -> bool) {
    eventually(|| holds().then_some(()).ok_or(description));
}

/// Tries until an attempt succeeds. Fails with the last error if that takes too long.
#[track_caller]
pub fn eventually<T, E: Debug>(attempt: impl FnMut() -> Result<T, E>) -> T {
    eventually_within(WAIT_TIMEOUT, attempt)
}

/// Like [`eventually`], where the time is a promise, or a longer one is needed.
#[track_caller]
pub fn eventually_within<T, E: Debug>(
    time_max: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => std::thread::sleep(next_poll_interval(began.elapsed(), time_max, &error)),
        }
    }
}

/// Like [`until`], without holding up other tasks.
pub async fn until_async(description: &str, mut holds: impl AsyncFnMut() -> bool) {
    eventually_async(async || holds().await.then_some(()).ok_or(description)).await;
}

/// Like [`eventually`], without holding up other tasks.
pub async fn eventually_async<T, E: Debug>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        let pause = match attempt().await {
            Ok(value) => return value,
            Err(error) => next_poll_interval(began.elapsed(), WAIT_TIMEOUT, &error),
        };
        tokio::time::sleep(pause).await;
    }
}

#[track_caller]
fn next_poll_interval(waited: Duration, time_max: Duration, awaited: &dyn Debug) -> Duration {
    assert!(waited < time_max, "waited in vain for {time_max:?}: {awaited:?}");
    (waited / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}
