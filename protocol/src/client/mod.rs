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
mod cluster;
mod connection;
mod error;
mod handle;
mod options;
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
pub use cluster::Cluster;
pub use error::{ClientError, ServerError};
pub use handle::{BatchItem, CheckArgs, Description, Handle, LimitDescription, SlotDescription};
pub use options::{Counters, Event, OnEvent, OnUnavailable, Options, ServerInfo};
pub use reservation::Reservation;
pub use secrets::SecretFiles;
pub use session::Session;
pub use trailers::Trailers;

old_names!(client);

use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::codec::List;
use crate::error::EncodeError;
use crate::framing::next_frame;
use crate::header::{Envelope, Flags};
use crate::limits::ANSWER_BYTES_MAX;
use crate::permit::PermitId;
use crate::request::{
    Adjust, AdjustInline, BatchRequest, CheckInline, Form, InlineLimit, Intent, Ping, Prepare,
    Release, Renew, Reply, Report, Request, RequestId, Set, SetInline,
};
use crate::reservation::{FollowUp, ReservationId, Reserve, Step};
use crate::response::{PrepareAnswer, ReleaseAnswer, RenewAnswer, Response, SetAnswer};
use crate::status::{Code, Decision};
use connection::{Command, Grants, Shared};

/// Requests that can wait in the queue while the maximum is in flight. If the queue is full too,
/// the caller waits until its deadline.
pub const QUEUE_MAX: usize = 1_024;

/// A connection to one node. Clones share it, and it closes when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    commands: mpsc::Sender<Command>,
    shared: Arc<Shared>,
}

impl Client {
    /// Connects to `addr` (`host:port`, or `unix:/path` for a Unix socket, where TLS is not used). If
    /// the connection is lost later, the client connects again by itself.
    /// Call this within a tokio runtime.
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
            Self::begin(Shared::new(addr.into(), options, files, Flags::default())).await;
        outcome.map(|()| client)
    }

    /// Returns the client even if the first attempt to connect fails. It then keeps trying.
    async fn begin(shared: Shared) -> (Self, Result<(), ClientError>) {
        let shared = Arc::new(shared);
        let opened = connection::open(&shared).await;
        let (link, outcome) = match opened {
            Ok(link) => (Some(link), Ok(())),
            Err(error) => (None, Err(error)),
        };
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(connection::drive(shared.clone(), link, queue));
        (Self { commands, shared }, outcome)
    }

    /// The address that was given to [`connect`](Self::connect).
    pub fn addr(&self) -> &str {
        &self.shared.addr
    }

    /// What the server sent in the latest handshake.
    pub fn server(&self) -> Arc<ServerInfo> {
        self.shared.server()
    }

    /// The counters of this client.
    pub fn counters(&self) -> Counters {
        self.shared.counters()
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
        match response(&frame)? {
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

    /// Like [`check`](Self::check), but the costs are estimates, which the [`Reservation`]
    /// corrects. Only the answer says whether the request may pass. An allowed request has no
    /// reservation if no limit applies, or if it failed open.
    ///
    /// # Errors
    /// Those of [`check`](Self::check); with a request id also `RESERVATION_ENDED`.
    pub async fn reserve(
        &self,
        handle: &Handle,
        args: &CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let answer = self.decide(handle, args, DecisionRequest::Reserve).await?;
        Ok(Reservation::guard(answer, Cluster::of_one(self.clone()), args.meters()))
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
        let Response::FollowUp(answer) = response(&frame)? else {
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
        match outcome {
            Err(error)
                if error.is_unavailable()
                    && self.shared.options.on_unavailable == OnUnavailable::ByHandle =>
            {
                let description = handle.description();
                let (decision, _) = description.without_decision(error.code());
                self.shared.count_fallback(decision == Decision::Allow, &error);
                Ok(Answer::without_decision(&description, error))
            }
            Ok(answer) => {
                if answer.failed_open {
                    self.shared.failed_open_by_server();
                }
                Ok(answer)
            }
            outcome => outcome,
        }
    }

    async fn decide_or_fail(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<Answer, ClientError> {
        let known = handle.description();
        let outcome = self.decide_once(&known, &known, args, decision_request).await;
        let Err(ClientError::Refused(error)) = &outcome else { return outcome };
        if !matches!(error.code, Code::StaleHandle | Code::UnknownHandle) {
            return outcome;
        }
        let fresh = self.refresh(handle, &known, error).await?;
        self.decide_once(&known, &fresh, args, decision_request).await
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
        self.shared.emit(&Event::HandleChanged { api: known.api.clone() });
        Ok(handle.replace(fresh))
    }

    async fn decide_once(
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
        let envelope = Envelope::Call(0);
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
        args.hints_for(self.shared.hello).set_in(&mut frame);
        let exchange = |frame| self.exchange(frame, args.deadline, args.grants.as_ref());
        let frame = Self::with_trailers(args, frame, exchange).await?;
        #[cfg(feature = "tower")]
        if let Some(last) = &args.last_answer {
            *last.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = frame.clone();
        }
        answer(&frame, Some(description))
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
        answer(&frame, None)
    }

    /// Sets how many units are used: of the limit at index `limit`, or of all limits that apply. 0
    /// resets them; for concurrency limits this gives back all permits. With an `id` from
    /// [`session`](Self::session) the request is performed once, however often it is sent. If the
    /// handle is stale, the client prepares it again and repeats the request, but only if `limit`
    /// is `None`, since the index may have changed.
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability adjust.
    pub async fn set(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        used: u64,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        self.change(handle, args, limit, Change::Set(used), id).await
    }

    /// Charges more units, or gives some back if `units` is negative: of the limit at index
    /// `limit`, or of all limits that apply. `units` is at most 2^53 in both directions. Otherwise
    /// this is like [`set`](Self::set). When you give units back, set [`CheckArgs::charged_at`]
    /// too.
    ///
    /// # Errors
    /// Those of [`set`](Self::set).
    pub async fn adjust(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        units: i64,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        self.change(handle, args, limit, Change::Adjust(units), id).await
    }

    /// Reports a request that was answered, so that the policy can count it now. `args` are those
    /// of the check, plus what you have learned since: the costs, or the status as the value of
    /// `status`. Otherwise this is like [`set`](Self::set).
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability check.
    pub async fn report(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        self.change(handle, args, None, Change::Report, id).await
    }

    async fn change(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        change: Change,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let known = handle.description();
        let outcome = self.change_once(&known, &known, args, limit, change, id).await;
        let Err(ClientError::Refused(error)) = &outcome else { return outcome };
        if limit.is_some() || !matches!(error.code, Code::StaleHandle | Code::UnknownHandle) {
            return outcome;
        }
        let fresh = self.refresh(handle, &known, error).await?;
        self.change_once(&known, &fresh, args, limit, change, id).await
    }

    async fn change_once(
        &self,
        written_for: &Description,
        description: &Description,
        args: &CheckArgs,
        limit: Option<u16>,
        change: Change,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let values = args.values_for(written_for, description)?;
        let costs = args.costs_for(description);
        let Description { handle, layout, .. } = *description;
        let reply = Reply::Wanted;
        let values = description.sparse(&values);
        let request = match change {
            Change::Set(used) => {
                Request::Set(Set { handle, layout, used, limit, id, reply, values })
            }
            Change::Adjust(units) => {
                let charged_at = args.charged_at;
                Request::Adjust(Adjust {
                    handle,
                    layout,
                    units,
                    charged_at,
                    limit,
                    id,
                    reply,
                    values,
                })
            }
            Change::Report => {
                let costs = costs[..].into();
                Request::Report(Report { handle, layout, id, reply, costs, values })
            }
        };
        self.call_set(&request, args).await
    }

    /// Sets how many units of an inline limit are used, to the limit's `cost`.
    ///
    /// # Errors
    /// Those of [`set`](Self::set).
    pub async fn set_inline(
        &self,
        limit: InlineLimit<'_>,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let reply = Reply::Wanted;
        self.call_set(&Request::SetInline(SetInline { id, reply, limit }), &CheckArgs::new()).await
    }

    /// Charges more units to an inline limit, or gives some back. The limit's `cost` must be 0.
    /// [`CheckArgs::charged_at`] says what `charged_at` is for.
    ///
    /// # Errors
    /// Those of [`set`](Self::set).
    pub async fn adjust_inline(
        &self,
        limit: InlineLimit<'_>,
        units: i64,
        charged_at: Option<u64>,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let reply = Reply::Wanted;
        let request = Request::AdjustInline(AdjustInline { units, charged_at, id, reply, limit });
        self.call_set(&request, &CheckArgs::new()).await
    }

    async fn call_set(
        &self,
        request: &Request<'_>,
        args: &CheckArgs,
    ) -> Result<SetAnswer, ClientError> {
        let mut frame = Vec::new();
        request.encode(Envelope::Call(0), &mut frame)?;
        args.hints.set_in(&mut frame);
        if args.only && matches!(request, Request::Adjust(_)) {
            Flags::ONLY.set_in(&mut frame);
        }
        let frame =
            Self::with_trailers(args, frame, |frame| self.exchange(frame, None, None)).await?;
        match response(&frame)? {
            Response::Set(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Gives a permit back. It is safe to do so twice: if the permit is no longer held, the
    /// answer's `units` are 0.
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability permits.
    pub async fn release(&self, permit: PermitId) -> Result<ReleaseAnswer, ClientError> {
        let request = Request::Release(Release { permit, reply: Reply::Wanted });
        let frame = self.call(&request, None).await?;
        match response(&frame)? {
            Response::Release(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Gives a permit back without waiting for the answer. So it can be called where waiting is
    /// impossible, such as in a `Drop`. If the request is lost with the connection, the permit ends
    /// with its lease.
    ///
    /// # Errors
    /// [`ClientError::Busy`] if too many requests are waiting, or [`ClientError::Closed`]. Nothing
    /// was sent then.
    pub fn release_and_forget(&self, permit: PermitId) -> Result<(), ClientError> {
        let mut frame = Vec::new();
        Release { permit, reply: Reply::None }.encode(Envelope::Call(0), &mut frame)?;
        let command = Command { frame: Bytes::from(frame), reply: None, grants: None };
        self.commands.try_send(command).map_err(|error| match error {
            TrySendError::Full(_) => ClientError::Busy,
            TrySendError::Closed(_) => ClientError::Closed,
        })
    }

    /// Extends a permit: it ends after `lease` from now (1 ms to 366 days). Without `lease`, its
    /// original lease starts again. The answer says when it ends; `None` if it was no longer held.
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability permits, `BAD_LIMIT` if the lease is
    /// out of range.
    pub async fn renew(
        &self,
        permit: PermitId,
        lease: Option<Duration>,
    ) -> Result<RenewAnswer, ClientError> {
        let lease_nanos = lease.map(lease_nanos);
        let request = Request::Renew(Renew { permit, lease_nanos, reply: Reply::Wanted });
        let frame = self.call(&request, None).await?;
        match response(&frame)? {
            Response::Renew(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Opens a session. With an id from it, a check, [`set`](Self::set) or [`adjust`](Self::adjust)
    /// can be sent again without being performed twice.
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability check.
    pub async fn session(&self) -> Result<Session, ClientError> {
        let frame = self.call(&Request::Session, None).await?;
        match response(&frame)? {
            Response::Session(answer) => Ok(Session::new(&answer)),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Sends several checks and peeks in one frame. Each is decided, and can fail, by itself. If
    /// the handle of an item is stale, the client prepares it again and sends that item once more,
    /// as a single check. If the server does not decide an item, this is like
    /// [`check`](Self::check).
    ///
    /// # Errors
    /// If the batch exceeds a maximum, or the server refuses it as a whole.
    pub async fn batch(
        &self,
        items: &[BatchItem<'_>],
    ) -> Result<Vec<Result<Answer, ClientError>>, ClientError> {
        let known: Vec<_> = items.iter().map(BatchItem::description).collect();
        let mut frame = Vec::new();
        let mut batch = BatchRequest::begin(0, &mut frame);
        for (item, description) in items.iter().zip(&known) {
            item.encode(description.as_deref(), &mut batch)?;
        }
        batch.finish();
        let outcomes = match self.exchange(frame, None, None).await {
            Ok(frame) => batch_answers(&frame, &known)?,
            Err(error) if error.is_unavailable() => {
                items.iter().map(|_| Err(error.copy())).collect()
            }
            Err(error) => return Err(error),
        };
        let mut answers = Vec::with_capacity(items.len());
        for ((item, known), outcome) in items.iter().zip(&known).zip(outcomes) {
            answers.push(self.batch_outcome(item, known.as_deref(), outcome).await);
        }
        Ok(answers)
    }

    async fn batch_outcome(
        &self,
        item: &BatchItem<'_>,
        known: Option<&Description>,
        outcome: Result<Answer, ClientError>,
    ) -> Result<Answer, ClientError> {
        let Some(known) = known else { return outcome };
        let BatchItem::Handle { handle, args, intent } = item else {
            return outcome;
        };
        let outcome = match outcome {
            Err(ClientError::Refused(error))
                if matches!(error.code, Code::StaleHandle | Code::UnknownHandle) =>
            {
                match self.refresh(handle, known, &error).await {
                    Ok(fresh) => {
                        self.decide_once(known, &fresh, args, DecisionRequest::Check(*intent)).await
                    }
                    Err(error) => Err(error),
                }
            }
            outcome => outcome,
        };
        self.or_fallback(handle, outcome)
    }

    /// Sends a PING and returns how long the answer took.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn ping(&self) -> Result<Duration, ClientError> {
        let sent_at = Instant::now();
        let frame = self.call(&Request::Ping(Ping { payload: &[] }), None).await?;
        match response(&frame)? {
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
        request.encode(Envelope::Call(0), &mut frame)?;
        self.exchange(frame, deadline, None).await
    }

    /// Sends a frame and waits for its answer. If the answer is `SHUTTING_DOWN`, nothing was
    /// charged, so the frame is sent once more.
    async fn exchange(
        &self,
        frame: Vec<u8>,
        deadline: Option<Duration>,
        grants: Option<&Grants>,
    ) -> Result<Bytes, ClientError> {
        let after = deadline.unwrap_or(self.shared.options.deadline);
        let until = Instant::now() + after;
        let frame = Bytes::from(frame);
        let mut may_repeat = true;
        loop {
            let (reply, answered) = oneshot::channel();
            let command =
                Command { frame: frame.clone(), reply: Some(reply), grants: grants.cloned() };
            let exchange = async {
                self.commands.send(command).await.map_err(|_| ClientError::Closed)?;
                answered.await.map_err(|_| ClientError::Closed)?
            };
            let bytes = match timeout_at(until, exchange).await {
                Ok(outcome) => outcome?,
                Err(_) => return Err(ClientError::TimedOut { after }),
            };
            match response(&bytes) {
                Ok(Response::Error(error)) if error.code == Code::ShuttingDown && may_repeat => {
                    may_repeat = false;
                }
                Ok(Response::Error(error)) => return Err(ClientError::refused(&error)),
                Err(error) if usage::answer_in(&bytes).is_none() => return Err(error),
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
    fn again(self) -> Self {
        if matches!(self, Self::FirstTry) { Self::Check(Intent::Charge) } else { self }
    }
}

/// How a request changes the used units.
#[derive(Clone, Copy)]
enum Change {
    Set(u64),
    Adjust(i64),
    Report,
}

impl From<EncodeError> for ClientError {
    fn from(error: EncodeError) -> Self {
        Self::BadArgument(error)
    }
}

/// A lease in nanoseconds. It is never 0, because that would ask for the default.
fn lease_nanos(lease: Duration) -> u64 {
    u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX).max(1)
}

/// Decodes the answer in a complete frame.
fn response(frame: &[u8]) -> Result<Response<'_>, ClientError> {
    match next_frame(frame, ANSWER_BYTES_MAX) {
        Ok(Some((frame, _))) => Response::decode(&frame.message()).map_err(ClientError::BadAnswer),
        _ => Err(ClientError::WrongAnswer),
    }
}

fn answer(frame: &[u8], description: Option<&Description>) -> Result<Answer, ClientError> {
    match response(frame)? {
        Response::Check(answer) => Ok(Answer::from_wire(&answer, description)),
        _ => Err(ClientError::WrongAnswer),
    }
}

fn batch_answers(
    frame: &[u8],
    known: &[Option<Arc<Description>>],
) -> Result<Vec<Result<Answer, ClientError>>, ClientError> {
    let Response::Batch(batch) = response(frame)? else { return Err(ClientError::WrongAnswer) };
    if batch.items.len() != known.len() {
        return Err(ClientError::WrongAnswer);
    }
    let answer = |(item, description): (_, &Option<Arc<Description>>)| match Response::decode(&item)
    {
        Ok(Response::Check(answer)) => Ok(Answer::from_wire(&answer, description.as_deref())),
        Ok(Response::Error(error)) => Err(ClientError::refused(&error)),
        Ok(_) => Err(ClientError::WrongAnswer),
        Err(error) => Err(ClientError::BadAnswer(error)),
    };
    Ok(batch.items.iter().zip(known).map(answer).collect())
}

/// Copies an I/O error, so that several callers can get it. Only the kind and the text are kept.
fn copy_io(error: &std::io::Error) -> std::io::Error {
    match (error.raw_os_error(), error::Untrusted::within(error)) {
        (Some(number), _) => std::io::Error::from_raw_os_error(number),
        (_, Some(untrusted)) => std::io::Error::new(error.kind(), untrusted.clone()),
        _ => std::io::Error::new(error.kind(), error.to_string()),
    }
}
