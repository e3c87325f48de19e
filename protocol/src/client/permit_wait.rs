//! Waits for a permit of a concurrency limit with `delay` (section 6.10 of `SPEC.md`).
//!
//! The server responds promptly to every `CHECK`, so a waiting check is a series of attempts. After
//! a provisional denial, the client sends `WAIT` until the node says to try again. A waiting check
//! never fails open: if an attempt gets no decision, the latest provisional denial is the result.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::connection::{leave_command, wait_frame};
use super::id_allocator::Doubt;
use super::{Answer, CheckArgs, Client, ClientError, Description, OnUnavailable};
use crate::framing::{Message, next_frame};
use crate::header::Op;
use crate::limits::ANSWER_BYTES_MAX;
use crate::status::Decision;
use crate::wait::{Ticket, WaitAnswer};

/// The client gives up after this long. The longest `delay` of a policy is shorter.
const WAIT_MAX: Duration = Duration::from_secs(11 * 60);
/// The shortest timeout of a `WAIT`, so that a check with a short deadline does not poll.
const WAIT_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// The shortest interval between the `WAIT`s of a check, in case the server never holds one back.
const WAIT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The response to one attempt of a check.
pub(super) struct AttemptAnswer {
    pub(super) answer: Answer,
    /// `Some` if `answer` is a provisional denial.
    pub(super) waiter: Option<Waiter>,
}

impl AttemptAnswer {
    /// Gives `late` to the waiter, if its next attempt would get the permit of a late response.
    pub(super) fn pass_to_waiter(&mut self, late: LateResponses, args: &CheckArgs) {
        if let Some(waiter) = &mut self.waiter
            && (waiter.doubt.is_some() || args.has_caller_key())
        {
            waiter.late = Some(Box::new(late));
        }
    }
}

/// The responses with a permit or a reservation that arrive after their attempt has timed out.
pub(super) struct LateResponses {
    copies: Option<mpsc::Receiver<Bytes>>,
    /// Gets `copies` when this value is dropped, unless the caller has received the same permit.
    releaser: Option<oneshot::Sender<mpsc::Receiver<Bytes>>>,
    is_permit_seen: bool,
}

impl LateResponses {
    pub(super) fn new(copies: mpsc::Receiver<Bytes>) -> Self {
        Self { copies: Some(copies), releaser: None, is_permit_seen: false }
    }

    /// Returns a channel that gets the responses if this value is dropped before `keep` is called.
    pub(super) fn on_abandon(&mut self) -> oneshot::Receiver<mpsc::Receiver<Bytes>> {
        let (releaser, abandoned) = oneshot::channel();
        self.releaser = Some(releaser);
        abandoned
    }

    pub(super) fn keep(mut self) {
        self.releaser = None;
    }

    /// Returns true once, after a permit has arrived.
    fn has_new_permit(&mut self) -> bool {
        let has_permit = self.copies.as_ref().is_some_and(|copies| !copies.is_empty());
        has_permit && !core::mem::replace(&mut self.is_permit_seen, true)
    }
}

impl Drop for LateResponses {
    fn drop(&mut self) {
        if let (Some(releaser), Some(copies)) = (self.releaser.take(), self.copies.take()) {
            let _ = releaser.send(copies);
        }
    }
}

/// A wait that has ended because an attempt got no decision.
pub(super) struct FailedWait {
    /// The latest provisional denial.
    pub(super) denial: Answer,
    error: ClientError,
}

impl Client {
    /// Returns the result of a wait. A failed wait fails closed, unless the caller wants the error.
    pub(super) fn or_denial(
        &self,
        outcome: Result<(Answer, ()), Box<FailedWait>>,
    ) -> Result<Answer, ClientError> {
        let failed = match outcome {
            Ok((answer, ())) => return Ok(answer),
            Err(failed) => failed,
        };
        if self.state.options.on_unavailable == OnUnavailable::Report {
            return Err(failed.error);
        }
        self.state.count_fallback(Decision::Deny, &failed.error);
        Ok(failed.denial)
    }
}

/// The nodes to which a waiting check can move.
pub(super) trait Failover {
    /// Returns the node that calls try first.
    fn preferred_node(&self) -> &Client;

    /// Returns the time after which a call with `deadline` moves on to the next node.
    fn attempt_timeout(&self, deadline: Duration) -> Duration;

    /// Prefers the node after `node`, unless the client has already left `node`.
    fn fail_over_from(&self, node: &Client);
}

impl Failover for Client {
    fn preferred_node(&self) -> &Client {
        self
    }

    fn attempt_timeout(&self, deadline: Duration) -> Duration {
        deadline
    }

    fn fail_over_from(&self, _: &Client) {}
}

/// A check's place in a node's queue for permits. Dropping the waiter leaves the queue.
pub(super) struct Waiter {
    node: Client,
    ticket: Ticket,
    /// The description that the check's slot indexes refer to.
    written_for: Arc<Description>,
    is_queued: bool,
    /// `Some` if the provisional denial was the response to a retry after an unknown outcome.
    pub(super) doubt: Option<Box<Doubt>>,
    /// Must outlive the wait, because a later attempt gets the same permit as a late response.
    late: Option<Box<LateResponses>>,
}

impl Waiter {
    pub(super) fn new(node: Client, ticket: Ticket, written_for: Arc<Description>) -> Self {
        Self { node, ticket, written_for, is_queued: true, doubt: None, late: None }
    }

    /// Waits for a permit, and returns the check's decision with the guard of its attempt.
    ///
    /// `attempt` sends the check again.
    pub(super) async fn wait_for_decision<G: Default, F>(
        mut self,
        mut denial: Answer,
        nodes: &impl Failover,
        args: CheckArgs,
        attempt: impl Fn(CheckArgs) -> F,
    ) -> Result<(Answer, G), Box<FailedWait>>
    where
        F: Future<Output = Result<(AttemptAnswer, G), ClientError>>,
    {
        let mut args = args.with_named_slots(&self.written_for);
        let timeout = self.wait_timeout(nodes, &args);
        let mut next_wait_at = Instant::now();
        let gives_up_at = next_wait_at + WAIT_MAX;
        // At most one per attempt, so `WAIT_MAX` and `WAIT_INTERVAL_MIN` bound the length.
        let (mut doubts, mut late) = (Vec::new(), Vec::new());

        while next_wait_at < gives_up_at {
            if let Some(doubt) = self.doubt.take() {
                args.kept_id = Some(doubt.id);
                doubts.push(*doubt);
            }
            late.extend(self.late.take().map(|responses| *responses));
            if Instant::now() < next_wait_at {
                sleep_until(next_wait_at).await;
            }
            next_wait_at = Instant::now() + WAIT_INTERVAL_MIN;
            let outcome = self.send_wait(timeout).await;
            if matches!(outcome, Err(ClientError::TimedOut { .. })) {
                nodes.fail_over_from(&self.node);
            }
            // The node does not know that the check already holds a permit.
            let has_won = late.iter_mut().any(LateResponses::has_new_permit);
            // Waiters at a follower lose to those at the leader, so follow the client's other calls.
            if !self.is_at_preferred_node(nodes) {
                self.leave();
            } else if !has_won && matches!(outcome, Ok(WaitAnswer { is_ready: false })) {
                continue;
            }

            args.ticket = Some(self.ticket);
            let (AttemptAnswer { answer, waiter }, guard) = match attempt(args.clone()).await {
                Ok(attempt) => attempt,
                Err(error) => return Err(Box::new(FailedWait { denial, error })),
            };
            // A node that responds to an attempt has already replaced or removed its waiter.
            match waiter {
                Some(next) => {
                    self.is_queued &= !next.node.is_same_node(&self.node);
                    (self, denial) = (next, answer);
                }
                None if answer.failed_open && answer.provenance.log_index == 0 => break,
                None => {
                    self.is_queued &= !self.is_at_preferred_node(nodes);
                    if answer.permit.is_some() {
                        late.into_iter().for_each(LateResponses::keep);
                    }
                    return Ok((answer, guard));
                }
            }
        }
        Ok((denial, G::default()))
    }

    /// Returns the timeout of one attempt, unless a held response would then look like a stalled
    /// connection.
    fn wait_timeout(&self, nodes: &impl Failover, args: &CheckArgs) -> Duration {
        let options = &self.node.state.options;
        let deadline = args.deadline.unwrap_or(options.deadline);
        nodes.attempt_timeout(deadline).min(options.stalled_after).max(WAIT_TIMEOUT_MIN)
    }

    fn is_at_preferred_node(&self, nodes: &impl Failover) -> bool {
        nodes.preferred_node().is_same_node(&self.node)
    }

    async fn send_wait(&self, timeout: Duration) -> Result<WaitAnswer, ClientError> {
        let request = wait_frame(self.ticket, timeout);
        let frame = self.node.exchange(request, Some(timeout), None).await?;
        let message = wait_message(&frame).ok_or(ClientError::WrongAnswer)?;
        WaitAnswer::decode(&message).map_err(ClientError::BadAnswer)
    }

    fn leave(&mut self) {
        if core::mem::take(&mut self.is_queued) {
            // If the command queue is full, the waiter lapses at the server after one timeout.
            let _ = self.node.commands.try_send(leave_command(self.ticket));
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Returns the message in `frame` if it is the response to a `WAIT` request.
pub(super) fn wait_message(frame: &[u8]) -> Option<Message<'_>> {
    let (frame, _) = next_frame(frame, ANSWER_BYTES_MAX).ok()??;
    Some(frame.message()).filter(|message| message.op == Op::WAIT.answer())
}
