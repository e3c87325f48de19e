//! The protocol state machine of one connection. It does no I/O, and gets the time from the
//! caller's [`DecisionClock`].
//!
//! ```text
//! bytes ── parse ──> ReplyQueue ── the service decides ── reply ──> bytes
//! ```
//!
//! The frames of one read are handled in two passes. The first parses the frames and then resolves their
//! requests, so that the counters can be prefetched. The second decides the requests and encodes
//! the replies, in the order of the frames.
//!
//! A standalone node runs both passes with [`Session::handle_bytes`]. A cluster node calls
//! [`Session::parse_frames`], submits the requests to the log, and calls [`Session::write_replies`]
//! once their outcomes are known.

mod queue;

mod parse;

mod values;

mod reply;

mod answer;

mod handshake;

mod error;

mod tail;

mod waits;

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tollkeeper_engine::batch::{COMMANDS_MAX, Command};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_protocol::limits::{
    BATCH_ITEMS_MAX, FRAME_BYTES_MAX, HANDSHAKE_FRAME_BYTES_MAX, IN_FLIGHT_MAX,
    WRITE_BUFFER_BYTES_MAX,
};
use tollkeeper_protocol::response::ErrorAnswer;
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::{Envelope, next_frame};
use tollkeeper_service::{
    Decider, LoadedPolicy, PendingSave, RequestPipeline, Service, ServiceView, UnservedCause,
};

use crate::Client;
use crate::buffer_memory::BufferMemoryGuard;
use crate::reporter::UnservedReporter;

use error::encode_error;
use waits::PermitWaits;

pub use queue::ReplyQueue;

/// How many requests a standalone node queues before it decides them and checks the size of the
/// output. Replies may be long, so one read could otherwise far exceed `WRITE_BUFFER_BYTES_MAX`.
const LONG_REPLIES_MAX: usize = 16;

/// Parsing stops at this many requests, so that a final BATCH frame still fits in one command
/// batch.
const BATCH_REQUESTS_MAX: usize = COMMANDS_MAX - BATCH_ITEMS_MAX;

const TOO_MANY_ERRORS: &str = "the connection had too many protocol errors";

/// The protocol state of one connection.
pub struct Session {
    client: Client,
    state: SessionState,
    protocol_errors: usize,
    tied_permits: Vec<TiedPermit>,
    /// The save that replies must wait for, because a counter was set. Saves complete in order, so
    /// only the last one is kept.
    pending_save: Option<PendingSave>,
    auth_delay: Option<Duration>,
    /// The assumed timeout of a request without a deadline. `None` unless HELLO had the flag
    /// `RETRIES`.
    retry_timeout: Option<Nanos>,
    /// Whether responses with numbers also name the account and the tier.
    wants_subjects: bool,
    /// Whether HELLO had the flag `MAY_REORDER`.
    may_reorder: bool,
    /// How many checks of earlier reads wait for the log, and ask for a tied permit.
    tied_in_flight: usize,
    /// `None` unless HELLO had the flag `PERMIT_WAITS`.
    permit_waits: Option<Box<PermitWaits>>,
}

/// A permit that is released when its connection closes.
#[derive(Clone, Copy)]
struct TiedPermit {
    permit: PermitId,
    /// The idempotency key of the check that acquired the permit.
    id: Option<RequestId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionState {
    AwaitingHello,
    Open,
    /// GOAWAY has been sent, and new requests are rejected.
    Draining,
    Closed,
}

/// How far a session got through its input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ParseProgress {
    /// In bytes. The caller must pass the remaining bytes again.
    pub consumed: usize,
    pub frames: usize,
    /// How many of the frames get a reply.
    pub replies: usize,
    /// Whether to close the connection after sending the replies.
    pub should_close: bool,
    /// Whether parsing stopped early. The caller must call again without waiting for more input.
    pub has_more: bool,
}

/// Scratch space that all sessions of a worker thread share.
pub struct Workspace {
    pub decider: Decider,
    pub queue: ReplyQueue,
    /// When the input was read from the socket, which may be before it waited for earlier replies.
    /// `None` means now.
    pub arrived_at: Option<Timestamp>,
    /// Replacements for queues that are waiting for the log.
    spare_queues: Vec<ReplyQueue>,
    /// Scratch space for a header value or a body.
    text: String,
}

const SPARE_QUEUES_MAX: usize = 64;

impl Workspace {
    pub fn new(decider: Decider) -> Self {
        let queue = ReplyQueue::default();
        Self { decider, queue, arrived_at: None, spare_queues: Vec::new(), text: String::new() }
    }

    /// Removes the queue, so that it can wait for the log while other sessions use the workspace.
    pub fn take_queue(&mut self) -> ReplyQueue {
        core::mem::replace(&mut self.queue, self.spare_queues.pop().unwrap_or_default())
    }

    /// Puts back a queue from [`Self::take_queue`], before its replies are written.
    pub fn restore_queue(&mut self, queue: ReplyQueue) {
        let spare = core::mem::replace(&mut self.queue, queue);
        if spare.requests.is_reusable() && self.spare_queues.len() < SPARE_QUEUES_MAX {
            self.spare_queues.push(spare);
        }
    }
}

/// What a session borrows while it parses or replies.
struct SessionContext<'w, F> {
    decider: &'w mut Decider,
    view: ServiceView<'w>,
    clock: &'w mut DecisionClock<F>,
    arrived_at: Option<Timestamp>,
    /// The time from which the deadlines of this read count, once a request has needed it.
    earliest_arrival: Option<Timestamp>,
    text: &'w mut String,
}

impl<'w, F> SessionContext<'w, F> {
    fn new(
        decider: &'w mut Decider,
        view: ServiceView<'w>,
        clock: &'w mut DecisionClock<F>,
        text: &'w mut String,
    ) -> Self {
        Self { decider, view, clock, arrived_at: None, earliest_arrival: None, text }
    }
}

/// Appends an error that belongs to no call, and announces that the connection closes.
pub(super) fn write_refusal(code: Code, message: &str, out: &mut Vec<u8>) {
    encode_error(&ErrorAnswer::new(code, message).closing(), Envelope::Call(0), out);
}

impl Session {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            state: SessionState::AwaitingHello,
            protocol_errors: 0,
            tied_permits: Vec::new(),
            pending_save: None,
            auth_delay: None,
            retry_timeout: None,
            wants_subjects: false,
            may_reorder: false,
            tied_in_flight: 0,
            permit_waits: None,
        }
    }

    pub(super) fn memory_guard(&self) -> BufferMemoryGuard {
        BufferMemoryGuard::new(&self.client.reporter)
    }

    pub(super) fn reporter(&self) -> &UnservedReporter {
        &self.client.reporter
    }

    /// Returns whether HELLO was accepted and the session has not closed.
    pub fn is_open(&self) -> bool {
        matches!(self.state, SessionState::Open | SessionState::Draining)
    }

    /// Returns whether the client accepts that a later request overtakes an earlier one.
    pub(super) fn may_reorder(&self) -> bool {
        self.may_reorder
    }

    #[inline]
    pub fn frame_bytes_max(&self) -> usize {
        if self.is_open() { FRAME_BYTES_MAX } else { HANDSHAKE_FRAME_BYTES_MAX }
    }

    /// Decides the complete frames in `input` on a standalone node, and appends the replies to
    /// `out`.
    ///
    /// Stops early at the maximum number of requests in flight or of bytes to write. The caller
    /// then sends `out`, and calls again with the rest of `input`.
    pub fn handle_bytes<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        clock: &mut DecisionClock<F>,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> ParseProgress {
        let service = Arc::clone(&workspace.decider.service);
        let loaded = service.loaded();
        let table = service.state().table();
        let pinned = table.pin();
        let (queue, mut context) = workspace.split(&loaded, &pinned, clock);

        let mut progress = ParseProgress::default();
        loop {
            queue.clear();
            let rest = &input[progress.consumed..];
            let replies_max = IN_FLIGHT_MAX - progress.replies;
            let parsed = self.parse(queue, &mut context, rest, replies_max, LONG_REPLIES_MAX);
            self.reply(queue, &mut context, out);
            if let Some(save) = queue.requests.take_pending_save() {
                self.pending_save = Some(save);
            }

            progress.consumed += parsed.consumed;
            progress.frames += parsed.frames;
            progress.replies += parsed.replies;

            let is_full = progress.replies >= IN_FLIGHT_MAX || out.len() >= WRITE_BUFFER_BYTES_MAX;
            if !parsed.has_more || is_full || self.auth_delay.is_some() {
                context.record_metrics(progress.frames, parsed.should_close);
                return ParseProgress {
                    has_more: parsed.has_more,
                    should_close: parsed.should_close,
                    ..progress
                };
            }
        }
    }

    /// Parses the complete frames in `input` into the workspace's queue, for a cluster to decide.
    /// Stops at a frame that closes the connection, so that no later request is applied.
    pub fn parse_frames<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        clock: &mut DecisionClock<F>,
        input: &[u8],
    ) -> (RequestPipeline, ParseProgress) {
        let pipeline = RequestPipeline::new(&workspace.decider.service, clock.now().time);
        let table = workspace.decider.service.state().table();
        let pinned = table.pin();
        let (queue, mut context) = workspace.split(&pipeline.loaded, &pinned, clock);

        queue.clear();
        let progress = self.parse(queue, &mut context, input, IN_FLIGHT_MAX, BATCH_REQUESTS_MAX);
        context.record_metrics(progress.frames, progress.should_close);
        self.tied_in_flight += queue.tied_count;
        (pipeline, progress)
    }

    /// Appends the replies for the workspace's queue to `out`, once `pipeline` has the outcomes.
    pub fn write_replies<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        pipeline: &RequestPipeline,
        progress: &ParseProgress,
        clock: &mut DecisionClock<F>,
        out: &mut Vec<u8>,
    ) {
        let Workspace { decider, queue, text, .. } = workspace;
        self.tied_in_flight -= queue.tied_count;
        pipeline.finish(decider, clock, progress.frames, |decider, view, clock| {
            let mut context = SessionContext::new(decider, view, clock, text);
            self.reply(queue, &mut context, out);
        });
    }

    /// Appends the replies that were decided from quota shares, and so need not wait for the log.
    pub fn write_share_replies<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        pipeline: &mut RequestPipeline,
        clock: &mut DecisionClock<F>,
        out: &mut Vec<u8>,
    ) {
        let Workspace { decider, queue, text, .. } = workspace;
        pipeline.finish_early(decider, |requests, decider, view| {
            let mut context = SessionContext::new(decider, view, clock, text);
            self.reply_from_shares(queue, requests, &mut context, out);
        });
    }

    /// Parses frames until `replies_max` replies, or `long_max` possibly long replies, are queued.
    #[inline(never)]
    fn parse<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        input: &[u8],
        replies_max: usize,
        long_max: usize,
    ) -> ParseProgress {
        let (mut rest, mut frames, mut replies, mut has_more) = (input, 0, 0, false);
        self.client.access(&context.view.loaded.principals);
        while self.state != SessionState::Closed {
            let is_full = replies >= replies_max || queue.long_replies() >= long_max;
            if is_full || self.auth_delay.is_some() {
                has_more = true;
                break;
            }

            let Ok(Some((frame, bytes))) = next_frame(rest, self.frame_bytes_max()) else {
                if !rest.is_empty() {
                    self.close_if_malformed(queue, input, rest);
                }
                break;
            };
            rest = &rest[bytes..];
            frames += 1;
            replies += usize::from(self.parse_frame(queue, context, frame));
        }

        context.decider.resolve_checks(&mut queue.requests, context.view.loaded);
        let should_close = self.state == SessionState::Closed;
        ParseProgress {
            consumed: input.len() - rest.len(),
            frames,
            replies,
            has_more,
            should_close,
        }
    }

    /// Closes the session if `rest`, which is the end of `input`, starts with an invalid length.
    #[cold]
    fn close_if_malformed(&mut self, queue: &mut ReplyQueue, input: &[u8], rest: &[u8]) {
        let Err(error) = next_frame(rest, self.frame_bytes_max()) else { return };
        let error = error.to_decode_error();
        let message = error.to_string();
        self.report_malformed(input, &message);
        self.state = SessionState::Closed;
        let reply = ErrorAnswer::from_decode(&error, &message).closing();
        queue.push_encoded(|encoded| encode_error(&reply, Envelope::Call(0), encoded));
    }

    #[cold]
    fn report_malformed(&self, input: &[u8], reason: &str) {
        let reporter = &self.client.reporter;
        if self.state == SessionState::AwaitingHello {
            reporter.check_protocol(input);
            reporter.report(UnservedCause::WrongProtocol, &"a client did not send HELLO first");
        } else {
            reporter.report(UnservedCause::BadRequest, &reason);
        }
    }

    /// Returns a save that must succeed before the caller sends the replies.
    pub fn take_pending_save(&mut self) -> Option<PendingSave> {
        self.pending_save.take()
    }

    pub fn has_auth_delay(&self) -> bool {
        self.auth_delay.is_some()
    }

    /// Returns how long the caller must wait before sending the replies. Parsing is paused until
    /// the delay is taken.
    pub fn take_auth_delay(&mut self) -> Option<Duration> {
        self.auth_delay.take()
    }

    /// Returns whether any response to WAIT is held back.
    #[inline(always)]
    pub fn has_held_responses(&self) -> bool {
        self.permit_waits.as_ref().is_some_and(|waits| waits.has_held_responses())
    }

    /// Appends the responses to WAIT that are due.
    pub fn poll_held_responses(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) {
        if let Some(waits) = &mut self.permit_waits {
            waits.poll_responses(context, out);
        }
    }

    /// Removes the session's checks from the queue for permits. Appends the held responses, unless the
    /// session has sent its last frame.
    #[cold]
    pub fn end_waits(&mut self, out: &mut Vec<u8>) {
        let out = if self.is_open() { out } else { &mut Vec::new() };
        if let Some(waits) = &mut self.permit_waits {
            waits.end(out);
        }
    }

    /// Releases the tied permits. Call this once the connection has closed.
    pub fn end<F: FnMut() -> Now>(&mut self, service: &Service, clock: &mut DecisionClock<F>) {
        if !self.has_tied_permits() {
            return;
        }
        if service.tail().is_watched() {
            self.tied_permits
                .iter()
                .for_each(|tied| service.tail().record_release_on_close(tied.permit));
        }
        let tied_permits = self.tied_permits.drain(..);
        let commands =
            tied_permits.map(|TiedPermit { permit, id }| Command::release_on_close(permit, id));
        service.execute_without_reply(commands.collect(), clock);
    }

    pub(super) fn has_tied_permits(&self) -> bool {
        !self.tied_permits.is_empty()
    }

    pub(super) fn can_migrate(&self) -> bool {
        self.state == SessionState::Open && self.client.can_migrate()
    }

    /// Closes the session and appends a final error to `out`. Does nothing if already closed.
    pub fn close(&mut self, code: Code, message: &str, out: &mut Vec<u8>) {
        if self.state != SessionState::Closed {
            self.state = SessionState::Closed;
            write_refusal(code, message, out);
        }
    }
}

impl Workspace {
    fn split<'w, F>(
        &'w mut self,
        loaded: &'w LoadedPolicy,
        pinned: &'w Pinned<'w>,
        clock: &'w mut DecisionClock<F>,
    ) -> (&'w mut ReplyQueue, SessionContext<'w, F>) {
        let Self { decider, queue, arrived_at, text, .. } = self;
        let context = SessionContext::new(decider, ServiceView { loaded, pinned }, clock, text);
        (queue, SessionContext { arrived_at: *arrived_at, ..context })
    }
}

impl<F> SessionContext<'_, F> {
    fn record_metrics(&self, frames: usize, closes: bool) {
        let cells = &self.decider.cells;
        cells.requests.add(frames as u64);
        cells.connections_dropped.add(u64::from(closes));
    }
}

#[cfg(any(test, fuzzing))]
pub(super) mod tests;
