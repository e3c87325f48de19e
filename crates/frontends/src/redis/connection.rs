//! The I/O loop of a Redis connection: read, parse, decide, reply.
//!
//! A connection processes one batch at a time, and sends the replies before it parses more. This
//! keeps replies in order, and applies backpressure to a client that does not read.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt, ReadBuf, copy, sink};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};
use tollkeeper_platform::tls::Stream;
use tollkeeper_redis::early::CommitStatus;
use tollkeeper_service::{RequestBatch, Service, SharedDecider, UnservedCause};

use crate::buffer_memory::{BufferMemoryGuard, NO_MEMORY, WAITING_BYTES_PER_BYTE};
use crate::disconnect::report_if_disconnected;
use crate::listener::{
    AcceptedConnection, ConnectionFuture, ConnectionHandler, Migration, Placement,
};
use crate::wakes::FlagWaker;

use super::lockstep::{Lockstep, yield_to_ready};
use super::parse::RedisCommand;
use super::queue::{RETAINED_BYTES_MAX, ReplyQueue};
use super::read_ahead::{ReadAhead, TOO_LONG};
use super::relocation::RelocationStep;
use super::session::{NextAction, ParseProgress, Session, next_id};
use super::wait::{Wait, WritesInDoubt};
use super::{
    CHECK_INTERVAL, COMMAND_BYTES_MAX, COMMAND_TIME_MAX, IDLE_TIME_MAX, REPLY_BYTES_MAX,
    STALL_TIME_MAX, reply, topology,
};

const READ_BYTES: usize = 64 * 1024;

/// The maximum unparsed input: an incomplete command plus one read.
const INPUT_BYTES: usize = COMMAND_BYTES_MAX + READ_BYTES;

/// A connection yields after a batch of this size, so that a pipeline cannot starve other
/// connections.
const YIELD_AFTER_BYTES: usize = 4096;

/// A connection with more input than this has enough work of its own, and does not join the
/// [`Lockstep`].
const LOCKSTEP_BYTES_MAX: usize = 1024;

/// The estimated memory per byte of store commands in flight. They stay encoded, so this is less
/// than [`WAITING_BYTES_PER_BYTE`].
const STORED_BYTES_PER_BYTE: usize = 3;

/// How long input is discarded after sending a client to the leader. Closing a socket with unread
/// input resets the connection, which can destroy the last reply.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// Scratch space that a worker's connections share. Never borrowed across an await.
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
    /// Input that has not been parsed: an incomplete command, or commands that wait for earlier
    /// replies to be sent.
    unparsed: Vec<u8>,
    read_ahead: ReadAhead,
    queue: ReplyQueue,
    /// Encoded replies that have not been sent.
    out: Vec<u8>,
    has_first_bytes: bool,
    /// Whether a batch was decided since a read last blocked. If the client has disconnected by
    /// then, it probably missed the replies.
    has_just_decided: bool,
    memory: BufferMemoryGuard,
}

enum Event {
    /// This many bytes have arrived. 0 means end of input.
    Read(usize),
    /// Shutdown has begun.
    Stop,
    /// Shutdown has begun, and no more input is ready.
    Drained,
    /// `CHECK_INTERVAL` has passed.
    Tick,
}

/// The shutdown signal and the timer, which are polled only after one of them has woken the task.
struct ControlEvents<'a, S> {
    waker: FlagWaker,
    /// `None` once shutdown has begun.
    stop: Option<Pin<&'a mut S>>,
    ticks: Interval,
}

impl<S: Future<Output = ()>> ControlEvents<'_, S> {
    fn poll(&mut self) -> Poll<Event> {
        let Some(stop) = &mut self.stop else { return Poll::Ready(Event::Drained) };
        let Some(mut context) = self.waker.take_woken() else { return Poll::Pending };
        if stop.as_mut().poll(&mut context).is_ready() {
            self.stop = None;
            return Poll::Ready(Event::Stop);
        }

        ready!(self.ticks.poll_tick(&mut context));
        // The timer must be polled again to register its next tick.
        self.waker.mark_woken();
        Poll::Ready(Event::Tick)
    }
}

enum ConnectionExit {
    Closed,
    Migrate,
}

/// The part of a connection that moves with it to another worker.
struct ConnectionState {
    session: Session,
    unparsed: Vec<u8>,
    read_ahead: ReadAhead,
    queue: ReplyQueue,
    memory: BufferMemoryGuard,
    has_first_bytes: bool,
    stopped: watch::Receiver<bool>,
}

/// The state that a worker's connections share.
struct Handler {
    service: Arc<Service>,
    decider: Arc<SharedDecider>,
    buffers: Rc<RefCell<ReadBuffers>>,
    lockstep: Rc<Lockstep>,
}

/// Creates the handler for one worker.
pub(super) fn new_handler(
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
        session.local_ip = stream.local_ip().unwrap_or(session.local_ip);
        session.relocation.settle(&self.service);
        let connection_state = ConnectionState {
            memory: BufferMemoryGuard::new(&session.client.reporter),
            read_ahead: ReadAhead::new(BufferMemoryGuard::new(&session.client.reporter)),
            session,
            unparsed: Vec::new(),
            queue: ReplyQueue::default(),
            has_first_bytes: false,
            stopped,
        };
        self.resume(stream, placement, connection_state)
    }
}

impl Handler {
    /// Serves a new or migrated connection on this worker.
    fn resume(
        &self,
        stream: Stream,
        placement: Placement,
        connection_state: ConnectionState,
    ) -> ConnectionFuture {
        let ConnectionState {
            session,
            unparsed,
            read_ahead,
            queue,
            memory,
            has_first_bytes,
            mut stopped,
        } = connection_state;
        let mut connection = Connection {
            stream,
            placement,
            session,
            service: Arc::clone(&self.service),
            decider: Arc::clone(&self.decider),
            buffers: Rc::clone(&self.buffers),
            lockstep: Rc::clone(&self.lockstep),
            unparsed,
            read_ahead,
            queue,
            out: Vec::new(),
            has_first_bytes,
            has_just_decided: false,
            memory,
        };

        Box::pin(async move {
            let stop = async { drop(stopped.wait_for(|stop| *stop).await) };
            let ended = connection.run(stop).await;
            if let Ok(ConnectionExit::Migrate) = ended {
                return Some(connection.into_migration(stopped));
            }
            // A socket error is treated as a close, because the client cannot be told about it.
            connection.report_end(ended.map(drop)).await;
            None
        })
    }
}

impl Connection {
    fn into_migration(self, stopped: watch::Receiver<bool>) -> Migration {
        let Self { stream, session, unparsed, read_ahead, queue, memory, has_first_bytes, .. } =
            self;
        let connection_state = ConnectionState {
            session,
            unparsed,
            read_ahead,
            queue,
            memory,
            has_first_bytes,
            stopped,
        };
        Migration::new(stream, |next: &Handler, stream, placement| {
            next.resume(stream, placement, connection_state)
        })
    }

    /// Reports a client that overflowed the read-ahead buffer, or disconnected before its replies
    /// arrived.
    async fn report_end(&mut self, ended: io::Result<()>) {
        let reporter = &self.session.client.reporter;
        if self.read_ahead.is_full(READ_BYTES) {
            reporter.report(UnservedCause::BadRequest, &TOO_LONG);
        } else if self.has_just_decided {
            report_if_disconnected(&mut self.stream, ended, reporter).await;
        }
    }

    async fn run(&mut self, stop: impl Future<Output = ()>) -> io::Result<ConnectionExit> {
        let stop = pin!(stop);
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut control_events =
            ControlEvents { waker: FlagWaker::new().await, stop: Some(stop), ticks };

        let mut idle = Duration::ZERO;
        let mut unauthenticated_for = Duration::ZERO;
        loop {
            let event = poll_fn(|context| match self.poll_read(context) {
                Poll::Ready(read) => Poll::Ready(read.map(Event::Read)),
                Poll::Pending => control_events.poll().map(Ok),
            });
            match event.await? {
                Event::Read(0) => return Ok(ConnectionExit::Closed),
                Event::Read(arrived) => {
                    let action = if self.session.relocation.is_due(&self.service) {
                        // Boxed, so that this rare path does not enlarge every connection's future.
                        Box::pin(self.relocate(arrived)).await?
                    } else {
                        self.process_input().await?
                    };
                    if action == NextAction::Close {
                        return Ok(ConnectionExit::Closed);
                    }
                    // A command's timeout runs from its first byte, so further parts of the same
                    // command do not reset it.
                    if self.unparsed.len() <= arrived {
                        idle = Duration::ZERO;
                        if self.placement.should_migrate() && self.session.may_move() {
                            return Ok(ConnectionExit::Migrate);
                        }
                    }
                }
                Event::Stop => {}
                Event::Drained => {
                    return self.stream.shutdown().await.map(|()| ConnectionExit::Closed);
                }
                Event::Tick => {
                    idle += CHECK_INTERVAL;
                    let late = self.check_auth_timeout(&mut unauthenticated_for);
                    let Some(message) = self.idle_timeout_error(idle).or(late) else { continue };
                    self.decider.count_dropped();
                    reply::error(&mut self.out, message);
                    return self.send().await.map(|()| ConnectionExit::Closed);
                }
            }
            if control_events.stop.is_none() {
                // Let the runtime poll for input before the next read concludes that there is none.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Runs all complete commands in `unparsed`, in batches, and sends their replies.
    #[inline(always)]
    async fn process_input(&mut self) -> io::Result<NextAction> {
        let in_lockstep = self.unparsed.len() <= LOCKSTEP_BYTES_MAX
            && self.lockstep.should_join()
            && self.lockstep.join().await;

        loop {
            let mut batch =
                RequestBatch::for_client(&self.decider, self.session.client.address.ip());
            let mut progress = self.parse(&mut batch);
            self.account_pending(&batch, progress);
            if !batch.is_empty() {
                batch.decide().await;
            }

            if self.queue.commands > 0 {
                let errors = self.write_replies(&batch).await?;
                // Dropping the batch early lets the next connection reuse its buffers while they
                // are in the CPU cache.
                drop(batch);
                self.decider.count_requests(self.queue.commands, errors);
                if let Some(token) = self.queue.token {
                    let client = self.session.client.address.ip();
                    sleep(self.decider.auth_delay(client, token)).await;
                }
                if let Some(wait) = self.queue.wait.take() {
                    // Boxed, so that `WAIT` does not enlarge every connection's future.
                    progress.should_close |=
                        Box::pin(self.run_wait(wait)).await == NextAction::Close;
                }
                if let Some(query) = self.queue.master_query.take() {
                    Box::pin(topology::await_master(&self.service)).await;
                    topology::write_reply(&query, &self.service, &self.session, &mut self.out);
                }

                self.queue.clear();
                if in_lockstep && self.out.len() <= RETAINED_BYTES_MAX {
                    yield_to_ready().await;
                }
                self.send().await?;
            }

            if progress.has_more {
                self.memory.resize(self.unparsed.len());
            } else if !self.try_reserve_memory(self.session.transaction.bytes()) {
                reply::error(&mut self.out, &format!("OOM {NO_MEMORY}"));
                self.send().await?;
                return Ok(NextAction::Close);
            }
            if progress.should_close {
                timeout(STALL_TIME_MAX, self.stream.shutdown()).await??;
                return Ok(NextAction::Close);
            }
            if progress.has_more || progress.consumed >= YIELD_AFTER_BYTES {
                tokio::task::yield_now().await;
            }
            if !progress.has_more {
                return Ok(NextAction::Continue);
            }
        }
    }

    /// Processes input like `process_input`, on a connection whose client may have to move to the
    /// leader. The last `arrived` bytes of the input are new.
    async fn relocate(&mut self, arrived: usize) -> io::Result<NextAction> {
        let is_continued = self.unparsed.len() > arrived || self.session.is_in_transaction();
        let peer = self.session.client.address;
        let mut step =
            self.session.relocation.next_step(&self.service, peer, &self.unparsed, is_continued);
        // A client that moved without noticing could have `WAIT` confirm writes that were lost.
        if step != RelocationStep::Serve {
            let writes = self.queue.store.unconfirmed.confirm(&self.service, Duration::ZERO).await;
            if writes != Some(CommitStatus::Committed) {
                step = RelocationStep::CloseWithoutReply;
            }
        }

        let closes_after_reply = step == RelocationStep::CloseAfterReply;
        match step {
            RelocationStep::Serve => {}
            RelocationStep::Redirect(leader) => self.session.relocation.redirect_to = Some(leader),
            // The client then sees the end of the stream before it sends its next command.
            RelocationStep::CloseAfterReply => self.stream.set_cork(true)?,
            RelocationStep::CloseWithoutReply => return self.close_lingering().await,
        }

        let action = self.process_input().await?;
        self.session.relocation.redirect_to = None;
        if closes_after_reply {
            let is_complete = self.unparsed.is_empty() && !self.session.is_in_transaction();
            if action == NextAction::Continue && is_complete {
                return self.close_lingering().await;
            }
            self.stream.set_cork(false)?;
        }
        Ok(action)
    }

    async fn close_lingering(&mut self) -> io::Result<NextAction> {
        self.has_just_decided = false;
        timeout(STALL_TIME_MAX, self.stream.shutdown()).await??;
        // The connection ends either way.
        let _ = timeout(LINGER_TIME_MAX, copy(&mut self.stream, &mut sink())).await;
        Ok(NextAction::Close)
    }

    async fn run_wait(&mut self, wait: Wait) -> NextAction {
        match wait.run(&self.service, self.queue.store.unconfirmed, &mut self.out).await {
            Ok(()) => NextAction::Continue,
            Err(WritesInDoubt) => {
                let detail = "`WAIT` has closed a connection whose early replies may be lost";
                self.session.client.reporter.report(UnservedCause::FailedCommand, &detail);
                NextAction::Close
            }
        }
    }

    /// Accounts for the memory that a batch holds while it waits for its outcomes.
    #[inline]
    fn account_pending(&mut self, batch: &RequestBatch, progress: ParseProgress) {
        if !batch.is_empty() || !self.queue.store.is_complete() {
            let waiting = match batch.is_empty() {
                true => STORED_BYTES_PER_BYTE * self.queue.store.units.len(),
                false => progress.consumed * WAITING_BYTES_PER_BYTE,
            };
            self.memory.resize(self.unparsed.len() + waiting);
            self.has_just_decided = !progress.should_close;
        }
    }

    /// Advances `unauthenticated_for` by one tick. Returns an error message if the client has been
    /// unauthenticated for too long.
    fn check_auth_timeout(&mut self, unauthenticated_for: &mut Duration) -> Option<&'static str> {
        *unauthenticated_for += CHECK_INTERVAL;
        if self.session.client.access(&self.decider.principals()).is_known() {
            *unauthenticated_for = Duration::ZERO;
        }
        let is_late = *unauthenticated_for > COMMAND_TIME_MAX + CHECK_INTERVAL;
        is_late.then_some("NOAUTH no password arrived in time")
    }

    /// Runs the queued store commands, and encodes all replies into `out`. Long output is sent in
    /// parts. Returns the number of error replies.
    async fn write_replies(&mut self, batch: &RequestBatch) -> io::Result<u64> {
        loop {
            if !self.queue.store.is_complete() {
                let now = || self.decider.now();
                self.session
                    .query_store(&self.service, &self.decider, &mut self.queue.store, now)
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

    /// Accounts for the unparsed input plus `more` bytes. Returns false if that exceeds the memory
    /// budget.
    fn try_reserve_memory(&mut self, more: usize) -> bool {
        self.memory.try_resize_if_long(self.unparsed.len() + more)
    }

    fn idle_timeout_error(&self, idle: Duration) -> Option<&'static str> {
        // The first tick fires immediately, so `idle` can overstate the time by one interval.
        match self.unparsed.is_empty() {
            false if idle > COMMAND_TIME_MAX + CHECK_INTERVAL => {
                Some("ERR the rest of a command did not arrive in time")
            }
            true if idle > IDLE_TIME_MAX + CHECK_INTERVAL => {
                Some("ERR no command arrived for too long")
            }
            _ => None,
        }
    }

    /// Appends input to `unparsed`, and returns the number of bytes appended.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let input = &mut self.buffers.borrow_mut().input;
        let read_bytes = self.memory.read_max(READ_BYTES.min(INPUT_BYTES - self.unparsed.len()));
        let mut buffer = ReadBuf::new(&mut input[..read_bytes]);
        if self.read_ahead.poll_read(&mut self.stream, &mut buffer, context)?.is_pending() {
            self.has_just_decided = false;
            return Poll::Pending;
        }

        let arrived = buffer.filled();
        if !self.has_first_bytes && !arrived.is_empty() {
            self.has_first_bytes = true;
            self.session.client.reporter.check_protocol(arrived);
        }
        self.unparsed.reserve_exact(arrived.len());
        self.unparsed.extend_from_slice(arrived);
        Poll::Ready(Ok(arrived.len()))
    }

    fn parse(&mut self, batch: &mut RequestBatch) -> ParseProgress {
        let Self { session, service, unparsed, queue, .. } = self;
        let command = &mut self.buffers.borrow_mut().command;
        let progress = session.parse(service, unparsed, command, batch, queue);
        if unparsed.capacity() > RETAINED_BYTES_MAX {
            *unparsed = unparsed[progress.consumed..].to_vec();
        } else {
            unparsed.drain(..progress.consumed);
        }
        progress
    }

    /// Writes `out` from offset `sent`, or flushes if all is written. Reads ahead while the write
    /// is blocked.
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

    /// Sends all of `out`. Fails if the client stalls, or if there is no memory to keep the replies
    /// meanwhile.
    async fn send(&mut self) -> io::Result<()> {
        let mut sent = match self.stream.try_write(&self.out) {
            Ok(sent) => sent,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) => return Err(error),
        };

        while sent < self.out.len() || !self.stream.is_flushed() {
            if !self.try_reserve_memory(self.out.capacity() + self.queue.store.response.capacity())
            {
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
        if self.out.capacity() > RETAINED_BYTES_MAX {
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
    use tollkeeper_service::fuzz::{self, ServiceKind};

    use super::*;

    /// The keys are too many to be cleared in one step.
    #[tokio::test]
    async fn commands_behind_a_large_clear_see_it_and_its_count_is_exact() {
        let service = fuzz::service(ServiceKind::default(), 100);
        let serve = new_handler(SharedDecider::new(Protocol::Resp, &service), service);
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
        let service = fuzz::service(ServiceKind::default(), 100);
        let decider = SharedDecider::new(Protocol::Resp, &service);
        let serve = new_handler(decider, service);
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
