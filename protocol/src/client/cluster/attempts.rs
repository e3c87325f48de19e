//! The retry policy: which node to try next, for how long, and when to give up.

use core::sync::atomic::Ordering;
use core::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

use super::{Cluster, SteadyRetry, is_retryable};
use crate::client::{Client, ClientError};
use crate::request::RequestId;
use crate::status::Code;

const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// An ordinary attempt is cut short when the last attempt is due. To leave time for a response, it
/// still gets the last attempt's budget divided by this.
const SHORT_ATTEMPT_DIVISOR: u32 = 4;

/// The retry state of one call. Each attempt is enclosed by `begin` and `end`.
pub(super) struct Attempts<'c> {
    cluster: &'c Cluster,
    deadline_at: Instant,
    /// The time to reserve for a last attempt, which accepts local fallback. `None` if the call
    /// makes no such attempt.
    last_attempt_budget: Option<Duration>,
    first_node: usize,
    failed_attempts: usize,
    backoff: Duration,
    /// Whether a failed attempt may have been charged.
    pub(super) may_have_charged: bool,
    /// A certificate error from this round of attempts. Returned only if all other nodes fail too.
    untrusted: Option<ClientError>,
}

impl Cluster {
    pub(super) fn attempts(&self, deadline_at: Instant) -> Attempts<'_> {
        // Pairs with the `Release` in `switch_to_leader`, so a check that sees the new node also
        // sees that `Drain` is closed.
        let first_node = self.0.preferred.load(Ordering::Acquire);
        Attempts {
            cluster: self,
            deadline_at,
            last_attempt_budget: None,
            first_node,
            failed_attempts: 0,
            backoff: self.0.backoff,
            may_have_charged: false,
            untrusted: None,
        }
    }
}

impl<'c> Attempts<'c> {
    pub(super) fn with_last_attempt(self, last_attempt_budget: Option<Duration>) -> Self {
        Self { last_attempt_budget, ..self }
    }

    fn node_index(&self) -> usize {
        (self.first_node + self.failed_attempts) % self.cluster.0.nodes.len()
    }

    pub(super) fn remaining(&self) -> Duration {
        self.deadline_at.saturating_duration_since(Instant::now())
    }

    /// Returns the node and the timeout for the next attempt. Without `SteadyRetry`, an attempt
    /// gets half of the remaining time, which leaves time for retries.
    pub(super) fn begin(&self) -> (&'c Client, Duration) {
        let left = self.remaining();
        let within = self
            .cluster
            .0
            .steady_retry
            .as_ref()
            .map_or(left / 2, |steady_retry| steady_retry.attempt_timeout);

        let until_last_attempt = self.time_to_last_attempt().zip(self.last_attempt_budget);
        let max_timeout = until_last_attempt
            .map_or(left, |(before, last)| before.max(last / SHORT_ATTEMPT_DIVISOR).min(left));
        (&self.cluster.0.nodes[self.node_index()], within.max(ATTEMPT_TIMEOUT_MIN).min(max_timeout))
    }

    /// Records an attempt's outcome. Returns the final outcome, or `None` to retry.
    ///
    /// Also returns the error when the last attempt is due. The caller must then make that attempt.
    pub(super) async fn end<T>(
        &mut self,
        outcome: Result<Result<T, ClientError>, Elapsed>,
        after: Duration,
    ) -> Option<Result<T, ClientError>> {
        let error = match outcome.unwrap_or(Err(ClientError::TimedOut { after })) {
            Err(error) if is_retryable(&error) => error,
            outcome => {
                // A response to a first attempt must not undo a concurrent switch to the leader.
                if self.failed_attempts > 0 {
                    self.cluster.set_preferred(self.node_index());
                }
                return Some(outcome);
            }
        };

        self.may_have_charged |= !error.charged_nothing();
        self.cluster.record_failure(self.node_index(), &error);

        match &self.cluster.0.steady_retry {
            Some(steady) => self.on_steady_failure(error, steady).await.map(Err),
            None => self.on_failure(error).await.map(Err),
        }
    }

    /// Advances to the next node, backing off after each full round. Returns the error if the
    /// attempts should stop.
    async fn on_failure(&mut self, error: ClientError) -> Option<ClientError> {
        let until_last_attempt = self.time_to_last_attempt();
        let is_too_late_to_pause = until_last_attempt.is_none() && self.remaining() <= self.backoff;
        if self.remaining().is_zero() || is_too_late_to_pause {
            return Some(error);
        }

        self.failed_attempts += 1;
        if self.have_all_failed() {
            sleep(self.backoff.min(until_last_attempt.unwrap_or(self.backoff))).await;
            self.backoff *= 2;
        }
        self.last_attempt_node().map(|_| error)
    }

    /// Like `on_failure`, but caps the backoff and keeps retrying until the deadline.
    async fn on_steady_failure(
        &mut self,
        error: ClientError,
        steady: &SteadyRetry,
    ) -> Option<ClientError> {
        let until_last_attempt = self.time_to_last_attempt();
        self.failed_attempts += 1;
        if error.is_untrusted() {
            self.untrusted = Some(error.duplicate());
        }

        if self.have_all_failed() {
            if let Some(untrusted) = self.untrusted.take() {
                return Some(untrusted);
            }
            sleep(self.backoff.min(until_last_attempt.unwrap_or(self.remaining()))).await;
            self.backoff = (self.backoff * 2).min(steady.backoff_max);
        }
        (self.remaining().is_zero() || self.last_attempt_node().is_some()).then_some(error)
    }

    /// Returns whether a full round of attempts, one for each node, has just ended.
    fn have_all_failed(&self) -> bool {
        self.failed_attempts.is_multiple_of(self.cluster.0.nodes.len())
    }

    /// Discards the session of `id` if the server has forgotten it. Returns whether the call can
    /// safely start again with a new key.
    pub(super) fn needs_new_session<T>(
        &self,
        outcome: &Result<T, ClientError>,
        id: RequestId,
    ) -> bool {
        match outcome {
            Err(ClientError::Refused(error)) if error.code == Code::UnknownSession => {
                self.cluster.0.ids.remove_session(id.session);
                !self.may_have_charged && Instant::now() < self.deadline_at
            }
            _ => false,
        }
    }

    /// Returns `None` if the call makes no last attempt, or no node is known to accept one.
    fn time_to_last_attempt(&self) -> Option<Duration> {
        let last_attempt_time = self.last_attempt_budget?;
        self.cluster
            .fallback_candidate()
            .map(|_| self.remaining().saturating_sub(last_attempt_time))
    }

    /// Returns the node for the last attempt if that attempt is due, and begins an outage if
    /// necessary.
    pub(super) fn last_attempt_node(&self) -> Option<usize> {
        if self.time_to_last_attempt()?.is_zero() {
            self.cluster.begin_outage(self.cluster.fallback_candidate()?);
        }
        self.cluster.fallback_node().filter(|_| !self.remaining().is_zero())
    }
}
