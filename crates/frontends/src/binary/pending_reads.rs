//! The reads of one connection that wait for the Raft log, and the order that they keep. No I/O.
//!
//! A read that enters the log behind an earlier one is normally applied after it. But the earlier
//! read may have to be submitted again, for example after a policy change, and is then overtaken. So
//! by default a connection has one read in the log at a time, and a check can take two commits.
//!
//! | Read | [`ReadOrdering`] |
//! | --- | --- |
//! | only checks of limits with `answer = "memory"` | `Concurrent` |
//! | the client set `MAY_REORDER`, and the read changes a counter that has quota shares | `Blocking` |
//! | the client set `MAY_REORDER`, and no reply depends on when it is written | `Concurrent` |
//! | the client set `MAY_REORDER`, and there is such a reply: a peek, a pong or an error | `Sequenced` |
//! | any other, or the first under a new policy, or the last of a connection | `Blocking`, or `Deferred` behind another read |

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Context;

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;
use tollkeeper_protocol::limits::IN_FLIGHT_MAX;
use tollkeeper_service::{RecentDenials, RequestPipeline, Requests, Service};

use crate::buffer_memory::WAITING_BYTES_PER_BYTE;

use super::session::{ParseProgress, ReplyQueue};

/// The estimated memory of a read's buffers, however few requests it has. A connection's allowance
/// covers those of its first read.
const READ_BYTES: usize = 4 << 10;

/// A connection stops reading once this many bytes of requests are waiting.
const WIRE_BYTES_MAX: usize = 64 << 10;

/// How a pending read is ordered relative to the other reads of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadOrdering {
    /// Submitted. Later reads may be submitted, and may get their replies first.
    Concurrent,
    /// Like `Concurrent`, but the replies wait until all earlier reads have had theirs.
    Sequenced,
    /// Submitted. The connection reads nothing more until this read is decided.
    Blocking,
    /// Not submitted until all earlier reads are decided. It then becomes `Blocking`.
    Deferred,
}

impl ReadOrdering {
    #[inline]
    pub(super) fn allows_later_reads(self) -> bool {
        matches!(self, Self::Concurrent | Self::Sequenced)
    }
}

/// The requests of one socket read, waiting for the Raft log or for earlier reads.
pub(super) struct PendingRead {
    pub(super) queue: ReplyQueue,
    pub(super) pipeline: RequestPipeline,
    pub(super) progress: ParseProgress,
    pub(super) ordering: ReadOrdering,
    /// A reading of `SystemClock::raw`. Cluster time would hide the wait, because it moves back to
    /// the log entry's timestamp.
    pub(super) started_at: u64,
}

#[derive(Default)]
pub(super) struct PendingReads {
    /// Oldest first. At most `IN_FLIGHT_MAX`, because each read counts as at least one frame.
    reads: VecDeque<PendingRead>,
    frames: usize,
    /// The size of the reads on the wire.
    wire_bytes: usize,
    pub(super) recent_denials: RecentDenials,
}

impl PendingReads {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Returns whether the connection may read more requests while these reads are waiting.
    pub(super) fn accepts_more(&self) -> bool {
        self.reads.back().is_some_and(|last| last.ordering.allows_later_reads())
            && self.frames < IN_FLIGHT_MAX
            && self.wire_bytes < WIRE_BYTES_MAX
    }

    /// Returns whether the last read was resolved under another policy than `pipeline`. That read will
    /// probably be submitted again.
    #[inline]
    pub(super) fn has_other_policy_than(&self, pipeline: &RequestPipeline) -> bool {
        let version = |pipeline: &RequestPipeline| pipeline.loaded.policy.log_version();
        self.reads.back().is_some_and(|last| version(&last.pipeline) != version(pipeline))
    }

    /// Returns the estimated memory of the waiting requests.
    pub(super) fn memory_bytes(&self) -> usize {
        self.wire_bytes * WAITING_BYTES_PER_BYTE + self.reads.len().saturating_sub(1) * READ_BYTES
    }

    /// Returns whether any read is waiting for the decision of a check.
    pub(super) fn awaits_decision(&self) -> bool {
        self.reads.iter().any(|read| read.pipeline.awaits_decision())
    }

    /// Submits a new read's `requests`, unless `ordering` defers them. Returns whether the replies
    /// must wait, in which case the caller must [push](Self::push) the read.
    #[inline]
    pub(super) fn submit<F: FnMut() -> Now>(
        &self,
        service: &Arc<Service>,
        pipeline: &mut RequestPipeline,
        requests: &mut Requests,
        ordering: ReadOrdering,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        let earlier = self.reads.iter().map(|read| &read.pipeline);
        ordering == ReadOrdering::Deferred
            || pipeline.submit(service, requests, earlier, self.recent_denials, clock)
            || ordering == ReadOrdering::Sequenced && !self.is_empty()
    }

    #[inline]
    pub(super) fn push(&mut self, read: PendingRead) {
        self.frames += read.progress.frames.max(1);
        self.wire_bytes += read.progress.consumed;
        if self.reads.is_empty() {
            // Most connections never have a second read.
            self.reads.reserve_exact(1);
        }
        self.reads.push_back(read);
    }

    /// Returns whether the only read is deferred, and must now be submitted.
    #[inline]
    pub(super) fn has_due_deferred(&self) -> bool {
        self.reads.front().is_some_and(|first| first.ordering == ReadOrdering::Deferred)
    }

    pub(super) fn submit_deferred<F: FnMut() -> Now>(
        &mut self,
        service: &Arc<Service>,
        clock: &mut DecisionClock<F>,
    ) {
        let Some(read) = self.reads.front_mut() else { return };
        read.ordering = ReadOrdering::Blocking;
        let requests = &mut read.queue.requests;
        read.pipeline.submit(service, requests, [].iter(), self.recent_denials, clock);
    }

    /// Removes and returns the oldest read whose replies can be written.
    #[inline]
    pub(super) fn poll_decided(&mut self, context: &mut Context<'_>) -> Option<PendingRead> {
        let decided = self.reads.iter_mut().enumerate().position(|(index, read)| {
            // A read that must wait is not polled. Its pipeline thus keeps the requests, and releases
            // their permits if the connection closes.
            (index == 0 || read.ordering == ReadOrdering::Concurrent)
                && read.pipeline.poll_log(&mut read.queue.requests, context).is_ready()
        })?;

        let read = self.reads.remove(decided)?;
        self.frames -= read.progress.frames.max(1);
        self.wire_bytes -= read.progress.consumed;
        if self.reads.is_empty() {
            // Keep idle connections small.
            self.reads = VecDeque::new();
        }
        Some(read)
    }
}
