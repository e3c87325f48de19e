//! The reads of one session that wait for the Raft log, and the bounds on them.

use std::task::Context;

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Now, Timestamp};
use tollkeeper_protocol::limits::IN_FLIGHT_MAX;
use tollkeeper_service::{BatchDriver, Decider, MustWait, PendingReads, Reordering};

use crate::buffer_memory::WAITING_BYTES_PER_BYTE;

use super::queue::ReplyQueue;

/// The estimated memory of a read's buffers, however few requests it has. A connection's allowance
/// covers those of its first read.
const READ_BYTES: usize = 4 << 10;

/// A connection stops reading once this many bytes of requests are waiting.
const WIRE_BYTES_MAX: usize = 64 << 10;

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

#[derive(Default)]
pub(crate) struct Backlog {
    /// At most `IN_FLIGHT_MAX`, because each read counts as at least one frame.
    reads: PendingReads<PendingRead>,
    frames: usize,
    /// The size of the reads on the wire.
    wire_bytes: usize,
    /// How many checks ask for a tied permit.
    tied_count: usize,
}

impl Backlog {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Returns whether the last read must have its replies before the session parses more.
    pub(crate) fn is_blocked(&self) -> bool {
        self.reads.is_blocked()
    }

    /// Returns whether the connection may read more requests while these reads are waiting.
    pub(crate) fn accepts_more(&self) -> bool {
        !self.is_blocked() && self.frames < IN_FLIGHT_MAX && self.wire_bytes < WIRE_BYTES_MAX
    }

    /// Returns the estimated memory of the waiting requests.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.wire_bytes * WAITING_BYTES_PER_BYTE + self.reads.len().saturating_sub(1) * READ_BYTES
    }

    /// Returns whether any read is waiting for the decision of a check.
    pub(crate) fn awaits_decision(&self) -> bool {
        self.reads.awaits_decision()
    }

    pub(super) fn tied_count(&self) -> usize {
        self.tied_count
    }

    /// Submits a new read. Returns `None` if its replies can be written now.
    #[inline]
    pub(super) fn submit<F: FnMut() -> Now>(
        &self,
        queue: &mut ReplyQueue,
        reordering: Reordering,
        decider: &mut Decider,
        clock: &mut DecisionClock<F>,
    ) -> Option<MustWait> {
        let reordering = match reordering {
            Reordering::Responses if queue.has_ordered_replies() => Reordering::Requests,
            reordering => reordering,
        };
        self.reads.submit(&mut queue.requests, reordering, decider, clock)
    }

    pub(super) fn push(&mut self, read: PendingRead, must_wait: MustWait) {
        self.frames += read.progress.frames.max(1);
        self.wire_bytes += read.progress.consumed;
        self.tied_count += read.queue.tied_count;
        self.reads.push(read, must_wait);
    }

    /// Removes and returns the oldest read whose replies can be written.
    pub(super) fn poll_decided(
        &mut self,
        decider: &mut Decider,
        context: &mut Context<'_>,
    ) -> Option<PendingRead> {
        let read = self.reads.poll_decided(decider, context)?;
        self.frames -= read.progress.frames.max(1);
        self.wire_bytes -= read.progress.consumed;
        self.tied_count -= read.queue.tied_count;
        Some(read)
    }

    #[inline]
    pub(super) fn record_finished(&mut self, queue: &ReplyQueue, decider: &Decider) {
        self.reads.record_finished(&queue.requests, decider);
    }
}
