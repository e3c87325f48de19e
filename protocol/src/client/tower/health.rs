//! Knows whether Tollkeeper is down, and makes calls fail at once while it is. It is not down while
//! a node gives local answers.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use crate::client::cluster::is_retryable;
use crate::client::{ClientError, Cluster};
use crate::status::Code;

/// Most calls that wait for an answer.
pub(super) const IN_FLIGHT_MAX: usize = 10_000;
/// The pause between two tries at a node while Tollkeeper is down.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a call waits for its answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallTimeout {
    /// As long as the settings say.
    WholeTimeout,
    /// Possibly less, so its failure says nothing about Tollkeeper.
    Hasty,
}

pub(super) struct Health {
    /// Why calls fail at once; `None` while Tollkeeper is up.
    down: watch::Sender<Option<ClientError>>,
    /// Calls that got an answer. It orders no other memory, so `Relaxed` is enough.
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

    /// Makes a call, unless Tollkeeper is down or too many calls wait.
    pub(super) async fn call<T>(
        &self,
        cluster: &Cluster,
        wait_mode: CallTimeout,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        if let Some(reason) = &*self.down.borrow() {
            return Err(reason.duplicate());
        }

        let _place = self.in_flight.try_acquire().map_err(|_| ClientError::Busy)?;
        let answered_calls = self.answered_calls.load(Ordering::Relaxed);
        let outcome = call.await;

        match &outcome {
            // A server delays its answers to wrong tokens. If calls waited for those, they would
            // time out, and requests would pass.
            Err(error) if is_auth_error(error) => self.mark_down(error),
            // A cluster returns such an error only when the time is up.
            Err(error) if is_retryable(error) => {
                let is_silent = self.answered_calls.load(Ordering::Relaxed) == answered_calls;
                if wait_mode == CallTimeout::WholeTimeout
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

    /// Waits until Tollkeeper is down, and tries a node until this or another one answers.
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
