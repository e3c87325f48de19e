//! Reports response statuses to the limits that count them, even if the service fails or the caller
//! disconnects.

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

/// How long a request keeps running after its caller has disconnected.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a response waits for the server to acknowledge its report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(250);

/// Awaits `response`, and reports its status before returning it. An error or a panic is reported
/// as 500.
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

/// A future that continues in the background when dropped, if the API counts reports.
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
        // Take the future out, so that it is not polled again if it panics.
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
            let slot = state.abandoned_slots.try_acquire();
            if slot.is_err() || timeout(ABANDONED_TIMEOUT, work).await.is_err() {
                let text = "could not send a report: the caller disconnected, and no response \
                    status arrived";
                state.warn(Warning::Report, text.into());
            }
        });
    }
}
