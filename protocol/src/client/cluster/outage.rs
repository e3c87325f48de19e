//! What a [`Cluster`] does while no node can decide exactly: it takes the local answers of one
//! node.
//!
//! A request tries for an exact answer for three quarters of its time. If a node has said meanwhile
//! that it cannot decide, the rest is for a *last try* there, which lets the node answer from its
//! private counters. Later requests go straight to that node, until it answers exactly, or some
//! node opens a session.

use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::time::Duration;
use std::sync::{MutexGuard, PoisonError};

use tokio::time::{Instant, sleep, timeout};

use super::{Cluster, IdGuard, Inner, is_retryable};
use crate::client::{CheckArgs, Client, ClientError, DecisionRequest};
use crate::request::Intent;
use crate::status::Code;

/// The pause between two looks for a node that can decide exactly.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The last try gets the deadline divided by this.
const LAST_ATTEMPT_DIVISOR: u32 = 4;

#[derive(Debug)]
pub(super) struct OutageState {
    /// For each node with local answers, when it last said that it cannot decide.
    refused_at: Vec<Option<Instant>>,
    /// The node to which requests go at once, as last tries.
    fallback_node: Option<usize>,
    /// Whether a task looks for the end of the outage.
    is_probing: bool,
}

impl OutageState {
    pub(super) fn new(nodes: usize) -> Self {
        Self { refused_at: alloc::vec![None; nodes], fallback_node: None, is_probing: false }
    }
}

impl Cluster {
    /// Makes a request that may end with a last try. `call` makes one try.
    pub(super) async fn exact_or_fallback<'c, T, F: Future<Output = Result<T, ClientError>>>(
        &'c self,
        args: &CheckArgs,
        mut decision_request: DecisionRequest,
        call: impl Fn(&'c Client, CheckArgs, DecisionRequest) -> F,
    ) -> Result<T, ClientError> {
        let deadline = args.deadline.unwrap_or(self.0.deadline);
        let until = Instant::now() + deadline;
        let last_attempt_time = Some(deadline / LAST_ATTEMPT_DIVISOR);
        let mut attempts = self.attempts(until).with_last_attempt(last_attempt_time);
        let needs_id = !matches!(decision_request, DecisionRequest::Check(Intent::Peek));
        let mut id_guard = None;

        loop {
            let id = id_guard.as_ref().map(IdGuard::id);
            let outcome = if let Some(node) = attempts.last_attempt_node() {
                let after = attempts.remaining();
                let last = args
                    .clone()
                    .for_last_attempt(id.filter(|_| attempts.may_have_charged))
                    .deadline(after);
                let outcome =
                    timeout(after, call(&self.0.nodes[node], last, decision_request.for_retry()));
                let outcome = outcome.await.unwrap_or(Err(ClientError::TimedOut { after }));
                let Err(error) = &outcome else { return outcome };
                if !is_retryable(error) || cannot_decide(error) {
                    return outcome;
                }

                self.clear_node(node);
                // Only a last try that the node has not taken may be followed by another.
                if !error.charged_nothing() || attempts.remaining().is_zero() {
                    return outcome;
                }
                continue;
            } else if needs_id && id_guard.is_none() {
                match self.acquire_id(until, last_attempt_time).await {
                    Ok(guard) => {
                        if !id_guard.insert(guard).may_go_unrecorded() {
                            decision_request = decision_request.for_retry();
                        }
                        attempts = self.attempts(until).with_last_attempt(last_attempt_time);
                        continue;
                    }
                    Err(error) => Err(error),
                }
            } else {
                at_any_node!(attempts, |node, within| {
                    let again = decision_request.for_retry();
                    let decision_request = core::mem::replace(&mut decision_request, again);
                    let mut args = args.clone().deadline(within);
                    args.id = id;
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
                return outcome;
            }
        }
    }

    fn lock_outage(&self) -> MutexGuard<'_, OutageState> {
        self.0.outage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node to which requests go at once, during an outage.
    pub(super) fn fallback_node(&self) -> Option<usize> {
        self.lock_outage().fallback_node
    }

    /// The node for last tries. Of those that have lately said that they cannot decide, it is the
    /// first, so that all requests and all clients with the same list meet in its private counters.
    pub(in crate::client) fn fallback_candidate(&self) -> Option<usize> {
        let outage = self.lock_outage();
        let is_recent = |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < self.0.deadline);
        outage.fallback_node.or_else(|| outage.refused_at.iter().position(is_recent))
    }

    /// Notes what a failed try says about its node. Returns whether that can take a last try.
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

    /// Sends requests to a node as last tries from now on, unless another node has that role.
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

    /// Opens a session at one node. If that succeeds, it can decide exactly, and gets the requests.
    pub(super) async fn probe_exact(&self, node: usize) -> Result<(), ClientError> {
        let outcome = self.0.nodes[node].session().await;
        // A principal that may only peek gets no session.
        if !outcome.as_ref().is_err_and(is_retryable) {
            self.set_preferred(node);
            self.end_outage();
        }
        outcome.map(drop)
    }
}

/// Looks at all nodes until the outage ends, or the cluster is dropped.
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

/// Whether a node has answered that the log does not decide for it.
fn cannot_decide(error: &ClientError) -> bool {
    matches!(error.code(), Some(Code::NoQuorum | Code::Overloaded | Code::UnknownOutcome))
}
