//! The leader's end of log replication to one follower.
//!
//! Append requests are pipelined, and each response is validated against its request before
//! openraft sees it. Acknowledged indexes are recorded in the `IncarnationTracker`, to detect a
//! follower that later loses those entries.
//!
//! A *session* here is one numbered stream of requests on a connection. It is unrelated to client
//! sessions.

use core::pin::Pin;
use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Timeout};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, StreamAppendError, StreamAppendResult,
};
use tokio::time::{Sleep, sleep};

use crate::formats::wire::{self, Envelope, FrameKind, Sequence};
use crate::timing::tick::after;
use crate::types::{LogId, NodeId, TypeConfig, Vote};

use super::connection::closed_by_peer;
use super::dialer::{DialState, Dialer};
use super::incarnations::IncarnationTracker;
use super::outbox::Outbox;
use super::validation::check_answer;
use super::{Environment, net};

/// The maximum number of requests that await a response in one stream.
const IN_FLIGHT_MAX: usize = 64;

/// The size of the requests in flight at which sending pauses. The last frame may overshoot it.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The timeout for one response: long enough for a slow disk, so that only a dead disk exceeds it.
/// A long election timeout raises it.
const APPEND_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) type AppendOutcome = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// A stream that sends the `AppendEntries` requests from `S` and yields the responses in order. It
/// ends after the first error or rejection.
pub(super) struct AppendStream<'s, S> {
    local: NodeId,
    peer: NodeId,
    dialer: &'s mut Dialer,
    incarnations: &'s IncarnationTracker,
    handler: &'s dyn super::PeerHandler,
    /// `None` once the input has ended.
    input: Option<Outbox<S>>,
    /// The unsent remainder of a request that did not fit in one frame.
    partly_sent: Option<AppendEntriesRequest<TypeConfig>>,
    next_sequence: u64,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Fires when the oldest request in flight times out.
    deadline: Pin<Box<Sleep>>,
    timeout: Duration,
    is_finished: bool,
}

/// A request that has been sent and awaits its response.
struct InFlight {
    vote: Vote,
    /// The entry that precedes the request's entries.
    prev: Option<LogId>,
    /// The request's last entry, or `prev` if it has no entries.
    last: Option<LogId>,
    committed: Option<LogId>,
    /// Whether the peer had already acknowledged `prev` when the request was sent.
    was_acknowledged: bool,
    bytes: usize,
}

impl<'s, S> AppendStream<'s, S> {
    pub(super) fn new(
        input: S,
        peer: NodeId,
        dialer: &'s mut Dialer,
        environment: &'s Environment,
    ) -> Self {
        let local = environment.local.node;
        let timeout = environment.timing.stall_timeout(APPEND_TIME_MAX);

        Self {
            local,
            peer,
            dialer,
            incarnations: &environment.incarnations,
            handler: &*environment.handler,
            input: Some(Outbox::new(input, peer)),
            partly_sent: None,
            next_sequence: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            deadline: Box::pin(sleep(timeout)),
            timeout,
            is_finished: false,
        }
    }
}

impl<S> Stream for AppendStream<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = AppendOutcome;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<AppendOutcome>> {
        let this = self.get_mut();
        if this.is_finished {
            return Poll::Ready(None);
        }

        match ready!(this.poll_response(cx)) {
            Ok(Some(answer)) => {
                // openraft ends the stream at a rejection, and needs no further responses.
                this.is_finished = answer.is_err();
                Poll::Ready(Some(Ok(answer.map_err(AppendError::from))))
            }
            Ok(None) => {
                this.is_finished = true;
                Poll::Ready(None)
            }
            Err(error) => {
                this.is_finished = true;
                this.dialer.disconnect();
                Poll::Ready(Some(Err(to_rpc_error(error, this.local, this.peer, this.timeout))))
            }
        }
    }
}

impl<S> AppendStream<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Option<StreamAppendResult<TypeConfig>>>> {
        loop {
            let was_buffer_full = self.send_requests(cx)?;
            let DialState::Up(connection) = &mut self.dialer.state else {
                return Poll::Ready(Err(closed_by_peer()));
            };
            if let Poll::Ready(Err(error)) = connection.poll_flush(cx) {
                return Poll::Ready(Err(error));
            }
            if self.input.is_none() && self.partly_sent.is_none() && self.in_flight.is_empty() {
                return Poll::Ready(Ok(None));
            }

            match connection.poll_frame(cx)? {
                Poll::Ready(None) => return Poll::Ready(Err(closed_by_peer())),
                Poll::Ready(Some(frame)) if frame.kind == FrameKind::AppendAnswer => {
                    let (sequence, result) = wire::read_append_response(&frame.body)?;
                    if sequence.session == self.dialer.session {
                        return Poll::Ready(self.handle_response(sequence, result).map(Some));
                    }
                }
                Poll::Ready(Some(_)) => {}
                // The write buffer has drained, so more requests can be encoded.
                Poll::Pending if was_buffer_full && connection.is_flushed() => {}
                Poll::Pending => {
                    if !self.in_flight.is_empty() && self.deadline.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(Err(net::timed_out(self.timeout)));
                    }
                    ready!(self.dialer.keep_alive.poll_tick(cx));
                    self.dialer.keep_alive.ping(connection)?;
                }
            }
        }
    }

    /// Encodes as many requests as may be in flight. Returns `true` if it stopped because the write
    /// buffer is full.
    fn send_requests(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        loop {
            let DialState::Up(connection) = &mut self.dialer.state else {
                return Err(closed_by_peer());
            };
            if self.in_flight.len() >= IN_FLIGHT_MAX || self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            {
                return Ok(false);
            }
            if connection.is_full() {
                return Ok(true);
            }

            let mut request = match (self.partly_sent.take(), &mut self.input) {
                (Some(request), _) => request,
                (None, None) => return Ok(false),
                (None, Some(input)) => match Pin::new(input).poll_next(cx) {
                    Poll::Ready(Some(request)) => request,
                    Poll::Ready(None) => {
                        self.input = None;
                        return Ok(false);
                    }
                    Poll::Pending => return Ok(false),
                },
            };

            let sequence = Sequence { session: self.dialer.session, number: self.next_sequence };
            let envelope = Envelope { vote: request.vote, commit: request.leader_commit };
            let prev = request.prev_log_id;
            let entries = &request.entries;
            let (count, bytes) = connection.encode_frame(|out| {
                let before = out.len();
                let count = wire::put_append(sequence, &envelope, prev, entries, out)?;
                Ok((count, out.len() - before))
            })?;

            let last = wire::last_log_id(prev, &entries[..count]);
            if count < entries.len() {
                request.entries.drain(..count);
                request.prev_log_id = last;
                self.partly_sent = Some(request);
            }

            self.next_sequence += 1;
            self.in_flight_bytes += bytes;
            if self.in_flight.is_empty() {
                self.deadline.as_mut().reset(after(self.timeout));
            }
            let Envelope { vote, commit: committed } = envelope;
            let was_acknowledged = prev.is_some_and(|prev| {
                self.incarnations.has_acknowledged(self.peer, vote, prev.index)
            });
            self.in_flight.push_back(InFlight {
                vote,
                prev,
                last,
                committed,
                was_acknowledged,
                bytes,
            });
        }
    }

    /// Validates a response and records the follower's progress.
    ///
    /// The response must belong to the oldest request in flight and name an entry of that request,
    /// because openraft relies on both.
    fn handle_response(
        &mut self,
        sequence: Sequence,
        result: StreamAppendResult<TypeConfig>,
    ) -> io::Result<StreamAppendResult<TypeConfig>> {
        debug_assert!(self.in_flight.len() <= IN_FLIGHT_MAX, "requests in flight are bounded");

        let oldest = self.next_sequence - self.in_flight.len() as u64;
        let Some(append) = self.in_flight.pop_front().filter(|_| sequence.number == oldest) else {
            return Err(invalid_response("the peer answered a request that was not sent"));
        };
        self.in_flight_bytes -= append.bytes;
        debug_assert_eq!(
            self.in_flight.is_empty(),
            self.in_flight_bytes == 0,
            "only requests in flight count"
        );
        self.deadline.as_mut().reset(after(self.timeout));

        let matches_request = match &result {
            Ok(matched) => *matched == append.last,
            Err(StreamAppendError::Conflict(log_id)) => Some(*log_id) == append.prev,
            Err(StreamAppendError::HigherVote(vote)) => {
                check_answer(&append.vote, vote)?;
                true
            }
        };

        let had_entries = append.last != append.prev;
        if had_entries && let Some(last) = append.last {
            if let Some(outbox) = &mut self.input {
                outbox.record_written(last);
                if self.handler.is_disk_stalling() {
                    outbox.mark_needed_for_quorum();
                }
            }
            if matches_request && result.is_ok() {
                let committed = append.committed.map_or(0, |committed| committed.index);
                self.incarnations.record_acknowledged(
                    self.peer,
                    append.vote,
                    last.index,
                    committed,
                );
            }
        }

        // openraft would silently stop replicating to a follower that has lost an acknowledged
        // entry.
        if append.was_acknowledged && matches!(result, Err(StreamAppendError::Conflict(_))) {
            self.incarnations.record_data_loss(self.peer);
            return Err(invalid_response("the peer lacks an entry that it has acknowledged"));
        }
        if matches_request {
            Ok(result)
        } else {
            Err(invalid_response("the peer's response refers to an entry that was not sent"))
        }
    }
}

fn invalid_response(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Converts the failure of an established connection into an openraft error.
fn to_rpc_error(
    error: io::Error,
    id: NodeId,
    target: NodeId,
    timeout: Duration,
) -> RPCError<TypeConfig> {
    if error.kind() == io::ErrorKind::TimedOut {
        let action = RPCTypes::AppendEntries;
        return RPCError::Timeout(Timeout { action, id, target, timeout });
    }
    RPCError::Network(NetworkError::new(&error))
}
