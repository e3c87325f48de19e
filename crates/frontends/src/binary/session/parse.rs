//! The first pass: decodes and authorizes each frame, and adds its request or its reply to a
//! [`ReplyQueue`].
//!
//! A request names a [`Handle`] of the policy by number.

use core::hint::cold_path;

use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_policy::{self as policy, Handle, Permissions, RequestPart};
use tollkeeper_protocol::limits::{PROTOCOL_ERRORS_MAX, TIED_PERMITS_MAX};
use tollkeeper_protocol::request::{self, Form, Release, Renew, Request, decode_item};
use tollkeeper_protocol::reservation::Reserve;
use tollkeeper_protocol::response::{ErrorAnswer, PingAnswer};
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::trailer::Trailer;
use tollkeeper_protocol::usage::{Usage, UsageAnswer};
use tollkeeper_protocol::wait::{Ticket, Wait};
use tollkeeper_protocol::{Envelope, Flags, Frame, Message, Op, RequestId};
use tollkeeper_service::{
    Attempt, BadChargeTime, Intent, Item, LoadedPolicy, Requests, UnservedCause, WaitBound,
};

use crate::Client;
use crate::access::Access;
use crate::binary::convert;
use crate::caller_limits::caller_limits;

use super::error::{RequestError, encode_error, refuse, truncate_message};
use super::queue::{QueuedReply, ReplyQueue, ReplySource};
use super::values::{collect_costs, collect_minimums, packed_values, with_values};
use super::{Session, SessionContext, SessionState, TOO_MANY_ERRORS};

/// A lower bound on `retry_timeout`, which is learned from deadlines that may have been nearly
/// over.
const RETRY_TIMEOUT_MIN: Nanos = Nanos::from_millis(250);

const NOT_ALLOWED: &str = "a client lacks permission for a request, or for its API";

/// What a request says about its handling, besides the flags of its frame.
#[derive(Clone, Copy, Default)]
struct Options {
    form: Form,
    /// Whether the request's permit is released when the connection closes.
    tied: bool,
    /// How many nanoseconds the client waits for the reply.
    timeout: Option<u64>,
}

/// Whether a check may wait for a permit, if its connection and its flags allow that.
#[derive(Clone, Copy)]
enum Waiting {
    /// The request is a PEEK or an item of a BATCH.
    Never,
    MayBegin,
    Resumed(Ticket),
}

/// The flags of a CHECK that announce data after its body.
const SUFFIX_FLAGS: Flags = Flags::TRAILER.union(Flags::RESUMED);

impl Session {
    /// Queues one frame. Returns whether the frame gets a reply.
    #[inline(always)]
    pub(super) fn parse_frame<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        frame: Frame<'_>,
    ) -> bool {
        let (call, message) = (frame.header.call, frame.message());
        let has_suffix = message.flags.without(SUFFIX_FLAGS) != message.flags;
        if message.op != Op::CHECK || has_suffix || self.state != SessionState::Open {
            cold_path();
            // Lending a copy lets `frame` stay in registers.
            return self.parse_other_frame(queue, context, &{ frame });
        }

        let message = Message { op: Op::CHECK, ..message };
        let added = match request::Check::decode(&message, request::Intent::Charge) {
            Ok(check) => self.add_check(queue, context, call, &message, &check, Waiting::MayBegin),
            Err(error) => refuse(RequestError::Decode(error)),
        };
        if let Err(error) = added {
            cold_path();
            context.tail_error(&self.client, Op::CHECK, error);
            self.reject(queue, call, Op::CHECK, error, true);
        }
        true
    }

    /// Queues any frame but a CHECK without a trailer or ticket in an open session.
    #[inline(never)]
    fn parse_other_frame<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        frame: &Frame<'_>,
    ) -> bool {
        if self.state != SessionState::Open {
            return self.parse_frame_when_not_open(queue, context, frame);
        }

        let (call, mut message) = (frame.header.call, frame.message());
        let waiting = match message.op {
            Op::CHECK if self.permit_waits.is_some() => Ticket::take(&mut message, Flags::RESUMED)
                .map_or(Waiting::MayBegin, Waiting::Resumed),
            _ => Waiting::Never,
        };
        let parsed = match message.op {
            _ if Trailer::is_in(&message) => {
                self.parse_with_trailer(queue, context, call, message, waiting)
            }
            Op::CHECK => {
                Request::decode(&message).map_err(RequestError::Decode).and_then(|request| {
                    self.add_request(queue, context, call, &message, &request, waiting)
                })
            }
            Op::WAIT if let Some(waits) = &mut self.permit_waits => {
                Wait::decode(&message).map_err(RequestError::Decode).map(|wait| {
                    if let Some(answer) = waits.hold(call, wait) {
                        queue.push_encoded(|out| answer.encode(Envelope::Call(call), out));
                    }
                })
            }
            Op::USAGE => self.handle_usage(queue, context, frame),
            _ => self.parse_request(queue, context, call, &message),
        };
        let has_reply = message.wants_reply();
        if let Err(error) = parsed {
            context.tail_error(&self.client, message.op, error);
            self.reject(queue, call, message.op, error, has_reply);
        }
        has_reply
    }

    /// Queues a request whose trailer has an idempotency key or the time of the charge to refund.
    #[cold]
    fn parse_with_trailer<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        call: u64,
        mut message: Message<'_>,
        waiting: Waiting,
    ) -> Result<(), RequestError> {
        let Trailer { request_id, charged_wall_nanos } =
            Trailer::take(&mut message).map_err(RequestError::Decode)?;
        let request = Request::decode(&message).map_err(RequestError::Decode)?;
        let refund = charged_wall_nanos.map(|nanos| match request {
            Request::Adjust(adjust) => context
                .decider
                .service
                .idempotency()
                .adjustment(adjust.units, Some(UtcTime::from_nanos(nanos))),
            _ => Err(BadChargeTime::NotRefund),
        });
        let refund = refund.transpose().map_err(RequestError::ChargeTime)?;

        let at = queue.requests.len();
        self.add_request(queue, context, call, &message, &request, waiting)?;
        if let Some(refund) = refund {
            queue.requests.item_mut(at).set_amend(refund);
        }

        if !request_id.is_empty()
            && message.op != Op::PEEK
            && let Some(handle) = queue.requests.item(at).handle(context.view.loaded)
        {
            let key = self.client.cached_access().idempotency_key(request_id);
            context.decider.service.idempotency().set_key(&mut queue.requests, at, handle, key);
        }

        queue.with_trailers.push(at);
        Ok(())
    }

    /// Replies to USAGE from this node's table.
    #[cold]
    fn handle_usage<F: FnMut() -> Now>(
        &self,
        queue: &mut ReplyQueue,
        context: &SessionContext<'_, F>,
        frame: &Frame<'_>,
    ) -> Result<(), RequestError> {
        let request = Usage::decode(&frame.message()).map_err(RequestError::Decode)?;
        let access = self.client.cached_access();
        let loaded = context.view.loaded;
        check_permissions(access, Op::USAGE)?;
        let handle = lookup_handle(loaded, request.handle, request.layout)?;
        if !access.allows_api(handle) {
            return Err(RequestError::ApiNotAllowed);
        }

        let limits = with_values(handle, &request.values, |values| {
            caller_limits(&context.decider.service, loaded, handle, values)
        })?;

        let envelope = Envelope::Call(frame.header.call);
        queue.push_encoded(|out| {
            if (UsageAnswer { json: &limits.to_json() }).encode(envelope, out).is_err() {
                let message = "the caller has too many counters for a frame";
                encode_error(&ErrorAnswer::new(Code::Internal, message), envelope, out);
            }
        });
        Ok(())
    }

    /// Queues an error, and closes the session after too many protocol errors.
    #[cold]
    pub(super) fn reject(
        &mut self,
        queue: &mut ReplyQueue,
        call: u64,
        op: Op,
        error: RequestError,
        has_reply: bool,
    ) {
        let code = error.code();
        if code == Code::Forbidden {
            self.client.reporter.report(UnservedCause::NotAllowed, &NOT_ALLOWED);
        } else if code.is_protocol_error() {
            let detail = format_args!("a frame was answered with the error {code:?}");
            self.client.reporter.report(UnservedCause::BadRequest, &detail);
        }

        self.protocol_errors += usize::from(code.is_protocol_error());
        let closes = self.protocol_errors >= PROTOCOL_ERRORS_MAX;
        if has_reply {
            queue.push_error(call, op, error);
        } else if closes {
            // The frame wants no reply, but the client must learn why the connection closes.
            return self.close_for_errors(queue);
        }
        if closes {
            self.state = SessionState::Closed;
            queue.should_close = true;
        }
    }

    fn close_for_errors(&mut self, queue: &mut ReplyQueue) {
        self.state = SessionState::Closed;
        let error = ErrorAnswer::new(Code::BadFrame, TOO_MANY_ERRORS);
        queue.push_encoded(|out| encode_error(&error.closing(), Envelope::Call(0), out));
    }

    #[inline(never)]
    fn parse_request<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        call: u64,
        message: &Message<'_>,
    ) -> Result<(), RequestError> {
        let request = &Request::decode(message).map_err(RequestError::Decode)?;
        let envelope = Envelope::Call(call);
        match *request {
            Request::Ping(ping) => {
                let now = context.clock.now();
                let reply = PingAnswer {
                    cluster_nanos: now.time.as_nanos(),
                    wall_nanos: now.utc.as_nanos(),
                    payload: ping.payload,
                };
                // The payload arrived in one frame, so it fits in one.
                let _ = queue.push_encoded(|out| reply.encode(envelope, out));
            }
            Request::Prepare(prepare) => {
                queue.push_encoded(|out| context.prepare(&self.client, &prepare, envelope, out));
            }
            Request::Batch(batch) => self.parse_batch(queue, context, call, message, batch),
            Request::Hello(_) => return Err(RequestError::DuplicateHello),
            _ => return self.add_request(queue, context, call, message, request, Waiting::Never),
        }
        Ok(())
    }

    /// Queues a BATCH and its items. Each item succeeds or fails independently.
    #[inline(always)]
    fn parse_batch<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        call_id: u64,
        message: &Message<'_>,
        batch: request::Batch<'_>,
    ) {
        let items = batch.items.len() as u32;
        let source = ReplySource::Batch { items, no_reply: !message.wants_reply() };
        queue.replies.push(QueuedReply { call_id, source, op: message.op });

        for item in batch.items {
            let added = decode_item(&item).map_err(RequestError::Decode).and_then(|request| {
                self.add_request(queue, context, call_id, &item, &request, Waiting::Never)
            });
            if let Err(error) = added {
                self.protocol_errors += usize::from(error.code().is_protocol_error());
                context.tail_error(&self.client, item.op, error);
                queue.push_error(call_id, item.op, error);
            }
        }

        if self.protocol_errors >= PROTOCOL_ERRORS_MAX {
            self.close_for_errors(queue);
        }
    }

    /// Authorizes and queues a CHECK or a PEEK.
    #[inline(always)]
    fn add_check<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        call_id: u64,
        message: &Message<'_>,
        check: &request::Check<'_>,
        waiting: Waiting,
    ) -> Result<(), RequestError> {
        let access = self.client.cached_access();
        check_permissions(access, message.op)?;
        context.check_forwarding(check.no_forward)?;
        let handle = context.allowed_handle(access, check.handle, check.layout)?;
        let mut costs = None;
        let costs = collect_costs(check.costs, handle, &mut costs)?;
        let values = packed_values(handle, &check.values)?;
        let at = queue.requests.check_packed(handle, values, costs, intent(check.intent, check.id));

        let item = queue.requests.item_mut(at);
        if message.flags.contains(Flags::MAY_FORGET_ID) {
            item.set_id_optional();
        }
        if message.flags.contains(Flags::CAN_WAIT) {
            // The client does the waiting, so only the policy bounds the delay.
            item.set_max_delay(Nanos::new(u64::MAX));
        }
        let is_attempt = match waiting {
            Waiting::Never => false,
            Waiting::MayBegin => {
                handle.limits().has_permit_waits() && message.flags.contains(Flags::CAN_WAIT)
            }
            Waiting::Resumed(_) => true,
        };
        let mut timeout = check.deadline_nanos;
        if is_attempt && let Some(waits) = &self.permit_waits {
            let resumed = if let Waiting::Resumed(ticket) = waiting { Some(ticket) } else { None };
            let resumed = resumed.map(|ticket| tollkeeper_service::Ticket(ticket.0));
            let (service, now) = (&context.decider.service, context.clock.now().time);
            let bound = WaitBound::Remote { timeout: self.retry_timeout };
            waits.checks.begin_attempt(service, &mut queue.requests, at, resumed, bound, now);
            // A stalled attempt must not take a permit long after its client has moved on.
            timeout = timeout.or(self.retry_timeout.map(Nanos::get));
        }
        let options = Options { form: check.form, tied: check.tied, timeout };
        self.enqueue(queue, context, call_id, message, at, options)
    }

    /// Authorizes and queues any request that the service has to decide.
    #[inline(never)]
    fn add_request<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        call_id: u64,
        message: &Message<'_>,
        request: &Request<'_>,
        waiting: Waiting,
    ) -> Result<(), RequestError> {
        if let Request::Check(check) = request {
            return self.add_check(queue, context, call_id, message, check, waiting);
        }

        let access = self.client.cached_access();
        check_permissions(access, message.op)?;
        let requests = &mut queue.requests;
        if convert::required_permissions(message.op).contains(Permissions::ADJUST) {
            requests.set_author(self.client.author());
        }

        let mut options = Options::default();
        let at = match *request {
            Request::CheckInline(ref check) => {
                context.check_forwarding(check.no_forward)?;
                let charges: Result<Vec<Charge>, RequestError> =
                    check.limits.iter().map(|limit| context.inline_charge(&limit)).collect();
                options =
                    Options { form: check.form, tied: check.tied, timeout: check.deadline_nanos };
                requests.inline(&charges?, intent(check.intent, check.id))
            }
            Request::Reserve(ref reserve) => {
                options.form = reserve.check.form;
                options.timeout = reserve.check.deadline_nanos;
                context.add_reserve(access, requests, reserve)?
            }
            Request::Session => requests.open_session(self.client.address_key()),
            _ => context.add_change(access, requests, message, request)?,
        };
        self.enqueue(queue, context, call_id, message, at, options)
    }

    /// Queues the reply to the request that was just added at the index `at`.
    #[inline(always)]
    fn enqueue<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        call_id: u64,
        message: &Message<'_>,
        at: usize,
        Options { form, tied, timeout }: Options,
    ) -> Result<(), RequestError> {
        let requests = &mut queue.requests;
        let item = requests.item_mut(at);
        let attempt = match self.retry_timeout {
            _ if message.flags.contains(Flags::LAST_TRY) => Attempt::Last,
            Some(_) if message.wants_reply() => Attempt::NotLast,
            _ => Attempt::Unmarked,
        };
        item.set_attempt(attempt);
        if let Some(time) = self.set_deadline(item, timeout.map(Nanos::new), context) {
            requests.respond_before(time);
        }

        if tied {
            self.tie_permit(queue, context, at)?;
        }

        let source =
            ReplySource::Request { index: at as u32, form, no_reply: !message.wants_reply() };
        queue.replies.push(QueuedReply { call_id, source, op: message.op });
        Ok(())
    }

    /// Ties the permit of the last request, which is at the index `at`, to the connection. Removes the
    /// request if the connection has too many.
    #[inline(never)]
    fn tie_permit<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        at: usize,
    ) -> Result<(), RequestError> {
        queue.requests.resolve(context.decider);
        if queue.requests.item(at).is_invalid() {
            return Ok(());
        }

        let pending: usize = self.backlog.iter().map(|read| read.queue.tied_count).sum();
        let queued = queue.tied_count + pending;
        if self.tied_permits.len() + queued >= TIED_PERMITS_MAX {
            let now = context.clock.now();
            self.tied_permits.retain(|tied| context.view.pinned.has_permit(tied.permit, now));
        }
        if self.tied_permits.len() + queued >= TIED_PERMITS_MAX {
            queue.requests.remove_last(at);
            return Err(RequestError::TooManyTiedPermits);
        }
        queue.tied_count += 1;
        queue.requests.item_mut(at).tie_to_connection();
        Ok(())
    }

    /// Converts the request's timeout, `timeout`, to a deadline. For a client that retries,
    /// returns the time by which the node must respond.
    ///
    /// A read that waits for the log may block later reads. A retrying client's requests therefore
    /// need a timely response even without a deadline, or they would delay a last attempt that is
    /// sent behind them.
    #[inline(always)]
    fn set_deadline<F: FnMut() -> Now>(
        &mut self,
        item: &mut Item,
        timeout: Option<Nanos>,
        context: &mut SessionContext<'_, F>,
    ) -> Option<Timestamp> {
        let read_at = || context.arrived_at.unwrap_or(context.clock.now().time);
        let Some(timeout) = timeout else {
            return self.retry_timeout.map(|wait| read_at().after(wait));
        };

        let arrival = context.earliest_arrival.get_or_insert_with(|| {
            cold_path();
            context.decider.service.clock().earliest_arrival(read_at())
        });
        let deadline = arrival.after(timeout);
        item.set_deadline(deadline);
        match &mut self.retry_timeout {
            Some(wait) => *wait = timeout.max(RETRY_TIMEOUT_MIN),
            None if item.attempt() == Attempt::Last => {}
            None => return None,
        }
        Some(deadline)
    }
}

impl<'w, F: FnMut() -> Now> SessionContext<'w, F> {
    #[inline]
    fn add_reserve(
        &self,
        access: &Access,
        requests: &mut Requests,
        reserve: &Reserve<'_>,
    ) -> Result<usize, RequestError> {
        let Reserve { lease_nanos, at_least, ref check } = *reserve;
        self.check_forwarding(check.no_forward)?;
        let handle = self.allowed_handle(access, check.handle, check.layout)?;
        let mut costs = None;
        let costs = collect_costs(check.costs, handle, &mut costs)?;
        let at_least = collect_minimums(at_least, handle)?;

        let lease = lease_nanos.map(Nanos::new);
        let id = check.id.map(convert::request_id);
        with_values(handle, &check.values, |values| {
            let request = policy::Request { values, costs };
            requests.reserve(handle, &request, &at_least, lease, id)
        })
    }

    /// Adds a request that changes a counter, a permit or a reservation without a check.
    #[inline]
    fn add_change(
        &self,
        access: &Access,
        requests: &mut Requests,
        message: &Message<'_>,
        request: &Request<'_>,
    ) -> Result<usize, RequestError> {
        Ok(match *request {
            Request::Set(set) => {
                let handle = self.allowed_handle(access, set.handle, set.layout)?;
                let id = set.id.map(convert::request_id);
                with_values(handle, &set.values, |values| {
                    let part = part_without_costs(values);
                    requests.amend(handle, &part, set.limit, Amend::Set(set.used), id)
                })?
            }
            Request::Adjust(adjust) => {
                let handle = self.allowed_handle(access, adjust.handle, adjust.layout)?;
                let id = adjust.id.map(convert::request_id);
                let amend = convert::amend(adjust.units, adjust.charged_at);
                let is_single_limit = message.flags.contains(Flags::ONLY);
                if is_single_limit && adjust.limit.is_none() {
                    return Err(RequestError::OnlyWithoutLimit);
                }

                let at = with_values(handle, &adjust.values, |values| {
                    requests.amend(handle, &part_without_costs(values), adjust.limit, amend, id)
                })?;
                if is_single_limit {
                    requests.item_mut(at).set_single_limit();
                }
                at
            }
            Request::Report(report) => {
                let handle = self.allowed_handle(access, report.handle, report.layout)?;
                let mut costs = None;
                let costs = collect_costs(report.costs, handle, &mut costs)?;
                let id = report.id.map(convert::request_id);
                with_values(handle, &report.values, |values| {
                    requests.report(handle, policy::Request { values, costs }, id)
                })?
            }
            Request::SetInline(set) => {
                let charge = self.inline_charge(&set.limit)?;
                let id = set.id.map(convert::request_id);
                requests.amend_inline(charge, Amend::Set(charge.cost), id)
            }
            Request::AdjustInline(adjust) => {
                let charge = self.inline_charge(&adjust.limit)?;
                let id = adjust.id.map(convert::request_id);
                requests.amend_inline(charge, convert::amend(adjust.units, adjust.charged_at), id)
            }
            Request::Release(Release { permit, .. }) => {
                access.release(requests, PermitId(permit.0))
            }
            Request::Renew(Renew { permit, lease_nanos, .. }) => {
                access.renew(requests, PermitId(permit.0), lease_nanos.map(Nanos::new))
            }
            Request::FollowUp(ref follow_up) => {
                access.update_reservation(requests, convert::reservation_step(follow_up))
            }
            _ => return Err(RequestError::Decode(message.unsupported_op())),
        })
    }

    #[inline]
    fn allowed_handle(
        &self,
        access: &Access,
        number: u32,
        layout: u64,
    ) -> Result<&'w Handle, RequestError> {
        let handle = lookup_handle(self.view.loaded, number, layout)?;
        if access.allows_api(handle) { Ok(handle) } else { refuse(RequestError::ApiNotAllowed) }
    }

    /// Fails if the request must not be forwarded and another node is the leader.
    #[inline]
    fn check_forwarding(&self, no_forward: bool) -> Result<(), RequestError> {
        if no_forward && let Some(leader) = self.decider.service.peers().other_leader() {
            return refuse(RequestError::NotLeader(leader));
        }
        Ok(())
    }

    fn inline_charge(&self, limit: &request::InlineLimit<'_>) -> Result<Charge, RequestError> {
        convert::charge(self.decider.service.inline(), limit).map_err(RequestError::Quota)
    }

    fn prepare(
        &self,
        client: &Client,
        prepare: &request::Prepare<'_>,
        envelope: Envelope,
        out: &mut Vec<u8>,
    ) {
        let request::Prepare { api, class } = *prepare;
        let (access, reporter) = (client.cached_access(), &client.reporter);
        let policy = &self.view.loaded.policy;
        let Some(handle) = policy.find_handle(api, class) else {
            self.decider.cells.errors.add(1);
            let (code, message) = if policy.find_handle(api, None).is_none() {
                (Code::UnknownApi, format!("the policy has no API `{api}`"))
            } else {
                let class = class.unwrap_or_default();
                (Code::UnknownClass, format!("API `{api}` has no class `{class}`"))
            };
            self.tail_prepare_error(client, api, code, &message);
            match access.is_known() {
                true => reporter.report_unknown_name(&message),
                false => reporter.report(UnservedCause::NotAllowed, &NOT_ALLOWED),
            }
            return encode_error(
                &ErrorAnswer::new(code, truncate_message(&message)),
                envelope,
                out,
            );
        };

        if !access.is_known() || !access.allows_api(handle) {
            self.decider.cells.errors.add(1);
            reporter.report(UnservedCause::NotAllowed, &NOT_ALLOWED);
            let message = match access.is_known() {
                true => access.api_error(handle).to_string(),
                false => access.permission_error(Permissions::NONE).to_string(),
            };
            self.tail_prepare_error(client, api, Code::Forbidden, &message);
            return encode_error(
                &ErrorAnswer::new(Code::Forbidden, truncate_message(&message)),
                envelope,
                out,
            );
        }

        if convert::encode_prepare_answer(handle, policy.version(), envelope, out).is_err() {
            let message = "the handle is too large for a frame";
            encode_error(&ErrorAnswer::new(Code::Internal, message), envelope, out);
        }
    }
}

fn part_without_costs<'a>(values: &'a [Option<&'a [u8]>]) -> RequestPart<'a> {
    RequestPart { request: policy::Request { values, costs: &[] }, limits: None }
}

#[inline]
fn lookup_handle(loaded: &LoadedPolicy, number: u32, layout: u64) -> Result<&Handle, RequestError> {
    match loaded.policy.handle(number) {
        Some(handle) if handle.layout() == layout => Ok(handle),
        Some(_) => refuse(RequestError::StaleHandle(number)),
        None => refuse(RequestError::UnknownHandle(number)),
    }
}

#[inline]
fn intent(intent: request::Intent, id: Option<RequestId>) -> Intent {
    match (intent, id) {
        (request::Intent::Charge, None) => Intent::Charge,
        (request::Intent::Charge, Some(id)) => Intent::ChargeOnce(convert::request_id(id)),
        (request::Intent::Peek, _) => Intent::Peek,
    }
}

#[inline]
fn check_permissions(access: &Access, op: Op) -> Result<(), RequestError> {
    let needed = convert::required_permissions(op);
    if access.has_permission(needed) { Ok(()) } else { refuse(RequestError::Forbidden(needed)) }
}
