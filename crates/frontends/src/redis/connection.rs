//! The loop on one socket. It passes the bytes that it reads to a [`Session`], lets the service
//! decide, writes the replies, and closes the connection when a deadline passes.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};
use tollkeeper_platform::tls::Stream;
use tollkeeper_service::{Batch, Service, SharedDecider, UnservedCause};

use crate::departure::report_if_left;
use crate::listener::{AcceptedConnection, ConnectionFuture, ConnectionHandler, Move, Placement};
use crate::loan::{Loan, NO_MEMORY, WAITING_BYTES_PER_BYTE};
use crate::wakes::OwnWaker;

use super::lockstep::{Lockstep, step_aside};
use super::parse::RedisCommand;
use super::queue::{KEPT_BYTES, ReplyQueue};
use super::read_ahead::{ReadAhead, TOO_LONG};
use super::session::{Progress, Session, Then, next_id};
use super::wait::{MaybeLost, Wait};
use super::{
    CHECK_EVERY, COMMAND_BYTES_MAX, COMMAND_TIME_MAX, IDLE_TIME_MAX, REPLY_BYTES_MAX,
    STALL_TIME_MAX, reply,
};

/// The most bytes of one read.
const READ_BYTES: usize = 64 * 1024;

/// Room for the start of the longest command, and for a read behind it.
const INPUT_BYTES: usize = COMMAND_BYTES_MAX + READ_BYTES;

/// After a read with this many bytes of commands, the other connections of the thread go first.
const YIELD_AFTER_BYTES: usize = 4096;

/// A connection with more unread bytes has enough to do by itself, and does not go in [`Lockstep`]
/// with others.
const SHORT_BYTES_MAX: usize = 1024;

/// About what commands for the store take while they wait, for each of their bytes. They wait as
/// they are, so it is less than [`WAITING_BYTES_PER_BYTE`].
const STORED_BYTES_PER_BYTE: usize = 3;

/// Buffers that the connections of a thread share. One connection at a time uses them.
struct ReadBuffers {
    input: Box<[u8]>,
    command: RedisCommand,
}

struct Connection {
    stream: Stream,
    placement: Placement,
    session: Session,
    service: Arc<Service>,
    decider: Arc<SharedDecider>,
    buffers: Rc<RefCell<ReadBuffers>>,
    lockstep: Rc<Lockstep>,
    /// Bytes that were read and not parsed: the start of a command, or whole commands that wait for
    /// the replies before them.
    unread: Vec<u8>,
    read_ahead: ReadAhead,
    queue: ReplyQueue,
    out: Vec<u8>,
    /// Whether the client's first bytes have arrived.
    is_greeted: bool,
    /// Whether the last read asked for a decision, and the connection has not waited for input
    /// since.
    has_just_decided: bool,
    /// The memory of its buffers.
    loan: Loan,
}

/// What ends the wait of a connection.
enum Event {
    /// This many bytes have arrived. With 0, the client has closed the connection.
    Read(usize),
    /// The frontend begins to shut down.
    Stop,
    /// It shuts down, and the client has replies to all commands that it had sent.
    Drained,
    /// It is time to look at the deadlines.
    Tick,
}

/// The rare events of a connection. They have their own waker, so that a request polls neither.
struct Alarms<'a, S> {
    waker: OwnWaker,
    /// `None` once the frontend shuts down.
    stop: Option<Pin<&'a mut S>>,
    ticks: Interval,
}

impl<S: Future<Output = ()>> Alarms<'_, S> {
    fn poll(&mut self) -> Poll<Event> {
        let Some(stop) = &mut self.stop else { return Poll::Ready(Event::Drained) };
        let Some(mut context) = self.waker.take_due() else { return Poll::Pending };
        if stop.as_mut().poll(&mut context).is_ready() {
            self.stop = None;
            return Poll::Ready(Event::Stop);
        }

        ready!(self.ticks.poll_tick(&mut context));
        self.waker.set_due();
        Poll::Ready(Event::Tick)
    }
}

/// Why a worker is done with a connection.
enum End {
    Closed,
    Moves,
}

/// All that a connection knows while it owes no reply. It takes that along to another worker.
struct Remembered {
    session: Session,
    unread: Vec<u8>,
    read_ahead: ReadAhead,
    queue: ReplyQueue,
    loan: Loan,
    is_greeted: bool,
    stopped: watch::Receiver<bool>,
}

/// What the connections of a thread share.
struct Handler {
    service: Arc<Service>,
    decider: Arc<SharedDecider>,
    buffers: Rc<RefCell<ReadBuffers>>,
    lockstep: Rc<Lockstep>,
}

/// Returns what serves the connections of a thread.
pub(super) fn serve(
    decider: Arc<SharedDecider>,
    service: Arc<Service>,
) -> Box<dyn ConnectionHandler> {
    let input = vec![0; READ_BYTES].into_boxed_slice();
    let buffers = Rc::new(RefCell::new(ReadBuffers { input, command: RedisCommand::default() }));
    Box::new(Handler { service, decider, buffers, lockstep: Rc::default() })
}

impl ConnectionHandler for Handler {
    fn serve(&self, accepted: AcceptedConnection) -> ConnectionFuture {
        let AcceptedConnection { stream, client, stopped, placement } = accepted;
        let mut session = Session::new(next_id(), client);
        session.dialled = stream.local_ip().unwrap_or(session.dialled);
        let remembered = Remembered {
            loan: Loan::new(&session.client.reporter),
            read_ahead: ReadAhead::new(Loan::new(&session.client.reporter)),
            session,
            unread: Vec::new(),
            queue: ReplyQueue::default(),
            is_greeted: false,
            stopped,
        };
        self.resume(stream, placement, remembered)
    }
}

impl Handler {
    fn resume(
        &self,
        stream: Stream,
        placement: Placement,
        remembered: Remembered,
    ) -> ConnectionFuture {
        let Remembered { session, unread, read_ahead, queue, loan, is_greeted, mut stopped } =
            remembered;
        let mut connection = Connection {
            stream,
            placement,
            session,
            service: Arc::clone(&self.service),
            decider: Arc::clone(&self.decider),
            buffers: Rc::clone(&self.buffers),
            lockstep: Rc::clone(&self.lockstep),
            unread,
            read_ahead,
            queue,
            out: Vec::new(),
            is_greeted,
            has_just_decided: false,
            loan,
        };

        Box::pin(async move {
            let stop = async { drop(stopped.wait_for(|stop| *stop).await) };
            let ended = connection.run(stop).await;
            if let Ok(End::Moves) = ended {
                return Some(connection.into_move(stopped));
            }
            // A socket error ends the connection like a close: no client is left to tell.
            connection.report_end(ended.map(drop)).await;
            None
        })
    }
}

impl Connection {
    fn into_move(self, stopped: watch::Receiver<bool>) -> Move {
        let Self { stream, session, unread, read_ahead, queue, loan, is_greeted, .. } = self;
        let remembered =
            Remembered { session, unread, read_ahead, queue, loan, is_greeted, stopped };
        Move::new(stream, |next: &Handler, stream, placement| {
            next.resume(stream, placement, remembered)
        })
    }

    async fn report_end(&mut self, ended: io::Result<()>) {
        let reporter = &self.session.client.reporter;
        if self.read_ahead.is_full(READ_BYTES) {
            reporter.report(UnservedCause::BadRequest, &TOO_LONG);
        } else if self.has_just_decided {
            report_if_left(&mut self.stream, ended, reporter).await;
        }
    }

    async fn run(&mut self, stop: impl Future<Output = ()>) -> io::Result<End> {
        let stop = pin!(stop);
        let mut ticks = interval(CHECK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut alarms = Alarms { waker: OwnWaker::new().await, stop: Some(stop), ticks };

        let mut idle = Duration::ZERO;
        // How long a client has not shown the password that it needs.
        let mut without_password = Duration::ZERO;
        loop {
            let event = poll_fn(|context| match self.poll_read(context) {
                Poll::Ready(read) => Poll::Ready(read.map(Event::Read)),
                Poll::Pending => alarms.poll().map(Ok),
            });
            match event.await? {
                Event::Read(0) => return Ok(End::Closed),
                Event::Read(arrived) => {
                    if self.answer_unread().await? == Then::Close {
                        return Ok(End::Closed);
                    }
                    // The time for a command starts with its first byte.
                    if self.unread.len() <= arrived {
                        idle = Duration::ZERO;
                        if self.placement.should_move() && self.session.may_move() {
                            return Ok(End::Moves);
                        }
                    }
                }
                Event::Stop => {}
                Event::Drained => return self.stream.shutdown().await.map(|()| End::Closed),
                Event::Tick => {
                    idle += CHECK_EVERY;
                    let late = self.password_overdue(&mut without_password);
                    let Some(message) = self.overdue(idle).or(late) else { continue };
                    self.decider.count_dropped();
                    reply::error(&mut self.out, message);
                    return self.send().await.map(|()| End::Closed);
                }
            }
            if alarms.stop.is_none() {
                // The runtime looks for new input before the next read.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Answers all whole commands that were read.
    #[inline(always)]
    async fn answer_unread(&mut self) -> io::Result<Then> {
        let goes_in_step = self.unread.len() <= SHORT_BYTES_MAX
            && self.lockstep.is_worth_trying()
            && self.lockstep.join().await;

        loop {
            let mut batch = Batch::new(&self.decider);
            let mut progress = self.parse(&mut batch);
            self.note_waiting(&batch, progress);
            if !batch.is_empty() {
                batch.decide().await;
            }

            if self.queue.commands > 0 {
                let errors = self.write_replies(&batch).await?;
                // The next connection gets the same buffers, while they are in the cache.
                drop(batch);
                self.decider.count_requests(self.queue.commands, errors);
                if let Some(token) = self.queue.token {
                    let client = self.session.client.address.ip();
                    sleep(self.decider.token_pause(client, token)).await;
                }
                if let Some(wait) = self.queue.wait.take() {
                    // Boxed, so that other commands do not need this memory.
                    progress.closes |= Box::pin(self.wait(wait)).await == Then::Close;
                }

                self.queue.clear();
                if goes_in_step && self.out.len() <= KEPT_BYTES {
                    step_aside().await;
                }
                self.send().await?;
            }

            if progress.more {
                self.loan.resize(self.unread.len());
            } else if !self.has_memory_for(self.session.transaction.bytes()) {
                reply::error(&mut self.out, &format!("OOM {NO_MEMORY}"));
                self.send().await?;
                return Ok(Then::Close);
            }
            if progress.closes {
                timeout(STALL_TIME_MAX, self.stream.shutdown()).await??;
                return Ok(Then::Close);
            }
            if progress.more || progress.consumed >= YIELD_AFTER_BYTES {
                // The other connections of this thread go first.
                tokio::task::yield_now().await;
            }
            if !progress.more {
                return Ok(Then::Continue);
            }
        }
    }

    async fn wait(&mut self, wait: Wait) -> Then {
        match wait.answer(&self.service, self.queue.store.unconfirmed, &mut self.out).await {
            Ok(()) => Then::Continue,
            Err(MaybeLost) => {
                let detail = "`WAIT` has closed a connection whose early replies may be lost";
                self.session.client.reporter.report(UnservedCause::FailedCommand, &detail);
                Then::Close
            }
        }
    }

    /// Counts the memory of the requests that are about to wait for a decision, if there are any.
    #[inline(always)]
    fn note_waiting(&mut self, batch: &Batch, progress: Progress) {
        if !batch.is_empty() || !self.queue.store.is_answered() {
            let waiting = match batch.is_empty() {
                true => STORED_BYTES_PER_BYTE * self.queue.store.units.len(),
                false => progress.consumed * WAITING_BYTES_PER_BYTE,
            };
            self.loan.resize(self.unread.len() + waiting);
            self.has_just_decided = !progress.closes;
        }
    }

    /// Adds a tick to the time for which the client has been `without_password`, or resets that
    /// time if the client is known. Returns the error for a client that is too late with its
    /// password.
    fn password_overdue(&mut self, without_password: &mut Duration) -> Option<&'static str> {
        *without_password += CHECK_EVERY;
        if self.session.client.access(&self.decider.principals()).is_known() {
            *without_password = Duration::ZERO;
        }
        let is_late = *without_password > COMMAND_TIME_MAX + CHECK_EVERY;
        is_late.then_some("NOAUTH no password arrived in time")
    }

    /// Writes the replies of the queue, and asks the store for those that must come from there.
    /// Returns how many are errors.
    async fn write_replies(&mut self, batch: &Batch) -> io::Result<u64> {
        loop {
            if !self.queue.store.is_answered() {
                let now = || self.decider.moment();
                self.session
                    .ask_store(&self.service, &self.decider, &mut self.queue.store, now)
                    .await;
            }
            if let Some(errors) = self.queue.write(batch, &mut self.out) {
                return Ok(errors);
            }
            if self.out.len() >= REPLY_BYTES_MAX {
                self.send().await?;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Whether there is memory for the unread bytes and `more`, which wait for the client.
    fn has_memory_for(&mut self, more: usize) -> bool {
        self.loan.try_resize_if_long(self.unread.len() + more)
    }

    /// The error for the client if it was `idle` for too long.
    fn overdue(&self, idle: Duration) -> Option<&'static str> {
        // The first tick comes at once, so `idle` may be one interval more than the time that
        // passed.
        match self.unread.is_empty() {
            false if idle > COMMAND_TIME_MAX + CHECK_EVERY => {
                Some("ERR the rest of a command did not arrive in time")
            }
            true if idle > IDLE_TIME_MAX + CHECK_EVERY => {
                Some("ERR no command arrived for too long")
            }
            _ => None,
        }
    }

    /// Reads once, adds the bytes to the unread ones, and returns their number.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let input = &mut self.buffers.borrow_mut().input;
        let headroom = self.loan.read_max(READ_BYTES.min(INPUT_BYTES - self.unread.len()));
        let mut buffer = ReadBuf::new(&mut input[..headroom]);
        if self.read_ahead.poll_read(&mut self.stream, &mut buffer, context)?.is_pending() {
            self.has_just_decided = false;
            return Poll::Pending;
        }

        let arrived = buffer.filled();
        if !self.is_greeted && !arrived.is_empty() {
            self.is_greeted = true;
            self.session.client.reporter.check_greeting(arrived);
        }
        self.unread.reserve_exact(arrived.len());
        self.unread.extend_from_slice(arrived);
        Poll::Ready(Ok(arrived.len()))
    }

    /// Parses unread commands into the batch, until the queue of replies is full.
    fn parse(&mut self, batch: &mut Batch) -> Progress {
        let Self { session, service, unread, queue, .. } = self;
        let command = &mut self.buffers.borrow_mut().command;
        let progress = session.parse(service, unread, command, batch, queue);
        if unread.capacity() > KEPT_BYTES {
            *unread = unread[progress.consumed..].to_vec();
        } else {
            unread.drain(..progress.consumed);
        }
        progress
    }

    /// Writes the replies behind the `sent` bytes, or flushes if there are none.
    fn poll_write(&mut self, sent: usize, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        let written = match &self.out[sent..] {
            [] => stream.poll_flush(context).map_ok(|()| 0),
            rest => stream.poll_write(context, rest),
        };
        if written.is_pending() {
            self.read_ahead.fill(
                &mut self.stream,
                &mut self.buffers.borrow_mut().input,
                context,
            )?;
        }
        written
    }

    /// Sends all replies. Fails if the client reads none of them for too long.
    async fn send(&mut self) -> io::Result<()> {
        let mut sent = match self.stream.try_write(&self.out) {
            Ok(sent) => sent,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) => return Err(error),
        };

        while sent < self.out.len() || !self.stream.is_flushed() {
            if !self.has_memory_for(self.out.capacity() + self.queue.store.answer.capacity()) {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            let write = poll_fn(|context| self.poll_write(sent, context));
            let Ok(written) = timeout(STALL_TIME_MAX, write).await else {
                self.decider.count_dropped();
                return Err(io::ErrorKind::TimedOut.into());
            };
            sent += written?;
        }

        self.out.clear();
        if self.out.capacity() > KEPT_BYTES {
            self.out = Vec::new();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tollkeeper_platform::metrics::cells::Protocol;
    use tollkeeper_service::fuzz::{self, Kind};

    use super::*;

    /// The keys are too many to be cleared in one step.
    #[tokio::test]
    async fn commands_behind_a_large_clear_see_it_and_its_count_is_exact() {
        let service = fuzz::service(Kind::default(), 100);
        let serve = serve(SharedDecider::new(Protocol::Resp, &service), service);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = listener.accept().await.unwrap().0;
        let (_stop, stopped) = watch::channel(false);
        let accepted = AcceptedConnection::trusted(stream, stopped);
        let mut commands: String = (0..3000).map(|key| format!("INCR {key}\r\n")).collect();
        commands += "EVALSHA f2994557f1daca13bfef97c2a31ca4b174e031ca 1 1*\r\nINCR 1\r\nINCR 2\r\n\
                     FLUSHDB\r\nINCR 2\r\nFLUSHALL\r\nEXISTS 1 2 3\r\nQUIT\r\n";
        client.write_all(commands.as_bytes()).await.unwrap();
        let mut replies = String::new();
        tokio::join!(serve.serve(accepted), client.read_to_string(&mut replies)).1.unwrap();
        let last: Vec<_> = replies.lines().skip(3000).collect();
        assert_eq!(last, [":1111", ":1", ":2", "+OK", ":1", "+OK", ":0", "+OK"]);
    }

    /// Regression: on shutdown, the rest of a pipeline got no replies.
    #[tokio::test]
    async fn commands_that_were_sent_before_a_shutdown_are_answered() {
        const PINGS: usize = 5000;
        let service = fuzz::service(Kind::default(), 100);
        let decider = SharedDecider::new(Protocol::Resp, &service);
        let serve = serve(decider, service);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        client.write_all("PING\r\n".repeat(PINGS).as_bytes()).await.unwrap();
        let (_stop, stopped) = watch::channel(true);
        serve.serve(AcceptedConnection::trusted(stream, stopped)).await;
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, "+PONG\r\n".repeat(PINGS));
    }
}
