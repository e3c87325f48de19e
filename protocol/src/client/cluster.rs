//! Failover between the nodes of a cluster.
//!
//! Any node can serve any request, so a request that gets no response is retried on the next node.
//! A node that is killed, paused or restarted then delays requests, but does not fail them. The
//! first attempt may already have been charged, however. Each charge therefore carries an
//! idempotency key that is the same for all its attempts, and the cluster applies the charge only
//! once.
//!
//! Limits with `answer = "memory"` are the exception. A node that decides from its quota share
//! ignores the key, so if that response is lost, the retry is counted too.
//!
//! If no node can make an exact decision, the client asks one node for local fallback. See the
//! `outage` module.

mod attempts;
mod drain;
mod leader;
mod resume;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicUsize, Ordering};
use core::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::id_allocator::{Doubt, IdAllocator, IdGuard, NextId};
use super::node_state::NodeState;
use super::{
    Answer, AttemptAnswer, CheckArgs, Client, ClientError, Counters, DecisionRequest, Handle,
    Options, Receipt, SecretFiles, ServerInfo,
};
use crate::header::Flags;
use crate::permit::PermitId;
use crate::request::{Form, InlineLimit, Intent, RequestId};
use crate::reservation::{ReservationId, Step};
use crate::response::{ErrorAnswer, ReleaseAnswer, RenewAnswer, SetAnswer};
use crate::status::Code;
use drain::Drain;
use leader::LeaderPreference;
use outage::OutageState;

/// Evaluates `$call` on one node after another, until the outcome is final or time runs out.
///
/// This is a macro because the compiler cannot prove that the future of a borrowing closure is
/// `Send`.
macro_rules! at_any_node {
    ($tries:ident, |$node:ident, $within:ident| $call:expr) => {
        loop {
            let ($node, $within) = $tries.begin();
            let outcome = timeout($within, $call).await;
            if let Some(outcome) = $tries.end(outcome, $within).await {
                break outcome;
            }
        }
    };
}

/// Like `at_any_node!`, with one idempotency key for all attempts. Starts again with a new key if
/// the session has expired and nothing can have been charged.
macro_rules! once {
    ($cluster:ident, $until:expr, |$node:ident, $within:ident, $taken:ident| $call:expr) => {{
        let until = $until;
        loop {
            let $taken = $cluster.acquire_id(until, None).await?;
            let mut tries = $cluster.attempts(until);
            let outcome = at_any_node!(tries, |$node, $within| $call);
            if !tries.needs_new_session(&outcome, $taken.id()) {
                break outcome;
            }
        }
    }};
}

mod outage;
#[cfg(feature = "tower")]
mod steady_retry;

/// A client for a cluster, with a connection to every node. Clones share the connections.
///
/// Requests go to one *preferred* node for as long as it responds, and then fail over to the next.
/// While decisions go through the Raft log, the client moves to the leader, unless the preferred
/// node is much closer or is reached over a Unix socket. See
/// [`ignore_leader`](Self::ignore_leader).
#[derive(Clone, Debug)]
pub struct Cluster(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    nodes: Vec<Client>,
    /// The index of the node that calls try first.
    preferred: AtomicUsize,
    leader_preference: LeaderPreference,
    drain: Drain,
    ids: Arc<IdAllocator>,
    deadline: Duration,
    backoff: Duration,
    outage: std::sync::Mutex<OutageState>,
    /// `Some` only for the tower middleware.
    steady_retry: Option<SteadyRetry>,
}

/// The retry settings of the tower middleware, which uses a fixed timeout per attempt and retries
/// until the deadline.
#[derive(Debug)]
struct SteadyRetry {
    attempt_timeout: Duration,
    backoff_max: Duration,
    /// Prevents concurrent calls from each opening a session.
    session_open_lock: Mutex<()>,
}

impl Cluster {
    /// Connects to every node in `addrs`, each `host:port` or `unix:/path`.
    ///
    /// Nodes that are unreachable now are retried in the background. The deadline in `options`
    /// covers all attempts of a request together. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns the last node's error if no node accepts this client.
    pub async fn connect(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
    ) -> Result<Self, ClientError> {
        Self::connect_with(addrs, options, SecretFiles::default()).await
    }

    /// Connects like [`connect`](Self::connect), but reads the token or certificates from `files`
    /// for every new connection.
    ///
    /// # Errors
    ///
    /// As for [`connect`](Self::connect). An unusable file is reported as
    /// [`ClientError::Unreachable`].
    pub async fn connect_with(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
        files: SecretFiles,
    ) -> Result<Self, ClientError> {
        // Retries at other nodes can reorder concurrent calls anyway.
        let hello = Flags::RETRIES.union(Flags::MAY_REORDER);
        let node = |addr| NodeState::new(addr, options.clone(), files.clone(), hello);
        let connecting: Vec<_> = addrs
            .into_iter()
            .map(|addr| tokio::spawn(Client::start_connecting(node(addr.into()))))
            .collect();

        let mut nodes = Vec::with_capacity(connecting.len());
        let mut preferred = None;
        let mut last_error = ClientError::Closed;
        for task in connecting {
            let (node, outcome) = task.await.map_err(|_| ClientError::Closed)?;
            match outcome {
                Ok(()) => preferred = preferred.or(Some(nodes.len())),
                Err(error) => last_error = error,
            }
            nodes.push(node);
        }

        let Some(preferred) = preferred else { return Err(last_error) };
        Ok(Self::new(nodes, preferred, None))
    }

    /// Wraps a single client, which then gets every attempt.
    pub(super) fn from_node(node: Client) -> Self {
        Self::new(alloc::vec![node], 0, None)
    }

    fn new(nodes: Vec<Client>, preferred: usize, steady_retry: Option<SteadyRetry>) -> Self {
        let Options { deadline, backoff_min: backoff, .. } = nodes[preferred].state.options;
        let preferred = AtomicUsize::new(preferred);
        let outage = OutageState::new(nodes.len()).into();
        let leader_preference = LeaderPreference::new(nodes.len());
        Self(Arc::new(Inner {
            nodes,
            preferred,
            leader_preference,
            drain: Drain::default(),
            ids: Arc::default(),
            deadline,
            backoff,
            outage,
            steady_retry,
        }))
    }

    /// Returns what the preferred node reported in its most recent handshake. If that node has
    /// never completed a handshake, returns what another node reported.
    pub fn server(&self) -> Arc<ServerInfo> {
        let mut nodes = core::iter::once(self.preferred()).chain(&self.0.nodes);
        let server = nodes.find_map(|node| node.state.try_server());
        server.expect("a cluster is handed out only after a handshake with one of its nodes")
    }

    /// Returns the sum of the counters of all nodes.
    pub fn counters(&self) -> Counters {
        let mut sum = Counters::default();
        for node in self.0.nodes.iter().map(Client::counters) {
            sum.failed_open += node.failed_open;
            sum.failed_closed += node.failed_closed;
            sum.reconnects += node.reconnects;
        }
        sum
    }

    pub(super) fn preferred(&self) -> &Client {
        &self.0.nodes[self.0.preferred.load(Ordering::Relaxed)]
    }

    /// Returns the first node's state, which also holds whatever is shared by the whole cluster.
    pub(super) fn state(&self) -> &NodeState {
        &self.0.nodes[0].state
    }

    fn set_preferred(&self, node: usize) {
        self.0.preferred.store(node, Ordering::Relaxed);
    }

    /// Like [`Client::prepare`], with failover. The handle is valid on every node.
    ///
    /// # Errors
    ///
    /// As for [`Client::prepare`].
    pub async fn prepare(&self, api: &str, class: Option<&str>) -> Result<Handle, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.prepare(api, class))
    }

    /// Like [`Client::check`], with failover.
    ///
    /// Retries do not charge the check twice, unless its limits have `answer = "memory"`. If a
    /// response [from a quota share](Answer::is_from_memory) is lost, the check may be counted
    /// twice. A check is never allowed from a share without being counted.
    ///
    /// If no node makes an exact decision within three quarters of the deadline, the client asks
    /// one node for [local fallback](Answer::is_local). Later checks use local fallback
    /// immediately, until the outage ends.
    ///
    /// # Errors
    ///
    /// As for [`Client::check`].
    pub async fn check(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        let charge = DecisionRequest::Check(Intent::Charge);
        // A caller that sets an idempotency key expects a single charge, which rules out deciding
        // from a quota share.
        let first = if args.id.is_some() { charge } else { DecisionRequest::FirstTry };
        let outcome = if args.is_wait_allowed() {
            Box::pin(self.attempt_waiting_check(handle, args.clone(), first)).await
        } else {
            self.request_decision(handle, args, first).await
        };
        let outcome = match outcome {
            Ok(AttemptAnswer { answer, waiter: Some(waiter) }) => {
                let attempt = |args| async move {
                    Ok((self.attempt_waiting_check(handle, args, first).await?, ()))
                };
                let wait = waiter.wait_for_decision(answer, self, args.clone(), attempt);
                let outcome = Box::pin(wait).await;
                self.preferred().or_denial(outcome)
            }
            outcome => outcome.map(|attempt| attempt.answer),
        };
        self.preferred().or_fallback(handle, outcome)
    }

    /// Like [`Client::follow_up`], with failover.
    ///
    /// # Errors
    ///
    /// As for [`Client::follow_up`].
    pub async fn follow_up(
        &self,
        id: ReservationId,
        step: Step<'_>,
    ) -> Result<Receipt, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.follow_up(id, step))
    }

    /// Sends a check, peek or reservation. Returns an error instead of failing open or closed.
    pub(super) async fn request_decision(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<AttemptAnswer, ClientError> {
        let call =
            |node, args, decision_request| self.attempt_at(node, handle, args, decision_request);
        let on_doubt = |attempt: &mut AttemptAnswer, id| {
            if let Some(waiter) = &mut attempt.waiter {
                waiter.doubt = Some(Box::new(Doubt::new(self.0.ids.clone(), id)));
            }
        };
        self.exact_or_fallback(args, decision_request, call, on_doubt).await
    }

    /// Makes one attempt on `node`.
    ///
    /// A node may fail open without a log entry even before the last attempt, for example under an
    /// operator's outage override. With `SteadyRetry` that response becomes an error, so that the
    /// next node can count the request.
    async fn attempt_at(
        &self,
        node: &Client,
        handle: &Handle,
        args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<AttemptAnswer, ClientError> {
        let is_last = args.hints.contains(Flags::LAST_TRY);
        let is_peek = matches!(decision_request, DecisionRequest::Check(Intent::Peek));
        if !is_last {
            self.0.drain.wait().await;
        }

        let mut outcome = None;
        // A refused probe would cost a waiting check its turn.
        let may_probe = !is_last && !is_peek && args.ticket.is_none();
        if may_probe && self.0.leader_preference.claim_leader_probe(node) {
            let args = args.clone().no_forward();
            let response = node.decide_or_fail(handle, &args, decision_request).await;
            outcome = self.handle_probe_outcome(response);
        }
        let attempt = match outcome {
            Some(outcome) => outcome?,
            None => node.decide_or_fail(handle, &args, decision_request).await?,
        };

        let answer = &attempt.answer;
        self.0.leader_preference.record_answer(answer);
        let is_logged = answer.provenance.log_index != 0;
        if is_last && is_logged {
            self.end_outage();
        }

        let is_undecided = answer.failed_open && !is_logged && !answer.is_local();
        let is_steady = self.0.steady_retry.is_some();
        if is_undecided && !is_last && is_steady && node.server().is_in_cluster() {
            let error = ErrorAnswer::new(Code::UnknownOutcome, "the node failed open");
            return Err(ClientError::refused(&error));
        }
        Ok(attempt)
    }

    /// Like [`Client::peek`], with failover.
    ///
    /// # Errors
    ///
    /// As for [`Client::peek`].
    pub async fn peek(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        let outcome =
            self.request_decision(handle, args, DecisionRequest::Check(Intent::Peek)).await;
        self.preferred().or_fallback(handle, outcome.map(|attempt| attempt.answer))
    }

    /// Like [`Client::usage`], with failover.
    ///
    /// # Errors
    ///
    /// As for [`Client::usage`].
    pub async fn usage(&self, handle: &Handle, args: &CheckArgs) -> Result<String, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(args.deadline));
        at_any_node!(attempts, |node, _within| node.usage(handle, args))
    }

    /// Like [`Client::check_inline`], with failover. Retries do not charge the check twice.
    ///
    /// # Errors
    ///
    /// As for [`Client::check_inline`].
    pub async fn check_inline(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
    ) -> Result<Answer, ClientError> {
        once!(self, self.deadline_at(None), |node, _within, taken| {
            self.attempt_inline_at(node, limits, form, taken.id())
        })
    }

    async fn attempt_inline_at(
        &self,
        node: &Client,
        limits: &[InlineLimit<'_>],
        form: Form,
        id: RequestId,
    ) -> Result<Answer, ClientError> {
        self.0.drain.wait().await;
        let send = |flags| node.decide_inline(limits, form, Intent::Charge, Some(id), flags);
        if self.0.leader_preference.claim_leader_probe(node)
            && let Some(outcome) = self.handle_probe_outcome(send(Flags::NO_FORWARD).await)
        {
            return outcome;
        }
        send(Flags::default())
            .await
            .inspect(|answer| self.0.leader_preference.record_answer(answer))
    }

    /// Like [`Client::set`], with failover. Retries do not apply the change twice.
    ///
    /// # Errors
    ///
    /// As for [`Client::set`].
    pub async fn set(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        used: u64,
    ) -> Result<SetAnswer, ClientError> {
        once!(self, self.deadline_at(args.deadline), |node, _within, taken| {
            node.set(handle, args, limit, used, Some(taken.id()))
        })
    }

    /// Like [`Client::adjust`], with failover. Retries do not apply the change twice.
    ///
    /// # Errors
    ///
    /// As for [`Client::adjust`].
    pub async fn adjust(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        units: i64,
    ) -> Result<SetAnswer, ClientError> {
        once!(self, self.deadline_at(args.deadline), |node, _within, taken| {
            node.adjust(handle, args, limit, units, Some(taken.id()))
        })
    }

    /// Like [`Client::release`], with failover.
    ///
    /// # Errors
    ///
    /// As for [`Client::release`].
    pub async fn release(&self, permit: PermitId) -> Result<ReleaseAnswer, ClientError> {
        let _tracked = self.0.drain.track();
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.release(permit))
    }

    /// Like [`Client::renew`], with failover.
    ///
    /// # Errors
    ///
    /// As for [`Client::renew`].
    pub async fn renew(
        &self,
        permit: PermitId,
        lease: Option<Duration>,
    ) -> Result<RenewAnswer, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.renew(permit, lease))
    }

    fn deadline_at(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + deadline.unwrap_or(self.0.deadline)
    }

    /// Returns an unused idempotency key, opening a session if necessary.
    ///
    /// Fails instead of opening a session if the request's last attempt is due, because that
    /// attempt needs no key.
    async fn acquire_id(
        &self,
        until: Instant,
        last_attempt_budget: Option<Duration>,
    ) -> Result<IdGuard<'_>, ClientError> {
        loop {
            let freed = self.0.ids.freed();
            match self.0.ids.try_acquire() {
                NextId::Id(id) => return Ok(id),
                NextId::Full => timeout_at(until, freed).await.map_err(|_| ClientError::Busy)?,
                NextId::NeedsSession => {
                    let mut _opening = None;
                    if let Some(steady_retry) = &self.0.steady_retry {
                        let late = |_| ClientError::TimedOut { after: self.0.deadline };
                        _opening = Some(
                            timeout_at(until, steady_retry.session_open_lock.lock())
                                .await
                                .map_err(late)?,
                        );
                        if let NextId::Id(id) = self.0.ids.try_acquire() {
                            return Ok(id);
                        }
                    }

                    let mut attempts = self.attempts(until).with_last_attempt(last_attempt_budget);
                    if attempts.last_attempt_node().is_some() {
                        return Err(ClientError::Busy);
                    }
                    let session = at_any_node!(attempts, |node, _within| node.session())?;
                    self.0.ids.add_session(session);
                }
            }
        }
    }
}

/// Returns whether a retry could succeed, on another node or later on the same node.
pub(super) fn is_retryable(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(error) => matches!(
            error.code,
            Code::DeadlineExceeded
                | Code::UnknownOutcome
                | Code::Overloaded
                | Code::ShuttingDown
                | Code::NoQuorum
                | Code::NotLeader
                | Code::DiskFull
                | Code::Internal
        ),
        ClientError::Busy
        | ClientError::Unreachable { .. }
        | ClientError::Lost { .. }
        | ClientError::TimedOut { .. }
        | ClientError::BadAnswer(_)
        | ClientError::WrongAnswer => true,
        ClientError::BadArgument(_) | ClientError::UnknownSlot { .. } | ClientError::Closed => {
            false
        }
    }
}
