//! The second pass: decides the requests of a [`ReplyQueue`] in order, unless the cluster already
//! has, and encodes their replies.
//!
//! Most functions pass a [`ReplyBody`] to a `write` closure, which appends it as a frame or as an
//! item of a batch. `at` is the request's index in [`Requests`].

use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::session;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{self as policy, ResolveError};
use tollkeeper_protocol::limits::HEADERS_MAX;
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::reservation::{FollowUpAnswer, Receipt as WireReceipt};
use tollkeeper_protocol::response::{
    Answer, BatchResponse, ErrorAnswer, Numbers, Provenance, ReleaseAnswer,
    Rendered as WireRendered, RenewAnswer, SessionAnswer, SetAnswer, Subject, Terse,
};
use tollkeeper_protocol::status::{Code, Decision as WireDecision, Retry as WireRetry};
use tollkeeper_protocol::trailer::AnswerTrailer;
use tollkeeper_protocol::{Envelope, Op, ReservationId};
use tollkeeper_service::{CheckError, DirectChecks, ItemOutcome, ItemView, LogPosition, Requests};

use crate::binary::convert;
use crate::effects::TrailerFields;

use super::error::{RequestError, encode_error};
use super::plain_check::PlainCheck;
use super::queue::{QueuedReply, ReplyQueue, ReplySource};
use super::{Session, SessionContext, TiedPermit};

/// A response that can be encoded as a frame or as an item of a batch.
enum ReplyBody<'a> {
    Check(&'a Answer<'a>),
    Amend(SetAnswer),
    Release(ReleaseAnswer),
    Renew(RenewAnswer),
    FollowUp(&'a FollowUpAnswer<'a>),
    Session(SessionAnswer),
    Error(&'a ErrorAnswer<'a>),
}

impl ReplyBody<'_> {
    #[inline(always)]
    fn encode(&self, op: Op, call: u64, out: &mut Vec<u8>) {
        let envelope = Envelope::Call(call);
        match self {
            Self::Check(answer) => {
                // The policy's size limits should make this impossible. The client would still need
                // its permit, so send a shorter response.
                if answer.encode(op, envelope, out).is_err() {
                    let _ = answer.shortest().encode(op, envelope, out);
                }
            }
            Self::Amend(answer) => answer.encode(op, envelope, out),
            Self::Release(answer) => answer.encode(envelope, out),
            Self::Renew(answer) => answer.encode(envelope, out),
            // The response has no more amounts than its request, so it fits.
            Self::FollowUp(answer) => _ = answer.encode(op, envelope, out),
            Self::Session(answer) => answer.encode(envelope, out),
            Self::Error(error) => encode_error(error, envelope, out),
        }
    }

    fn push(&self, op: Op, response: &mut BatchResponse<'_>) {
        match self {
            Self::Check(answer) => response.answer(op, answer),
            Self::Amend(answer) => response.set(op, answer),
            Self::Release(answer) => response.release(answer),
            Self::Renew(answer) => response.renew(answer),
            Self::Error(error) => response.error(error),
            Self::Session(_) | Self::FollowUp(_) => {
                let message = "this op cannot be an item of a batch";
                response.error(&ErrorAnswer::new(Code::Internal, message));
            }
        }
    }
}

/// The readings of a check, with the index that each limit has on the wire.
#[derive(Clone, Copy, Default)]
struct IndexedReadings<'a> {
    readings: &'a [Reading],
    /// Empty for inline limits, whose index is their position.
    limits: &'a [u16],
}

impl IndexedReadings<'_> {
    #[inline(always)]
    fn index_of(self, position: usize) -> Option<u16> {
        match self.limits {
            [] => u16::try_from(position).ok(),
            limits => limits.get(position).copied(),
        }
    }
}

/// Most policies set at most this many headers, so a smaller array is initialized for them.
const HEADERS_TYPICAL: usize = 8;

impl Session {
    /// Appends the replies for all of `queue` to `out`.
    pub(super) fn reply<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        out: &mut Vec<u8>,
    ) {
        let ReplyQueue {
            requests,
            direct,
            replies,
            errors,
            encoded,
            with_trailers,
            should_close,
            ..
        } = queue;
        context.decider.prefetch_totals(direct, requests);
        let mut encoded_from = 0;
        let mut replies = replies.iter();
        while let Some(reply) = replies.next() {
            match reply.source {
                // The guard decides the check and writes its reply. A check that the table refuses
                // falls through to the last arm.
                ReplySource::Direct(ref plain)
                    if context.reply_to_plain(direct, plain, reply.call_id, out) => {}
                ReplySource::Encoded(end) => {
                    out.extend_from_slice(&encoded[encoded_from..end as usize]);
                    encoded_from = end as usize;
                }
                ReplySource::Batch { items, no_reply } => {
                    let begin = out.len();
                    let mut response = BatchResponse::begin(reply.call_id, items as usize, out);
                    for item in replies.by_ref().take(items as usize) {
                        self.reply_to_item(requests, direct, errors, context, item, &mut response);
                    }
                    response.finish();
                    if no_reply {
                        out.truncate(begin);
                    }
                }
                _ => {
                    let is_last_before_close = replies.len() == 0 && *should_close;
                    let start = out.len();
                    self.reply_to(requests, errors, context, reply, |body| match body {
                        ReplyBody::Error(error) if is_last_before_close => {
                            ReplyBody::Error(&error.closing()).encode(reply.op, reply.call_id, out);
                        }
                        _ => body.encode(reply.op, reply.call_id, out),
                    });
                    if self.wants_subjects {
                        context.append_subject(requests, reply, start, out);
                    }
                    if !with_trailers.is_empty()
                        && let ReplySource::Request { index, no_reply: false, .. } = reply.source
                        && with_trailers.binary_search(&(index as usize)).is_ok()
                    {
                        context.append_trailer(requests, index as usize, start, out);
                    }
                }
            }
        }
        context.decider.end_batch();
        if context.is_watched {
            context.tail_replies(&self.client, queue);
        }
    }

    /// Writes and dequeues the replies that were decided from quota shares. The items of a BATCH
    /// stay queued, because they share one frame.
    pub(super) fn reply_from_shares<F: FnMut() -> Now>(
        &mut self,
        ReplyQueue { replies, errors, .. }: &mut ReplyQueue,
        requests: &mut Requests,
        context: &mut SessionContext<'_, F>,
        out: &mut Vec<u8>,
    ) {
        let mut items_left = 0;
        replies.retain(|reply| {
            match reply.source {
                _ if items_left > 0 => items_left -= 1,
                ReplySource::Batch { items, .. } => items_left = items,
                ReplySource::Request { index, .. }
                    if requests.item(index as usize).is_from_share() =>
                {
                    let start = out.len();
                    self.reply_to(requests, errors, context, reply, |body| {
                        body.encode(reply.op, reply.call_id, out)
                    });
                    if self.wants_subjects {
                        context.append_subject(requests, reply, start, out);
                    }
                    return false;
                }
                _ => {}
            }
            true
        });
    }

    #[inline(never)]
    fn reply_to_item<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        direct: &mut DirectChecks,
        errors: &[RequestError],
        context: &mut SessionContext<'_, F>,
        item: &QueuedReply,
        response: &mut BatchResponse<'_>,
    ) {
        let push = |terse: Terse, permit| {
            response.answer(item.op, &Answer { permit, ..terse.into() });
        };
        if let ReplySource::Direct(plain) = &item.source
            && context.decide_plain(direct, plain, push).is_some()
        {
            return;
        }
        self.reply_to(requests, errors, context, item, |body| body.push(item.op, response));
    }

    /// Decides one request unless it has an outcome already, and passes its response, if any, to
    /// `write`.
    #[inline(never)]
    fn reply_to<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        errors: &[RequestError],
        context: &mut SessionContext<'_, F>,
        reply: &QueuedReply,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        let (at, form, no_reply) = match reply.source {
            ReplySource::Request { index: at, form, no_reply } => (at as usize, form, no_reply),
            // The table refused this direct check, so retry it on the slow path.
            ReplySource::Direct(plain) => (context.add_plain(requests, plain), Form::TERSE, false),
            ReplySource::Error(index) => {
                return context.reply_with_error(errors[index as usize], None, false, write);
            }
            ReplySource::Encoded(_) | ReplySource::Batch { .. } => return,
        };

        context.decider.decide(requests, at, context.view, context.clock);
        let item = requests.item(at);
        let ItemOutcome::Decided { decision, readings, limits } = item.outcome() else {
            return self.reply_without_decision(requests, at, context, form, no_reply, write);
        };
        if let Some(permit) = &decision.permit
            && item.is_tied_to_connection()
        {
            self.tied_permits.push(TiedPermit { permit: permit.id, id: item.id() });
        }
        let receipt = if reply.op == Op::RESERVE { item.receipt() } else { None };
        let readings = IndexedReadings { readings, limits };
        context.reply_to_check(item, form, decision, readings, receipt, write);
    }

    /// Replies to a request that is not a check, or that got no decision.
    #[inline(never)]
    fn reply_without_decision<F: FnMut() -> Now>(
        &mut self,
        requests: &Requests,
        at: usize,
        context: &mut SessionContext<'_, F>,
        form: Form,
        no_reply: bool,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        let provenance = context.provenance(requests.item(at).log_position());
        let body = match requests.item(at).outcome() {
            // Send a decision. After an error, the client would apply the handle's
            // `when_unavailable` instead.
            ItemOutcome::FailedOpen(_)
            | ItemOutcome::Failed(CheckError::DeniedByOutageOverride) => {
                return context.reply_to_undecided_check(requests, at, form, provenance, write);
            }
            ItemOutcome::Failed(problem) => {
                return context.reply_with_check_error(requests, at, problem, no_reply, write);
            }
            ItemOutcome::BadLease(error) => {
                return context.reply_with_error(RequestError::Quota(error), None, no_reply, write);
            }
            ItemOutcome::Reservation(_) if no_reply => return,
            ItemOutcome::Reservation(receipt) => {
                return reply_to_reservation_update(requests, at, receipt, provenance, write);
            }
            ItemOutcome::Amended(counters, _) => {
                ReplyBody::Amend(SetAnswer { counters: counters as u32, provenance })
            }
            ItemOutcome::Released(units) => {
                if let Some(permit) = requests.item(at).permit() {
                    self.tied_permits.retain(|tied_permits| tied_permits.permit != permit);
                }
                ReplyBody::Release(ReleaseAnswer { units, provenance })
            }
            ItemOutcome::Renewed(expires_after) => ReplyBody::Renew(RenewAnswer {
                expires_nanos: expires_after.map(Nanos::get),
                provenance,
            }),
            ItemOutcome::SessionOpened(session) => {
                let window = session::WINDOW as u32;
                let idle_nanos = session::IDLE_TIMEOUT.get();
                ReplyBody::Session(SessionAnswer { session, window, idle_nanos })
            }
            ItemOutcome::Decided { .. } | ItemOutcome::Pending => return,
        };
        if !no_reply {
            write(body);
        }
    }
}

#[inline(always)]
fn reply_to_reservation_update(
    requests: &Requests,
    at: usize,
    receipt: &Receipt,
    provenance: Provenance,
    write: impl FnOnce(ReplyBody<'_>),
) {
    let state = convert::reservation_state(receipt.state);
    let totals = requests.item(at).totals().iter().filter(|_| state.is_open());
    let granted: Vec<u64> = totals.map(|total| receipt.amount(total.meter)).collect();
    let expires_nanos = receipt.expires_after.get();
    let granted = granted[..].into();
    let answer = FollowUpAnswer { state, provenance, expires_nanos, granted };
    write(ReplyBody::FollowUp(&answer));
}

impl<F: FnMut() -> Now> SessionContext<'_, F> {
    /// Returns false, having charged and written nothing, if the table refuses the check.
    #[inline(always)]
    fn reply_to_plain(
        &mut self,
        checks: &mut DirectChecks,
        plain: &PlainCheck,
        call: u64,
        out: &mut Vec<u8>,
    ) -> bool {
        let decided = self.decide_plain(
            checks,
            plain,
            #[inline(always)]
            |terse, permit| match permit {
                None => terse.encode(Op::CHECK, Envelope::Call(call), out),
                Some(_) => {
                    let answer = Answer { permit, ..terse.into() };
                    ReplyBody::Check(&answer).encode(Op::CHECK, call, out);
                }
            },
        );
        decided.is_some()
    }

    #[inline(always)]
    fn reply_with_check_error(
        &self,
        requests: &Requests,
        at: usize,
        problem: CheckError,
        no_reply: bool,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        let handle = requests.item(at).handle(self.view.loaded).map(policy::Handle::number);
        let bad_value = match problem {
            CheckError::Resolve(ResolveError::BadAttribute { slot, .. }) => {
                requests.item(at).value(slot)
            }
            _ => None,
        };
        let error = RequestError::Check(handle.unwrap_or_default(), problem);
        self.reply_with_error(error, bad_value, no_reply, write);
    }

    #[inline(always)]
    fn reply_with_error(
        &self,
        error: RequestError,
        bad_value: Option<&[u8]>,
        no_reply: bool,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        self.decider.cells.errors.add(1);
        error.with_reply(self.view.loaded, bad_value, |error| {
            if !no_reply {
                write(ReplyBody::Error(error));
            }
        });
    }

    /// Builds the decision metadata. `None` means that this node decided just now, without the log.
    fn provenance(&self, position: Option<LogPosition>) -> Provenance {
        let here = || LogPosition { now: self.clock.now(), ..LogPosition::default() };
        convert::provenance(self.view.loaded.policy.version(), position.unwrap_or_else(here))
    }

    #[inline(always)]
    fn reply_to_check(
        &mut self,
        item: ItemView<'_>,
        form: Form,
        decision: &Decision,
        readings: IndexedReadings<'_>,
        receipt: Option<&Receipt>,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        let is_local = item.fallback_cause().is_some();
        let marked = |position| LogPosition { position, ..LogPosition::default() };
        let position = match item.is_from_share() {
            true => marked(Provenance::MEMORY_POSITION),
            false if is_local => marked(Provenance::LOCAL_POSITION),
            false => item.log_position().unwrap_or_default(),
        };
        let provenance = self.provenance(Some(LogPosition { now: decision.now, ..position }));
        let index_of = |position| readings.index_of(position);
        let terse = convert::terse(decision, readings.readings, index_of, provenance);
        let unmatched = item.resolved().is_some_and(|resolved| resolved.unmatched);
        let failed_open = is_local && decision.verdict == Verdict::Allow;
        let terse = Terse { unmatched, failed_open, ..terse };

        let answer = Answer { permit: decision.permit.map(convert::permit), ..terse.into() };
        if let Some(receipt) = receipt {
            let granted: Vec<u64> = receipt.granted.iter().map(|(_, units)| *units).collect();
            let id = ReservationId(receipt.id.0);
            let expires_nanos = receipt.expires_after.get();
            let receipt = Some(WireReceipt { id, expires_nanos, granted: granted[..].into() });
            let answer = &Answer { receipt, ..answer };
            return self.reply_in_form(item, readings, form, answer, decision.now, write);
        }
        if form == Form::TERSE {
            return write(ReplyBody::Check(&answer));
        }
        self.reply_in_form(item, readings, form, &answer, decision.now, write);
    }

    /// Adds the account and the tier to the response that begins at `start`, if it has numbers.
    #[inline(never)]
    fn append_subject(
        &self,
        requests: &Requests,
        reply: &QueuedReply,
        start: usize,
        out: &mut Vec<u8>,
    ) {
        if let ReplySource::Request { index, form: Form { numbers: true, .. }, .. } = reply.source
            && let item = requests.item(index as usize)
            && item.handle(self.view.loaded).is_some_and(policy::Handle::has_account_or_tier)
            && let ItemOutcome::Decided { .. } = item.outcome()
        {
            item.with_account_and_tier(self.view.loaded, |names| {
                let account = names.account.unwrap_or_default();
                let tier = names.tier.unwrap_or_default();
                Subject { account, tier }.append(start, out);
            });
        }
    }

    /// Adds the request's [`TrailerFields`] as JSON to the response that begins at `start`, unless the
    /// request failed.
    #[cold]
    fn append_trailer(&self, requests: &Requests, at: usize, start: usize, out: &mut Vec<u8>) {
        if let ItemOutcome::Decided { .. } | ItemOutcome::Amended(..) = requests.item(at).outcome()
            && let Some(handle) = requests.item(at).handle(self.view.loaded)
            && let Ok(json) = serde_json::to_vec(&TrailerFields::for_request(requests, handle, at))
        {
            AnswerTrailer { json: &json }.append(start, out);
        }
    }

    /// Replies to a check that failed open, or that an outage override denied.
    #[cold]
    fn reply_to_undecided_check(
        &mut self,
        requests: &Requests,
        at: usize,
        form: Form,
        provenance: Provenance,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        let failed_open = matches!(requests.item(at).outcome(), ItemOutcome::FailedOpen(_));
        let terse = Terse {
            decision: if failed_open { WireDecision::Allow } else { WireDecision::Deny },
            unmatched: false,
            failed_open,
            binding: None,
            retry: if failed_open { WireRetry::None } else { WireRetry::OnOthers(None) },
            provenance,
        };
        let readings = IndexedReadings::default();
        self.reply_in_form(
            requests.item(at),
            readings,
            form,
            &terse.into(),
            self.clock.now(),
            write,
        );
    }

    /// Adds the numbers and the rendered HTTP response to `answer`, as `form` requests.
    fn reply_in_form(
        &mut self,
        item: ItemView<'_>,
        readings: IndexedReadings<'_>,
        form: Form,
        answer: &Answer<'_>,
        now: Now,
        write: impl FnOnce(ReplyBody<'_>),
    ) {
        self.numbers.clear();
        for (position, reading) in readings.readings.iter().enumerate() {
            let Some(index) = readings.index_of(position) else { continue };
            // A limit is on standby if another limit in its fallback chain decides. It is omitted,
            // or the client would take it to be charged or to deny. The binding limit is the
            // exception, because the client looks up its numbers. The binding limit is on standby
            // when holds fill a plan.
            let binds_on_standby = reading.fits && answer.terse.binding == Some(index);
            if !reading.is_on_standby() || binds_on_standby {
                self.numbers.push(convert::numbers(index, reading));
            }
        }
        let numbers = form
            .numbers
            .then(|| Numbers { wall_nanos: now.utc.as_nanos(), limits: self.numbers[..].into() });

        let is_rendered = form.rendered && item.render(self.view.loaded, self.rendered).is_some();
        if !is_rendered {
            return write(ReplyBody::Check(&Answer { numbers, ..*answer }));
        }

        let values = self.rendered.headers();
        let (mut typical, mut all);
        let headers: &mut [_] = if values.len() <= HEADERS_TYPICAL {
            typical = [None; HEADERS_TYPICAL];
            &mut typical[..values.len()]
        } else {
            all = [None; HEADERS_MAX];
            &mut all[..values.len().min(HEADERS_MAX)]
        };
        for (header, value) in headers.iter_mut().zip(values) {
            *header = value.map(str::as_bytes);
        }
        let rendered = Some(WireRendered {
            status: self.rendered.status(),
            headers: (&*headers).into(),
            content_type: self.rendered.content_type().unwrap_or_default(),
            body: self.rendered.body().map(str::as_bytes),
        });
        write(ReplyBody::Check(&Answer { numbers, rendered, ..*answer }));
    }
}
