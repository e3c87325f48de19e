//! The I/O loop of one binary protocol connection. It contains no rate-limiting rules.
//!
//! A connection reads into its worker's shared buffer, passes the bytes to its
//! [`Session`](super::session::Session), and writes the replies. It keeps only the bytes that the
//! session did not consume or the socket did not accept. Unsent replies stop further reads, which
//! gives backpressure.
//!
//! In a cluster, a read may wait for the Raft log in the session's backlog,
//! which decides whether later reads wait too.
//!
//! On a standalone node, replies wait only if a frame set a counter, until the new value is on
//! disk.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;
use tokio::time::{Sleep, sleep};
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::tls::Stream;
use tollkeeper_protocol::limits::{IN_FLIGHT_MAX, WRITE_BUFFER_BYTES_MAX};
use tollkeeper_protocol::status::Code;
use tollkeeper_service::{PendingSave, UnservedCause};

use crate::Client;
use crate::buffer_memory::{BufferMemoryGuard, NO_MEMORY, WAITING_BYTES_PER_BYTE};
use crate::disconnect::report_if_disconnected;
use crate::listener::Placement;

use super::deadline::{Deadline, WaitState};
use super::session::{ParseProgress, PendingRead};
use super::session_guard::SessionGuard;
use super::worker_state::WorkerState;

/// A larger `unread` buffer is freed instead of reused, to keep idle connections small.
const UNREAD_RETAINED_BYTES_MAX: usize = 4096;

/// The estimated memory of a read's buffers, however few requests it has. A connection's allowance
/// covers those of its first read.
const READ_BYTES: usize = 4 << 10;

/// A connection stops reading once this many bytes of requests are waiting.
const WIRE_BYTES_MAX: usize = 64 << 10;

/// After waiting this long for the log, a read is searched for checks that missed their deadlines.
const LONG_WAIT: Nanos = Nanos::from_millis(5);

/// The part of a connection that migrates between worker threads. A connection migrates only while
/// it has no outstanding replies.
pub(super) struct ConnectionState {
    session: SessionGuard,
    deadline: Deadline,
    /// A partial frame.
    unread: Vec<u8>,
}

impl ConnectionState {
    pub(super) fn new(client: Client, state: &mut WorkerState) -> Self {
        let service = Arc::clone(&state.workspace.decider.service);
        let now = state.clock.now().time;
        let session = SessionGuard::new(client, service);
        Self { session, deadline: Deadline::new(now), unread: Vec::new() }
    }
}

enum ConnectionExit {
    Closed,
    /// The connection continues on another worker thread.
    Migrate,
}

pub(super) struct Connection {
    stream: Stream,
    placement: Placement,
    session: SessionGuard,
    deadline: Rc<Deadline>,
    state: Rc<RefCell<WorkerState>>,
    /// Received bytes that are not parsed yet: a partial frame, or complete frames that wait for
    /// earlier replies.
    unread: Vec<u8>,
    /// Whether `unread` may hold complete frames, which are parsed before the socket is read again.
    has_unread_frames: bool,
    /// When the socket last delivered bytes.
    arrived_at: Timestamp,
    /// Whether more input is probably ready, in which case the task yields to other connections.
    is_busy: bool,
    /// Replies that the socket has not accepted completely.
    unsent: Vec<u8>,
    /// How many bytes of `unsent` have been written.
    sent: usize,
    /// A save to disk that must succeed before `unsent` is written.
    pending_save: Option<PendingSave>,
    /// Delays the reply to HELLO, to slow down token guessing.
    auth_delay: Option<Pin<Box<Sleep>>>,
    /// Whether to close once `unsent` is written.
    should_close: bool,
    /// Whether the current poll wrote replies. If so, the worker's queue still holds their
    /// requests, unless the rest of their read waits for the log.
    has_just_replied: bool,
    /// Accounts for a partial frame and unsent replies. Exceeding the budget closes the connection.
    buffer_memory: BufferMemoryGuard,
    /// Accounts for complete requests that are waiting. These never close the connection.
    request_memory: BufferMemoryGuard,
}

impl Connection {
    /// Serves the connection until it closes, or returns its parts if it should migrate.
    pub(super) async fn run(mut self) -> Option<(Stream, ConnectionState)> {
        let ended = poll_fn(|context| self.poll(context)).await;
        if let Ok(ConnectionExit::Migrate) = ended {
            let Self { stream, session, deadline, unread, .. } = self;
            let deadline = Rc::unwrap_or_clone(deadline);
            return Some((stream, ConnectionState { session, deadline, unread }));
        }

        self.session.end_waits(&mut Vec::new());
        if self.may_have_lost_decision() {
            self.session.release_permits();
            report_if_disconnected(&mut self.stream, ended.map(drop), self.session.reporter())
                .await;
        }
        None
    }

    pub(super) fn deadline(&self) -> Weak<Deadline> {
        Rc::downgrade(&self.deadline)
    }

    #[inline]
    fn should_migrate(&self) -> bool {
        self.placement.should_migrate() && !self.has_unread_frames && self.session.can_migrate()
    }

    /// Returns whether the client may have disconnected before receiving a decision.
    fn may_have_lost_decision(&self) -> bool {
        self.session.backlog().awaits_decision()
            || self.has_just_replied && self.state.borrow().workspace.queue.has_checks()
    }

    pub(super) fn new(
        stream: Stream,
        placement: Placement,
        ConnectionState { session, deadline, unread }: ConnectionState,
        state: Rc<RefCell<WorkerState>>,
    ) -> Self {
        Self {
            buffer_memory: session.memory_guard(),
            request_memory: session.memory_guard(),
            stream,
            placement,
            session,
            deadline: Rc::new(deadline),
            state,
            unread,
            has_unread_frames: false,
            arrived_at: Timestamp::default(),
            is_busy: false,
            unsent: Vec::new(),
            sent: 0,
            pending_save: None,
            auth_delay: None,
            should_close: false,
            has_just_replied: false,
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ConnectionExit>> {
        let polled = self.poll_steps(context);
        if polled.is_pending() {
            self.has_just_replied = false;
            self.deadline.set_waker(context);
            self.account_memory()?;
        }
        polled
    }

    /// Accounts for the buffers that the connection holds while suspended. Fails only if a long
    /// partial frame or unsent replies exceed the budget.
    fn account_memory(&mut self) -> io::Result<()> {
        let has_complete_frames = self.has_unread_frames || !self.session.backlog().is_empty();
        self.request_memory.resize(if has_complete_frames { self.request_bytes() } else { 0 });

        let partial_frame_bytes = if has_complete_frames { 0 } else { self.unread.len() };
        if self.buffer_memory.try_resize_if_long(partial_frame_bytes + self.unsent.capacity()) {
            return Ok(());
        }

        if self.unsent.is_empty() {
            let mut last = Vec::new();
            self.session.close(Code::Overloaded, NO_MEMORY, &mut last);
            self.send(&last)?;
        }
        Err(io::ErrorKind::OutOfMemory.into())
    }

    /// Returns the estimated memory of the unread frames and the pending reads.
    fn request_bytes(&self) -> usize {
        let reads = self.session.backlog().iter();
        let bytes = reads.map(|read| read.progress.consumed * WAITING_BYTES_PER_BYTE + READ_BYTES);
        self.unread.capacity() + bytes.sum::<usize>().saturating_sub(READ_BYTES)
    }

    fn poll_steps(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ConnectionExit>> {
        loop {
            if self.deadline.take_expired() {
                self.expire()?;
            }

            if let Some(auth_delay) = &mut self.auth_delay {
                ready!(auth_delay.as_mut().poll(context));
                self.auth_delay = None;
            }
            if let Some(pending_save) = &mut self.pending_save {
                let written = ready!(Pin::new(pending_save).poll(context));
                self.pending_save = None;
                if let Err(not_saved) = written {
                    // Some of these replies claim that a counter was set. There is no record of
                    // which ones, so all are discarded.
                    self.unsent.clear();
                    self.session.close(Code::DiskFull, &not_saved.to_string(), &mut self.unsent);
                    self.should_close = true;
                }
            }

            if self.sent < self.unsent.len() || !self.stream.is_flushed() {
                ready!(self.poll_unsent(context))?;
            }

            if self.session.has_held_responses() && self.queue_held_responses(context) {
                continue;
            }

            if !self.session.backlog().is_empty() {
                if self.poll_pending_reads(context)?.is_ready() {
                    continue;
                }
                if self.should_close || !self.can_read_more() {
                    return Poll::Pending;
                }
            } else if self.should_close {
                return Pin::new(&mut self.stream)
                    .poll_shutdown(context)
                    .map_ok(|()| ConnectionExit::Closed);
            } else if self.should_migrate() {
                return Poll::Ready(Ok(ConnectionExit::Migrate));
            }

            ready!(self.poll_read(context))?;
            if self.is_busy {
                // Let the thread's other connections run. After a plain wakeup, the runtime would
                // poll this task many times before it checks their sockets.
                ready!(pin!(tokio::task::yield_now()).poll(context));
            } else if self.needs_only_input() {
                ready!(self.stream.poll_readable(context))?;
            }
        }
    }

    /// Returns whether the next step of [`Self::poll_steps`] would be to read.
    #[inline(always)]
    fn needs_only_input(&self) -> bool {
        self.unsent.is_empty()
            && self.session.backlog().is_empty()
            && self.auth_delay.is_none()
            && self.pending_save.is_none()
            && !self.has_unread_frames
            && !self.session.has_held_responses()
            && !self.should_close
            && !self.should_migrate()
    }

    /// Queues the responses to WAIT that are due, or all of them if the connection is closing. Returns
    /// whether there were any.
    #[cold]
    fn queue_held_responses(&mut self, context: &mut Context<'_>) -> bool {
        if self.should_close {
            self.session.end_waits(&mut self.unsent);
        } else {
            self.session.poll_held_responses(context, &mut self.unsent);
        }
        !self.unsent.is_empty()
    }

    /// Tells the client which timeout expired, and starts closing. Fails if the client is not
    /// reading, which ends the connection at once.
    fn expire(&mut self) -> io::Result<()> {
        if self.should_close {
            // The client is not reading its final reply.
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.state.borrow().workspace.decider.cells.connections_dropped.add(1);
        let reason = match self.deadline.wait_state.get() {
            WaitState::Hello => "HELLO did not arrive in time",
            WaitState::Frame => "no frame arrived for too long",
            WaitState::RestOfFrame => "the rest of a frame did not arrive in time",
            WaitState::ClientToRead => return Err(io::ErrorKind::TimedOut.into()),
            WaitState::ClientToLeave => {
                self.should_close = true;
                return Ok(());
            }
        };

        self.session.close(Code::TimedOut, reason, &mut self.unsent);
        self.should_close = true;
        Ok(())
    }

    fn poll_unsent(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.unsent.len() {
            let rest = &self.unsent[self.sent..];
            let Poll::Ready(sent) = Pin::new(&mut self.stream).poll_write(context, rest)? else {
                return self.wait_for_reader();
            };
            self.sent += sent;
            let now = self.state.borrow_mut().clock.now().time;
            self.deadline.restart(WaitState::ClientToRead, now);
        }
        if Pin::new(&mut self.stream).poll_flush(context)?.is_pending() {
            return self.wait_for_reader();
        }

        // Free the buffer, which may have grown large for a slow reader.
        self.unsent = Vec::new();
        self.sent = 0;

        if self.deadline.wait_state.get() == WaitState::ClientToRead && !self.should_close {
            let next = match (self.session.is_open(), self.unread.is_empty()) {
                (false, _) => WaitState::Hello,
                (true, true) => WaitState::Frame,
                (true, false) => WaitState::RestOfFrame,
            };
            let now = self.state.borrow_mut().clock.now().time;
            self.deadline.restart(next, now);
        }
        Poll::Ready(Ok(()))
    }

    fn wait_for_reader(&self) -> Poll<io::Result<()>> {
        let now = self.state.borrow_mut().clock.now().time;
        self.deadline.wait_for(WaitState::ClientToRead, now);
        Poll::Pending
    }

    /// Reads once, and replies to the requests or submits them to the log.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = Rc::clone(&self.state);
        let state = &mut *state.borrow_mut();
        state.out.clear();
        if state.workspace.decider.service.is_draining() && !self.deadline.is_lingering() {
            return Poll::Ready(self.send_goaway(state));
        }

        let unread_bytes = self.unread.len();
        if unread_bytes > 0 {
            state.input[..unread_bytes].copy_from_slice(&self.unread);
        }
        let mut arrived = unread_bytes;
        if !self.has_unread_frames {
            let headroom = self.buffer_memory.read_max(state.input.len() - unread_bytes);
            let buffer = &mut state.input[unread_bytes..][..headroom];
            arrived += ready!(self.stream.poll_receive(context, buffer))?;
            if arrived == unread_bytes {
                self.is_busy = false;
                self.should_close = true;
                return Poll::Ready(Ok(()));
            }
        }

        let mut clock = state.clock.decision_clock();
        let began_at = clock.now().time;
        let workspace = &mut state.workspace;
        let input = &state.input[..arrived];
        let out = &mut state.out;
        let has_filled_buffer = arrived == state.input.len();
        if !self.has_unread_frames {
            self.arrived_at = began_at;
        }
        workspace.arrived_at = Some(self.arrived_at);

        let progress = self.session.handle_bytes(workspace, &mut clock, input, out);
        drop(clock);
        self.store_unread(&input[progress.consumed..]);
        if !progress.is_pending {
            let ended_at = state.clock.time();
            let nanos = ended_at.since(began_at).get();
            workspace.decider.cells.record_duration(nanos, progress.frames as u64);
            self.finish_read(&progress, has_filled_buffer, ended_at);
        } else if progress.is_blocking {
            self.is_busy = false;
        } else {
            self.finish_read(&progress, has_filled_buffer, began_at);
        }

        if let Some(save) = self.session.take_pending_save() {
            self.pending_save = Some(save);
            self.unsent.extend_from_slice(out);
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(self.send(out))
    }

    fn send_goaway(&mut self, state: &mut WorkerState) -> io::Result<()> {
        self.session.begin_drain(state.grace_millis(), &mut state.out);
        let now = state.clock.now().time;
        self.deadline.restart(WaitState::ClientToLeave, now);
        self.send(&state.out)
    }

    /// Returns whether to read more requests while earlier reads are pending.
    fn can_read_more(&self) -> bool {
        let reads = || self.session.backlog().iter().map(|read| read.progress);
        !self.session.backlog().is_blocked()
            && reads().map(|read| read.frames.max(1)).sum::<usize>() < IN_FLIGHT_MAX
            && reads().map(|read| read.consumed).sum::<usize>() < WIRE_BYTES_MAX
            && !self.session.reporter().is_memory_low()
            // A connection can only migrate without pending reads.
            && !self.should_migrate()
            // GOAWAY must follow the pending replies, because the connection closes soon after it.
            && !self.state.borrow().workspace.decider.service.is_draining()
    }

    /// Writes the replies of the pending reads that have been decided.
    fn poll_pending_reads(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = Rc::clone(&self.state);
        let state = &mut *state.borrow_mut();
        state.out.clear();
        let (mut has_replied, mut has_overdue) = (false, false);
        // One entry often decides many reads, whose replies share a write.
        while state.out.len() < WRITE_BUFFER_BYTES_MAX {
            let Some(read) = self.session.poll_decided(&mut state.workspace, context) else {
                break;
            };
            has_overdue |= self.reply_to_read(read, state);
            has_replied = true;
        }
        if !has_replied {
            return Poll::Pending;
        }

        let sent = self.send(&state.out);
        // Avoid a second report if the client has also disconnected.
        self.has_just_replied &= !has_overdue;
        Poll::Ready(sent)
    }

    /// Appends a decided read's replies to the worker's output. Reports the checks that missed their
    /// deadlines, and returns whether there were any.
    fn reply_to_read(&mut self, read: PendingRead, state: &mut WorkerState) -> bool {
        let PendingRead { progress, read_at, started_at, .. } = read;
        let WorkerState { workspace, clock, out, .. } = state;
        self.session.write_replies(read, workspace, &mut clock.decision_clock(), out);
        let ended_at = clock.time();
        let nanos = ended_at.since(read_at).get();
        workspace.decider.cells.record_duration(nanos, progress.frames as u64);
        if progress.is_blocking {
            self.finish_read(&progress, false, ended_at);
        }

        let waited = Nanos::new(SystemClock::raw().saturating_sub(started_at));
        if waited < LONG_WAIT {
            return false;
        }
        let overdue = workspace.queue.overdue_checks(read_at.after(waited));
        for _ in 0..overdue {
            let detail = "the cluster decided a check after its deadline";
            self.session.reporter().report(UnservedCause::CallerGone, &detail);
        }
        overdue > 0
    }

    #[inline]
    fn store_unread(&mut self, rest: &[u8]) {
        if self.unread.capacity() > UNREAD_RETAINED_BYTES_MAX {
            self.unread = Vec::new();
        }
        self.unread.clear();
        if !rest.is_empty() {
            self.unread.extend_from_slice(rest);
        }
    }

    /// Updates the flags and the deadline after a read has been handled.
    #[inline(always)]
    fn finish_read(
        &mut self,
        progress: &ParseProgress,
        has_filled_buffer: bool,
        ended_at: Timestamp,
    ) {
        self.has_unread_frames = progress.has_more;
        self.is_busy = progress.has_more || has_filled_buffer;
        self.should_close |= progress.should_close;

        if !self.deadline.is_lingering() {
            match (self.session.is_open(), self.unread.is_empty()) {
                (false, _) => self.deadline.wait_for(WaitState::Hello, ended_at),
                (true, true) => self.deadline.restart(WaitState::Frame, ended_at),
                // A partial frame's timeout starts at its first byte. It restarts only if other
                // frames were parsed or are still waiting.
                (true, false) if progress.consumed > 0 || progress.has_more => {
                    self.deadline.restart(WaitState::RestOfFrame, ended_at);
                }
                (true, false) => self.deadline.wait_for(WaitState::RestOfFrame, ended_at),
            }
        }

        if let Some(pause) = self.session.take_auth_delay() {
            self.deadline.restart(WaitState::ClientToRead, ended_at);
            self.auth_delay = Some(Box::pin(sleep(pause)));
        }
    }

    /// Writes as much of `out` as the socket accepts, and keeps the rest in `unsent`.
    #[inline(always)]
    fn send(&mut self, out: &[u8]) -> io::Result<()> {
        if out.is_empty() {
            return Ok(());
        }
        if self.auth_delay.is_some() {
            self.unsent.extend_from_slice(out);
            return Ok(());
        }

        self.has_just_replied = true;
        let sent = match self.stream.try_write(out) {
            Ok(sent) => sent,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) => return Err(error),
        };
        if sent < out.len() {
            self.unsent.extend_from_slice(&out[sent..]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
