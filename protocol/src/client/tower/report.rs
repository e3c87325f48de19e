//! Reports the status of a response, even if the service fails or the caller leaves.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::future::poll_fn;
use core::pin::{Pin, pin};
use core::task::Poll;
use core::time::Duration;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use http::{Response, StatusCode};
use tokio::runtime;
use tokio::time::timeout;

use super::limiter::Shared;
use super::log::Warning;
use crate::client::CheckArgs;

/// Most requests that go on without their callers.
pub(super) const ABANDONED_MAX: usize = 10_000;
/// The longest time for which such a request goes on.
const ABANDONED_TIME_MAX: Duration = Duration::from_secs(60);
/// The longest time for which a response waits until the server has its report.
const REPORT_WAIT_MAX: Duration = Duration::from_millis(250);

/// Awaits the service's response, and reports its status before the caller gets it.
pub(super) async fn reported<B: Send + 'static, E: Send + 'static>(
    shared: &Arc<Shared>,
    args: CheckArgs,
    response: impl Future<Output = Result<Response<B>, E>> + Send + 'static,
) -> Result<Response<B>, E> {
    let reporter = shared.clone();
    let work = async move {
        let mut response = pin!(response);
        let outcome = poll_fn(|context| {
            match catch_unwind(AssertUnwindSafe(|| response.as_mut().poll(context))) {
                Ok(poll) => poll.map(Ok),
                Err(panic) => Poll::Ready(Err(panic)),
            }
        });
        let outcome = outcome.await;
        let status = match &outcome {
            Ok(Ok(response)) => response.status(),
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let args = args.value("status", status.as_str());
        let report = tokio::spawn(async move { reporter.report(args).await });
        let _ = timeout(REPORT_WAIT_MAX, report).await;
        outcome
    };
    let mut guard = Unfinished { shared, runtime: runtime::Handle::current(), work: None };
    let outcome = guard.work.insert(Box::pin(work)).await;
    guard.work = None;
    outcome.unwrap_or_else(|panic| resume_unwind(panic))
}

/// If this is dropped with its work, a task finishes that.
struct Unfinished<'s, F: Future + Send + 'static> {
    shared: &'s Arc<Shared>,
    runtime: runtime::Handle,
    work: Option<Pin<Box<F>>>,
}

impl<F: Future + Send + 'static> Drop for Unfinished<'_, F> {
    fn drop(&mut self) {
        let Some(work) = self.work.take() else { return };
        let shared = self.shared.clone();
        self.runtime.spawn(async move {
            let place = shared.abandoned.try_acquire();
            if place.is_err() || timeout(ABANDONED_TIME_MAX, work).await.is_err() {
                let text = "could not send a report: the caller has left, and no status came";
                shared.warn(Warning::Report, text.into());
            }
        });
    }
}
