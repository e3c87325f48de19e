//! Reports the status of a response, even if the service fails or the caller leaves.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::future::poll_fn;
use core::pin::{Pin, pin};
use core::task::{Context, Poll};
use core::time::Duration;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use http::{Response, StatusCode};
use tokio::runtime;
use tokio::time::timeout;

use super::log::Warning;
use super::state::LimiterState;
use crate::client::CheckArgs;

/// The longest time for which such a request goes on.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time for which a response waits until the server has its report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(250);

/// Awaits the service's response, and reports its status before the caller gets it.
pub(super) async fn with_status_report<B, E>(
    state: Arc<LimiterState>,
    args: CheckArgs,
    response: impl Future<Output = Result<Response<B>, E>>,
) -> Result<Response<B>, E> {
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
    let report = tokio::spawn(async move { state.report(args).await });
    let _ = timeout(REPORT_TIMEOUT, report).await;
    outcome.unwrap_or_else(|panic| resume_unwind(panic))
}

/// The work on a request. If it is dropped and a limit waits for reports, a task finishes it.
pub(super) struct DetachOnDrop<F: Future + Send + 'static> {
    state: Arc<LimiterState>,
    runtime: runtime::Handle,
    future: Option<Pin<Box<F>>>,
}

impl<F: Future + Send + 'static> DetachOnDrop<F> {
    pub(super) fn new(state: Arc<LimiterState>, work: F) -> Self {
        Self { state, runtime: runtime::Handle::current(), future: Some(Box::pin(work)) }
    }
}

impl<F: Future + Send + 'static> Future for DetachOnDrop<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        // It is taken out, so that work which panics is not polled again.
        let mut work = self.future.take().expect("a future is not polled after its end");
        let poll = work.as_mut().poll(context);
        self.future = poll.is_pending().then_some(work);
        poll
    }
}

impl<F: Future + Send + 'static> Drop for DetachOnDrop<F> {
    fn drop(&mut self) {
        let Some(work) = self.future.take() else { return };
        if !self.state.counts_reports() {
            return;
        }
        let state = self.state.clone();
        self.runtime.spawn(async move {
            let place = state.abandoned_slots.try_acquire();
            if place.is_err() || timeout(ABANDONED_TIMEOUT, work).await.is_err() {
                let text = "could not send a report: the caller has left, and no status came";
                state.warn(Warning::Report, text.into());
            }
        });
    }
}
