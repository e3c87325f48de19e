//! The driver task, which alone uses the socket.
//!
//! It takes requests from the queue while fewer than the maximum are in flight, and writes them
//! together. It passes each answer to the caller that waits for it. If the connection is lost, it
//! connects again. Requests wait during an attempt to connect, and fail at once between attempts.
//! If an answer brings a permit or a reservation and its caller has given up, the driver releases
//! or cancels it, unless the request has a request id.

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
use crate::header::{CALL_FIELD, Envelope, FLAGS_FIELD, Flags, Op};
use crate::limits::ANSWER_BYTES_MAX;
use crate::permit::Permit;
use crate::request::{Ping, Release, Reply, Request};
use crate::reservation::{FollowUp, Receipt, Step};
use crate::response::{Answer, Response};

/// The driver takes no more requests from the queue while this many bytes wait for the socket.
const WRITE_BYTES_MAX: usize = 128 * 1024;
/// The call id of a PING that only keeps the connection open. Its answer is ignored.
const KEEP_ALIVE_CALL: u64 = u64::MAX;
/// The call id of requests with NO_REPLY. The server answers them only with an error that closes
/// the connection. Errors about the connection itself have this id too, so the driver treats both
/// alike.
const NO_REPLY_CALL: u64 = 0;

impl Envelope {
    /// The envelope of a frame in a [`Command`]. The driver sets the call id when it sends it.
    pub(super) const UNNUMBERED: Self = Self::Call(0);
}

/// A request for the driver: a frame whose call id is not set yet, and where to send the answer.
/// `reply` is `None` if the request wants no answer.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) frame: Bytes,
    pub(super) reply: Option<oneshot::Sender<Result<Bytes, ClientError>>>,
    pub(super) copies: Option<AnswerCopySender>,
}

impl Command {
    /// The command for a request that the server does not answer.
    pub(super) fn without_reply(frame: impl Into<Bytes>) -> Self {
        Self { frame: frame.into(), reply: None, copies: None }
    }
}

/// Gets a copy of each answer that has a permit or a reservation, even if its try was given up.
/// Only the caller that sends all tries of a request knows whether to give those back.
pub(super) type AnswerCopySender = mpsc::Sender<Bytes>;

/// Why a connection ended.
enum CloseReason {
    /// All clients were dropped.
    Dropped,
    /// The connection was lost, for this reason.
    Lost(String),
    /// The server sent GOAWAY and has answered everything.
    WentAway,
}

/// Serves the queue until all clients are dropped. Connects first if `connection` is `None`.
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
                state.emit(&Event::Disconnected { reason: "the server left".into() });
            }
        }

        let before = state.instance();
        let Some(fresh) = reconnect(&state, &mut queue).await else { return };
        connection = fresh;
        state.count_reconnect();
        let instance_changed = state.instance() != before;
        state.emit(&Event::Reconnected { instance_changed });
    }
}

/// Tries to connect until it succeeds. The pauses grow, and requests fail at once during them.
/// `None` if all clients were dropped.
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

/// A random time between half of `pause` and all of it, so that the clients of a lost server do not
/// all connect at the same moment.
fn jittered(pause: Duration) -> Duration {
    let random = std::collections::hash_map::RandomState::new().build_hasher().finish();
    let bits = f64::MANTISSA_DIGITS;
    let fraction = (random >> (u64::BITS - bits)) as f64 / (1u64 << bits) as f64;
    pause / 2 + (pause / 2).mul_f64(fraction)
}

/// A caller that waits for an answer.
struct PendingCall {
    reply: oneshot::Sender<Result<Bytes, ClientError>>,
    /// Whether the request has a request id. The caller may then send it again, and gets the same
    /// permit.
    has_id: bool,
    copies: Option<AnswerCopySender>,
}

/// Writes some of the output and flushes it. A later call continues if this one is dropped.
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

/// Whether an encoded request has a request id.
fn has_request_id(frame: &[u8]) -> bool {
    let flags = frame.get(FLAGS_FIELD).and_then(|flags| flags.first_chunk().copied());
    flags.is_some_and(|flags| Flags(u16::from_le_bytes(flags)).contains(Flags::REQUEST_ID))
}

struct Driver<'s> {
    state: &'s NodeState,
    reader: ReadHalf,
    writer: WriteHalf,
    /// Whether the writer may buffer bytes until it is flushed, as TLS does.
    is_unflushed: bool,
    input: BytesMut,
    output: BytesMut,
    pending: HashMap<u64, PendingCall>,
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
            next_call: 1,
            in_flight_max,
            going_away: false,
            last_read_at: now,
            last_write_at: now,
        }
    }

    async fn run(&mut self, queue: &mut mpsc::Receiver<Command>) -> CloseReason {
        // Frames may have arrived together with the answer to HELLO.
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
            let wake_at = self.keep_alive_at();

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

    /// Whether another request may be taken from the queue.
    fn has_capacity(&self) -> bool {
        self.pending.len() < self.in_flight_max && self.output.len() < WRITE_BYTES_MAX
    }

    async fn shut_down(&mut self) {
        // Requests without an answer, such as a last RELEASE, must still be sent.
        let rest = async {
            self.writer.write_all_buf(&mut self.output).await?;
            self.writer.shutdown().await
        };
        let _ = timeout(self.state.options.stalled_after, rest).await;
    }

    /// Gives a request its call id and appends it to the output.
    fn send(&mut self, command: Command) {
        if command.reply.as_ref().is_some_and(oneshot::Sender::is_closed) {
            // The caller has given up, because its deadline passed in the queue. So the request
            // must not be charged.
            return;
        }

        if self.pending.is_empty() && command.reply.is_some() {
            // An answer is due from now on, so the time without one starts now.
            self.last_read_at = Instant::now();
        }

        let call = match command.reply {
            Some(reply) => {
                let call = self.next_call;
                self.next_call += 1;
                let has_id = has_request_id(&command.frame);
                self.pending.insert(call, PendingCall { reply, has_id, copies: command.copies });
                call
            }
            None => NO_REPLY_CALL,
        };

        let (before, after) = command.frame.split_at(CALL_FIELD.start);
        self.output.extend_from_slice(before);
        self.output.extend_from_slice(&call.to_le_bytes());
        self.output.extend_from_slice(after.get(CALL_FIELD.len()..).unwrap_or_default());
    }

    /// Passes on all complete frames that have arrived.
    fn dispatch_answers(&mut self) -> Option<CloseReason> {
        loop {
            let (header, consumed) = match next_frame(&self.input, ANSWER_BYTES_MAX) {
                Ok(Some((frame, consumed))) => (frame.header, consumed),
                Ok(None) => return None,
                Err(error) => return Some(CloseReason::Lost(error.to_string())),
            };
            let frame = self.input.split_to(consumed).freeze();

            if header.call == KEEP_ALIVE_CALL {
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

    /// Passes an answer with these flags to its caller.
    fn deliver(&mut self, pending_call: PendingCall, flags: Flags, frame: Bytes) {
        let PendingCall { reply, has_id, copies } = pending_call;
        let has_acquired = flags.contains(Flags::PERMIT) || flags.contains(Flags::RESERVATION);
        if has_acquired && let Some(copies) = copies {
            // All tries get the same permit or reservation, so a full channel has it already.
            let _ = copies.try_send(frame.clone());
        }

        if let Err(Ok(frame)) = reply.send(Ok(frame))
            && !has_id
        {
            // The caller has given up, so nobody would release the permit in this answer.
            self.release_abandoned(&frame);
        }
    }

    /// Ends the permits and the reservation in an answer whose caller has given up.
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

    /// Takes a frame that answers no call.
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
            // A later version may send other frames on its own; ignore them.
            Ok(_) | Err(ClientError::BadAnswer(_)) if op.is_answer() => None,
            _ => Some(CloseReason::Lost("the server sent a request".into())),
        }
    }

    /// When an idle connection needs a PING, or a busy one counts as lost.
    fn keep_alive_at(&self) -> Instant {
        let options = &self.state.options;
        if self.pending.is_empty() {
            self.last_write_at.max(self.last_read_at) + options.keep_alive
        } else {
            self.last_read_at + options.stalled_after
        }
    }

    fn on_keep_alive_timer(&mut self) -> Option<CloseReason> {
        if Instant::now() < self.keep_alive_at() {
            return None;
        }
        if !self.pending.is_empty() {
            return Some(CloseReason::Lost("the server is silent".into()));
        }

        let ping = Ping { payload: &[] };
        let mut frame = Vec::new();
        if ping.encode(Envelope::Call(KEEP_ALIVE_CALL), &mut frame).is_ok() {
            self.output.extend_from_slice(&frame);
        }
        self.last_write_at = Instant::now();
        None
    }
}
