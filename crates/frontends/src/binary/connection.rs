//! The loop on one socket. It passes the bytes that it reads to a
//! [`Session`](super::session::Session), writes the replies, and closes the connection when a
//! deadline passes. It knows no rule of rate limiting.
//!
//! | frames of one read | are answered by |
//! | --- | --- |
//! | on a node without a cluster | `Session::handle_bytes` |
//! | in a cluster | `Session::parse_frames`, then `Session::write_replies` |
//!
//! In a cluster, the connection waits between the two calls if a frame may change a counter,
//! because only the cluster's log changes counters. But checks of limits that are answered from
//! memory do not wait for each other, so that one customer near a limit delays no others.
//!
//! On a node without a cluster, the replies wait if a frame set a counter, until the new value is
//! on disk.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::tls::Stream;
use tollkeeper_protocol::limits::IN_FLIGHT_MAX;
use tollkeeper_protocol::status::Code;
use tollkeeper_service::{PendingSave, RequestPipeline, UnservedCause};

use crate::Client;
use crate::buffer_memory::{BufferMemoryGuard, NO_MEMORY, WAITING_BYTES_PER_BYTE};
use crate::disconnect::report_if_disconnected;
use crate::listener::Placement;

use super::deadline::{Deadline, WaitState};
use super::session::{ParseProgress, ReplyQueue};
use super::session_guard::SessionGuard;
use super::worker_state::WorkerState;

/// The most capacity that a connection keeps for the start of a frame. A buffer that grew larger is
/// freed, so that an idle connection costs little whatever it once sent.
const UNREAD_RETAINED_BYTES_MAX: usize = 4096;

/// The most reads of one connection that wait for the cluster.
const PENDING_READS_MAX: usize = 32;

/// Only after a wait for the cluster of at least this long does the connection look for checks that
/// were answered after their deadlines.
const LONG_WAIT: Nanos = Nanos::from_millis(5);

/// All that a connection knows while it owes no reply. It takes that along to another worker.
pub(super) struct ConnectionState {
    session: SessionGuard,
    deadline: Deadline,
    /// The start of a frame.
    unread: Vec<u8>,
}

impl ConnectionState {
    /// What a new connection begins with.
    pub(super) fn new(client: Client, state: &mut WorkerState) -> Self {
        let service = Arc::clone(&state.workspace.decider.service);
        let now = state.clock.now().time;
        let session = SessionGuard::new(client, service);
        Self { session, deadline: Deadline::new(now), unread: Vec::new() }
    }
}

/// Why a worker is done with a connection.
enum ConnectionExit {
    Closed,
    Migrate,
}

/// A connection on one worker.
pub(super) struct Connection {
    stream: Stream,
    placement: Placement,
    session: SessionGuard,
    deadline: Rc<Deadline>,
    state: Rc<RefCell<WorkerState>>,
    /// Bytes that were read and not parsed: the start of a frame, or whole frames that wait for the
    /// replies before them.
    unread: Vec<u8>,
    /// Whether `unread` may have whole frames.
    has_unread_frames: bool,
    /// When the last bytes were read.
    arrived_at: Timestamp,
    /// Whether there is more to do at once: the last read filled the buffer, or left frames behind.
    /// The connection then lets the others of its thread go first.
    is_busy: bool,
    /// Replies that the socket has not taken yet, and how many of their bytes it has.
    unsent: Vec<u8>,
    sent: usize,
    /// Reads that wait for the cluster, the oldest first. Unless the last one may be overtaken, the
    /// connection reads nothing more, so its requests are performed in the order in which they were
    /// sent.
    pending_reads: Vec<PendingRead>,
    /// The disk write that must succeed before `unsent` is sent.
    pending_save: Option<PendingSave>,
    /// Delays `unsent` after the client has shown a token, so that guessing tokens is slow.
    auth_delay: Option<Pin<Box<Sleep>>>,
    /// Whether the connection closes once `unsent` is sent.
    should_close: bool,
    /// Whether it has sent replies, and not waited since. The thread's workspace still has their
    /// queue.
    has_just_replied: bool,
    /// The memory that waits for the client: the start of a frame, and unsent replies.
    buffer_memory: BufferMemoryGuard,
    /// The memory that waits for the server: whole frames that are not answered.
    request_memory: BufferMemoryGuard,
}

/// The frames of one read, while the cluster decides them.
struct PendingRead {
    queue: ReplyQueue,
    pipeline: RequestPipeline,
    progress: ParseProgress,
    ordering: ReadOrdering,
    /// The raw time at which the wait began. Cluster time would hide the wait, because it goes back
    /// to the stamp of the entry.
    started_at: u64,
}

impl PendingRead {
    /// Whether the log has decided the read. If it is submitted, the task is woken once it has.
    #[inline]
    fn poll_decided(&mut self, context: &mut Context<'_>) -> bool {
        self.ordering != ReadOrdering::Deferred
            && self.pipeline.poll_log(&mut self.queue.requests, context).is_ready()
    }
}

/// How a read is ordered among the others.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadOrdering {
    /// Later reads go on beside it.
    Concurrent,
    /// Later reads wait for it.
    Blocking,
    /// Later reads wait for it, and it is not submitted until the earlier ones are answered.
    Deferred,
}

impl Connection {
    /// Serves the connection until either side closes it. Returns it if it is to go to another
    /// worker.
    pub(super) async fn run(mut self) -> Option<(Stream, ConnectionState)> {
        let ended = poll_fn(|context| self.poll(context)).await;
        if let Ok(ConnectionExit::Migrate) = ended {
            let Self { stream, session, deadline, unread, .. } = self;
            let deadline = Rc::unwrap_or_clone(deadline);
            return Some((stream, ConnectionState { session, deadline, unread }));
        }

        // A socket error ends the connection like a close: no client is left to tell.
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

    /// Whether the connection goes to another worker, if it owes no reply.
    #[inline]
    fn should_migrate(&self) -> bool {
        self.placement.should_migrate() && !self.has_unread_frames && self.session.can_migrate()
    }

    /// Whether the connection has ended while checks waited, or right after their replies.
    fn may_have_lost_decision(&self) -> bool {
        self.pending_reads.iter().any(|read| read.pipeline.awaits_decision())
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
            pending_reads: Vec::new(),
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

    /// Fails if the connection has no memory for the start of a long frame, or for replies that the
    /// client does not read.
    fn account_memory(&mut self) -> io::Result<()> {
        let has_whole_frames = self.has_unread_frames || !self.pending_reads.is_empty();
        let whole_bytes = if has_whole_frames { self.unread.capacity() } else { 0 };
        let waiting_bytes: usize =
            self.pending_reads.iter().map(|read| read.progress.consumed).sum();
        self.request_memory.resize(whole_bytes + waiting_bytes * WAITING_BYTES_PER_BYTE);

        let begun_bytes = if has_whole_frames { 0 } else { self.unread.len() };
        if self.buffer_memory.try_resize_if_long(begun_bytes + self.unsent.capacity()) {
            return Ok(());
        }

        if self.unsent.is_empty() {
            let mut last = Vec::new();
            self.session.close(Code::Overloaded, NO_MEMORY, &mut last);
            self.send(&last)?;
        }
        Err(io::ErrorKind::OutOfMemory.into())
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
                    // Some of these replies say that a counter was set, and which ones is not known
                    // here. So none of them is sent.
                    self.unsent.clear();
                    self.session.close(Code::DiskFull, &not_saved.to_string(), &mut self.unsent);
                    self.should_close = true;
                }
            }

            if self.sent < self.unsent.len() || !self.stream.is_flushed() {
                ready!(self.poll_unsent(context))?;
            }

            if !self.pending_reads.is_empty() {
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
                // The other connections of this thread go first. After a plain wake, the runtime
                // would poll this one many times before it looks for their input.
                ready!(pin!(tokio::task::yield_now()).poll(context));
            }
        }
    }

    /// Tells the client which deadline has passed, and closes. If the client does not read, this
    /// fails, so that the connection ends at once.
    fn expire(&mut self) -> io::Result<()> {
        if self.should_close {
            // The client does not read its last reply.
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.state.borrow().workspace.decider.cells.connections_dropped.add(1);
        let reason = match self.deadline.wait_state.get() {
            WaitState::Hello => "HELLO did not arrive in time",
            WaitState::Frame => "no frame arrived for too long",
            WaitState::RestOfFrame => "the rest of a frame did not arrive in time",
            WaitState::ClientToRead => return Err(io::ErrorKind::TimedOut.into()),
            // The client has had its GOAWAY.
            WaitState::ClientToLeave => {
                self.should_close = true;
                return Ok(());
            }
        };

        self.session.close(Code::TimedOut, reason, &mut self.unsent);
        self.should_close = true;
        Ok(())
    }

    /// Sends the rest of earlier replies.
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

        // Frees the buffer, which may have grown large for a slow reader.
        self.unsent = Vec::new();
        self.sent = 0;

        // The client has read everything, so it may be idle again.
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

    /// Reads once, answers the whole frames, and sends as much as the socket takes.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = Rc::clone(&self.state);
        let state = &mut *state.borrow_mut();
        state.out.clear();
        if state.workspace.decider.service.is_draining() && !self.deadline.is_lingering() {
            return Poll::Ready(self.send_goaway(state));
        }

        let unread_bytes = self.unread.len();
        state.input[..unread_bytes].copy_from_slice(&self.unread);
        let mut arrived = unread_bytes;
        if !self.has_unread_frames {
            let headroom = self.buffer_memory.read_max(state.input.len() - unread_bytes);
            let mut buffer = ReadBuf::new(&mut state.input[unread_bytes..][..headroom]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            arrived += buffer.filled().len();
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
        let has_filled_buffer = arrived == state.input.len();
        if !self.has_unread_frames {
            self.arrived_at = began_at;
        }
        workspace.arrived_at = Some(self.arrived_at);

        if workspace.decider.service.is_in_cluster() {
            let (mut pipeline, progress) = self.session.parse_frames(workspace, &mut clock, input);
            self.store_unread(&input[progress.consumed..]);
            let service = &workspace.decider.service;
            let requests = &mut workspace.queue.requests;
            let ordering = self.ordering_for(requests.may_reorder(service.state()), &progress);
            if ordering == ReadOrdering::Deferred || pipeline.submit(service, requests, &mut clock)
            {
                self.is_busy = false;
                if ordering == ReadOrdering::Concurrent {
                    self.session.write_share_replies(
                        workspace,
                        &mut pipeline,
                        &mut clock,
                        &mut state.out,
                    );
                    self.finish_read(&progress, has_filled_buffer, began_at);
                }
                self.pending_reads.reserve_exact(1);
                let queue = workspace.take_queue();
                let started_at = SystemClock::raw();
                self.pending_reads.push(PendingRead {
                    queue,
                    pipeline,
                    progress,
                    ordering,
                    started_at,
                });
                return Poll::Ready(self.send(&state.out));
            }

            self.session.write_replies(workspace, &pipeline, &progress, &mut clock, &mut state.out);
            self.finish_read(&progress, has_filled_buffer, clock.now().time);
            return Poll::Ready(self.send(&state.out));
        }

        let progress = self.session.handle_bytes(workspace, &mut clock, input, &mut state.out);
        drop(clock);
        let ended_at = state.clock.now().time;
        workspace
            .decider
            .cells
            .record_duration(ended_at.since(began_at).get(), progress.frames as u64);

        self.store_unread(&input[progress.consumed..]);
        self.finish_read(&progress, has_filled_buffer, ended_at);

        self.pending_save = self.session.take_pending_save();
        if self.pending_save.is_some() {
            self.unsent.extend_from_slice(&state.out);
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(self.send(&state.out))
    }

    /// Tells the client that this node stops, and begins to wait for the client to leave.
    #[inline(always)]
    fn send_goaway(&mut self, state: &mut WorkerState) -> io::Result<()> {
        self.session.begin_drain(state.grace_millis(), &mut state.out);
        let now = state.clock.now().time;
        self.deadline.restart(WaitState::ClientToLeave, now);
        self.send(&state.out)
    }

    /// How a read is ordered among those that wait. `may_overtake` is what its requests allow.
    #[inline(always)]
    fn ordering_for(&self, may_overtake: bool, progress: &ParseProgress) -> ReadOrdering {
        if may_overtake
            && !progress.should_close
            && !self.session.has_auth_delay()
            && !self.deadline.is_lingering()
        {
            ReadOrdering::Concurrent
        } else if self.pending_reads.is_empty() {
            ReadOrdering::Blocking
        } else {
            ReadOrdering::Deferred
        }
    }

    /// Whether the next read may go on beside those that wait.
    fn can_read_more(&self) -> bool {
        let frames = self.pending_reads.iter().map(|read| read.progress.frames.max(1));
        self.pending_reads.last().is_some_and(|last| last.ordering == ReadOrdering::Concurrent)
            && self.pending_reads.len() < PENDING_READS_MAX
            && frames.sum::<usize>() < IN_FLIGHT_MAX
            // GOAWAY comes after the replies, because the connection closes soon after it.
            && !self.state.borrow().workspace.decider.service.is_draining()
    }

    /// Waits for the cluster's decisions of one read, and sends the replies.
    fn poll_pending_reads(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = Rc::clone(&self.state);
        let state = &mut *state.borrow_mut();
        if let [only] = &mut self.pending_reads[..]
            && only.ordering == ReadOrdering::Deferred
        {
            only.ordering = ReadOrdering::Blocking;
            let service = &state.workspace.decider.service;
            only.pipeline.submit(
                service,
                &mut only.queue.requests,
                &mut state.clock.decision_clock(),
            );
        }

        let Some(decided) =
            self.pending_reads.iter_mut().position(|read| read.poll_decided(context))
        else {
            return Poll::Pending;
        };
        let PendingRead { queue, pipeline, progress, ordering, started_at } =
            self.pending_reads.remove(decided);
        if self.pending_reads.is_empty() {
            self.pending_reads = Vec::new();
        }

        state.out.clear();
        state.workspace.restore_queue(queue);
        let mut decision_clock = state.clock.decision_clock();
        self.session.write_replies(
            &mut state.workspace,
            &pipeline,
            &progress,
            &mut decision_clock,
            &mut state.out,
        );
        if ordering != ReadOrdering::Concurrent {
            self.finish_read(&progress, false, decision_clock.now().time);
        }
        let sent = self.send(&state.out);

        let waited = Nanos::new(SystemClock::raw().saturating_sub(started_at));
        if waited >= LONG_WAIT {
            self.report_overdue(&state.workspace.queue, pipeline.began_at.after(waited));
        }
        Poll::Ready(sent)
    }

    /// Reports each check whose deadline had passed when it was answered.
    fn report_overdue(&mut self, queue: &ReplyQueue, answered_at: Timestamp) {
        for _ in 0..queue.overdue_checks(answered_at) {
            let detail = "the cluster has answered a check after its deadline";
            self.session.reporter().report(UnservedCause::CallerGone, &detail);
            // It must not count again if its client has left.
            self.has_just_replied = false;
        }
    }

    fn store_unread(&mut self, rest: &[u8]) {
        if self.unread.capacity() > UNREAD_RETAINED_BYTES_MAX {
            self.unread = Vec::new();
        }
        self.unread.clear();
        self.unread.extend_from_slice(rest);
    }

    /// Sets the next deadline, once the frames of a read are answered.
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
                // The time for a frame starts with its first byte, and starts again when other
                // frames were parsed or still wait here.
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

    /// Sends what the socket takes at once, and keeps the rest.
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
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tollkeeper_policy::Permissions;
    use tollkeeper_protocol::Envelope;
    use tollkeeper_protocol::request::{Hello, Request};
    use tollkeeper_service::fuzz::{Kind, service};

    use super::*;

    /// More than the buffers of two sockets.
    const LONG: usize = 16 << 20;

    /// Lets the server do what it can now.
    async fn poll_once(connection: &mut Connection) {
        let poll = |context: &mut Context<'_>| {
            assert!(connection.poll(context).is_pending());
            Poll::Ready(())
        };
        poll_fn(poll).await;
        tokio::task::yield_now().await;
    }

    /// Regression: once a client had read a long reply, it could be idle for ten seconds only,
    /// instead of ten minutes.
    #[tokio::test]
    async fn a_client_may_be_idle_after_a_long_reply() {
        let state = WorkerState::new(service(Kind::default(), 100), Duration::ZERO);
        let state = Rc::new(RefCell::new(state));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = tollkeeper_platform::tls::Plain(listener.accept().await.unwrap().0);
        let connection_state =
            ConnectionState::new(Client::trusted(Permissions::ALL), &mut state.borrow_mut());
        let mut connection = Connection::new(stream, Placement::default(), connection_state, state);
        let deadline = Rc::clone(&connection.deadline);
        let (version_min, version_max) = (1, 1);
        let (credential_scheme, credential) = (0, &b""[..]);
        let hello =
            Hello { version_min, version_max, client: "a test", credential_scheme, credential };
        let (mut request, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
        Request::Hello(hello).encode(Envelope::Call(1), &mut request).unwrap();
        client.write_all(&request).await.unwrap();
        while !connection.session.is_open() {
            poll_once(&mut connection).await;
        }
        assert!(client.read(&mut buffer).await.unwrap() > 0);

        // As if the next request had this reply.
        connection.unsent = vec![0; LONG];
        poll_once(&mut connection).await;
        assert_eq!(deadline.wait_state.get(), WaitState::ClientToRead);
        let mut read = 0;
        while read < LONG {
            poll_once(&mut connection).await;
            read += client.try_read(&mut buffer).unwrap_or(0);
        }
        poll_once(&mut connection).await;
        assert_eq!(deadline.wait_state.get(), WaitState::Frame);
    }
}
