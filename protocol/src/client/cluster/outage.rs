//! Requests local fallback while no node can make exact decisions.
//!
//! A call spends three quarters of its deadline trying for an exact decision. If a node has
//! reported meanwhile that it cannot decide, the remaining time goes to a *last attempt* on that
//! node, which allows the node to use its local fallback counters.
//!
//! The last attempt begins an *outage*, during which calls go straight to the same node. The outage
//! ends when that node makes an exact decision, or when a background probe can open a session on
//! any node.

use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::time::Duration;
use std::sync::{MutexGuard, PoisonError};

use tokio::time::{Instant, sleep, timeout};

use super::{Cluster, IdGuard, Inner, is_retryable};
use crate::client::{CheckArgs, Client, ClientError, DecisionRequest};
use crate::request::{Intent, RequestId};
use crate::status::Code;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The last attempt gets the deadline divided by this.
const LAST_ATTEMPT_DIVISOR: u32 = 4;

#[derive(Debug)]
pub(super) struct OutageState {
    /// When each node that supports local fallback last reported that it could not decide.
    refused_at: Vec<Option<Instant>>,
    /// The node that gets every request, as a last attempt, during an outage. `None` if there is no
    /// outage.
    fallback_node: Option<usize>,
    /// Whether `probe_until_recovered` is running.
    is_probing: bool,
}

impl OutageState {
    pub(super) fn new(nodes: usize) -> Self {
        Self { refused_at: alloc::vec![None; nodes], fallback_node: None, is_probing: false }
    }
}

impl Cluster {
    /// Retries `call` for an exact decision, and then makes a last attempt that accepts local
    /// fallback. A check that is waiting for a permit makes no last attempt.
    ///
    /// An idempotency key in `args` goes with every attempt, because an earlier call with that key
    /// may have been charged. Without one, the call allocates its own, unless it has a kept
    /// id. If a response follows an attempt with an unknown outcome, `on_doubt` gets that response
    /// and the allocated or kept id.
    pub(super) async fn exact_or_fallback<'c, T, F: Future<Output = Result<T, ClientError>>>(
        &'c self,
        args: &CheckArgs,
        mut decision_request: DecisionRequest,
        call: impl Fn(&'c Client, CheckArgs, DecisionRequest) -> F,
        on_doubt: impl FnOnce(&mut T, RequestId),
    ) -> Result<T, ClientError> {
        let deadline = args.deadline.unwrap_or(self.0.deadline);
        let until = Instant::now() + deadline;
        let last_attempt_budget = args.ticket.is_none().then(|| deadline / LAST_ATTEMPT_DIVISOR);
        let mut attempts = self.attempts(until).with_last_attempt(last_attempt_budget);
        let is_peek = matches!(decision_request, DecisionRequest::Check(Intent::Peek));
        let given_id = args.id.or(args.kept_id).filter(|_| !is_peek);
        let needs_id = !is_peek && given_id.is_none();
        let mut id_guard = None;
        if args.kept_id.is_some() {
            decision_request = decision_request.for_retry();
        }

        let mut response = loop {
            let id = id_guard.as_ref().map(IdGuard::id);
            let outcome = if let Some(node) = attempts.last_attempt_node() {
                let after = attempts.remaining();
                let id = given_id.or(id.filter(|_| attempts.may_have_charged));
                let last = args.clone().for_last_attempt(id).deadline(after);
                let outcome =
                    timeout(after, call(&self.0.nodes[node], last, decision_request.for_retry()));
                let outcome = outcome.await.unwrap_or(Err(ClientError::TimedOut { after }));
                let Err(error) = &outcome else { break outcome };
                if !is_retryable(error) || cannot_decide(error) {
                    return outcome;
                }

                self.clear_node(node);
                // Another attempt is safe only if this one was certainly not charged.
                if !error.charged_nothing() || attempts.remaining().is_zero() {
                    return outcome;
                }
                continue;
            } else if needs_id && id_guard.is_none() {
                match self.acquire_id(until, last_attempt_budget).await {
                    Ok(guard) => {
                        if !id_guard.insert(guard).may_go_unrecorded() {
                            decision_request = decision_request.for_retry();
                        }
                        attempts = self.attempts(until).with_last_attempt(last_attempt_budget);
                        continue;
                    }
                    Err(error) => Err(error),
                }
            } else {
                at_any_node!(attempts, |node, within| {
                    let again = decision_request.for_retry();
                    let decision_request = core::mem::replace(&mut decision_request, again);
                    let mut args = args.clone().deadline(within);
                    args.id = given_id.or(id);
                    call(node, args, decision_request)
                })
            };

            if id.is_some_and(|id| attempts.needs_new_session(&outcome, id)) {
                id_guard = None;
                continue;
            }

            let is_last_attempt_due =
                outcome.as_ref().is_err_and(is_retryable) && attempts.last_attempt_node().is_some();
            if !is_last_attempt_due {
                break outcome;
            }
        }?;

        let id = args.kept_id.or(id_guard.as_ref().map(IdGuard::id));
        if let Some(id) = id.filter(|_| attempts.may_have_charged) {
            on_doubt(&mut response, id);
        }
        Ok(response)
    }

    fn lock_outage(&self) -> MutexGuard<'_, OutageState> {
        self.0.outage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn fallback_node(&self) -> Option<usize> {
        self.lock_outage().fallback_node
    }

    /// Returns the node for last attempts.
    ///
    /// Picks the first of the nodes that recently could not decide, so that all requests, and all
    /// clients with the same node list, share the same local fallback counters.
    pub(in crate::client) fn fallback_candidate(&self) -> Option<usize> {
        let outage = self.lock_outage();
        let is_recent = |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < self.0.deadline);
        outage.fallback_node.or_else(|| outage.refused_at.iter().position(is_recent))
    }

    /// Records a failed attempt, and returns whether `node` would accept a last attempt.
    pub(super) fn record_failure(&self, node: usize, error: &ClientError) -> bool {
        let accepts_last_attempt =
            cannot_decide(error) && self.0.nodes[node].state.supports_local_fallback();
        if accepts_last_attempt {
            self.lock_outage().refused_at[node] = Some(Instant::now());
        } else if matches!(error, ClientError::Unreachable { .. } | ClientError::Lost { .. }) {
            self.clear_node(node);
        }
        accepts_last_attempt
    }

    fn clear_node(&self, node: usize) {
        let mut outage = self.lock_outage();
        outage.refused_at[node] = None;
        outage.fallback_node.take_if(|fallback_node| *fallback_node == node);
    }

    /// Sends further requests to `node` as last attempts, unless there already is a fallback node.
    pub(super) fn begin_outage(&self, node: usize) {
        let mut outage = self.lock_outage();
        self.set_preferred(*outage.fallback_node.get_or_insert(node));
        if !core::mem::replace(&mut outage.is_probing, true) {
            tokio::spawn(probe_until_recovered(Arc::downgrade(&self.0)));
        }
    }

    pub(super) fn end_outage(&self) {
        self.lock_outage().fallback_node = None;
    }

    /// Tests for a quorum by opening a session on `node`. On success, ends the outage and prefers
    /// that node.
    pub(super) async fn probe_exact(&self, node: usize) -> Result<(), ClientError> {
        let outcome = self.0.nodes[node].session().await;
        // A final refusal also counts, because a principal that may only peek cannot open a
        // session.
        if !outcome.as_ref().is_err_and(is_retryable) {
            self.set_preferred(node);
            self.end_outage();
        }
        outcome.map(drop)
    }
}

/// Probes all nodes until the outage ends or the client is dropped.
async fn probe_until_recovered(cluster: Weak<Inner>) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let Some(cluster) = cluster.upgrade().map(Cluster) else { return };
        let mut outage = cluster.lock_outage();
        outage.is_probing = outage.fallback_node.is_some();
        if !outage.is_probing {
            return;
        }

        for node in 0..cluster.0.nodes.len() {
            let cluster = cluster.clone();
            tokio::spawn(async move { cluster.probe_exact(node).await });
        }
    }
}

/// Returns whether the node responded, but could not make an exact decision.
fn cannot_decide(error: &ClientError) -> bool {
    matches!(error.code(), Some(Code::NoQuorum | Code::Overloaded | Code::UnknownOutcome))
}
