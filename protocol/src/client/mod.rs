//! An async client. [`Client`] has one connection to one node, which all tasks of a process can
//! share. [`Cluster`] has one to each node of a cluster, and sends a request again if it gets no
//! answer.
//!
//! A [`Client`] is cheap to clone. The calling task encodes its request. One driver task (module
//! `connection`) writes all requests to the socket and matches the answers by call id. Every queue
//! has a maximum. If the server does not decide a check, the handle's `when_unavailable` does. The
//! client then counts the check and reports it to [`Options::on_event`].
//!
//! With the crate's feature `tls`, [`Options`] also takes certificates for TLS. With the feature
//! `tower`, the module `tower` has a layer that limits the requests of an HTTP service.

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
mod node_state;
mod options;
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

old_names!(client);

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
use connection::{AnswerCopySender, Command};
use handshake::Connection;
use node_state::NodeState;
use trailers::with_trailers;

/// Requests that can wait in the queue while the maximum is in flight. If the queue is full too,
/// the caller waits until its deadline.
pub const QUEUE_MAX: usize = 1_024;

/// A connection to one node. Clones share it, and it closes when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    commands: mpsc::Sender<Command>,
    state: Arc<NodeState>,
}

impl Client {
    /// Connects to `addr` (`host:port`, or `unix:/path` for a Unix socket, where TLS is not used).
    /// If the connection is lost later, the client connects again by itself. Call this within a
    /// tokio runtime.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if nothing answers, [`ClientError::Refused`] if the server
    /// refuses this client.
    pub async fn connect(addr: impl Into<String>, options: Options) -> Result<Self, ClientError> {
        Self::connect_with(addr, options, SecretFiles::default()).await
    }

    /// Like [`connect`](Self::connect), with a token or certificates that are read for each
    /// connection.
    ///
    /// # Errors
    /// Also [`ClientError::Unreachable`], if a file cannot be used now.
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

    /// Returns the client even if the first attempt to connect fails. It then keeps trying.
    async fn start_connecting(state: NodeState) -> (Self, Result<(), ClientError>) {
        let state = Arc::new(state);
        match handshake::open(&state).await {
            Ok(connection) => (Self::with_driver(state, Some(connection)), Ok(())),
            Err(error) => (Self::with_driver(state, None), Err(error)),
        }
    }

    /// Starts the driver task. Without a connection, that connects first.
    fn with_driver(state: Arc<NodeState>, connection: Option<Connection>) -> Self {
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(connection::drive(state.clone(), connection, queue));
        Self { commands, state }
    }

    /// The address that was given to [`connect`](Self::connect).
    pub fn addr(&self) -> &str {
        &self.state.addr
    }

    /// What the server sent in the latest handshake.
    pub fn server(&self) -> Arc<ServerInfo> {
        self.state.server()
    }

    /// The counters of this client.
    pub fn counters(&self) -> Counters {
        self.state.counters()
    }

    /// Asks for the handle of an API, or of one of its classes.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `UNKNOWN_API` or `UNKNOWN_CLASS`, or any other
    /// [`ClientError`].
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

    /// Checks a request and charges it if it is allowed.
    ///
    /// If the server does not decide, the client makes the answer by the handle's
    /// `when_unavailable` and sets [`Answer::unavailable`]. If the request lacks an attribute that
    /// a limit needs, the answer is a denial. With [`OnUnavailable::Report`], the client returns
    /// the error in both cases. If the handle is stale, the client prepares it again and sends the
    /// check once more; the first try charged nothing.
    ///
    /// # Errors
    /// [`ClientError`]. Without [`OnUnavailable::Report`], only those that are the caller's
    /// mistake.
    pub async fn check(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        self.decide(handle, args, DecisionRequest::Check(Intent::Charge)).await
    }

    /// Like [`check`](Self::check), but charges nothing.
    ///
    /// # Errors
    /// Those of [`check`](Self::check).
    pub async fn peek(&self, handle: &Handle, args: &CheckArgs) -> Result<Answer, ClientError> {
        self.decide(handle, args, DecisionRequest::Check(Intent::Peek)).await
    }

    /// Prolongs, settles or cancels a reservation by its id. It is safe to do so twice.
    ///
    /// # Errors
    /// [`ClientError`]; `BAD_COST` if the step names a meter that the reservation does not have.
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
        let outcome = self.decide_or_fail(handle, args, decision_request).await;
        self.or_fallback(handle, outcome)
    }

    /// If the server did not decide, makes the answer by the handle's `when_unavailable`, unless
    /// the caller wants the error.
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

    /// Asks the server, and asks once more if the handle was stale. It never makes an answer
    /// itself.
    async fn decide_or_fail(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
        let known = handle.description();
        let outcome = self.try_decide(&known, &known, args, decision_request).await;
        let Err(ClientError::Refused(error)) = &outcome else { return outcome };
        if !error.is_stale_handle() {
            return outcome;
        }

        let fresh = self.refresh(handle, &known, error).await?;
        self.try_decide(&known, &fresh, args, decision_request).await
    }

    /// Gets the new description of a handle, after `error` said that `known` is stale.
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

    /// Sends one request by `description`. `written_for` is the description that the caller knew.
    async fn try_decide(
        &self,
        written_for: &Description,
        description: &Description,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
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

        let exchange = |frame| self.exchange(frame, args.deadline, args.copies.as_ref());
        let frame = with_trailers(args.trailers.as_deref(), frame, exchange).await?;
        #[cfg(feature = "tower")]
        if let Some(last) = &args.last_answer {
            *last.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = frame.clone();
        }
        decode_answer(&frame, Some(description))
    }

    /// Checks inline limits and charges all of them, or none. If the server does not decide, this
    /// is always an error, because without a handle there is no `when_unavailable`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn check_inline(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
    ) -> Result<Answer, ClientError> {
        self.decide_inline(limits, form, Intent::Charge, None, Flags::default()).await
    }

    /// Like [`check_inline`](Self::check_inline), with a request id from
    /// [`session`](Self::session). The check is charged once, however often it is sent.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn check_inline_once(
        &self,
        limits: &[InlineLimit<'_>],
        form: Form,
        id: RequestId,
    ) -> Result<Answer, ClientError> {
        self.decide_inline(limits, form, Intent::Charge, Some(id), Flags::default()).await
    }

    /// Like [`check_inline`](Self::check_inline), but charges nothing.
    ///
    /// # Errors
    /// Those of [`check_inline`](Self::check_inline).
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

    /// Opens a session. With an id from it, a check, [`set`](Self::set) or [`adjust`](Self::adjust)
    /// can be sent again without being performed twice.
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability check.
    pub async fn session(&self) -> Result<Session, ClientError> {
        let frame = self.call(&Request::Session, None).await?;
        match decode_response(&frame)? {
            Response::Session(answer) => Ok(Session::new(&answer)),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Sends a PING and returns how long the answer took.
    ///
    /// # Errors
    /// [`ClientError`].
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

    /// Sends a frame and waits for its answer. If the answer is `SHUTTING_DOWN`, nothing was
    /// charged, so the frame is sent once more.
    async fn exchange(
        &self,
        frame: Vec<u8>,
        deadline: Option<Duration>,
        copies: Option<&AnswerCopySender>,
    ) -> Result<Bytes, ClientError> {
        let after = deadline.unwrap_or(self.state.options.deadline);
        let until = Instant::now() + after;
        let frame = Bytes::from(frame);
        let mut may_repeat = true;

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
                Ok(Response::Error(error)) if error.code == Code::ShuttingDown && may_repeat => {
                    may_repeat = false;
                }
                Ok(Response::Error(error)) => return Err(ClientError::refused(&error)),
                Err(error) if usage::usage_message(&bytes).is_none() => return Err(error),
                _ => return Ok(bytes),
            }
        }
    }
}

/// A request by handle whose answer is a decision.
#[derive(Clone, Copy)]
enum DecisionRequest {
    Check(Intent),
    /// The first try of a charge. The server may answer it from memory, and then forgets its id.
    FirstTry,
    Reserve,
}

impl DecisionRequest {
    /// What a later try asks.
    fn for_retry(self) -> Self {
        if matches!(self, Self::FirstTry) { Self::Check(Intent::Charge) } else { self }
    }
}

/// A lease in nanoseconds. It is never 0, because that would ask for the default.
fn lease_nanos(lease: Duration) -> u64 {
    u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX).max(1)
}

/// Decodes the answer in a complete frame.
fn decode_response(frame: &[u8]) -> Result<Response<'_>, ClientError> {
    match next_frame(frame, ANSWER_BYTES_MAX) {
        Ok(Some((frame, _))) => Response::decode(&frame.message()).map_err(ClientError::BadAnswer),
        _ => Err(ClientError::WrongAnswer),
    }
}

fn decode_answer(frame: &[u8], description: Option<&Description>) -> Result<Answer, ClientError> {
    match decode_response(frame)? {
        Response::Check(answer) => Ok(Answer::from_wire(&answer, description)),
        _ => Err(ClientError::WrongAnswer),
    }
}
