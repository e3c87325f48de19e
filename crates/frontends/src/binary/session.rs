//! The protocol state machine of one connection. It never touches the socket.
//!
//! ```text
//! bytes ── parse ──> ReplyQueue ── the service decides ── reply ──> bytes
//! ```
//!
//! [`Session::handle_bytes`] handles the frames of one read in two passes. The first parses the frames,
//! so that their requests can be resolved and prefetched together. The second decides the requests and
//! encodes the replies, in the order of the frames.
//!
//! In a cluster, only the Raft log changes counters. A read that may change one waits in the *backlog*
//! between the passes, until [`Session::poll_decided`] returns it.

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
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_protocol::limits::{
    BATCH_ITEMS_MAX, FRAME_BYTES_MAX, HANDSHAKE_FRAME_BYTES_MAX, IN_FLIGHT_MAX,
    WRITE_BUFFER_BYTES_MAX,
};
use tollkeeper_protocol::response::ErrorAnswer;
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::{Envelope, next_frame};
use tollkeeper_service::{
    Decider, LoadedPolicy, PendingReads, PendingSave, Reordering, Service, ServiceView,
    UnservedCause,
};

use crate::Client;
use crate::buffer_memory::BufferMemoryGuard;
use crate::reporter::UnservedReporter;

use error::encode_error;
use queue::ReplyQueue;
use waits::Waits;

pub(super) use queue::{ParseProgress, PendingRead};

/// How many requests a standalone node queues before it decides them and checks the size of the
/// output. Replies may be long, so one read could otherwise far exceed `WRITE_BUFFER_BYTES_MAX`.
const LONG_REPLIES_MAX: usize = 16;

/// Parsing stops at this many requests, so that a final BATCH frame still fits in one command
/// batch.
const BATCH_REQUESTS_MAX: usize = COMMANDS_MAX - BATCH_ITEMS_MAX;

const TOO_MANY_ERRORS: &str = "the connection had too many protocol errors";

/// The protocol state of one connection.
pub(super) struct Session {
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
    backlog: PendingReads<PendingRead>,
    /// `None` unless HELLO had the flag `PERMIT_WAITS`.
    permit_waits: Option<Box<Waits>>,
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

/// Scratch space that all sessions of a worker thread share.
pub(super) struct Workspace {
    pub(super) decider: Decider,
    pub(super) queue: ReplyQueue,
    /// When the input was read from the socket, which may be before it waited for earlier replies.
    /// `None` means now.
    pub(super) arrived_at: Option<Timestamp>,
    /// Replacements for queues that are waiting for the log.
    spare_queues: Vec<ReplyQueue>,
    /// Scratch space for a header value or a body.
    text: String,
}

const SPARE_QUEUES_MAX: usize = 64;

impl Workspace {
    pub(super) fn new(decider: Decider) -> Self {
        let queue = ReplyQueue::default();
        Self { decider, queue, arrived_at: None, spare_queues: Vec::new(), text: String::new() }
    }

    /// Removes the queue, so that it can wait for the log while other sessions use the workspace.
    fn take_queue(&mut self) -> ReplyQueue {
        core::mem::replace(&mut self.queue, self.spare_queues.pop().unwrap_or_default())
    }

    /// Puts back a queue from [`Self::take_queue`], before its replies are written.
    fn restore_queue(&mut self, queue: ReplyQueue) {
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

/// Appends an error that belongs to no call, and announces that the connection closes.
pub(super) fn write_refusal(code: Code, message: &str, out: &mut Vec<u8>) {
    encode_error(&ErrorAnswer::new(code, message).closing(), Envelope::Call(0), out);
}

impl Session {
    pub(super) fn new(client: Client) -> Self {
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
            backlog: PendingReads::default(),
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
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, SessionState::Open | SessionState::Draining)
    }

    #[inline]
    pub(super) fn backlog(&self) -> &PendingReads<PendingRead> {
        &self.backlog
    }

    fn reordering(&self, queue: &ReplyQueue) -> Reordering {
        match self.state {
            SessionState::Open if self.auth_delay.is_some() => Reordering::Never,
            SessionState::Open if self.may_reorder && queue.has_ordered_replies() => {
                Reordering::Requests
            }
            SessionState::Open if self.may_reorder => Reordering::Responses,
            SessionState::Open => Reordering::SharesOnly,
            _ => Reordering::Never,
        }
    }

    #[inline]
    pub(super) fn frame_bytes_max(&self) -> usize {
        if self.is_open() { FRAME_BYTES_MAX } else { HANDSHAKE_FRAME_BYTES_MAX }
    }

    /// Decides the complete frames in `input`, and appends the replies that need not wait for the log to
    /// `out`.
    ///
    /// Stops early at the maximum number of requests in flight or of bytes to write. The caller
    /// then sends `out`, and calls again with the rest of `input`.
    pub(super) fn handle_bytes<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        clock: &mut DecisionClock<F>,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> ParseProgress {
        let service = &workspace.decider.service;
        let (loaded, table) = (service.loaded(), service.state().table());
        let (is_in_cluster, read_at) = (service.is_in_cluster(), clock.now().time);
        let long_max = if is_in_cluster { BATCH_REQUESTS_MAX } else { LONG_REPLIES_MAX };
        let pinned = table.pin();
        let (queue, mut context) = workspace.split(&loaded, &pinned, clock);

        let mut progress = ParseProgress::default();
        let must_wait = loop {
            queue.begin(Arc::clone(&loaded));
            self.parse(queue, &mut context, input, &mut progress, long_max);
            let reordering = if is_in_cluster { self.reordering(queue) } else { Reordering::Never };
            let must_wait = self.backlog.submit(
                &mut queue.requests,
                reordering,
                context.decider,
                context.clock,
            );
            if must_wait.is_some() {
                break must_wait;
            }

            self.reply(queue, &mut context, out);
            if let Some(save) = queue.requests.take_pending_save() {
                self.pending_save = Some(save);
            }
            let is_full = progress.replies >= IN_FLIGHT_MAX || out.len() >= WRITE_BUFFER_BYTES_MAX;
            if !progress.has_more || is_full || is_in_cluster || self.auth_delay.is_some() {
                break None;
            }
        };
        context.record_metrics(progress.frames, progress.should_close);

        if let Some(must_wait) = must_wait {
            if must_wait.has_early_responses(&queue.requests) {
                self.reply_from_shares(queue, &mut context, out);
            }
            (progress.is_pending, progress.is_blocking) = (true, must_wait.is_blocking());
            let (queue, started_at) = (workspace.take_queue(), SystemClock::raw());
            self.backlog.push(PendingRead { queue, progress, read_at, started_at }, must_wait);
        }
        progress
    }

    /// Removes the oldest read of the backlog that is decided. The caller must pass the read to
    /// [`Self::write_replies`].
    pub(super) fn poll_decided(
        &mut self,
        workspace: &mut Workspace,
        context: &mut Context<'_>,
    ) -> Option<PendingRead> {
        self.backlog.poll_decided(&mut workspace.decider, context)
    }

    /// Appends the replies of a decided read to `out`, and leaves its requests in the workspace.
    pub(super) fn write_replies<F: FnMut() -> Now>(
        &mut self,
        read: PendingRead,
        workspace: &mut Workspace,
        clock: &mut DecisionClock<F>,
        out: &mut Vec<u8>,
    ) {
        let loaded = Arc::clone(read.queue.requests.loaded());
        workspace.restore_queue(read.queue);
        let table = workspace.decider.service.state().table();
        let pinned = table.pin();
        let (queue, mut context) = workspace.split(&loaded, &pinned, clock);
        self.reply(queue, &mut context, out);
    }

    /// Continues to parse `input` until the replies in flight reach their maximum, or `long_max` possibly
    /// long replies are queued. Stops at a frame that closes the connection, so that no later request is
    /// applied.
    #[inline(never)]
    fn parse<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        input: &[u8],
        progress: &mut ParseProgress,
        long_max: usize,
    ) {
        let ParseProgress { consumed, mut frames, mut replies, .. } = *progress;
        let (mut rest, mut has_more) = (&input[consumed..], false);
        self.client.access(&context.view.loaded.principals);
        while self.state != SessionState::Closed {
            let is_full = replies >= IN_FLIGHT_MAX || queue.long_replies() >= long_max;
            if is_full || self.auth_delay.is_some() {
                has_more = true;
                break;
            }

            let Ok(Some((frame, bytes))) = next_frame(rest, self.frame_bytes_max()) else {
                if !rest.is_empty() {
                    self.close_if_malformed(queue, &input[consumed..], rest);
                }
                break;
            };
            rest = &rest[bytes..];
            frames += 1;
            replies += usize::from(self.parse_frame(queue, context, frame));
        }

        let (consumed, should_close) =
            (input.len() - rest.len(), self.state == SessionState::Closed);
        *progress =
            ParseProgress { consumed, frames, replies, has_more, should_close, ..*progress };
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
    pub(super) fn take_pending_save(&mut self) -> Option<PendingSave> {
        self.pending_save.take()
    }

    /// Returns how long the caller must wait before sending the replies. Parsing is paused until
    /// the delay is taken.
    pub(super) fn take_auth_delay(&mut self) -> Option<Duration> {
        self.auth_delay.take()
    }

    /// Returns whether any response to WAIT is held back.
    #[inline]
    pub(super) fn has_held_responses(&self) -> bool {
        self.permit_waits.as_ref().is_some_and(|waits| waits.has_held_responses())
    }

    /// Appends the responses to WAIT that are due.
    pub(super) fn poll_held_responses(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) {
        if let Some(waits) = &mut self.permit_waits {
            waits.poll_responses(context, out);
        }
    }

    /// Removes the session's checks from the queue for permits. Appends the held responses, unless the
    /// session has sent its last frame.
    #[cold]
    pub(super) fn end_waits(&mut self, out: &mut Vec<u8>) {
        let out = if self.is_open() { out } else { &mut Vec::new() };
        if let Some(waits) = &mut self.permit_waits {
            waits.end(out);
        }
    }

    /// Releases the tied permits. Call this once the connection has closed.
    pub(super) fn end<F: FnMut() -> Now>(
        &mut self,
        service: &Service,
        clock: &mut DecisionClock<F>,
    ) {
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
    pub(super) fn close(&mut self, code: Code, message: &str, out: &mut Vec<u8>) {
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
        let (view, arrived_at) = (ServiceView { loaded, pinned }, *arrived_at);
        (queue, SessionContext { decider, view, clock, arrived_at, earliest_arrival: None, text })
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
