//! The replies to the frames of one read, in their order, and the requests that must be decided
//! before they can be written.

use tollkeeper_engine::time::Timestamp;
use tollkeeper_protocol::Op;
use tollkeeper_protocol::request::Form;
use tollkeeper_service::{DirectChecks, Requests};

use super::error::RequestError;
use super::plain_check::PlainCheck;

/// The frames of one read, between parsing and replying.
#[derive(Default)]
pub struct ReplyQueue {
    /// The requests that the service decides.
    pub requests: Requests,
    pub(super) direct: DirectChecks,
    pub(super) replies: Vec<QueuedReply>,
    pub(super) errors: Vec<RequestError>,
    /// Replies that were known when their frames were parsed, as bytes.
    pub(super) encoded: Vec<u8>,
    /// The indexes of the requests whose answers get trailers.
    pub(super) with_trailers: Vec<usize>,
    /// How many checks may get a permit that is tied to the connection.
    pub(super) tied_count: usize,
    /// Whether the connection closes after the last reply.
    pub(super) should_close: bool,
}

/// One reply to come. Kept small, because a read brings many.
pub(super) struct QueuedReply {
    /// The number that the client gave its request. Unused for an item of a batch.
    pub(super) call_id: u64,
    pub(super) source: ReplySource,
    pub(super) op: Op,
}

/// Where a reply comes from.
pub(super) enum ReplySource {
    /// A check without options on a node that runs alone. To save time, it skips [`Requests`].
    Direct(PlainCheck),
    /// The outcome of the request with this index. A `silent` one gets no reply.
    Request { index: u32, form: Form, no_reply: bool },
    /// The error with this index: the request could not be passed to the service.
    Error(u32),
    /// Replies that are encoded already. They end at this byte of the queue's `encoded`.
    Encoded(u32),
    /// The next `items` replies, as the items of one frame.
    Batch { items: u32, no_reply: bool },
}

impl ReplyQueue {
    /// Empties the queue and keeps its buffers.
    pub fn clear(&mut self) {
        self.requests.clear();
        self.direct.clear();
        self.replies.clear();
        self.errors.clear();
        self.encoded.clear();
        self.with_trailers.clear();
        self.tied_count = 0;
        self.should_close = false;
    }

    /// Adds a reply that is known at once. Returns what `write` returns.
    pub(super) fn push_encoded<R>(&mut self, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let written = write(&mut self.encoded);
        let source = ReplySource::Encoded(self.encoded.len() as u32);
        // The bytes are whole frames already, so `call` and `op` are only placeholders.
        self.replies.push(QueuedReply { call_id: 0, source, op: Op::PING });
        written
    }

    /// Adds an error reply.
    #[cold]
    pub(super) fn push_error(&mut self, call_id: u64, op: Op, error: RequestError) {
        let source = ReplySource::Error(self.errors.len() as u32);
        self.errors.push(error);
        self.replies.push(QueuedReply { call_id, source, op });
    }

    /// Whether the client waits for a decision, and not only for a pong or an acknowledgement.
    pub fn has_checks(&self) -> bool {
        self.replies.iter().any(|reply| match reply.source {
            ReplySource::Direct(_) => true,
            ReplySource::Request { index, .. } => self.requests.item(index as usize).is_check(),
            _ => false,
        })
    }

    /// How many checks get their replies after their deadlines.
    #[cold]
    pub fn overdue_checks(&self, now: Timestamp) -> usize {
        let indexes = self.replies.iter().filter_map(|reply| match reply.source {
            ReplySource::Request { index, .. } => Some(index as usize),
            _ => None,
        });
        indexes
            .filter(|index| {
                self.requests.item(*index).is_check()
                    && self.requests.item(*index).is_past_deadline(now)
            })
            .count()
    }

    /// How many replies may be long. The session parses no more frames once there are too many.
    pub(super) fn long_replies(&self) -> usize {
        self.requests.len() + self.errors.len()
    }
}
