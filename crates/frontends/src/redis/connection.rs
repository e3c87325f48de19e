//! The loop on one socket. It passes the bytes that it reads to a [`Session`], lets the service
//! decide, writes the replies, and closes the connection when a deadline passes.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tollkeeper_platform::tls::{Stream, StreamExt};
use tollkeeper_service::{Batch, Service, SharedDecider};

use crate::departure::report_if_left;
use crate::listener::{AcceptedConnection, ConnectionHandler};
use crate::reporter::{Loan, NO_MEMORY, WAITING_BYTES_PER_BYTE};
use crate::wakes::when_woken;

use super::parse::RedisCommand;
use super::queue::{KEPT_BYTES, ReplyQueue};
use super::session::{Progress, Session};
use super::{
    CHECK_EVERY, COMMAND_BYTES_MAX, COMMAND_TIME_MAX, IDLE_TIME_MAX, REPLY_BYTES_MAX,
    STALL_TIME_MAX, reply,
};

/// The most bytes of one read.
const READ_BYTES: usize = 64 * 1024;

/// Room for the start of the longest command, and for a read behind it.
const INPUT_BYTES: usize = COMMAND_BYTES_MAX + READ_BYTES;

/// After a read with this many bytes of commands, the other connections of the thread go first.
const TURN_BYTES: usize = 4096;

/// The ids of connections, counted from 1 for the whole process.
static IDS: AtomicU64 = AtomicU64::new(1);

/// How many connections there have been.
pub(super) fn count() -> u64 {
    IDS.load(Ordering::Relaxed) - 1
}

/// Buffers that the connections of a thread share. One connection at a time uses them.
struct ReadBuffers {
    input: Box<[u8]>,
    command: RedisCommand,
}

struct Connection {
    stream: Stream,
    session: Session,
    service: Arc<Service>,
    decider: Arc<SharedDecider>,
    buffers: Rc<RefCell<ReadBuffers>>,
    /// Bytes that were read and not parsed: the start of a command, or whole commands that wait for
    /// the replies before them.
    unread: Vec<u8>,
    queue: ReplyQueue,
    out: Vec<u8>,
    /// Whether the client's first bytes have arrived.
    is_greeted: bool,
    /// Whether the last read asked for a decision, and the connection has not waited for input since.
    has_just_decided: bool,
    /// The memory of its buffers.
    loan: Loan,
}

/// The requests of one read, not decided yet.
struct Parsed {
    batch: Batch,
    progress: Progress,
}

/// Returns what serves the connections of a thread.
pub(super) fn serve(decider: Arc<SharedDecider>, service: Arc<Service>) -> ConnectionHandler {
    let input = vec![0; INPUT_BYTES].into_boxed_slice();
    let buffers = Rc::new(RefCell::new(ReadBuffers { input, command: RedisCommand::default() }));
    Box::new(move |accepted| {
        let AcceptedConnection { stream, client, stopped } = accepted;
        let mut session = Session::new(IDS.fetch_add(1, Ordering::Relaxed), client);
        session.dialled = stream.local_ip().unwrap_or(session.dialled);
        let mut connection = Connection {
            loan: session.client.reporter.loan(),
            stream,
            session,
            service: Arc::clone(&service),
            decider: Arc::clone(&decider),
            buffers: Rc::clone(&buffers),
            unread: Vec::new(),
            queue: ReplyQueue::default(),
            out: Vec::new(),
            is_greeted: false,
            has_just_decided: false,
        };
        Box::pin(async move {
            let mut stopped = stopped;
            // A socket error ends the connection like a close: no client is left to tell.
            let stop = async move { drop(stopped.wait_for(|stop| *stop).await) };
            let ended = connection.run(when_woken(stop)).await;
            if connection.has_just_decided {
                let Connection { stream, session, .. } = &mut connection;
                report_if_left(stream, ended, &session.client.reporter).await;
            }
        })
    })
}

impl Connection {
    async fn run(&mut self, stop: impl Future<Output = ()>) -> io::Result<()> {
        let mut stop = pin!(stop);
        let mut is_stopping = false;
        let mut ticks = interval(CHECK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut idle = Duration::ZERO;
        let mut more = false;
        // How long a client has not shown the password that it needs.
        let mut unknown = Duration::ZERO;
        loop {
            let was_empty = self.unread.is_empty();
            let parsed = tokio::select! {
                biased;
                parsed = poll_fn(|context| self.poll_read(context, more)) => parsed?,
                // The client has replies to all commands that it had sent.
                () = std::future::ready(()), if is_stopping => return self.stream.shutdown().await,
                () = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    // The runtime looks for new input before the next read.
                    tokio::task::yield_now().await;
                    continue;
                }
                _ = ticks.tick() => {
                    idle += CHECK_EVERY;
                    let late = self.password_overdue(&mut unknown);
                    let Some(message) = self.overdue(idle).or(late) else { continue };
                    self.decider.count_dropped();
                    reply::error(&mut self.out, message);
                    return self.send().await;
                }
            };
            let Some(Parsed { mut batch, progress }) = parsed else { return Ok(()) };
            // The time for a command starts with its first byte.
            if progress.consumed > 0 || was_empty {
                idle = Duration::ZERO;
            }

            self.note_waiting(&batch, progress);
            if !batch.is_empty() {
                batch.decide().await;
            }
            if self.queue.commands > 0 {
                let errors = self.write_replies(&batch).await?;
                self.decider.count_requests(self.queue.commands, errors);
                if let Some(token) = self.queue.token {
                    let client = self.session.client.address.ip();
                    sleep(self.decider.token_pause(client, token)).await;
                }
                self.queue.clear();
                self.send().await?;
            }

            if progress.more {
                self.loan.note(self.unread.len());
            } else if !self.hold(self.session.transaction.bytes()) {
                reply::error(&mut self.out, &format!("OOM {NO_MEMORY}"));
                return self.send().await;
            }
            if progress.closes {
                return timeout(STALL_TIME_MAX, self.stream.shutdown()).await?;
            }
            more = progress.more;
            if more || is_stopping || progress.consumed >= TURN_BYTES {
                // The other connections of this thread go first.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Counts the memory of the requests that are about to wait for a decision, if there are any.
    #[inline(always)]
    fn note_waiting(&mut self, batch: &Batch, progress: Progress) {
        if !batch.is_empty() || !self.queue.store.is_answered() {
            // Commands for the store wait as they are, and get no larger.
            let waiting = match batch.is_empty() {
                true => 3 * self.queue.store.units.len(),
                false => progress.consumed * WAITING_BYTES_PER_BYTE,
            };
            self.loan.note(self.unread.len() + waiting);
            self.has_just_decided = !progress.closes;
        }
    }

    /// Adds a tick to the time for which the client has been `unknown`, or resets that time if the
    /// client is known. Returns the error for a client that is too late with its password.
    fn password_overdue(&mut self, unknown: &mut Duration) -> Option<&'static str> {
        *unknown += CHECK_EVERY;
        if self.session.client.access(&self.decider.principals()).is_known() {
            *unknown = Duration::ZERO;
        }
        let is_late = *unknown > COMMAND_TIME_MAX + CHECK_EVERY;
        is_late.then_some("NOAUTH no password arrived in time")
    }

    /// Writes the replies of the queue, and asks the store for those that are its. Returns how many
    /// are errors.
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
    fn hold(&mut self, more: usize) -> bool {
        self.loan.hold_if_long(self.unread.len() + more)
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

    /// Reads once and parses the commands. If the last call left `more` commands, it parses those
    /// without a read. Returns `None` if the client has closed the connection.
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        more: bool,
    ) -> Poll<io::Result<Option<Parsed>>> {
        let mut buffers = self.buffers.borrow_mut();
        let ReadBuffers { input, command } = &mut *buffers;
        let kept = self.unread.len();
        let mut arrived = kept;
        if more {
            input[..kept].copy_from_slice(&self.unread);
        } else {
            let headroom = self.loan.read_max(READ_BYTES.min(input.len() - kept));
            let mut buffer = ReadBuf::new(&mut input[kept..][..headroom]);
            if Pin::new(&mut self.stream).poll_read(context, &mut buffer)?.is_pending() {
                self.has_just_decided = false;
                return Poll::Pending;
            }
            arrived += buffer.filled().len();
            if arrived == kept {
                return Poll::Ready(Ok(None));
            }
            input[..kept].copy_from_slice(&self.unread);
            if !self.is_greeted {
                self.is_greeted = true;
                self.session.client.reporter.check_greeting(&input[..arrived]);
            }
        }
        let mut batch = Batch::new(&self.decider);
        let service = &*self.service;
        let input = &input[..arrived];
        let progress = self.session.parse(service, input, command, &mut batch, &mut self.queue);
        if self.unread.capacity() > KEPT_BYTES {
            self.unread = Vec::new();
        }
        self.unread.clear();
        self.unread.extend_from_slice(&input[progress.consumed..]);
        Poll::Ready(Ok(Some(Parsed { batch, progress })))
    }

    /// Sends all replies. Fails if the client reads none of them for too long.
    async fn send(&mut self) -> io::Result<()> {
        let mut sent = match self.stream.try_write(&self.out) {
            Ok(sent) => sent,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) => return Err(error),
        };
        while sent < self.out.len() || !self.stream.is_flushed() {
            self.hold(self.out.capacity() + self.queue.store.answer.capacity())
                .then_some(())
                .ok_or(io::ErrorKind::OutOfMemory)?;
            let rest = &self.out[sent..];
            let write = async {
                match rest.is_empty() {
                    true => self.stream.flush().await.map(|()| 0),
                    false => self.stream.write(rest).await,
                }
            };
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
    use tokio::sync::watch;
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
        tokio::join!(serve(accepted), client.read_to_string(&mut replies)).1.unwrap();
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
        serve(AcceptedConnection::trusted(stream, stopped)).await;
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, "+PONG\r\n".repeat(PINGS));
    }
}
