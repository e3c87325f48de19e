//! An async client for Tollkeeper, built on tokio.
//!
//! A [`Client`] has one connection to one node, which all tasks in a process can share. A
//! [`Cluster`] has a connection to every node, and retries on another node when a request gets no
//! response.
//!
//! The calling task encodes its own request. A background driver task writes the requests to the
//! socket, and matches responses to callers by call id. Every queue is bounded.
//!
//! If the server does not decide a check, the client fails open or closed according to the handle's
//! `when_unavailable`. Each such check is counted in [`Counters`] and reported to
//! [`Options::on_event`].
//!
//! # Features
//!
//! - `tls` adds TLS settings to [`Options`].
//! - `tower` adds the `tower` module, with middleware that rate limits an HTTP service.

mod address;
mod answer;
mod args;
mod batch;
mod changes;
mod cluster;
mod connection;
mod error;
mod handle;
mod handshake;
mod id_allocator;
mod node_state;
mod options;
mod permit_wait;
mod permits;
mod reservation;
mod secrets;
mod session;
mod settlement;
pub mod text_file;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "tower")]
pub mod tower;
mod trailers;
mod usage;

pub use address::socket_path;
pub use answer::{Answer, Numbers, Receipt, Rendered};
pub use args::CheckArgs;
pub use batch::BatchItem;
pub use cluster::Cluster;
pub use error::{ClientError, ServerError};
pub use handle::{Description, Handle, LimitDescription, SlotDescription};
pub use options::{Counters, Event, OnEvent, OnUnavailable, Options, ServerInfo};
pub use reservation::Reservation;
pub use secrets::SecretFiles;
pub use session::Session;
pub use trailers::Trailers;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::codec::List;
use crate::framing::next_frame;
use crate::header::{Envelope, Flags};
use crate::limits::ANSWER_BYTES_MAX;
use crate::request::{
    CheckInline, Form, InlineLimit, Intent, Ping, Prepare, Reply, Request, RequestId,
};
use crate::reservation::{FollowUp, ReservationId, Reserve, Step};
use crate::response::{PrepareAnswer, Response};
use crate::status::Code;
use crate::wait::Ticket;
use connection::{AnswerCopySender, Command};
use handshake::Connection;
use node_state::NodeState;
use permit_wait::{AttemptAnswer, LateResponses, Waiter};
use trailers::with_trailers;

/// The maximum number of requests that can queue for a connection that is at its in-flight limit.
/// If the queue is also full, callers wait until their deadlines.
pub const QUEUE_MAX: usize = 1_024;

/// A client for one node.
///
/// Clones are cheap and share one connection, which closes when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    commands: mpsc::Sender<Command>,
    state: Arc<NodeState>,
}

impl Client {
    /// Connects to the node at `addr`, which is `host:port`, or `unix:/path` for a Unix socket.
    ///
    /// The client reconnects automatically if the connection is lost later. Unix sockets never use
    /// TLS. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Unreachable`] if no connection can be established, and
    /// [`ClientError::Refused`] if the server rejects this client.
    pub async fn connect(addr: impl Into<String>, options: Options) -> Result<Self, ClientError> {
        Self::connect_with(addr, options, SecretFiles::default()).await
    }

    /// Connects like [`connect`](Self::connect), but reads the token or certificates from `files`
    /// for every new connection.
    ///
    /// # Errors
    ///
    /// As for [`connect`](Self::connect). An unusable file is reported as
    /// [`ClientError::Unreachable`].
    pub async fn connect_with(
        addr: impl Into<String>,
        options: Options,
        files: SecretFiles,
    ) -> Result<Self, ClientError> {
        let (client, outcome) =
            Self::start_connecting(NodeState::new(addr.into(), options, files, Flags::default()))
                .await;
        outcome.map(|()| client)
    }

    /// Returns a client and the result of its first connection attempt. After a failure, the client
    /// keeps trying in the background.
    async fn start_connecting(state: NodeState) -> (Self, Result<(), ClientError>) {
        let state = Arc::new(state);
        match handshake::open(&state).await {
            Ok(connection) => (Self::with_driver(state, Some(connection)), Ok(())),
            Err(error) => (Self::with_driver(state, None), Err(error)),
        }
    }

    /// Spawns the driver task, which connects first if `connection` is `None`.
    fn with_driver(state: Arc<NodeState>, connection: Option<Connection>) -> Self {
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(connection::drive(state.clone(), connection, queue));
        Self { commands, state }
    }

    /// Returns the address that was passed to [`connect`](Self::connect).
    pub fn addr(&self) -> &str {
        &self.state.addr
    }

    fn is_same_node(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    /// Returns what the server reported in the most recent handshake.
    pub fn server(&self) -> Arc<ServerInfo> {
        self.state.server()
    }

    /// Returns how often this client has failed open, failed closed and reconnected.
    pub fn counters(&self) -> Counters {
        self.state.counters()
    }

    /// Returns a handle for an API, or for one of the API's classes.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Refused`] with `UNKNOWN_API` or `UNKNOWN_CLASS` if the policy has no
    /// such name, or another [`ClientError`] if the call fails.
    pub async fn prepare(&self, api: &str, class: Option<&str>) -> Result<Handle, ClientError> {
        Ok(Handle::new(self.describe(api, class).await?))
    }

    async fn describe(&self, api: &str, class: Option<&str>) -> Result<Description, ClientError> {
        let request = Request::Prepare(Prepare { api, class });
        let frame = self.call(&request, None).await?;
        match decode_response(&frame)? {
            Response::Prepare(prepared) => Ok(Description::from_wire(&prepared)),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Decides a request, and charges the request if it is allowed.
    ///
    /// If the server does not decide, the client fails open or closed according to the handle's
    /// `when_unavailable`, and sets [`Answer::unavailable`]. A request that lacks an attribute
    /// needed by a limit is always denied. With [`OnUnavailable::Report`], both cases return an
    /// error instead.
    ///
    /// If the handle is stale, nothing is charged, so the client refreshes the handle and retries
    /// once.
    ///
    /// With [`CheckArgs::can_wait`], the call may wait for a permit beyond its deadline.
    ///
    /// # Errors
    ///
    /// By default, fails only for mistakes by the caller, such as an unknown slot. With
    /// [`OnUnavailable::Report`], can return any [`ClientError`].
    pub async fn check(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        self.decide(handle, args, DecisionRequest::Check(Intent::Charge)).await
    }

    /// Returns the decision that [`check`](Self::check) would make, without charging anything.
    ///
    /// # Errors
    ///
    /// As for [`check`](Self::check).
    pub async fn peek(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        self.decide(handle, args, DecisionRequest::Check(Intent::Peek)).await
    }

    /// Extends, settles or cancels the reservation `id`. The call is idempotent.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails. The server refuses with `BAD_COST` if `step`
    /// names a meter that the reservation does not have.
    pub async fn follow_up(
        &self,
        id: ReservationId,
        step: Step<'_>,
    ) -> Result<Receipt, ClientError> {
        let request = Request::FollowUp(FollowUp { reservation: id, step, reply: Reply::Wanted });
        let frame = self.call(&request, None).await?;
        let Response::FollowUp(answer) = decode_response(&frame)? else {
            return Err(ClientError::WrongAnswer);
        };
        let totals = if let Step::Prolong { totals, .. } = step { totals } else { List::EMPTY };
        let granted = totals.iter().map(|total| total.meter.into()).zip(answer.granted).collect();
        Ok(Receipt { id, state: answer.state, expires_nanos: answer.expires_nanos, granted })
    }

    async fn decide(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
        let outcome = match self.decide_or_fail(handle, args, decision_request).await {
            Ok(AttemptAnswer { answer, waiter: Some(waiter) }) => {
                let attempt = |args| async move {
                    Ok((self.decide_or_fail(handle, &args, decision_request).await?, ()))
                };
                let wait = waiter.wait_for_decision(answer, self, args.clone(), attempt);
                self.or_denial(Box::pin(wait).await)
            }
            outcome => outcome.map(|attempt| attempt.answer),
        };
        self.or_fallback(handle, outcome)
    }

    /// Fails open or closed by the handle's rule if the server is unavailable and the options allow
    /// it.
    fn or_fallback(
        &self,
        handle: &Handle,
        outcome: Result<Answer, ClientError>,
    ) -> Result<Answer, ClientError> {
        let falls_back = self.state.options.on_unavailable == OnUnavailable::ByHandle;
        match outcome {
            Err(error) if falls_back && error.is_unavailable() => {
                let description = handle.description();
                let (decision, _) = description.without_decision(error.code());
                self.state.count_fallback(decision, &error);
                Ok(Answer::without_decision(&description, error))
            }
            Ok(answer) => {
                if answer.failed_open {
                    self.state.count_server_fail_open();
                }
                Ok(answer)
            }
            outcome => outcome,
        }
    }

    /// Requests a decision without any fallback. Retries once if the handle is stale.
    async fn decide_or_fail(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<AttemptAnswer, ClientError> {
        let known = handle.description();
        let (answer, ticket) = match self.try_decide(&known, &known, args, decision_request).await {
            Err(ClientError::Refused(error)) if error.is_stale_handle() => {
                let fresh = self.refresh(handle, &known, &error).await?;
                self.try_decide(&known, &fresh, args, decision_request).await?
            }
            outcome => outcome?,
        };
        let waiter = ticket.map(|ticket| Waiter::new(self.clone(), ticket, known));
        Ok(AttemptAnswer { answer, waiter })
    }

    /// Updates a stale handle from the description inside `error`, or else by preparing it again.
    async fn refresh(
        &self,
        handle: &Handle,
        known: &Description,
        error: &ServerError,
    ) -> Result<Arc<Description>, ClientError> {
        let fresh = match error.layout.as_deref().map(PrepareAnswer::decode_body) {
            Some(Ok(prepared)) => Description::from_wire(&prepared),
            _ => {
                let class = Some(known.class.as_str()).filter(|class| !class.is_empty());
                self.describe(&known.api, class).await?
            }
        };
        self.state.emit(&Event::HandleChanged { api: known.api.clone() });
        Ok(handle.replace(fresh))
    }

    /// Makes one attempt with `description`. The slots in `args` refer to `written_for`, which may
    /// be an older description. Also returns the ticket of a provisional denial.
    async fn try_decide(
        &self,
        written_for: &Description,
        description: &Description,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<(Answer, Option<Ticket>), ClientError> {
        let values = args.values_for(written_for, description)?;
        let costs = args.costs_for(description);
        let minimums = args.minimums_for(description);
        let check = |intent| args.request(description, intent, &costs, &values);

        let envelope = Envelope::UNNUMBERED;
        let mut frame = Vec::new();
        match decision_request {
            DecisionRequest::Check(intent) => check(intent).encode(envelope, &mut frame)?,
            DecisionRequest::FirstTry => {
                check(Intent::Charge).encode_first_try(envelope, &mut frame)?
            }
            DecisionRequest::Reserve => {
                let lease_nanos = args.lease.map(lease_nanos);
                let at_least = minimums[..].into();
                let reserve = Reserve { lease_nanos, at_least, check: check(Intent::Charge) };
                reserve.encode(envelope, &mut frame)?;
            }
        }
        args.hints_for(self.state.hello_flags).set_in(&mut frame);

        let exchange = |mut frame| {
            if let Some(ticket) = args.ticket {
                ticket.append(Flags::RESUMED, 0, &mut frame);
            }
            self.exchange(frame, args.deadline, args.copies.as_ref())
        };
        let frame = with_trailers(args.trailers.as_deref(), frame, exchange).await?;
        #[cfg(feature = "tower")]
        if let Some(last) = &args.last_answer {
            *last.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = frame.clone();
        }
        Ok((decode_answer(&frame, Some(description))?, connection::provisional_ticket(&frame)))
    }

    /// Checks inline limits, which the caller defines instead of the policy, and charges all of
    /// them or none.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] whenever the server does not decide. Without a handle there is no
    /// `when_unavailable` to fall back on.
    pub async fn check_inline(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
    ) -> Result<Answer, ClientError> {
        self.decide_inline(limits, form, Intent::Charge, None, Flags::default()).await
    }

    /// Like [`check_inline`](Self::check_inline), with an idempotency key from a
    /// [`session`](Self::session). The check is charged at most once, however often it is sent.
    ///
    /// # Errors
    ///
    /// As for [`check_inline`](Self::check_inline).
    pub async fn check_inline_once(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
        id: RequestId,
    ) -> Result<Answer, ClientError> {
        self.decide_inline(limits, form, Intent::Charge, Some(id), Flags::default()).await
    }

    /// Returns the decision that [`check_inline`](Self::check_inline) would make, without charging
    /// anything.
    ///
    /// # Errors
    ///
    /// As for [`check_inline`](Self::check_inline).
    pub async fn peek_inline(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
    ) -> Result<Answer, ClientError> {
        self.decide_inline(limits, form, Intent::Peek, None, Flags::default()).await
    }

    async fn decide_inline(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
        intent: Intent,
        id: Option<RequestId>,
        flags: Flags,
    ) -> Result<Answer, ClientError> {
        let limits = List::from(limits);
        let tied = false;
        let no_forward = flags.contains(Flags::NO_FORWARD);
        let deadline_nanos = None;
        let check = CheckInline { intent, form, tied, no_forward, id, deadline_nanos, limits };
        let frame = self.call(&Request::CheckInline(check), None).await?;
        decode_answer(&frame, None)
    }

    /// Opens a session, which issues idempotency keys (request ids).
    ///
    /// With such a key, a check, [`set`](Self::set) or [`adjust`](Self::adjust) can be retried
    /// without being applied twice.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails. The server refuses with `FORBIDDEN` if the
    /// client lacks the `check` capability.
    pub async fn session(&self) -> Result<Session, ClientError> {
        let frame = self.call(&Request::Session, None).await?;
        match decode_response(&frame)? {
            Response::Session(answer) => Ok(Session::new(&answer)),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Pings the server and returns the round-trip time.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails.
    pub async fn ping(&self) -> Result<Duration, ClientError> {
        let sent_at = Instant::now();
        let frame = self.call(&Request::Ping(Ping { payload: &[] }), None).await?;
        match decode_response(&frame)? {
            Response::Ping(_) => Ok(sent_at.elapsed()),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    async fn call(
        &self,
        request: &Request<'_>,
        deadline: Option<Duration>,
    ) -> Result<Bytes, ClientError> {
        let mut frame = Vec::new();
        request.encode(Envelope::UNNUMBERED, &mut frame)?;
        self.exchange(frame, deadline, None).await
    }

    /// Sends `frame` and returns the response frame. An error response becomes an `Err`.
    ///
    /// Retries once after `SHUTTING_DOWN`, which guarantees that nothing was charged.
    async fn exchange(
        &self,
        frame: Vec<u8>,
        deadline: Option<Duration>,
        copies: Option<&AnswerCopySender>,
    ) -> Result<Bytes, ClientError> {
        let after = deadline.unwrap_or(self.state.options.deadline);
        let until = Instant::now() + after;
        let frame = Bytes::from(frame);
        let mut may_retry = true;

        loop {
            let (reply, answered) = oneshot::channel();
            let command =
                Command { frame: frame.clone(), reply: Some(reply), copies: copies.cloned() };
            let exchange = async {
                self.commands.send(command).await.map_err(|_| ClientError::Closed)?;
                answered.await.map_err(|_| ClientError::Closed)?
            };
            let bytes = match timeout_at(until, exchange).await {
                Ok(outcome) => outcome?,
                Err(_) => return Err(ClientError::TimedOut { after }),
            };

            match decode_response(&bytes) {
                Ok(Response::Error(error)) if error.code == Code::ShuttingDown && may_retry => {
                    may_retry = false;
                }
                Ok(Response::Error(error)) => return Err(ClientError::refused(&error)),
                Err(error) if !is_decoded_separately(&bytes) => return Err(error),
                _ => return Ok(bytes),
            }
        }
    }
}

/// The operation with which to request a decision.
#[derive(Clone, Copy)]
enum DecisionRequest {
    Check(Intent),
    /// The first attempt of a charging check. The server may decide it from a quota share, and then
    /// does not record its idempotency key.
    FirstTry,
    Reserve,
}

impl DecisionRequest {
    /// Returns the operation to use for every attempt after the first.
    fn for_retry(self) -> Self {
        if matches!(self, Self::FirstTry) { Self::Check(Intent::Charge) } else { self }
    }
}

/// Converts a lease to nanoseconds. Never returns 0, which would request the default lease.
fn lease_nanos(lease: Duration) -> u64 {
    u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX).max(1)
}

fn decode_response(frame: &[u8]) -> Result<Response<'_>, ClientError> {
    match next_frame(frame, ANSWER_BYTES_MAX) {
        Ok(Some((frame, _))) => Response::decode(&frame.message()).map_err(ClientError::BadAnswer),
        _ => Err(ClientError::WrongAnswer),
    }
}

/// Returns whether `frame` is a response for which [`Response`] has no variant.
fn is_decoded_separately(frame: &[u8]) -> bool {
    usage::usage_message(frame).is_some() || permit_wait::wait_message(frame).is_some()
}

fn decode_answer(frame: &[u8], description: Option<&Description>) -> Result<Answer, ClientError> {
    match decode_response(frame)? {
        Response::Check(answer) => Ok(Answer::from_wire(&answer, description)),
        _ => Err(ClientError::WrongAnswer),
    }
}
