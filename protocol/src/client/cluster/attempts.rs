//! The tries of one request: which node gets the next one, how long it may take, and when to stop.

use core::sync::atomic::Ordering;
use core::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

use super::{Cluster, SteadyRetry, is_retryable};
use crate::client::{Client, ClientError};
use crate::request::RequestId;
use crate::status::Code;

/// The shortest wait for the answer to one try, if that much time is left.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// An ordinary try ends early when the [last try](super::outage) is due. But it gets at least the
/// last try's time divided by this.
const SHORT_ATTEMPT_DIVISOR: u32 = 4;

/// The tries of one request.
pub(super) struct Attempts<'c> {
    cluster: &'c Cluster,
    deadline_at: Instant,
    /// The time that is set aside for a [last try](super::outage); `None` if the request cannot
    /// have one.
    last_attempt_budget: Option<Duration>,
    /// The index of the node that gets the first try.
    first_node: usize,
    failed_attempts: usize,
    backoff: Duration,
    /// Whether a failed try may have been charged.
    pub(super) may_have_charged: bool,
    /// The error of a node with a wrong certificate. It counts only if all other nodes fail too.
    untrusted: Option<ClientError>,
}

impl Cluster {
    pub(super) fn attempts(&self, deadline_at: Instant) -> Attempts<'_> {
        // This pairs with `Release` in `follow`, so a check that sees the move also sees the drain.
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
    /// Keeps this much time for a last try.
    pub(super) fn with_last_attempt(self, last_attempt_budget: Option<Duration>) -> Self {
        Self { last_attempt_budget, ..self }
    }

    fn node_index(&self) -> usize {
        (self.first_node + self.failed_attempts) % self.cluster.0.nodes.len()
    }

    pub(super) fn remaining(&self) -> Duration {
        self.deadline_at.saturating_duration_since(Instant::now())
    }

    /// The node for the next try, and how long to wait for it: half of the remaining time, so that
    /// some is left for further tries.
    pub(super) fn begin(&self) -> (&'c Client, Duration) {
        let left = self.remaining();
        let within = self
            .cluster
            .0
            .steady_retry
            .as_ref()
            .map_or(left / 2, |steady_retry| steady_retry.attempt_timeout);

        // A try that is cut short still gets the time that an answer needs.
        let until_last_attempt = self.time_to_last_attempt().zip(self.last_attempt_budget);
        let max_timeout = until_last_attempt
            .map_or(left, |(before, last)| before.max(last / SHORT_ATTEMPT_DIVISOR).min(left));
        (&self.cluster.0.nodes[self.node_index()], within.max(ATTEMPT_TIMEOUT_MIN).min(max_timeout))
    }

    /// Ends a try. Returns `None` to try again, or else the outcome. When the last try is due, this
    /// returns the error, and the caller makes that try.
    pub(super) async fn end<T>(
        &mut self,
        outcome: Result<Result<T, ClientError>, Elapsed>,
        after: Duration,
    ) -> Option<Result<T, ClientError>> {
        let error = match outcome.unwrap_or(Err(ClientError::TimedOut { after })) {
            Err(error) if is_retryable(&error) => error,
            outcome => {
                // An answer to a first try must not undo a move to the leader.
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

    /// Goes on to the next node, unless the time is too short. Returns the error that ends the
    /// tries.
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

    /// Goes on to the next node until the deadline. Returns the error that ends the tries.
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

    /// Whether each node has failed once more. Then a pause comes before the next round.
    fn have_all_failed(&self) -> bool {
        self.failed_attempts.is_multiple_of(self.cluster.0.nodes.len())
    }

    /// Whether to repeat the request with an id of another session: if the server has forgotten
    /// this session, and no try can have been charged. Removes a forgotten session.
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

    /// The time until the last try, if the request has one and a node can take it.
    fn time_to_last_attempt(&self) -> Option<Duration> {
        let last_attempt_time = self.last_attempt_budget?;
        self.cluster
            .fallback_candidate()
            .map(|_| self.remaining().saturating_sub(last_attempt_time))
    }

    /// The node for the last try, if it is time for that.
    pub(super) fn last_attempt_node(&self) -> Option<usize> {
        if self.time_to_last_attempt()?.is_zero() {
            self.cluster.begin_outage(self.cluster.fallback_candidate()?);
        }
        self.cluster.fallback_node().filter(|_| !self.remaining().is_zero())
    }
}
