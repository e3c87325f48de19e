//! One connection without its socket: bytes in, requests to the service, bytes out. The session
//! does no I/O and reads no clock; the caller passes the time in as a [`DecisionClock`].
//!
//! ```text
//! bytes ── parse ──> ReplyQueue ── the service decides ── reply ──> bytes
//! ```
//!
//! The session first parses all frames of one read. It resolves each request as it parses it, so
//! that counters can be loaded into the processor's cache before their turn. Then the service
//! decides the requests, and the session writes the replies, both in the order of the frames.

mod queue;

mod parse;

mod values;

mod reply;

mod plain;

mod plain_check;

mod handshake;

mod error;

use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::batch::{COMMANDS_MAX, Command};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_policy::RenderedReply;
use tollkeeper_protocol::limits::{
    BATCH_ITEMS_MAX, FRAME_BYTES_MAX, HANDSHAKE_FRAME_BYTES_MAX, IN_FLIGHT_MAX,
    WRITE_BUFFER_BYTES_MAX,
};
use tollkeeper_protocol::response::{ErrorAnswer, LimitNumbers};
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::{Envelope, next_frame};
use tollkeeper_service::{
    Core, Decider, LoadedPolicy, PendingSave, RequestPipeline, ServiceView, UnservedCause,
};

use crate::Client;
use crate::buffer_memory::BufferMemoryGuard;
use crate::reporter::UnservedReporter;

use error::encode_error;
use plain::{AuthorizedHandle, ParsedChecks};

pub use queue::ReplyQueue;

/// The most requests that are decided before their replies are written, not counting direct checks.
/// Their replies may be long. With more of them, one read could fill far more than the write
/// buffer's maximum.
const LONG_REPLIES_MAX: usize = 16;

/// A group for the cluster takes another frame only while it has fewer requests than this. The next
/// frame may be a batch with the most items allowed, and all of them must fit.
const BATCH_REQUESTS_MAX: usize = COMMANDS_MAX - BATCH_ITEMS_MAX;

/// The last reply to a client that broke the protocol too often.
const TOO_MANY_ERRORS: &str = "the connection had too many protocol errors";

/// The state of one connection.
pub struct Session {
    client: Client,
    state: SessionState,
    protocol_errors: usize,
    /// Permits that are released when the connection closes.
    tied_permits: Vec<TiedPermit>,
    /// The disk write that the replies must wait for, because one of them says that a counter was
    /// set. Writes reach the disk in order, so the last one is enough.
    pending_save: Option<PendingSave>,
    /// How long the client must wait for the answer to its token. Until then, nothing more is
    /// parsed.
    auth_delay: Option<Duration>,
    /// If the client has said that it retries: how long it waits for requests without a deadline.
    retry_timeout: Option<Nanos>,
    /// Whether answers with numbers get the subject block.
    wants_subjects: bool,
}

/// A permit that is tied to the connection.
#[derive(Clone, Copy)]
struct TiedPermit {
    permit: PermitId,
    /// The id of its check.
    id: Option<RequestId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionState {
    /// The client has not sent HELLO.
    AwaitingHello,
    /// Requests are answered.
    Open,
    /// The server has sent GOAWAY, and refuses requests.
    Draining,
    /// The server reads nothing more.
    Closed,
}

/// How far a session got with the bytes that it was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ParseProgress {
    /// Bytes of the frames that were parsed. The caller drops them.
    pub consumed: usize,
    /// Frames that were parsed.
    pub frames: usize,
    /// How many of these frames get a reply.
    pub replies: usize,
    /// Whether to close the connection once the replies are sent.
    pub should_close: bool,
    /// Whether more whole frames may be left, because the replies so far must be sent first.
    pub has_more: bool,
}

/// What a session needs to do its work. The sessions of one thread take turns with it.
pub struct Workspace {
    /// Decides requests and counts them.
    pub decider: Decider,
    /// The frames of the current read.
    pub queue: ReplyQueue,
    /// When the bytes of the current read arrived. They may have waited for the replies to earlier
    /// ones.
    pub arrived_at: Option<Timestamp>,
    /// Empty queues, for use while others wait for the cluster.
    spare_queues: Vec<ReplyQueue>,
    rendered: RenderedReply,
    numbers: Vec<LimitNumbers>,
}

/// The most empty queues that a thread keeps.
const SPARE_QUEUES_MAX: usize = 64;

impl Workspace {
    /// A workspace with empty buffers.
    pub fn new(decider: Decider) -> Self {
        let queue = ReplyQueue::default();
        let rendered = RenderedReply::default();
        let spare_queues = Vec::new();
        let numbers = Vec::new();
        Self { decider, queue, arrived_at: None, spare_queues, rendered, numbers }
    }

    /// Takes out the current queue, which waits for the cluster, and puts an empty one in its
    /// place.
    pub fn take_queue(&mut self) -> ReplyQueue {
        core::mem::replace(&mut self.queue, self.spare_queues.pop().unwrap_or_default())
    }

    /// Makes a queue that has waited the current one again.
    pub fn restore_queue(&mut self, queue: ReplyQueue) {
        let spare = core::mem::replace(&mut self.queue, queue);
        if spare.requests.is_reusable() && self.spare_queues.len() < SPARE_QUEUES_MAX {
            self.spare_queues.push(spare);
        }
    }
}

/// The workspace with the policy, the table and the time of one call, but without the queue.
struct SessionContext<'w, F> {
    decider: &'w mut Decider,
    view: ServiceView<'w>,
    clock: &'w mut DecisionClock<F>,
    arrived_at: Option<Timestamp>,
    rendered: &'w mut RenderedReply,
    numbers: &'w mut Vec<LimitNumbers>,
    /// Whether every check is stored as a request, and none is a
    /// [`DirectCheck`](tollkeeper_service::DirectCheck). That is so in a cluster, and while
    /// write-offs of a restored cluster count.
    stores_requests: bool,
    /// The bytes of the read. Empty once a cluster has decided its requests.
    input: &'w [u8],
    /// The handle of the last [`plain`] check.
    last_handle: Option<AuthorizedHandle<'w>>,
}

impl<'w, F> SessionContext<'w, F> {
    /// For the replies to requests that a cluster has decided.
    fn for_replies(
        decider: &'w mut Decider,
        view: ServiceView<'w>,
        clock: &'w mut DecisionClock<F>,
        rendered: &'w mut RenderedReply,
        numbers: &'w mut Vec<LimitNumbers>,
    ) -> Self {
        Self {
            decider,
            view,
            clock,
            arrived_at: None,
            rendered,
            numbers,
            stores_requests: true,
            input: &[],
            last_handle: None,
        }
    }
}

/// Appends the error for a client that is turned away.
pub(super) fn write_refusal(code: Code, message: &str, out: &mut Vec<u8>) {
    encode_error(&ErrorAnswer::new(code, message).closing(), Envelope::Call(0), out);
}

impl Session {
    /// The session of a client that has sent nothing yet.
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
        }
    }

    /// A [`BufferMemoryGuard`] for a new buffer of the client's connection.
    pub(super) fn memory_guard(&self) -> BufferMemoryGuard {
        BufferMemoryGuard::new(&self.client.reporter)
    }

    /// Reports that the client gets no decision.
    pub(super) fn reporter(&self) -> &UnservedReporter {
        &self.client.reporter
    }

    /// Whether the client's HELLO was accepted.
    pub fn is_open(&self) -> bool {
        matches!(self.state, SessionState::Open | SessionState::Draining)
    }

    /// The longest frame that the client may send next.
    pub fn frame_bytes_max(&self) -> usize {
        if self.is_open() { FRAME_BYTES_MAX } else { HANDSHAKE_FRAME_BYTES_MAX }
    }

    /// Answers the whole frames at the start of `input`, on a node without a cluster, and appends
    /// the replies to `out`. It stops when a maximum is reached: requests in flight, or bytes to
    /// write. The caller then sends `out`, and calls again with the rest of `input`.
    pub fn handle_bytes<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        decision_clock: &mut DecisionClock<F>,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> ParseProgress {
        let service = Arc::clone(&workspace.decider.service);
        let loaded = service.loaded();
        let table = service.state().table();
        let pinned = table.pin();
        let (queue, mut context) = workspace.split(
            &loaded,
            &pinned,
            decision_clock,
            input,
            service.state().has_outstanding_shares(),
        );

        let mut progress = ParseProgress::default();
        loop {
            queue.clear();
            let rest = &input[progress.consumed..];
            let replies_max = IN_FLIGHT_MAX - progress.replies;
            let parsed = self.parse(queue, &mut context, rest, replies_max, LONG_REPLIES_MAX);
            self.reply(queue, &mut context, out);
            self.pending_save = queue.requests.take_pending_save().or(self.pending_save.take());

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

    /// Parses the whole frames at the start of `input` into the workspace's queue, for a cluster to
    /// decide. If one of them closes the connection, parsing stops there, so no request behind it
    /// is performed.
    pub fn parse_frames<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        decision_clock: &mut DecisionClock<F>,
        input: &[u8],
    ) -> (RequestPipeline, ParseProgress) {
        let pipeline = RequestPipeline::new(&workspace.decider.service, decision_clock.now().time);
        let table = workspace.decider.service.state().table();
        let pinned = table.pin();
        let (queue, mut context) =
            workspace.split(&pipeline.loaded, &pinned, decision_clock, input, true);

        queue.clear();
        let progress = self.parse(queue, &mut context, input, IN_FLIGHT_MAX, BATCH_REQUESTS_MAX);
        context.record_metrics(progress.frames, progress.should_close);
        (pipeline, progress)
    }

    /// Writes the replies of the workspace's queue, once the cluster has decided its requests.
    pub fn write_replies<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        pipeline: &RequestPipeline,
        progress: &ParseProgress,
        decision_clock: &mut DecisionClock<F>,
        out: &mut Vec<u8>,
    ) {
        let Workspace { decider, queue, rendered, numbers, .. } = workspace;
        pipeline.finish(
            decider,
            decision_clock,
            progress.frames,
            |decider, view, decision_clock| {
                let mut context =
                    SessionContext::for_replies(decider, view, decision_clock, rendered, numbers);
                self.reply(queue, &mut context, out);
            },
        );
    }

    /// Writes the replies that come from memory, while the rest of the workspace's queue waits.
    pub fn write_share_replies<F: FnMut() -> Now>(
        &mut self,
        workspace: &mut Workspace,
        pipeline: &mut RequestPipeline,
        decision_clock: &mut DecisionClock<F>,
        out: &mut Vec<u8>,
    ) {
        let Workspace { decider, queue, rendered, numbers, .. } = workspace;
        pipeline.finish_early(decider, |requests, decider, view| {
            let mut context =
                SessionContext::for_replies(decider, view, decision_clock, rendered, numbers);
            self.reply_from_shares(queue, requests, &mut context, out);
        });
    }

    /// Parses frames until `replies_max` of them need a reply, or `long_max` a reply that may be
    /// long.
    fn parse<F: FnMut() -> Now>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &mut SessionContext<'_, F>,
        input: &[u8],
        replies_max: usize,
        long_max: usize,
    ) -> ParseProgress {
        let mut progress = ParseProgress::default();
        self.client.access(&context.view.loaded.principals);
        while self.state != SessionState::Closed {
            let is_full = progress.replies >= replies_max || queue.long_replies() >= long_max;
            if is_full || self.auth_delay.is_some() {
                progress.has_more = true;
                break;
            }

            if self.state == SessionState::Open {
                let mut frames_max = replies_max - progress.replies;
                if context.stores_requests {
                    frames_max = frames_max.min(long_max - queue.long_replies());
                }
                let access = self.client.cached_access();
                let rest = &input[progress.consumed..];
                let ParsedChecks { frames, bytes } =
                    context.parse_plain_checks(access, queue, rest, frames_max);
                progress.consumed += bytes;
                progress.frames += frames;
                progress.replies += frames;
                if frames == frames_max {
                    continue;
                }
            }

            match next_frame(&input[progress.consumed..], self.frame_bytes_max()) {
                Ok(None) => break,
                Ok(Some((frame, bytes))) => {
                    progress.consumed += bytes;
                    progress.frames += 1;
                    let has_reply = self.parse_frame(queue, context, &frame);
                    progress.replies += usize::from(has_reply);
                }
                Err(error) => {
                    let error = error.to_decode_error();
                    let message = error.to_string();
                    self.report_malformed(input, &message);
                    self.state = SessionState::Closed;
                    let reply = ErrorAnswer::from_decode(&error, &message).closing();
                    queue.push_encoded(|encoded| encode_error(&reply, Envelope::Call(0), encoded));
                }
            }
        }

        progress.should_close = self.state == SessionState::Closed;
        progress
    }

    /// Reports a client whose bytes are not a frame.
    #[cold]
    fn report_malformed(&self, input: &[u8], reason: &str) {
        let reporter = &self.client.reporter;
        if self.state == SessionState::AwaitingHello {
            reporter.check_protocol(input);
            reporter.report(UnservedCause::WrongProtocol, &"a client does not begin with HELLO");
        } else {
            reporter.report(UnservedCause::BadRequest, &reason);
        }
    }

    /// Takes the disk write that must succeed before the replies are sent. `None`: they may go at
    /// once.
    pub fn take_pending_save(&mut self) -> Option<PendingSave> {
        self.pending_save.take()
    }

    /// Whether time must pass before the replies are sent.
    pub fn has_auth_delay(&self) -> bool {
        self.auth_delay.is_some()
    }

    /// Takes the time that must pass before the replies are sent, if the client has shown a token.
    pub fn take_auth_delay(&mut self) -> Option<Duration> {
        self.auth_delay.take()
    }

    /// Releases the permits that are tied to the connection. The caller has closed it.
    pub fn end<F: FnMut() -> Now>(&mut self, core: &Core, decision_clock: &mut DecisionClock<F>) {
        if !self.has_tied_permits() {
            return;
        }
        let tied_permits = self.tied_permits.drain(..);
        let commands =
            tied_permits.map(|TiedPermit { permit, id }| Command::release_on_close(permit, id));
        core.execute_without_reply(commands.collect(), decision_clock);
    }

    pub(super) fn has_tied_permits(&self) -> bool {
        !self.tied_permits.is_empty()
    }

    /// Whether the connection may go to another worker.
    pub(super) fn can_migrate(&self) -> bool {
        self.state == SessionState::Open && self.client.can_migrate()
    }

    /// Closes the connection with an error that belongs to no request.
    pub fn close(&mut self, code: Code, message: &str, out: &mut Vec<u8>) {
        if self.state != SessionState::Closed {
            self.state = SessionState::Closed;
            write_refusal(code, message, out);
        }
    }
}

impl Workspace {
    /// Splits the workspace into its queue and the rest, so that both can be changed at the same
    /// time.
    fn split<'w, F>(
        &'w mut self,
        loaded: &'w LoadedPolicy,
        pinned: &'w Pinned<'w>,
        decision_clock: &'w mut DecisionClock<F>,
        input: &'w [u8],
        stores_requests: bool,
    ) -> (&'w mut ReplyQueue, SessionContext<'w, F>) {
        let Self { decider, queue, arrived_at, rendered, numbers, .. } = self;
        let view = ServiceView { loaded, pinned };
        let arrived_at = *arrived_at;
        let base = SessionContext::for_replies(decider, view, decision_clock, rendered, numbers);
        (queue, SessionContext { arrived_at, stores_requests, input, ..base })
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
