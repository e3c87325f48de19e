//! The tries of one request: which node gets the next one, how long it may take, and when to stop.

use core::sync::atomic::Ordering;
use core::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

use super::{Cluster, Steady, may_try_again};
use crate::client::{Client, ClientError};
use crate::request::RequestId;
use crate::status::Code;

/// The shortest wait for the answer to one try, if that much time is left.
const TRY_MIN: Duration = Duration::from_millis(50);

/// An ordinary try ends early when the [last try](super::outage) is due. But it gets at least the
/// last try's time divided by this.
const SHORT_TRY_DIVISOR: u32 = 4;

/// The tries of one request.
pub(super) struct Tries<'c> {
    cluster: &'c Cluster,
    until: Instant,
    /// The time that is set aside for a [last try](super::outage); `None` if the request cannot
    /// have one.
    last_try_time: Option<Duration>,
    /// The index of the node that gets the first try.
    first: usize,
    failed_tries: usize,
    pause: Duration,
    /// Whether a failed try may have been charged.
    pub(super) may_have_charged: bool,
    /// The error of a node with a wrong certificate. It counts only if all other nodes fail too.
    untrusted: Option<ClientError>,
}

impl Cluster {
    pub(super) fn tries(&self, until: Instant) -> Tries<'_> {
        // This pairs with `Release` in `follow`, so a check that sees the move also sees the drain.
        let first = self.0.preferred.load(Ordering::Acquire);
        Tries {
            cluster: self,
            until,
            last_try_time: None,
            first,
            failed_tries: 0,
            pause: self.0.pause,
            may_have_charged: false,
            untrusted: None,
        }
    }
}

impl<'c> Tries<'c> {
    /// Keeps this much time for a last try.
    pub(super) fn with_last_try(self, last_try_time: Option<Duration>) -> Self {
        Self { last_try_time, ..self }
    }

    fn index(&self) -> usize {
        (self.first + self.failed_tries) % self.cluster.0.nodes.len()
    }

    pub(super) fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// The node for the next try, and how long to wait for it: half of the remaining time, so that
    /// some is left for further tries.
    pub(super) fn begin(&self) -> (&'c Client, Duration) {
        let left = self.left();
        let within = self.cluster.0.steady.as_ref().map_or(left / 2, |steady| steady.try_within);

        // A try that is cut short still gets the time that an answer needs.
        let until_last_try = self.until_last_try().zip(self.last_try_time);
        let most = until_last_try
            .map_or(left, |(before, last)| before.max(last / SHORT_TRY_DIVISOR).min(left));
        (&self.cluster.0.nodes[self.index()], within.max(TRY_MIN).min(most))
    }

    /// Ends a try. Returns `None` to try again, or else the outcome. When the last try is due, this
    /// returns the error, and the caller makes that try.
    pub(super) async fn end<T>(
        &mut self,
        outcome: Result<Result<T, ClientError>, Elapsed>,
        after: Duration,
    ) -> Option<Result<T, ClientError>> {
        let error = match outcome.unwrap_or(Err(ClientError::TimedOut { after })) {
            Err(error) if may_try_again(&error) => error,
            outcome => {
                // An answer to a first try must not undo a move to the leader.
                if self.failed_tries > 0 {
                    self.cluster.prefer(self.index());
                }
                return Some(outcome);
            }
        };

        self.may_have_charged |= !error.charged_nothing();
        self.cluster.note_failure(self.index(), &error);

        match &self.cluster.0.steady {
            Some(steady) => self.after_steady_failure(error, steady).await.map(Err),
            None => self.after_failure(error).await.map(Err),
        }
    }

    /// Goes on to the next node, unless the time is too short. Returns the error that ends the
    /// tries.
    async fn after_failure(&mut self, error: ClientError) -> Option<ClientError> {
        let until_last_try = self.until_last_try();
        let is_too_late_to_pause = until_last_try.is_none() && self.left() <= self.pause;
        if self.left().is_zero() || is_too_late_to_pause {
            return Some(error);
        }

        self.failed_tries += 1;
        if self.have_all_failed() {
            sleep(self.pause.min(until_last_try.unwrap_or(self.pause))).await;
            self.pause *= 2;
        }
        self.last_node().map(|_| error)
    }

    /// Goes on to the next node until the deadline. Returns the error that ends the tries.
    async fn after_steady_failure(
        &mut self,
        error: ClientError,
        steady: &Steady,
    ) -> Option<ClientError> {
        let until_last_try = self.until_last_try();
        self.failed_tries += 1;
        if error.is_untrusted() {
            self.untrusted = Some(error.copy());
        }

        if self.have_all_failed() {
            if let Some(untrusted) = self.untrusted.take() {
                return Some(untrusted);
            }
            sleep(self.pause.min(until_last_try.unwrap_or(self.left()))).await;
            self.pause = (self.pause * 2).min(steady.pause_max);
        }
        (self.left().is_zero() || self.last_node().is_some()).then_some(error)
    }

    /// Whether each node has failed once more. Then a pause comes before the next round.
    fn have_all_failed(&self) -> bool {
        self.failed_tries.is_multiple_of(self.cluster.0.nodes.len())
    }

    /// Whether to repeat the request with an id of another session: if the server has forgotten
    /// this session, and no try can have been charged. Removes a forgotten session.
    pub(super) fn is_forgotten<T>(&self, outcome: &Result<T, ClientError>, id: RequestId) -> bool {
        match outcome {
            Err(ClientError::Refused(error)) if error.code == Code::UnknownSession => {
                self.cluster.0.ids.forget(id.session);
                !self.may_have_charged && Instant::now() < self.until
            }
            _ => false,
        }
    }

    /// The time until the last try, if the request has one and a node can take it.
    fn until_last_try(&self) -> Option<Duration> {
        let last_try_time = self.last_try_time?;
        self.cluster.last_resort().map(|_| self.left().saturating_sub(last_try_time))
    }

    /// The node for the last try, if it is time for that.
    pub(super) fn last_node(&self) -> Option<usize> {
        if self.until_last_try()?.is_zero() {
            self.cluster.begin_outage(self.cluster.last_resort()?);
        }
        self.cluster.local_node().filter(|_| !self.left().is_zero())
    }
}
