//! A client of a whole cluster.
//!
//! Any node can answer any request. If an answer does not come, the client sends the request to the
//! next node. Each charge has a request id, so the cluster performs it only once. If a node is
//! killed, paused or restarted, requests are delayed, but none fails.
//!
//! The exception is a limit with `answer = "memory"`. A node that answers from memory ignores the
//! id. If that answer is lost, the next try is counted too.
//!
//! If no node can decide exactly, one of them decides by itself: see the module `outage`.

mod attempts;
mod drain;
mod id_allocator;
mod leader;

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicUsize, Ordering};
use core::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::node_state::NodeState;
use super::{
    Answer, CheckArgs, Client, ClientError, Counters, DecisionRequest, Handle, Options, Receipt,
    SecretFiles, ServerInfo,
};
use crate::header::Flags;
use crate::permit::PermitId;
use crate::request::{Form, InlineLimit, Intent, RequestId};
use crate::reservation::{ReservationId, Step};
use crate::response::{ErrorAnswer, ReleaseAnswer, RenewAnswer, SetAnswer};
use crate::status::Code;
use drain::Drain;
use id_allocator::{IdAllocator, IdGuard, NextId};
use leader::LeaderPreference;
use outage::OutageState;

/// Makes a call at one node after the other, until one answers. This is a macro because the
/// compiler cannot prove that futures of borrowing closures are `Send`.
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

/// Makes a call with a new request id, at one node after the other. If the server has forgotten the
/// id's session, starts again with an id of another session.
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

/// Connections to all nodes of a cluster. Clones share them. Requests go to one node as long as it
/// answers, and then to the next one. While their answers come from the log they move to the
/// leader, unless the node in use is much nearer or has a Unix socket. See
/// [`ignore_leader`](Self::ignore_leader).
#[derive(Clone, Debug)]
pub struct Cluster(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    nodes: Vec<Client>,
    /// Index of the node in use.
    preferred: AtomicUsize,
    leader_preference: LeaderPreference,
    drain: Drain,
    ids: IdAllocator,
    deadline: Duration,
    backoff: Duration,
    outage: std::sync::Mutex<OutageState>,
    /// Only the tower layer's cluster has this.
    steady_retry: Option<SteadyRetry>,
}

/// Makes all tries equally long, and lets them go on until the deadline.
#[derive(Debug)]
struct SteadyRetry {
    attempt_timeout: Duration,
    backoff_max: Duration,
    /// Locked while a session is opened, so that a burst of requests opens only one.
    session_open_lock: Mutex<()>,
}

impl Cluster {
    /// Connects to the nodes at these addresses (`host:port` or `unix:/path`), and keeps trying
    /// those that do not answer now. The deadline in `options` covers all tries of a request
    /// together. Call this within a tokio runtime.
    ///
    /// # Errors
    /// The error of the last node, if no node accepts this client.
    pub async fn connect(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
    ) -> Result<Self, ClientError> {
        Self::connect_with(addrs, options, SecretFiles::default()).await
    }

    /// Like [`connect`](Self::connect), with a token or certificates that are read for each
    /// connection.
    ///
    /// # Errors
    /// Also [`ClientError::Unreachable`], if a file cannot be used now.
    pub async fn connect_with(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
        files: SecretFiles,
    ) -> Result<Self, ClientError> {
        let node = |addr| NodeState::new(addr, options.clone(), files.clone(), Flags::RETRIES);
        let connecting: Vec<_> = addrs
            .into_iter()
            .map(|addr| tokio::spawn(Client::start_connecting(node(addr.into()))))
            .collect();

        let mut nodes = Vec::with_capacity(connecting.len());
        let mut preferred = None;
        let mut refused = ClientError::Closed;
        for task in connecting {
            let (node, outcome) = task.await.map_err(|_| ClientError::Closed)?;
            match outcome {
                Ok(()) => preferred = preferred.or(Some(nodes.len())),
                Err(error) => refused = error,
            }
            nodes.push(node);
        }

        let Some(preferred) = preferred else { return Err(refused) };
        Ok(Self::new(nodes, preferred, None))
    }

    /// Sends all tries of a request to the same node.
    pub(super) fn from_node(node: Client) -> Self {
        Self::new(alloc::vec![node], 0, None)
    }

    fn new(nodes: Vec<Client>, preferred: usize, steady_retry: Option<SteadyRetry>) -> Self {
        let Options { deadline, backoff_min: backoff, .. } = nodes[preferred].state.options;
        let preferred = AtomicUsize::new(preferred);
        let id_allocator = IdAllocator::default();
        let outage = OutageState::new(nodes.len()).into();
        let leader_preference = LeaderPreference::new(nodes.len());
        Self(Arc::new(Inner {
            nodes,
            preferred,
            leader_preference,
            drain: Drain::default(),
            ids: id_allocator,
            deadline,
            backoff,
            outage,
            steady_retry,
        }))
    }

    /// What the node in use sent in the handshake.
    pub fn server(&self) -> Arc<ServerInfo> {
        self.preferred().server()
    }

    /// The sum of the counters of all nodes' clients.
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

    /// The state that exists once for the whole client. The first node has it.
    pub(super) fn state(&self) -> &NodeState {
        &self.0.nodes[0].state
    }

    fn set_preferred(&self, node: usize) {
        self.0.preferred.store(node, Ordering::Relaxed);
    }

    /// Like [`Client::prepare`]. The handle is valid at all nodes.
    ///
    /// # Errors
    /// Those of [`Client::prepare`].
    pub async fn prepare(&self, api: &str, class: Option<&str>) -> Result<Handle, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.prepare(api, class))
    }

    /// Like [`Client::check`]. The check is charged once, however often it is sent, unless its
    /// limits have `answer = "memory"`. If an [answer from memory](Answer::is_from_memory) is lost,
    /// the check may be counted twice. It is never allowed from memory without being counted.
    ///
    /// If no node decides exactly in three quarters of the deadline, the client asks one for a
    /// [local answer](Answer::is_local). Later checks get one at once, until the outage ends.
    ///
    /// # Errors
    /// Those of [`Client::check`].
    pub async fn check(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        let charge = DecisionRequest::Check(Intent::Charge);
        // A caller that sets an id wants the check to be charged once.
        let first = if args.id.is_some() { charge } else { DecisionRequest::FirstTry };
        let outcome = self.request_decision(handle, args, first).await;
        self.preferred().or_fallback(handle, outcome)
    }

    /// Like [`Client::follow_up`].
    ///
    /// # Errors
    /// Those of [`Client::follow_up`].
    pub async fn follow_up(
        &self,
        id: ReservationId,
        step: Step<'_>,
    ) -> Result<Receipt, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.follow_up(id, step))
    }

    /// Makes a check, a peek or a reservation. It never makes an answer itself.
    pub(super) async fn request_decision(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
        let call =
            |node, args, decision_request| self.attempt_at(node, handle, args, decision_request);
        self.exact_or_fallback(args, decision_request, call).await
    }

    /// Makes one try. An older node without a quorum may fail open. For a steady cluster that is an
    /// error, so that the next node counts the request.
    async fn attempt_at(
        &self,
        node: &Client,
        handle: &Handle,
        args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
        let is_last = args.hints.contains(Flags::LAST_TRY);
        let is_peek = matches!(decision_request, DecisionRequest::Check(Intent::Peek));
        if !is_last {
            self.0.drain.wait().await;
        }

        let mut outcome = None;
        if !is_last && !is_peek && self.0.leader_preference.claim_leader_probe(node) {
            let args = args.clone().no_forward();
            let response = node.decide_or_fail(handle, &args, decision_request).await;
            outcome = self.handle_probe_outcome(response);
        }
        let answer = match outcome {
            Some(outcome) => outcome?,
            None => node.decide_or_fail(handle, &args, decision_request).await?,
        };

        self.0.leader_preference.record_answer(&answer);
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
        Ok(answer)
    }

    /// Like [`Client::peek`].
    ///
    /// # Errors
    /// Those of [`Client::peek`].
    pub async fn peek(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        let outcome =
            self.request_decision(handle, args, DecisionRequest::Check(Intent::Peek)).await;
        self.preferred().or_fallback(handle, outcome)
    }

    /// Like [`Client::usage`].
    ///
    /// # Errors
    /// Those of [`Client::usage`].
    pub async fn usage(&self, handle: &Handle, args: &CheckArgs) -> Result<String, ClientError> {
        let mut attempts = self.attempts(self.deadline_at(args.deadline));
        at_any_node!(attempts, |node, _within| node.usage(handle, args))
    }

    /// Like [`Client::check_inline`]. The check is charged once, however often it is sent.
    ///
    /// # Errors
    /// Those of [`Client::check_inline`].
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

    /// Like [`Client::set`]. It is performed once, however often it is sent.
    ///
    /// # Errors
    /// Those of [`Client::set`].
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

    /// Like [`Client::adjust`]. It is performed once, however often it is sent.
    ///
    /// # Errors
    /// Those of [`Client::adjust`].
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

    /// Like [`Client::release`].
    ///
    /// # Errors
    /// Those of [`Client::release`].
    pub async fn release(&self, permit: PermitId) -> Result<ReleaseAnswer, ClientError> {
        let _tracked = self.0.drain.track();
        let mut attempts = self.attempts(self.deadline_at(None));
        at_any_node!(attempts, |node, _within| node.release(permit))
    }

    /// Like [`Client::renew`].
    ///
    /// # Errors
    /// Those of [`Client::renew`].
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

    /// Fails early if it is time for the request's last try, which needs no id.
    async fn acquire_id(
        &self,
        until: Instant,
        last_within: Option<Duration>,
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

                    let mut attempts = self.attempts(until).with_last_attempt(last_within);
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

/// Whether another node, or the same one later, may give a better answer.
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
