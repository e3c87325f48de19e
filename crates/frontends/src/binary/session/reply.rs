//! The second pass: decides the requests of a [`ReplyQueue`] in order, unless the cluster already
//! has, and writes each reply to its [`Destination`].

use core::hint::cold_path;

use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::session;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{self as policy, ResolveError};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::reservation::FollowUpAnswer;
use tollkeeper_protocol::response::{
    BatchResponse, ErrorAnswer, Provenance, ReleaseAnswer, RenewAnswer, SessionAnswer, SetAnswer,
    Subject,
};
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::trailer::AnswerTrailer;
use tollkeeper_protocol::wait::Ticket;
use tollkeeper_protocol::{Envelope, Flags};
use tollkeeper_service::{CheckError, ItemOutcome, ItemView, LogPosition, Requests, WaitBound};

use crate::binary::convert;
use crate::effects::TrailerFields;

use super::answer::CheckAnswer;
use super::error::{RequestError, encode_error};
use super::queue::{QueuedReply, ReplyQueue, ReplySource};
use super::tail::caller;
use super::{Session, SessionContext, TiedPermit};

impl Session {
    /// Appends the replies for all of `queue` to `out`.
    pub(super) fn reply<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        out: &mut Vec<u8>,
    ) {
        let SessionContext { decider, view, clock, .. } = context;
        queue.requests.finish(decider, view.pinned, clock, || caller(&self.client));
        self.backlog.record_finished(&queue.requests, decider);
        self.write_queue(queue, context, out);
        queue.requests.end();
    }

    #[inline(never)]
    fn write_queue<F: FnMut() -> Now>(
        &mut self,
        ReplyQueue { requests, replies, errors, encoded, with_trailers, should_close, .. }: &ReplyQueue,
        context: &mut SessionContext<'_, F>,
        out: &mut Vec<u8>,
    ) {
        let has_additions = !with_trailers.is_empty()
            || requests.has_attempts()
            || self.wants_subjects && context.view.loaded.policy.has_accounts_or_tiers();
        let mut encoded_from = 0;
        let mut replies = replies.iter();
        while let Some(reply) = replies.next() {
            match reply.source {
                ReplySource::Encoded(end) => {
                    cold_path();
                    out.extend_from_slice(&encoded[encoded_from..end as usize]);
                    encoded_from = end as usize;
                }
                ReplySource::Batch { items, no_reply } => {
                    let (items, rest) = replies.as_slice().split_at(items as usize);
                    replies = rest.iter();
                    let begin = out.len();
                    self.write_batch(requests, errors, context, reply.call_id, items, out);
                    if no_reply {
                        out.truncate(begin);
                    }
                }
                ReplySource::Request { .. } | ReplySource::Error(_) => {
                    let start = out.len();
                    let closes = *should_close && replies.len() == 0;
                    self.reply_to(requests, errors, context, reply, OwnFrame { closes, out });
                    if !has_additions {
                        continue;
                    }
                    if self.wants_subjects {
                        context.append_subject(requests, reply, start, out);
                    }
                    if let ReplySource::Request { index, no_reply: false, .. } = reply.source
                        && with_trailers.binary_search(&(index as usize)).is_ok()
                    {
                        context.append_trailer(requests, index as usize, start, out);
                    }
                    if let ReplySource::Request { index, .. } = reply.source
                        && requests.has_attempts()
                        && let Some(waits) = &mut self.permit_waits
                        && let Some(ticket) = waits.checks.end_attempt(
                            &context.decider.service,
                            requests.item(index as usize),
                            context.view.loaded,
                            WaitBound::Remote { timeout: self.retry_timeout },
                        )
                    {
                        Ticket(ticket.0).append(Flags::WAITING, start, out);
                    }
                }
            }
        }
    }

    #[inline(never)]
    fn write_batch<F: FnMut() -> Now>(
        &mut self,
        requests: &Requests,
        errors: &[RequestError],
        context: &mut SessionContext<'_, F>,
        call_id: u64,
        items: &[QueuedReply],
        out: &mut Vec<u8>,
    ) {
        let mut response = BatchResponse::begin(call_id, items.len(), out);
        for item in items {
            self.reply_to(requests, errors, context, item, &mut response);
        }
        response.finish();
    }

    /// Writes and dequeues the replies that were decided from quota shares. The items of a BATCH
    /// stay queued, because they share one frame.
    pub(super) fn reply_from_shares<F: FnMut() -> Now>(
        &mut self,
        ReplyQueue { requests, replies, errors, .. }: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        out: &mut Vec<u8>,
    ) {
        let mut items_left = 0;
        replies.retain(|reply| {
            match reply.source {
                _ if items_left > 0 => items_left -= 1,
                ReplySource::Batch { items, .. } => items_left = items,
                ReplySource::Request { index, .. }
                    if requests.finish_from_share(
                        index as usize,
                        context.decider,
                        context.view.pinned,
                        context.clock,
                    ) =>
                {
                    let start = out.len();
                    self.reply_to(
                        requests,
                        errors,
                        context,
                        reply,
                        OwnFrame { closes: false, out },
                    );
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

    /// Writes the response to one finished request, if the request has a response.
    #[inline(always)]
    fn reply_to<F: FnMut() -> Now>(
        &mut self,
        requests: &Requests,
        errors: &[RequestError],
        context: &mut SessionContext<'_, F>,
        reply: &QueuedReply,
        to: impl Destination,
    ) {
        let (at, form) = match reply.source {
            ReplySource::Request { index, form, .. } => (index as usize, form),
            ReplySource::Error(index) => {
                return context.reply_with_error(errors[index as usize], None, reply, to);
            }
            ReplySource::Encoded(_) | ReplySource::Batch { .. } => return,
        };

        let item = requests.item(at);
        let ItemOutcome::Decided { decision, readings, limits } = item.outcome() else {
            cold_path();
            return self.reply_without_decision(requests.item(at), context, reply, form, to);
        };
        if let Some(permit) = &decision.permit
            && item.is_tied_to_connection()
        {
            self.tied_permits.push(TiedPermit { permit: permit.id, id: item.id() });
        }
        let answer =
            CheckAnswer::decided(item, context.view.loaded, form, decision, readings, limits);
        to.write_check(reply, &answer, context.text);
    }

    /// Replies to a request that is not a check, or that got no decision.
    #[inline(never)]
    fn reply_without_decision<F: FnMut() -> Now>(
        &mut self,
        item: ItemView<'_>,
        context: &mut SessionContext<'_, F>,
        reply: &QueuedReply,
        form: Form,
        to: impl Destination,
    ) {
        let loaded = context.view.loaded;
        let provenance = context.provenance(item.log_position());
        let body = match item.outcome() {
            // Send a decision. After an error, the client would apply the handle's
            // `when_unavailable` instead.
            ItemOutcome::FailedOpen(_)
            | ItemOutcome::Failed(CheckError::DeniedByOutageOverride) => {
                let answer =
                    CheckAnswer::undecided(item, loaded, form, provenance, context.clock.now());
                return to.write_check(reply, &answer, context.text);
            }
            ItemOutcome::Failed(problem) => {
                let handle = item.handle(loaded).map_or(0, policy::Handle::number);
                let bad_value = match problem {
                    CheckError::Resolve(ResolveError::BadAttribute { slot, .. }) => {
                        item.value(slot)
                    }
                    _ => None,
                };
                let error = RequestError::Check(handle, problem);
                return context.reply_with_error(error, bad_value, reply, to);
            }
            ItemOutcome::BadLease(error) => {
                return context.reply_with_error(RequestError::Quota(error), None, reply, to);
            }
            ItemOutcome::Reservation(_) if !reply.is_wanted() => return,
            ItemOutcome::Reservation(receipt) => {
                return reply_to_reservation_update(item, receipt, provenance, reply, to);
            }
            ItemOutcome::Amended(counters, _) => {
                ReplyBody::Amend(SetAnswer { counters: counters as u32, provenance })
            }
            ItemOutcome::Released(units) => {
                if let Some(permit) = item.permit() {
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
        if reply.is_wanted() {
            to.write(reply, body);
        }
    }
}

fn reply_to_reservation_update(
    item: ItemView<'_>,
    receipt: &Receipt,
    provenance: Provenance,
    reply: &QueuedReply,
    to: impl Destination,
) {
    let state = convert::reservation_state(receipt.state);
    let totals = item.totals().iter().filter(|_| state.is_open());
    let granted: Vec<u64> = totals.map(|total| receipt.amount(total.meter)).collect();
    let expires_nanos = receipt.expires_after.get();
    let granted = granted[..].into();
    let answer = FollowUpAnswer { state, provenance, expires_nanos, granted };
    to.write(reply, ReplyBody::FollowUp(&answer));
}

impl<F: FnMut() -> Now> SessionContext<'_, F> {
    #[cold]
    fn reply_with_error(
        &self,
        error: RequestError,
        bad_value: Option<&[u8]>,
        reply: &QueuedReply,
        to: impl Destination,
    ) {
        self.decider.cells.errors.add(1);
        if reply.is_wanted() {
            error.with_reply(self.view.loaded, bad_value, |error| {
                to.write(reply, ReplyBody::Error(error))
            });
        }
    }

    /// Builds the decision metadata. `None` means that this node decided just now, without the log.
    fn provenance(&self, position: Option<LogPosition>) -> Provenance {
        let here = || LogPosition { now: self.clock.now(), ..LogPosition::default() };
        convert::provenance(self.view.loaded.policy.version(), position.unwrap_or_else(here))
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
}

/// A response other than that to a check.
enum ReplyBody<'a> {
    Amend(SetAnswer),
    Release(ReleaseAnswer),
    Renew(RenewAnswer),
    FollowUp(&'a FollowUpAnswer<'a>),
    Session(SessionAnswer),
    Error(&'a ErrorAnswer<'a>),
}

/// Where a response goes: into a frame of its own, or into the response to a BATCH.
trait Destination {
    /// `text` is scratch space.
    fn write_check(self, reply: &QueuedReply, answer: &CheckAnswer<'_>, text: &mut String);

    fn write(self, reply: &QueuedReply, body: ReplyBody<'_>);
}

struct OwnFrame<'o> {
    /// Whether an error must announce that the connection closes.
    closes: bool,
    out: &'o mut Vec<u8>,
}

impl Destination for OwnFrame<'_> {
    #[inline(always)]
    fn write_check(self, reply: &QueuedReply, answer: &CheckAnswer<'_>, text: &mut String) {
        let envelope = Envelope::Call(reply.call_id);
        // The policy's size limits should make a failure impossible. The client would still need its
        // permit, so send a shorter response.
        if answer.encode(reply.op, envelope, text, self.out).is_err() {
            answer.encode_shortest(reply.op, envelope, self.out);
        }
    }

    fn write(self, reply: &QueuedReply, body: ReplyBody<'_>) {
        let Self { closes, out } = self;
        let envelope = Envelope::Call(reply.call_id);
        match body {
            ReplyBody::Amend(answer) => answer.encode(reply.op, envelope, out),
            ReplyBody::Release(answer) => answer.encode(envelope, out),
            ReplyBody::Renew(answer) => answer.encode(envelope, out),
            // The response has no more amounts than its request, so it fits.
            ReplyBody::FollowUp(answer) => _ = answer.encode(reply.op, envelope, out),
            ReplyBody::Session(answer) => answer.encode(envelope, out),
            ReplyBody::Error(error) if closes => encode_error(&error.closing(), envelope, out),
            ReplyBody::Error(error) => encode_error(error, envelope, out),
        }
    }
}

impl Destination for &mut BatchResponse<'_> {
    #[inline(always)]
    fn write_check(self, reply: &QueuedReply, answer: &CheckAnswer<'_>, text: &mut String) {
        self.answer_with(
            #[inline(always)]
            |out| answer.encode(reply.op, Envelope::Item, text, out),
            |out| answer.encode_shortest(reply.op, Envelope::Item, out),
        );
    }

    fn write(self, reply: &QueuedReply, body: ReplyBody<'_>) {
        match body {
            ReplyBody::Amend(answer) => self.set(reply.op, &answer),
            ReplyBody::Release(answer) => self.release(&answer),
            ReplyBody::Renew(answer) => self.renew(&answer),
            ReplyBody::Error(error) => self.error(error),
            ReplyBody::Session(_) | ReplyBody::FollowUp(_) => {
                let message = "this op cannot be an item of a batch";
                self.error(&ErrorAnswer::new(Code::Internal, message));
            }
        }
    }
}
