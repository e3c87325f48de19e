//! A circuit breaker that fails calls immediately while Tollkeeper is down.
//!
//! Tollkeeper does not count as down while a node offers local fallback.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use crate::client::cluster::is_retryable;
use crate::client::{ClientError, Cluster};
use crate::status::Code;

pub(super) const IN_FLIGHT_MAX: usize = 10_000;
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallTimeout {
    /// The call has the full timeout, so its failure can open the breaker.
    WholeTimeout,
    /// The call may have a shorter timeout, so timing out does not indicate an outage.
    Hasty,
}

pub(super) struct Health {
    /// The error that opened the breaker. `None` while the breaker is closed.
    down: watch::Sender<Option<ClientError>>,
    /// How many calls have received a response. `Relaxed` is enough, because no other data is
    /// published through this value.
    answered_calls: AtomicU64,
    in_flight: Semaphore,
}

impl Health {
    pub(super) fn new() -> Self {
        let down = watch::Sender::new(None);
        let answered_calls = AtomicU64::new(0);
        Self { down, answered_calls, in_flight: Semaphore::new(IN_FLIGHT_MAX) }
    }

    pub(super) fn is_down(&self) -> bool {
        self.down.borrow().is_some()
    }

    /// Runs `call`, unless the breaker is open or too many calls are in flight.
    pub(super) async fn call<T>(
        &self,
        cluster: &Cluster,
        call_timeout: CallTimeout,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        if let Some(reason) = &*self.down.borrow() {
            return Err(reason.duplicate());
        }

        let _place = self.in_flight.try_acquire().map_err(|_| ClientError::Busy)?;
        let answered_calls = self.answered_calls.load(Ordering::Relaxed);
        let outcome = call.await;

        match &outcome {
            // The server delays its responses to wrong tokens. Calls that waited for those
            // responses would time out and fail open.
            Err(error) if is_auth_error(error) => self.mark_down(error),
            // `Cluster` returns a retryable error only once the deadline has passed.
            Err(error) if is_retryable(error) => {
                let is_silent = self.answered_calls.load(Ordering::Relaxed) == answered_calls;
                if call_timeout == CallTimeout::WholeTimeout
                    && is_silent
                    && cluster.fallback_candidate().is_none()
                {
                    self.mark_down(error);
                }
            }
            Err(ClientError::BadArgument(_)) => {}
            _ => _ = self.answered_calls.fetch_add(1, Ordering::Relaxed),
        }
        outcome
    }

    /// Waits for the breaker to open, and then probes `node` until that node or another one
    /// responds.
    pub(super) async fn probe_until_up(&self, cluster: &Cluster, node: usize) {
        let mut down = self.down.subscribe();
        let _ = down.wait_for(Option::is_some).await;
        let probe = async {
            loop {
                match cluster.probe(node).await {
                    Err(error) if is_auth_error(&error) => self.mark_down(&error),
                    Err(error) if is_retryable(&error) => {}
                    _ => break,
                }
                sleep(PROBE_INTERVAL).await;
            }
            self.answered_calls.fetch_add(1, Ordering::Relaxed);
            self.down.send_replace(None);
        };
        tokio::select! {
            () = probe => {}
            _ = down.wait_for(Option::is_none) => {}
        }
    }

    fn mark_down(&self, error: &ClientError) {
        self.down.send_if_modified(|down| {
            let is_new_failure = down.is_none() || is_auth_error(error);
            if is_new_failure {
                *down = Some(error.duplicate());
            }
            is_new_failure
        });
    }
}

fn is_auth_error(error: &ClientError) -> bool {
    error.is_untrusted()
        || matches!(error.code(), Some(Code::Unauthenticated | Code::UnsupportedVersion))
}
