//! The driver: a background task that owns the socket.
//!
//! While the connection is below its in-flight limit, the driver takes requests from the queue and
//! coalesces them into writes. It passes each response to the waiting caller. If the connection is
//! lost, the driver reconnects. Requests wait during a connection attempt, and fail immediately
//! between attempts.
//!
//! If a response carries a permit or a reservation and its caller has given up, the driver releases
//! or cancels it. Requests with an idempotency key are exempt, because a retry gets the same permit
//! or reservation. Likewise, the driver removes an abandoned check from the queue for permits.
//!
//! In names, an *answer* is a response, and the type `Answer` is the response to a check. A `reply`
//! channel delivers a response to its caller.

use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{BuildHasher, Hasher};
use core::time::Duration;
use std::collections::HashMap;
use std::io::Error;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::error::{ClientError, ServerError};
use super::handshake::{Connection, READ_BYTES, ReadHalf, WriteHalf, open};
use super::node_state::NodeState;
use super::options::Event;
use crate::framing::next_frame;
use crate::header::{CALL_FIELD, Envelope, FLAGS_FIELD, Flags, OP_FIELD, Op};
use crate::limits::ANSWER_BYTES_MAX;
use crate::permit::Permit;
use crate::request::{Ping, Release, Reply, Request};
use crate::reservation::{FollowUp, Receipt, Step};
use crate::response::{Answer, Response};
use crate::wait::{Ticket, Wait};

/// No more commands are dequeued while this much output is unwritten.
const WRITE_BYTES_MAX: usize = 128 * 1024;
/// This many pending `WAIT`s do not count toward the in-flight limit. A node queues fewer checks.
const UNCOUNTED_WAITS_MAX: usize = 16_384;
/// The call id of requests whose responses are ignored: keep-alive pings, and `WAIT`s that leave the
/// queue.
const IGNORED_CALL: u64 = u64::MAX;
/// The call id of `NO_REPLY` requests. The server responds to these only with an error that closes
/// the connection. Connection-level errors have the same id, so the driver handles both alike.
const NO_REPLY_CALL: u64 = 0;

impl Envelope {
    /// A placeholder for the call id, which the driver assigns when it sends the frame.
    pub(super) const UNNUMBERED: Self = Self::Call(0);
}

/// An encoded request that is queued for the driver.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) frame: Bytes,
    /// `None` if the request gets no response, or is a `WAIT` whose response is ignored.
    pub(super) reply: Option<oneshot::Sender<Result<Bytes, ClientError>>>,
    /// Also receives the response if it carries a permit or a reservation.
    pub(super) copies: Option<AnswerCopySender>,
}

impl Command {
    pub(super) fn without_reply(frame: impl Into<Bytes>) -> Self {
        Self { frame: frame.into(), reply: None, copies: None }
    }
}

/// A channel for copies of responses that carry a permit or a reservation, even from abandoned
/// attempts. Only the code that makes all attempts of a request knows whether to release them.
pub(super) type AnswerCopySender = mpsc::Sender<Bytes>;

enum CloseReason {
    /// Every clone of the client was dropped.
    Dropped,
    Lost(String),
    /// The server sent `GOAWAY`, and all pending calls have finished.
    WentAway,
}

/// Serves `queue`, reconnecting as needed, until every clone of the client is dropped.
pub(super) async fn drive(
    state: Arc<NodeState>,
    connection: Option<Connection>,
    mut queue: mpsc::Receiver<Command>,
) {
    let mut connection = match connection {
        Some(connection) => connection,
        None => match reconnect(&state, &mut queue).await {
            Some(connection) => connection,
            None => return,
        },
    };

    loop {
        let mut driver = Driver::new(&state, connection);
        let close_reason = driver.run(&mut queue).await;
        for (_, pending_call) in driver.pending.drain() {
            let _ = pending_call.reply.send(Err(ClientError::Lost { addr: state.addr.clone() }));
        }
        drop(driver);

        match close_reason {
            CloseReason::Dropped => return,
            CloseReason::Lost(reason) => state.emit(&Event::Disconnected { reason }),
            CloseReason::WentAway => {
                state.emit(&Event::Disconnected { reason: "the server is going away".into() });
            }
        }

        // The server's instance id changes when the server starts without its previous counters.
        let before = state.instance();
        let Some(fresh) = reconnect(&state, &mut queue).await else { return };
        connection = fresh;
        state.count_reconnect();
        let instance_changed = state.instance() != before;
        state.emit(&Event::Reconnected { instance_changed });
    }
}

/// Connects with exponential backoff, failing the commands that arrive between attempts. Returns
/// `None` if the client is dropped.
async fn reconnect(state: &NodeState, queue: &mut mpsc::Receiver<Command>) -> Option<Connection> {
    let mut pause = state.options.backoff_min;
    loop {
        let error = match open(state).await {
            Ok(connection) => return Some(connection),
            Err(error) => error,
        };

        let until = Instant::now() + jittered(pause);
        pause = (pause * 2).min(state.options.backoff_max);
        loop {
            tokio::select! {
                command = queue.recv() => {
                    if let Some(reply) = command?.reply {
                        let _ = reply.send(Err(error.duplicate()));
                    }
                }
                () = sleep_until(until) => break,
            }
        }
    }
}

/// Returns a random duration between half of `pause` and `pause`, so that clients do not all
/// reconnect at the same moment.
fn jittered(pause: Duration) -> Duration {
    let random = std::collections::hash_map::RandomState::new().build_hasher().finish();
    let bits = f64::MANTISSA_DIGITS;
    let fraction = (random >> (u64::BITS - bits)) as f64 / (1u64 << bits) as f64;
    pause / 2 + (pause / 2).mul_f64(fraction)
}

struct PendingCall {
    reply: oneshot::Sender<Result<Bytes, ClientError>>,
    /// Whether the request has an idempotency key (`REQUEST_ID`), which is unrelated to its call
    /// id. If so, the caller may retry and get the same permit.
    has_id: bool,
    is_wait: bool,
    copies: Option<AnswerCopySender>,
}

/// Writes part of `output` and flushes. Cancel safe: `is_unflushed` records an interrupted flush.
async fn write(
    writer: &mut WriteHalf,
    output: &mut BytesMut,
    is_unflushed: &mut bool,
) -> Result<(), Error> {
    if !output.is_empty() {
        *is_unflushed = true;
        writer.write_buf(output).await?;
    }
    writer.flush().await?;
    *is_unflushed = false;
    Ok(())
}

fn has_request_id(frame: &[u8]) -> bool {
    let flags = frame.get(FLAGS_FIELD).and_then(|flags| flags.first_chunk().copied());
    flags.is_some_and(|flags| Flags(u16::from_le_bytes(flags)).contains(Flags::REQUEST_ID))
}

fn is_wait(frame: &[u8]) -> bool {
    frame.get(OP_FIELD) == Some(&Op::WAIT.0.to_le_bytes())
}

/// The state of one established connection.
struct Driver<'s> {
    state: &'s NodeState,
    reader: ReadHalf,
    writer: WriteHalf,
    /// Whether the writer may still be buffering bytes, as TLS does until it is flushed.
    is_unflushed: bool,
    input: BytesMut,
    output: BytesMut,
    pending: HashMap<u64, PendingCall>,
    /// How many of the pending calls are `WAIT`s.
    pending_waits: usize,
    next_call: u64,
    in_flight_max: usize,
    going_away: bool,
    last_read_at: Instant,
    last_write_at: Instant,
}

impl<'s> Driver<'s> {
    fn new(state: &'s NodeState, connection: Connection) -> Self {
        let Connection { reader, writer, input, in_flight_max } = connection;
        let now = Instant::now();
        Self {
            state,
            reader,
            writer,
            is_unflushed: false,
            input,
            output: BytesMut::with_capacity(READ_BYTES),
            pending: HashMap::new(),
            pending_waits: 0,
            next_call: 1,
            in_flight_max,
            going_away: false,
            last_read_at: now,
            last_write_at: now,
        }
    }

    async fn run(&mut self, queue: &mut mpsc::Receiver<Command>) -> CloseReason {
        // Frames may have arrived together with the `HELLO` response.
        if let Some(close_reason) = self.dispatch_answers() {
            return close_reason;
        }

        loop {
            if self.going_away && self.pending.is_empty() {
                return CloseReason::WentAway;
            }
            let has_capacity = !self.going_away && self.has_capacity();
            let has_output = !self.output.is_empty() || self.is_unflushed;
            self.input.reserve(READ_BYTES);
            let wake_at = self.next_timer_at();

            tokio::select! {
                command = queue.recv(), if has_capacity => {
                    let Some(command) = command else {
                        self.shut_down().await;
                        return CloseReason::Dropped;
                    };
                    self.send(command);
                    while self.has_capacity() && let Ok(command) = queue.try_recv() {
                        self.send(command);
                    }
                }
                read = self.reader.read_buf(&mut self.input) => match read {
                    Ok(0) if self.going_away && self.pending.is_empty() => return CloseReason::WentAway,
                    Ok(0) => return CloseReason::Lost("the server closed the connection".into()),
                    Ok(_) => {
                        self.last_read_at = Instant::now();
                        if let Some(close_reason) = self.dispatch_answers() {
                            return close_reason;
                        }
                    }
                    Err(error) => return CloseReason::Lost(error.to_string()),
                },
                written = write(&mut self.writer, &mut self.output, &mut self.is_unflushed),
                    if has_output =>
                {
                    self.last_write_at = Instant::now();
                    if let Err(error) = written {
                        return CloseReason::Lost(error.to_string());
                    }
                }
                () = sleep_until(wake_at) => {
                    if let Some(close_reason) = self.on_keep_alive_timer() {
                        return close_reason;
                    }
                }
            }
        }
    }

    fn has_capacity(&self) -> bool {
        let in_flight = self.pending.len() - self.pending_waits.min(UNCOUNTED_WAITS_MAX);
        in_flight < self.in_flight_max && self.output.len() < WRITE_BYTES_MAX
    }

    /// Closes the connection after writing the remaining output, which may include `NO_REPLY`
    /// requests such as a final release.
    async fn shut_down(&mut self) {
        let rest = async {
            self.writer.write_all_buf(&mut self.output).await?;
            self.writer.shutdown().await
        };
        let _ = timeout(self.state.options.stalled_after, rest).await;
    }

    fn send(&mut self, command: Command) {
        // The caller gave up while the request was queued, so it must not be charged.
        if command.reply.as_ref().is_some_and(oneshot::Sender::is_closed) {
            return;
        }

        // The stall timeout starts with the first pending call.
        if self.pending.is_empty() && command.reply.is_some() {
            self.last_read_at = Instant::now();
        }

        let is_wait = is_wait(&command.frame);
        let call = match command.reply {
            Some(reply) => {
                let call = self.next_call;
                self.next_call += 1;
                let has_id = has_request_id(&command.frame);
                let copies = command.copies;
                self.pending.insert(call, PendingCall { reply, has_id, is_wait, copies });
                self.pending_waits += usize::from(is_wait);
                call
            }
            None if is_wait => IGNORED_CALL,
            None => NO_REPLY_CALL,
        };

        let (before, after) = command.frame.split_at(CALL_FIELD.start);
        self.output.extend_from_slice(before);
        self.output.extend_from_slice(&call.to_le_bytes());
        self.output.extend_from_slice(after.get(CALL_FIELD.len()..).unwrap_or_default());
    }

    /// Delivers every complete frame in `input`. Returns a reason if the connection must close.
    fn dispatch_answers(&mut self) -> Option<CloseReason> {
        loop {
            let (header, consumed) = match next_frame(&self.input, ANSWER_BYTES_MAX) {
                Ok(Some((frame, consumed))) => (frame.header, consumed),
                Ok(None) => return None,
                Err(error) => return Some(CloseReason::Lost(error.to_string())),
            };
            let frame = self.input.split_to(consumed).freeze();

            if header.call == IGNORED_CALL {
                continue;
            }
            if header.call == NO_REPLY_CALL {
                if let Some(close_reason) = self.handle_unsolicited(header.op, &frame) {
                    return Some(close_reason);
                }
            } else if let Some(pending_call) = self.pending.remove(&header.call) {
                self.deliver(pending_call, header.flags, frame);
            }
        }
    }

    fn deliver(&mut self, pending_call: PendingCall, flags: Flags, frame: Bytes) {
        let PendingCall { reply, has_id, is_wait, copies } = pending_call;
        self.pending_waits -= usize::from(is_wait);
        let has_acquired = flags.contains(Flags::PERMIT) || flags.contains(Flags::RESERVATION);
        if has_acquired && let Some(copies) = copies {
            // All attempts get the same permit or reservation, so a full channel already has it.
            let _ = copies.try_send(frame.clone());
        }

        let Err(Ok(frame)) = reply.send(Ok(frame)) else { return };
        if let Some(ticket) = provisional_ticket(&frame) {
            self.send(leave_command(ticket));
        } else if !has_id {
            self.release_abandoned(&frame);
        }
    }

    /// Releases the permits and reservations in a response that no caller is waiting for.
    fn release_abandoned(&mut self, frame: &[u8]) {
        match super::decode_response(frame) {
            Ok(Response::Check(answer)) => self.release(&answer),
            Ok(Response::Batch(batch)) => {
                for item in batch.items {
                    if let Ok(Response::Check(answer)) = Response::decode(&item) {
                        self.release(&answer);
                    }
                }
            }
            _ => {}
        }
    }

    fn release(&mut self, answer: &Answer<'_>) {
        let reply = Reply::None;
        let request = match (answer.permit, answer.receipt) {
            (Some(Permit { id: permit, .. }), _) => Request::Release(Release { permit, reply }),
            (_, Some(Receipt { id: reservation, .. })) => {
                Request::FollowUp(FollowUp { reservation, step: Step::Cancel, reply })
            }
            (None, None) => return,
        };

        let mut frame = Vec::new();
        if request.encode(Envelope::Call(NO_REPLY_CALL), &mut frame).is_ok() {
            self.output.extend_from_slice(&frame);
        }
    }

    fn handle_unsolicited(&mut self, op: Op, frame: &[u8]) -> Option<CloseReason> {
        match super::decode_response(frame) {
            Ok(Response::GoAway(goaway)) => {
                self.going_away = true;
                self.state.emit(&Event::GoAway { message: goaway.message.to_string() });
                None
            }
            Ok(Response::Error(error)) => {
                Some(CloseReason::Lost(ServerError::from_wire(&error).to_string()))
            }
            // Ignore other unsolicited frames, which a later server version may send.
            Ok(_) | Err(ClientError::BadAnswer(_)) if op.is_answer() => None,
            _ => Some(CloseReason::Lost("the server sent a request".into())),
        }
    }

    /// Returns when to ping an idle connection, or to give up on a stalled one.
    fn next_timer_at(&self) -> Instant {
        let options = &self.state.options;
        if self.pending.is_empty() {
            self.last_write_at.max(self.last_read_at) + options.keep_alive
        } else {
            self.last_read_at + options.stalled_after
        }
    }

    fn on_keep_alive_timer(&mut self) -> Option<CloseReason> {
        if Instant::now() < self.next_timer_at() {
            return None;
        }
        if !self.pending.is_empty() {
            return Some(CloseReason::Lost("the server is not responding".into()));
        }

        let ping = Ping { payload: &[] };
        let mut frame = Vec::new();
        if ping.encode(Envelope::Call(IGNORED_CALL), &mut frame).is_ok() {
            self.output.extend_from_slice(&frame);
        }
        self.last_write_at = Instant::now();
        None
    }
}

/// Returns the command that removes the check with `ticket` from the queue.
pub(super) fn leave_command(ticket: Ticket) -> Command {
    Command::without_reply(wait_frame(ticket, Duration::ZERO))
}

pub(super) fn wait_frame(ticket: Ticket, timeout: Duration) -> Vec<u8> {
    let timeout_nanos = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
    let mut frame = Vec::new();
    // Encoding a `WAIT` never fails.
    let _ = Wait { ticket, timeout_nanos }.encode(Envelope::UNNUMBERED, &mut frame);
    frame
}

/// Returns the ticket in `frame` if it is a provisional denial.
pub(super) fn provisional_ticket(frame: &[u8]) -> Option<Ticket> {
    let (frame, _) = next_frame(frame, ANSWER_BYTES_MAX).ok()??;
    Ticket::take(&mut frame.message(), Flags::WAITING)
}
