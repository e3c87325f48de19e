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

use super::{Cluster, IdGuard, Inner, may_try_again};
use crate::client::{CheckArgs, Client, ClientError, DecisionRequest};
use crate::request::Intent;
use crate::status::Code;

/// The pause between two looks for a node that can decide exactly.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// The last try gets the deadline divided by this.
const LAST_TRY_DIVISOR: u32 = 4;

#[derive(Debug)]
pub(super) struct Outage {
    /// For each node with local answers, when it last said that it cannot decide.
    refused_at: Vec<Option<Instant>>,
    /// The node to which requests go at once, as last tries.
    local: Option<usize>,
    /// Whether a task looks for the end of the outage.
    is_watched: bool,
}

impl Outage {
    pub(super) fn new(nodes: usize) -> Self {
        Self { refused_at: alloc::vec![None; nodes], local: None, is_watched: false }
    }
}

impl Cluster {
    /// Makes a request that may end with a last try. `call` makes one try.
    pub(super) async fn exact_or_local<'c, T, F: Future<Output = Result<T, ClientError>>>(
        &'c self,
        args: &CheckArgs,
        mut decision_request: DecisionRequest,
        call: impl Fn(&'c Client, CheckArgs, DecisionRequest) -> F,
    ) -> Result<T, ClientError> {
        let deadline = args.deadline.unwrap_or(self.0.deadline);
        let until = Instant::now() + deadline;
        let last_try_time = Some(deadline / LAST_TRY_DIVISOR);
        let mut tries = self.tries(until).with_last_try(last_try_time);
        let needs_id = !matches!(decision_request, DecisionRequest::Check(Intent::Peek));
        let mut id_guard = None;

        loop {
            let id = id_guard.as_ref().map(IdGuard::id);
            let outcome = if let Some(node) = tries.last_node() {
                let after = tries.left();
                let last =
                    args.clone().last_try(id.filter(|_| tries.may_have_charged)).deadline(after);
                let outcome =
                    timeout(after, call(&self.0.nodes[node], last, decision_request.again()));
                let outcome = outcome.await.unwrap_or(Err(ClientError::TimedOut { after }));
                let Err(error) = &outcome else { return outcome };
                if !may_try_again(error) || cannot_decide(error) {
                    return outcome;
                }

                self.forget_node(node);
                // Only a last try that the node has not taken may be followed by another.
                if !error.charged_nothing() || tries.left().is_zero() {
                    return outcome;
                }
                continue;
            } else if needs_id && id_guard.is_none() {
                match self.take_id(until, last_try_time).await {
                    Ok(guard) => {
                        if !id_guard.insert(guard).may_be_forgotten() {
                            decision_request = decision_request.again();
                        }
                        tries = self.tries(until).with_last_try(last_try_time);
                        continue;
                    }
                    Err(error) => Err(error),
                }
            } else {
                at_any_node!(tries, |node, within| {
                    let again = decision_request.again();
                    let decision_request = core::mem::replace(&mut decision_request, again);
                    let mut args = args.clone().deadline(within);
                    args.id = id;
                    call(node, args, decision_request)
                })
            };

            if id.is_some_and(|id| tries.is_forgotten(&outcome, id)) {
                id_guard = None;
                continue;
            }

            let is_last_try_due =
                outcome.as_ref().is_err_and(may_try_again) && tries.last_node().is_some();
            if !is_last_try_due {
                return outcome;
            }
        }
    }

    fn outage(&self) -> MutexGuard<'_, Outage> {
        self.0.outage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node to which requests go at once, during an outage.
    pub(super) fn local_node(&self) -> Option<usize> {
        self.outage().local
    }

    /// The node for last tries. Of those that have lately said that they cannot decide, it is the
    /// first, so that all requests and all clients with the same list meet in its private counters.
    pub(in crate::client) fn last_resort(&self) -> Option<usize> {
        let outage = self.outage();
        let is_recent = |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < self.0.deadline);
        outage.local.or_else(|| outage.refused_at.iter().position(is_recent))
    }

    /// Notes what a failed try says about its node. Returns whether that can take a last try.
    pub(super) fn note_failure(&self, node: usize, error: &ClientError) -> bool {
        let takes_last_try = cannot_decide(error) && self.0.nodes[node].state.has_local_answers();
        if takes_last_try {
            self.outage().refused_at[node] = Some(Instant::now());
        } else if matches!(error, ClientError::Unreachable { .. } | ClientError::Lost { .. }) {
            self.forget_node(node);
        }
        takes_last_try
    }

    fn forget_node(&self, node: usize) {
        let mut outage = self.outage();
        outage.refused_at[node] = None;
        outage.local.take_if(|local| *local == node);
    }

    /// Sends requests to a node as last tries from now on, unless another node has that role.
    pub(super) fn begin_outage(&self, node: usize) {
        let mut outage = self.outage();
        self.prefer(*outage.local.get_or_insert(node));
        if !core::mem::replace(&mut outage.is_watched, true) {
            tokio::spawn(watch(Arc::downgrade(&self.0)));
        }
    }

    pub(super) fn end_outage(&self) {
        self.outage().local = None;
    }

    /// Opens a session at one node. If that succeeds, it can decide exactly, and gets the requests.
    pub(super) async fn look_at(&self, node: usize) -> Result<(), ClientError> {
        let outcome = self.0.nodes[node].session().await;
        // A principal that may only peek gets no session.
        if !outcome.as_ref().is_err_and(may_try_again) {
            self.prefer(node);
            self.end_outage();
        }
        outcome.map(drop)
    }
}

/// Looks at all nodes until the outage ends, or the cluster is dropped.
async fn watch(cluster: Weak<Inner>) {
    loop {
        sleep(LOOK_PAUSE).await;
        let Some(cluster) = cluster.upgrade().map(Cluster) else { return };
        let mut outage = cluster.outage();
        outage.is_watched = outage.local.is_some();
        if !outage.is_watched {
            return;
        }

        for node in 0..cluster.0.nodes.len() {
            let cluster = cluster.clone();
            tokio::spawn(async move { cluster.look_at(node).await });
        }
    }
}

/// Whether a node has answered that the log does not decide for it.
fn cannot_decide(error: &ClientError) -> bool {
    matches!(error.code(), Some(Code::NoQuorum | Code::Overloaded | Code::UnknownOutcome))
}
