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
use tollkeeper_service::{PendingSave, Round, UnservedCause};

use crate::Client;
use crate::departure::report_if_left;
use crate::listener::Placement;
use crate::loan::{Loan, NO_MEMORY, WAITING_BYTES_PER_BYTE};

use super::deadline::{Deadline, WaitsFor};
use super::open_session::OpenSession;
use super::session::{Progress, ReplyQueue};
use super::worker_state::WorkerState;

/// The most capacity that a connection keeps for the start of a frame. A buffer that grew larger is
/// freed, so that an idle connection costs little whatever it once sent.
const UNREAD_BYTES_KEPT: usize = 4096;

/// The most reads of one connection that wait for the cluster.
const WAITING_MAX: usize = 32;

/// Only after a wait for the cluster of at least this long does the connection look for checks that
/// were answered after their deadlines.
const LONG_WAIT: Nanos = Nanos::from_millis(5);

/// All that a connection knows while it owes no reply. It takes that along to another worker.
pub(super) struct Remembered {
    session: OpenSession,
    deadline: Deadline,
    /// The start of a frame.
    unread: Vec<u8>,
}

impl Remembered {
    /// What a new connection begins with.
    pub(super) fn new(client: Client, state: &mut WorkerState) -> Self {
        let service = Arc::clone(&state.workspace.decider.service);
        let now = state.clock.now().time;
        let session = OpenSession::new(client, service);
        Self { session, deadline: Deadline::new(now), unread: Vec::new() }
    }
}

/// Why a worker is done with a connection.
enum End {
    Closed,
    Moves,
}

/// A connection on one worker.
pub(super) struct Connection {
    stream: Stream,
    placement: Placement,
    session: OpenSession,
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
    waiting: Vec<WaitingRead>,
    /// The disk write that must succeed before `unsent` is sent.
    pending_save: Option<PendingSave>,
    /// Delays `unsent` after the client has shown a token, so that guessing tokens is slow.
    pause: Option<Pin<Box<Sleep>>>,
    /// Whether the connection closes once `unsent` is sent.
    closes: bool,
    /// Whether it has sent replies, and not waited since. The thread's workspace still has their
    /// queue.
    has_just_replied: bool,
    /// The memory that waits for the client: the start of a frame, and unsent replies.
    buffer_loan: Loan,
    /// The memory that waits for the server: whole frames that are not answered.
    request_loan: Loan,
}

/// The frames of one read, while the cluster decides them.
struct WaitingRead {
    queue: ReplyQueue,
    round: Round,
    progress: Progress,
    order: Order,
    /// The raw time at which the wait began. Cluster time would hide the wait, because it goes back
    /// to the stamp of the entry.
    since: u64,
}

impl WaitingRead {
    /// Whether the log has decided the read. If it is submitted, the task is woken once it has.
    #[inline]
    fn poll_decided(&mut self, context: &mut Context<'_>) -> bool {
        self.order != Order::Deferred
            && self.round.poll_log(&mut self.queue.requests, context).is_ready()
    }
}

/// How a read is ordered among the others.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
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
    pub(super) async fn run(mut self) -> Option<(Stream, Remembered)> {
        let ended = poll_fn(|context| self.poll(context)).await;
        if let Ok(End::Moves) = ended {
            let Self { stream, session, deadline, unread, .. } = self;
            let deadline = Rc::unwrap_or_clone(deadline);
            return Some((stream, Remembered { session, deadline, unread }));
        }

        // A socket error ends the connection like a close: no client is left to tell.
        if self.may_have_lost_decision() {
            self.session.release_permits();
            report_if_left(&mut self.stream, ended.map(drop), self.session.reporter()).await;
        }
        None
    }

    pub(super) fn deadline(&self) -> Weak<Deadline> {
        Rc::downgrade(&self.deadline)
    }

    /// Whether the connection goes to another worker, if it owes no reply.
    #[inline]
    fn should_move(&self) -> bool {
        self.placement.should_move() && !self.has_unread_frames && self.session.may_move()
    }

    /// Whether the connection has ended while checks waited, or right after their replies.
    fn may_have_lost_decision(&self) -> bool {
        self.waiting.iter().any(|read| read.round.awaits_decision())
            || self.has_just_replied && self.state.borrow().workspace.queue.has_checks()
    }

    pub(super) fn new(
        stream: Stream,
        placement: Placement,
        Remembered { session, deadline, unread }: Remembered,
        state: Rc<RefCell<WorkerState>>,
    ) -> Self {
        Self {
            buffer_loan: session.loan(),
            request_loan: session.loan(),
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
            waiting: Vec::new(),
            pending_save: None,
            pause: None,
            closes: false,
            has_just_replied: false,
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<End>> {
        let polled = self.poll_steps(context);
        if polled.is_pending() {
            self.has_just_replied = false;
            self.deadline.set_waker(context);
            self.count_memory()?;
        }
        polled
    }

    /// Fails if the connection has no memory for the start of a long frame, or for replies that the
    /// client does not read.
    fn count_memory(&mut self) -> io::Result<()> {
        let has_whole_frames = self.has_unread_frames || !self.waiting.is_empty();
        let whole_bytes = if has_whole_frames { self.unread.capacity() } else { 0 };
        let waiting_bytes: usize = self.waiting.iter().map(|read| read.progress.consumed).sum();
        self.request_loan.resize(whole_bytes + waiting_bytes * WAITING_BYTES_PER_BYTE);

        let begun_bytes = if has_whole_frames { 0 } else { self.unread.len() };
        if self.buffer_loan.try_resize_if_long(begun_bytes + self.unsent.capacity()) {
            return Ok(());
        }

        if self.unsent.is_empty() {
            let mut last = Vec::new();
            self.session.close(Code::Overloaded, NO_MEMORY, &mut last);
            self.send(&last)?;
        }
        Err(io::ErrorKind::OutOfMemory.into())
    }

    fn poll_steps(&mut self, context: &mut Context<'_>) -> Poll<io::Result<End>> {
        loop {
            if self.deadline.take_expired() {
                self.expire()?;
            }

            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            if let Some(pending_save) = &mut self.pending_save {
                let written = ready!(Pin::new(pending_save).poll(context));
                self.pending_save = None;
                if let Err(not_saved) = written {
                    // Some of these replies say that a counter was set, and which ones is not known
                    // here. So none of them is sent.
                    self.unsent.clear();
                    self.session.close(Code::DiskFull, &not_saved.to_string(), &mut self.unsent);
                    self.closes = true;
                }
            }

            if self.sent < self.unsent.len() || !self.stream.is_flushed() {
                ready!(self.poll_unsent(context))?;
            }

            if !self.waiting.is_empty() {
                if self.poll_waiting(context)?.is_ready() {
                    continue;
                }
                if self.closes || !self.may_read_on() {
                    return Poll::Pending;
                }
            } else if self.closes {
                return Pin::new(&mut self.stream).poll_shutdown(context).map_ok(|()| End::Closed);
            } else if self.should_move() {
                return Poll::Ready(Ok(End::Moves));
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
        if self.closes {
            // The client does not read its last reply.
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.state.borrow().workspace.decider.cells.connections_dropped.add(1);
        let reason = match self.deadline.waits_for.get() {
            WaitsFor::Hello => "HELLO did not arrive in time",
            WaitsFor::Frame => "no frame arrived for too long",
            WaitsFor::RestOfFrame => "the rest of a frame did not arrive in time",
            WaitsFor::ClientToRead => return Err(io::ErrorKind::TimedOut.into()),
            // The client has had its GOAWAY.
            WaitsFor::ClientToLeave => {
                self.closes = true;
                return Ok(());
            }
        };

        self.session.close(Code::TimedOut, reason, &mut self.unsent);
        self.closes = true;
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
            self.deadline.restart(WaitsFor::ClientToRead, now);
        }
        if Pin::new(&mut self.stream).poll_flush(context)?.is_pending() {
            return self.wait_for_reader();
        }

        // Frees the buffer, which may have grown large for a slow reader.
        self.unsent = Vec::new();
        self.sent = 0;

        // The client has read everything, so it may be idle again.
        if self.deadline.waits_for.get() == WaitsFor::ClientToRead && !self.closes {
            let next = match (self.session.is_open(), self.unread.is_empty()) {
                (false, _) => WaitsFor::Hello,
                (true, true) => WaitsFor::Frame,
                (true, false) => WaitsFor::RestOfFrame,
            };
            let now = self.state.borrow_mut().clock.now().time;
            self.deadline.restart(next, now);
        }
        Poll::Ready(Ok(()))
    }

    fn wait_for_reader(&self) -> Poll<io::Result<()>> {
        let now = self.state.borrow_mut().clock.now().time;
        self.deadline.wait_for(WaitsFor::ClientToRead, now);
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
            let headroom = self.buffer_loan.read_max(state.input.len() - unread_bytes);
            let mut buffer = ReadBuf::new(&mut state.input[unread_bytes..][..headroom]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            arrived += buffer.filled().len();
            if arrived == unread_bytes {
                self.is_busy = false;
                self.closes = true;
                return Poll::Ready(Ok(()));
            }
        }

        let mut stamp = state.clock.stamp();
        let began_at = stamp.now().time;
        let workspace = &mut state.workspace;
        let input = &state.input[..arrived];
        let has_filled_buffer = arrived == state.input.len();
        if !self.has_unread_frames {
            self.arrived_at = began_at;
        }
        workspace.arrived_at = Some(self.arrived_at);

        if workspace.decider.service.is_in_cluster() {
            let (mut round, progress) = self.session.parse_frames(workspace, &mut stamp, input);
            self.keep_unread(&input[progress.consumed..]);
            let service = &workspace.decider.service;
            let requests = &mut workspace.queue.requests;
            let order = self.order_of(requests.may_overtake(service.state()), &progress);
            if order == Order::Deferred || round.submit(service, requests, &mut stamp) {
                self.is_busy = false;
                if order == Order::Concurrent {
                    self.session.write_early_replies(
                        workspace,
                        &mut round,
                        &mut stamp,
                        &mut state.out,
                    );
                    self.finish_read(&progress, has_filled_buffer, began_at);
                }
                self.waiting.reserve_exact(1);
                let queue = workspace.take_queue();
                let since = SystemClock::raw();
                self.waiting.push(WaitingRead { queue, round, progress, order, since });
                return Poll::Ready(self.send(&state.out));
            }

            self.session.write_replies(workspace, &round, &progress, &mut stamp, &mut state.out);
            self.finish_read(&progress, has_filled_buffer, stamp.now().time);
            return Poll::Ready(self.send(&state.out));
        }

        let progress = self.session.handle_bytes(workspace, &mut stamp, input, &mut state.out);
        drop(stamp);
        let ended_at = state.clock.now().time;
        workspace.decider.cells.duration(ended_at.since(began_at).get(), progress.frames as u64);

        self.keep_unread(&input[progress.consumed..]);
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
        self.session.leave(state.grace_millis(), &mut state.out);
        let now = state.clock.now().time;
        self.deadline.restart(WaitsFor::ClientToLeave, now);
        self.send(&state.out)
    }

    /// How a read is ordered among those that wait. `may_overtake` is what its requests allow.
    #[inline(always)]
    fn order_of(&self, may_overtake: bool, progress: &Progress) -> Order {
        if may_overtake
            && !progress.closes
            && !self.session.has_pause()
            && !self.deadline.is_lingering()
        {
            Order::Concurrent
        } else if self.waiting.is_empty() {
            Order::Blocking
        } else {
            Order::Deferred
        }
    }

    /// Whether the next read may go on beside those that wait.
    fn may_read_on(&self) -> bool {
        let frames = self.waiting.iter().map(|read| read.progress.frames.max(1));
        self.waiting.last().is_some_and(|last| last.order == Order::Concurrent)
            && self.waiting.len() < WAITING_MAX
            && frames.sum::<usize>() < IN_FLIGHT_MAX
            // GOAWAY comes after the replies, because the connection closes soon after it.
            && !self.state.borrow().workspace.decider.service.is_draining()
    }

    /// Waits for the cluster's decisions of one read, and sends the replies.
    fn poll_waiting(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = Rc::clone(&self.state);
        let state = &mut *state.borrow_mut();
        if let [only] = &mut self.waiting[..]
            && only.order == Order::Deferred
        {
            only.order = Order::Blocking;
            let service = &state.workspace.decider.service;
            only.round.submit(service, &mut only.queue.requests, &mut state.clock.stamp());
        }

        let Some(decided) = self.waiting.iter_mut().position(|read| read.poll_decided(context))
        else {
            return Poll::Pending;
        };
        let WaitingRead { queue, round, progress, order, since } = self.waiting.remove(decided);
        if self.waiting.is_empty() {
            self.waiting = Vec::new();
        }

        state.out.clear();
        state.workspace.put_back_queue(queue);
        let mut stamp = state.clock.stamp();
        self.session.write_replies(
            &mut state.workspace,
            &round,
            &progress,
            &mut stamp,
            &mut state.out,
        );
        if order != Order::Concurrent {
            self.finish_read(&progress, false, stamp.now().time);
        }
        let sent = self.send(&state.out);

        let waited = Nanos::new(SystemClock::raw().saturating_sub(since));
        if waited >= LONG_WAIT {
            self.report_overdue(&state.workspace.queue, round.began_at.after(waited));
        }
        Poll::Ready(sent)
    }

    /// Reports each check whose deadline had passed when it was answered.
    fn report_overdue(&mut self, queue: &ReplyQueue, answered_at: Timestamp) {
        for _ in 0..queue.overdue_checks(answered_at) {
            let detail = "the cluster has answered a check after its deadline";
            self.session.reporter().report(UnservedCause::GivenUp, &detail);
            // It must not count again if its client has left.
            self.has_just_replied = false;
        }
    }

    fn keep_unread(&mut self, rest: &[u8]) {
        if self.unread.capacity() > UNREAD_BYTES_KEPT {
            self.unread = Vec::new();
        }
        self.unread.clear();
        self.unread.extend_from_slice(rest);
    }

    /// Sets the next deadline, once the frames of a read are answered.
    fn finish_read(&mut self, progress: &Progress, has_filled_buffer: bool, ended_at: Timestamp) {
        self.has_unread_frames = progress.more;
        self.is_busy = progress.more || has_filled_buffer;
        self.closes |= progress.closes;

        if !self.deadline.is_lingering() {
            match (self.session.is_open(), self.unread.is_empty()) {
                (false, _) => self.deadline.wait_for(WaitsFor::Hello, ended_at),
                (true, true) => self.deadline.restart(WaitsFor::Frame, ended_at),
                // The time for a frame starts with its first byte, and starts again when other
                // frames were parsed or still wait here.
                (true, false) if progress.consumed > 0 || progress.more => {
                    self.deadline.restart(WaitsFor::RestOfFrame, ended_at);
                }
                (true, false) => self.deadline.wait_for(WaitsFor::RestOfFrame, ended_at),
            }
        }

        if let Some(pause) = self.session.take_pause() {
            self.deadline.restart(WaitsFor::ClientToRead, ended_at);
            self.pause = Some(Box::pin(sleep(pause)));
        }
    }

    /// Sends what the socket takes at once, and keeps the rest.
    fn send(&mut self, out: &[u8]) -> io::Result<()> {
        if out.is_empty() {
            return Ok(());
        }
        if self.pause.is_some() {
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
    use tollkeeper_policy::Rights;
    use tollkeeper_protocol::Envelope;
    use tollkeeper_protocol::request::{Hello, Request};
    use tollkeeper_service::fuzz::{Kind, service};

    use super::*;

    /// More than the buffers of two sockets.
    const LONG: usize = 16 << 20;

    /// Lets the server do what it can now.
    async fn turn(connection: &mut Connection) {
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
        let remembered = Remembered::new(Client::trusted(Rights::ALL), &mut state.borrow_mut());
        let mut connection = Connection::new(stream, Placement::default(), remembered, state);
        let deadline = Rc::clone(&connection.deadline);
        let (version_min, version_max) = (1, 1);
        let (credential_scheme, credential) = (0, &b""[..]);
        let hello =
            Hello { version_min, version_max, client: "a test", credential_scheme, credential };
        let (mut request, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
        Request::Hello(hello).encode(Envelope::Call(1), &mut request).unwrap();
        client.write_all(&request).await.unwrap();
        while !connection.session.is_open() {
            turn(&mut connection).await;
        }
        assert!(client.read(&mut buffer).await.unwrap() > 0);

        // As if the next request had this reply.
        connection.unsent = vec![0; LONG];
        turn(&mut connection).await;
        assert_eq!(deadline.waits_for.get(), WaitsFor::ClientToRead);
        let mut read = 0;
        while read < LONG {
            turn(&mut connection).await;
            read += client.try_read(&mut buffer).unwrap_or(0);
        }
        turn(&mut connection).await;
        assert_eq!(deadline.waits_for.get(), WaitsFor::Frame);
    }
}
