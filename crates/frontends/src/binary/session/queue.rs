//! Carries reads from the parsing pass to the replying pass.

use std::sync::Arc;

use tollkeeper_engine::time::Timestamp;
use tollkeeper_protocol::Op;
use tollkeeper_protocol::request::Form;
use tollkeeper_service::{BatchDriver, LoadedPolicy};

use super::error::RequestError;

/// The requests of one read, and the replies to write for them in order.
#[derive(Default)]
pub(crate) struct ReplyQueue {
    pub(crate) requests: BatchDriver,
    pub(super) replies: Vec<QueuedReply>,
    pub(super) errors: Vec<RequestError>,
    /// Replies that were encoded during parsing, concatenated.
    pub(super) encoded: Vec<u8>,
    /// The indexes of the requests that had a trailer, in ascending order.
    pub(super) with_trailers: Vec<usize>,
    /// How many queued checks ask for a permit that is tied to the connection.
    pub(super) tied_count: usize,
    /// Whether the last reply is an error that closes the connection.
    pub(super) should_close: bool,
}

/// A reply that has yet to be written. Keep this type small, because one read can queue many.
pub(super) struct QueuedReply {
    /// The client's id for the request. Unused for an item of a batch.
    pub(super) call_id: u64,
    pub(super) source: ReplySource,
    pub(super) op: Op,
}

impl QueuedReply {
    /// Returns `false` if the request had the flag `NO_REPLY`.
    pub(super) fn is_wanted(&self) -> bool {
        !matches!(self.source, ReplySource::Request { no_reply: true, .. })
    }
}

pub(super) enum ReplySource {
    /// An item of `requests`.
    Request { index: u32, form: Form, no_reply: bool },
    /// An index into `errors`, for a request that never reached the service.
    Error(u32),
    /// The end of a reply in `encoded`. The reply starts where the previous one ended.
    Encoded(u32),
    /// A BATCH, whose items are the next `items` entries of the queue.
    Batch { items: u32, no_reply: bool },
}

impl ReplyQueue {
    /// Empties the queue for requests under `loaded`.
    #[inline]
    pub(super) fn begin(&mut self, loaded: Arc<LoadedPolicy>) {
        self.requests.begin(loaded);
        self.replies.clear();
        self.errors.clear();
        self.encoded.clear();
        self.with_trailers.clear();
        self.tied_count = 0;
        self.should_close = false;
    }

    /// Queues the reply that `write` appends.
    pub(super) fn push_encoded<R>(&mut self, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let written = write(&mut self.encoded);
        let source = ReplySource::Encoded(self.encoded.len() as u32);
        // The call id and op are unused for an encoded reply.
        self.replies.push(QueuedReply { call_id: 0, source, op: Op::PING });
        written
    }

    #[cold]
    pub(super) fn push_error(&mut self, call_id: u64, op: Op, error: RequestError) {
        let source = ReplySource::Error(self.errors.len() as u32);
        self.errors.push(error);
        self.replies.push(QueuedReply { call_id, source, op });
    }

    /// Returns whether any reply is a decision, as opposed to a pong or an acknowledgement.
    pub(crate) fn has_checks(&self) -> bool {
        self.replies.iter().any(|reply| match reply.source {
            ReplySource::Request { index, .. } => self.requests.item(index as usize).is_check(),
            _ => false,
        })
    }

    /// Returns whether a reply must follow those of earlier reads, although its request does not reach the
    /// service. Clients rely on a pong to follow their earlier requests.
    pub(super) fn has_ordered_replies(&self) -> bool {
        !self.encoded.is_empty() || !self.errors.is_empty()
    }

    /// Counts the checks whose deadlines have passed.
    #[cold]
    pub(crate) fn overdue_checks(&self, now: Timestamp) -> usize {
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

    /// Counts the queued replies that may be long.
    #[inline]
    pub(super) fn long_replies(&self) -> usize {
        self.requests.len() + self.errors.len()
    }
}

/// How far a session got through its input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ParseProgress {
    /// In bytes. The caller must pass the remaining bytes again.
    pub(crate) consumed: usize,
    pub(crate) frames: usize,
    /// How many of the frames get a reply.
    pub(crate) replies: usize,
    /// Whether to close the connection after sending the replies.
    pub(crate) should_close: bool,
    /// Whether parsing stopped early. The caller must call again without waiting for more input.
    pub(crate) has_more: bool,
    /// Whether the replies wait for the log.
    pub(crate) is_pending: bool,
    /// Whether the connection must read nothing more until then.
    pub(crate) is_blocking: bool,
}

/// The requests of one socket read, waiting for the Raft log or for earlier reads.
pub(crate) struct PendingRead {
    pub(super) queue: ReplyQueue,
    pub(crate) progress: ParseProgress,
    pub(crate) read_at: Timestamp,
    /// A reading of `SystemClock::raw`. Cluster time would hide the wait, because it moves back to
    /// the log entry's timestamp.
    pub(crate) started_at: u64,
}

impl AsRef<BatchDriver> for PendingRead {
    fn as_ref(&self) -> &BatchDriver {
        &self.queue.requests
    }
}

impl AsMut<BatchDriver> for PendingRead {
    fn as_mut(&mut self) -> &mut BatchDriver {
        &mut self.queue.requests
    }
}
