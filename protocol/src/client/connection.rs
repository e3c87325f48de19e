//! The driver task, which alone uses the socket.
//!
//! It takes requests from the queue while fewer than the maximum are in flight, and writes them
//! together. It passes each answer to the caller that waits for it. If the connection is lost, it
//! connects again. Requests wait during an attempt to connect, and fail at once between attempts.
//! If an answer brings a permit or a reservation and its caller has given up, the driver releases
//! or cancels it, unless the request has a request id.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{BuildHasher, Hasher};
use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::collections::HashMap;
use std::io::{Error, ErrorKind};
use std::path::Path;
use std::sync::{PoisonError, RwLock};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::address::socket_path;
use super::copy_io;
use super::error::{ClientError, ServerError};
use super::options::{Counters, Event, Options, ServerInfo};
use super::secrets::{SecretFiles, Secrets};
use crate::framing::next_frame;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{ANSWER_BYTES_MAX, IN_FLIGHT_MAX, VERSION_MAX, VERSION_MIN};
use crate::permit::Permit;
use crate::request::{Hello, Ping, Release, Reply, Request};
use crate::reservation::{FollowUp, Receipt, Step};
use crate::response::{Answer, HelloAnswer, Response};

/// The driver takes no more requests from the queue while this many bytes wait for the socket.
const WRITE_BYTES_MAX: usize = 128 * 1024;
/// Room for each read, in bytes.
const READ_BYTES: usize = 16 * 1024;
/// The call id of a PING that only keeps the connection open. Its answer is ignored.
const KEEP_ALIVE_CALL: u64 = u64::MAX;
/// The call id of requests with NO_REPLY. The server answers them only with an error that closes
/// the connection. Errors about the connection itself have this id too, so the driver treats both
/// alike.
const UNANSWERED_CALL: u64 = 0;

/// A request for the driver: a frame whose call id is not set yet, and where to send the answer.
/// `reply` is `None` if the request wants no answer.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) frame: Bytes,
    pub(super) reply: Option<oneshot::Sender<Result<Bytes, ClientError>>>,
    pub(super) grants: Option<Grants>,
}

/// Gets a copy of each answer to a request that has a permit or a reservation, even if the try was
/// given up. Only who sends all tries of a request knows whether to give that back.
pub(super) type Grants = mpsc::Sender<Bytes>;

/// Most settlements that wait for another try.
pub(super) const PENDING_MAX: usize = 10_000;
/// Most reports of meters that a reservation does not have.
const UNKNOWN_METERS_MAX: usize = 64;

/// What the driver and the clients share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) addr: String,
    pub(super) options: Options,
    /// The flags of HELLO.
    pub(super) hello: Flags,
    /// A place for each settlement that waits for another try.
    pub(super) pending_places: tokio::sync::Semaphore,
    /// Held by the one of them that is being sent.
    pub(super) pending_turn: tokio::sync::Mutex<()>,
    /// The messages about unknown meters that were reported.
    unknown_meters: std::sync::Mutex<Vec<String>>,
    secrets: Secrets,
    server: RwLock<Option<Arc<ServerInfo>>>,
    failed_open: AtomicU64,
    failed_closed: AtomicU64,
    reconnects: AtomicU64,
}

impl Shared {
    pub(super) fn new(addr: String, options: Options, files: SecretFiles, hello: Flags) -> Self {
        Self {
            addr,
            secrets: Secrets::new(files, options.clone()),
            options,
            hello,
            pending_places: tokio::sync::Semaphore::new(PENDING_MAX),
            pending_turn: tokio::sync::Mutex::default(),
            unknown_meters: std::sync::Mutex::default(),
            server: RwLock::new(None),
            failed_open: AtomicU64::new(0),
            failed_closed: AtomicU64::new(0),
            reconnects: AtomicU64::new(0),
        }
    }

    pub(super) fn server(&self) -> Arc<ServerInfo> {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.clone().expect("a client exists only after its first handshake")
    }

    /// The number that the node gave in the last handshake, if there was one.
    pub(super) fn node(&self) -> Option<u64> {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.as_ref().map(|server| server.node)
    }

    /// The options for one more connection to this node, which reports no events.
    pub(super) fn quiet_options(&self) -> Option<Options> {
        Some(Options { on_event: None, ..self.secrets.renewed().ok()? })
    }

    fn instance(&self) -> Option<[u8; 16]> {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.as_ref().map(|server| server.instance)
    }

    pub(super) fn has_local_answers(&self) -> bool {
        let server = self.server.read().unwrap_or_else(PoisonError::into_inner);
        server.as_ref().is_some_and(|server| server.features & HelloAnswer::LOCAL_ANSWERS != 0)
    }

    // `Relaxed`, because each counter is read by itself.
    pub(super) fn counters(&self) -> Counters {
        Counters {
            failed_open: self.failed_open.load(Ordering::Relaxed),
            failed_closed: self.failed_closed.load(Ordering::Relaxed),
            reconnects: self.reconnects.load(Ordering::Relaxed),
        }
    }

    pub(super) fn emit(&self, event: &Event) {
        if let Some(on_event) = &self.options.on_event {
            on_event(event);
        } else if let Some(line) = event.billing_line() {
            // Unlike `eprintln!`, this does not panic if standard error is closed.
            _ = std::io::Write::write_all(&mut std::io::stderr(), (line + "\n").as_bytes());
        }
    }

    pub(super) fn report_unknown_meter(&self, meter: &str, granted: &BTreeMap<String, u64>) {
        let known = granted.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        let mut message = format!(
            "the meter `{meter}` is not charged, because the reservation has only: {known}"
        );

        let mut reported = self.unknown_meters.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.len() >= UNKNOWN_METERS_MAX || reported.contains(&message) {
            return;
        }
        reported.push(message.clone());
        if reported.len() == UNKNOWN_METERS_MAX {
            message += "; further unknown meters are not logged";
        }
        drop(reported);

        self.emit(&Event::UnknownMeter { meter: meter.into(), message });
    }

    pub(super) fn failed_open_by_server(&self) {
        self.failed_open.fetch_add(1, Ordering::Relaxed);
        self.emit(&Event::FailedOpen { reason: "the server had no exact decision".into() });
    }

    pub(super) fn count_fallback(&self, allow: bool, error: &ClientError) {
        let reason = error.to_string();
        if allow {
            self.failed_open.fetch_add(1, Ordering::Relaxed);
            self.emit(&Event::FailedOpen { reason });
        } else {
            self.failed_closed.fetch_add(1, Ordering::Relaxed);
            self.emit(&Event::FailedClosed { reason });
        }
    }

    fn unreachable(&self, source: &Error) -> ClientError {
        ClientError::Unreachable { addr: self.addr.clone(), source: copy_io(source) }
    }
}

/// The two directions of a connection, with or without TLS.
type Reader = Box<dyn AsyncRead + Send + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection after its handshake, and the bytes that arrived after the answer to HELLO.
pub(super) struct Connection {
    reader: Reader,
    writer: Writer,
    input: BytesMut,
    in_flight_max: usize,
}

/// Connects and does the handshake, within the time that the options allow.
pub(super) async fn open(shared: &Shared) -> Result<Connection, ClientError> {
    match timeout(shared.options.connect_within, shake_hands(shared)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(shared.unreachable(&Error::from(ErrorKind::TimedOut))),
    }
}

async fn shake_hands(shared: &Shared) -> Result<Connection, ClientError> {
    let options = shared.secrets.renewed().map_err(|why| shared.unreachable(&why))?;
    let token = options.token.as_deref();
    let hello = Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        client: &shared.options.client,
        credential_scheme: if token.is_some() { Hello::TOKEN } else { 0 },
        credential: token.unwrap_or_default().as_bytes(),
    };
    let mut output = Vec::new();
    hello.encode(Envelope::Call(0), &mut output)?;
    shared.hello.set_in(&mut output);
    let io = |error: Error| shared.unreachable(&error);
    let (mut reader, mut writer) = connect(&shared.addr, &options).await.map_err(io)?;
    writer.write_all(&output).await.map_err(io)?;
    writer.flush().await.map_err(io)?;
    let mut input = BytesMut::with_capacity(READ_BYTES);
    let frame = loop {
        match next_frame(&input, ANSWER_BYTES_MAX) {
            Ok(Some((_, consumed))) => break input.split_to(consumed).freeze(),
            Ok(None) => {}
            Err(error) => return Err(ClientError::BadAnswer(error.to_decode_error())),
        }
        input.reserve(READ_BYTES);
        let read = reader.read_buf(&mut input).await;
        #[cfg(feature = "tls")]
        let read = read.map_err(super::tls::explain);
        if read.map_err(io)? == 0 {
            return Err(shared.unreachable(&Error::from(ErrorKind::UnexpectedEof)));
        }
    };
    let hello = match super::response(&frame)? {
        Response::Hello(hello) => hello,
        Response::Error(error) => {
            return Err(ClientError::refused(&error));
        }
        _ => return Err(ClientError::WrongAnswer),
    };
    let in_flight = usize::try_from(hello.maxima.in_flight()).unwrap_or(IN_FLIGHT_MAX);
    let info = ServerInfo {
        version: hello.version,
        capabilities: hello.capabilities,
        features: hello.features,
        instance: hello.instance,
        node: hello.node,
        principal: hello.principal.to_string(),
        server: hello.server.to_string(),
        maxima: hello.maxima,
    };
    *shared.server.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(info));
    Ok(Connection { reader, writer, input, in_flight_max: in_flight.clamp(1, IN_FLIGHT_MAX) })
}

/// Opens the socket, and does the handshake of TLS if the options ask for it and the socket is one
/// of TCP.
#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
async fn connect(addr: &str, options: &Options) -> Result<(Reader, Writer), Error> {
    if let Some(path) = socket_path(addr)? {
        return connect_unix(path).await;
    }
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    #[cfg(feature = "tls")]
    if let Some(config) = &options.tls {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        let host = host.trim_matches(['[', ']']);
        let stream = super::tls::connect(config.clone(), host, stream).await?;
        let (reader, writer) = tokio::io::split(stream);
        return Ok((Box::new(reader), Box::new(writer)));
    }
    let (reader, writer) = stream.into_split();
    Ok((Box::new(reader), Box::new(writer)))
}

#[cfg(unix)]
async fn connect_unix(path: &Path) -> Result<(Reader, Writer), Error> {
    let (reader, writer) = tokio::net::UnixStream::connect(path).await?.into_split();
    Ok((Box::new(reader), Box::new(writer)))
}

#[cfg(not(unix))]
async fn connect_unix(_: &Path) -> Result<(Reader, Writer), Error> {
    Err(Error::new(ErrorKind::Unsupported, "this system has no Unix sockets"))
}

/// Why a connection ended.
enum End {
    /// All clients were dropped.
    Dropped,
    /// The connection was lost, for this reason.
    Lost(String),
    /// The server sent GOAWAY and has answered everything.
    WentAway,
}

/// Serves the queue until all clients are dropped. Connects first if `connection` is `None`.
pub(super) async fn drive(
    shared: Arc<Shared>,
    connection: Option<Connection>,
    mut queue: mpsc::Receiver<Command>,
) {
    let mut connection = match connection {
        Some(connection) => connection,
        None => match reconnect(&shared, &mut queue).await {
            Some(connection) => connection,
            None => return,
        },
    };
    loop {
        let mut driver = Driver::new(&shared, connection);
        let end = driver.run(&mut queue).await;
        for (_, waiting) in driver.waiting.drain() {
            let _ = waiting.reply.send(Err(ClientError::Lost { addr: shared.addr.clone() }));
        }
        drop(driver);
        match end {
            End::Dropped => return,
            End::Lost(reason) => shared.emit(&Event::Disconnected { reason }),
            End::WentAway => {
                shared.emit(&Event::Disconnected { reason: "the server left".into() });
            }
        }
        let before = shared.instance();
        let Some(fresh) = reconnect(&shared, &mut queue).await else { return };
        connection = fresh;
        shared.reconnects.fetch_add(1, Ordering::Relaxed);
        let instance_changed = shared.instance() != before;
        shared.emit(&Event::Reconnected { instance_changed });
    }
}

/// Tries to connect until it succeeds. The pauses grow, and requests fail at once during them.
/// `None` if all clients were dropped.
async fn reconnect(shared: &Shared, queue: &mut mpsc::Receiver<Command>) -> Option<Connection> {
    let mut pause = shared.options.backoff_min;
    loop {
        let error = match open(shared).await {
            Ok(connection) => return Some(connection),
            Err(error) => error,
        };
        let until = Instant::now() + jittered(pause);
        pause = (pause * 2).min(shared.options.backoff_max);
        loop {
            tokio::select! {
                command = queue.recv() => {
                    if let Some(reply) = command?.reply {
                        let _ = reply.send(Err(error.copy()));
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
    pause / 2 + (pause / 2).mul_f64((random >> 11) as f64 / (1u64 << 53) as f64)
}

/// A caller that waits for an answer.
struct Waiting {
    reply: oneshot::Sender<Result<Bytes, ClientError>>,
    /// Whether the request has a request id. The caller may then send it again, and gets the same
    /// permit.
    has_id: bool,
    grants: Option<Grants>,
}

/// Writes some of the output and flushes it. A later call continues if this one is dropped.
async fn write(
    writer: &mut Writer,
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
    let flags = frame.get(6..8).and_then(|flags| flags.first_chunk().copied());
    flags.is_some_and(|flags| Flags(u16::from_le_bytes(flags)).contains(Flags::REQUEST_ID))
}

struct Driver<'s> {
    shared: &'s Shared,
    reader: Reader,
    writer: Writer,
    /// Whether the writer may hold bytes back until it is flushed, as TLS does.
    is_unflushed: bool,
    input: BytesMut,
    output: BytesMut,
    waiting: HashMap<u64, Waiting>,
    next_call: u64,
    in_flight_max: usize,
    going_away: bool,
    last_read_at: Instant,
    last_write_at: Instant,
}

impl<'s> Driver<'s> {
    fn new(shared: &'s Shared, connection: Connection) -> Self {
        let Connection { reader, writer, input, in_flight_max } = connection;
        let now = Instant::now();
        Self {
            shared,
            reader,
            writer,
            is_unflushed: false,
            input,
            output: BytesMut::with_capacity(READ_BYTES),
            waiting: HashMap::new(),
            next_call: 1,
            in_flight_max,
            going_away: false,
            last_read_at: now,
            last_write_at: now,
        }
    }

    async fn run(&mut self, queue: &mut mpsc::Receiver<Command>) -> End {
        // Frames may have arrived together with the answer to HELLO.
        if let Some(end) = self.take_answers() {
            return end;
        }
        loop {
            if self.going_away && self.waiting.is_empty() {
                return End::WentAway;
            }
            let has_room = !self.going_away
                && self.waiting.len() < self.in_flight_max
                && self.output.len() < WRITE_BYTES_MAX;
            let has_output = !self.output.is_empty() || self.is_unflushed;
            self.input.reserve(READ_BYTES);
            let wake_at = self.wake_at();
            tokio::select! {
                command = queue.recv(), if has_room => {
                    let Some(command) = command else {
                        // Requests without an answer, such as a last RELEASE, must still be sent.
                        let rest = async {
                            self.writer.write_all_buf(&mut self.output).await?;
                            self.writer.shutdown().await
                        };
                        let _ = timeout(self.shared.options.stalled_after, rest).await;
                        return End::Dropped;
                    };
                    self.send(command);
                    while self.waiting.len() < self.in_flight_max
                        && self.output.len() < WRITE_BYTES_MAX
                        && let Ok(command) = queue.try_recv()
                    {
                        self.send(command);
                    }
                }
                read = self.reader.read_buf(&mut self.input) => match read {
                    Ok(0) if self.going_away && self.waiting.is_empty() => return End::WentAway,
                    Ok(0) => return End::Lost("the server closed the connection".into()),
                    Ok(_) => {
                        self.last_read_at = Instant::now();
                        if let Some(end) = self.take_answers() {
                            return end;
                        }
                    }
                    Err(error) => return End::Lost(error.to_string()),
                },
                written = write(&mut self.writer, &mut self.output, &mut self.is_unflushed),
                    if has_output =>
                {
                    self.last_write_at = Instant::now();
                    if let Err(error) = written {
                        return End::Lost(error.to_string());
                    }
                }
                () = sleep_until(wake_at) => {
                    if let Some(end) = self.wake() {
                        return end;
                    }
                }
            }
        }
    }

    /// Gives a request its call id and appends it to the output.
    fn send(&mut self, command: Command) {
        if command.reply.as_ref().is_some_and(oneshot::Sender::is_closed) {
            // The caller has given up, because its deadline passed in the queue. So the request
            // must not be charged.
            return;
        }
        if self.waiting.is_empty() && command.reply.is_some() {
            // An answer is due from now on, so the time without one starts now.
            self.last_read_at = Instant::now();
        }
        let call = match command.reply {
            Some(reply) => {
                let call = self.next_call;
                self.next_call += 1;
                let has_id = has_request_id(&command.frame);
                self.waiting.insert(call, Waiting { reply, has_id, grants: command.grants });
                call
            }
            None => UNANSWERED_CALL,
        };
        let (before, after) = command.frame.split_at(8);
        self.output.extend_from_slice(before);
        self.output.extend_from_slice(&call.to_le_bytes());
        self.output.extend_from_slice(after.get(8..).unwrap_or_default());
    }

    /// Passes on all complete frames that have arrived.
    fn take_answers(&mut self) -> Option<End> {
        loop {
            let (header, consumed) = match next_frame(&self.input, ANSWER_BYTES_MAX) {
                Ok(Some((frame, consumed))) => (frame.header, consumed),
                Ok(None) => return None,
                Err(error) => return Some(End::Lost(error.to_string())),
            };
            let frame = self.input.split_to(consumed).freeze();
            if header.call == KEEP_ALIVE_CALL {
                continue;
            }
            if header.call == 0 {
                if let Some(end) = self.handle_unsolicited(header.op, &frame) {
                    return Some(end);
                }
            } else if let Some(Waiting { reply, has_id, grants }) =
                self.waiting.remove(&header.call)
            {
                if let Some(grants) = grants
                    && [Flags::PERMIT, Flags::RESERVATION]
                        .iter()
                        .any(|&flag| header.flags.contains(flag))
                {
                    // All tries get the same grant, so a full channel has it already.
                    let _ = grants.try_send(frame.clone());
                }
                if let Err(Ok(frame)) = reply.send(Ok(frame))
                    && !has_id
                {
                    // The caller has given up, so nobody would release the permit in this answer.
                    self.give_back(&frame);
                }
            }
        }
    }

    /// Ends the permits and the reservation in an answer whose caller has given up.
    fn give_back(&mut self, frame: &[u8]) {
        match super::response(frame) {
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
        if request.encode(Envelope::Call(UNANSWERED_CALL), &mut frame).is_ok() {
            self.output.extend_from_slice(&frame);
        }
    }

    fn handle_unsolicited(&mut self, op: Op, frame: &[u8]) -> Option<End> {
        match super::response(frame) {
            Ok(Response::GoAway(goaway)) => {
                self.going_away = true;
                self.shared.emit(&Event::GoAway { message: goaway.message.to_string() });
                None
            }
            Ok(Response::Error(error)) => {
                Some(End::Lost(ServerError::from_wire(&error).to_string()))
            }
            // A later version may send other frames on its own; ignore them.
            Ok(_) | Err(ClientError::BadAnswer(_)) if op.is_answer() => None,
            _ => Some(End::Lost("the server sent a request".into())),
        }
    }

    fn wake_at(&self) -> Instant {
        let options = &self.shared.options;
        if self.waiting.is_empty() {
            self.last_write_at.max(self.last_read_at) + options.keep_alive
        } else {
            self.last_read_at + options.stalled_after
        }
    }

    fn wake(&mut self) -> Option<End> {
        if Instant::now() < self.wake_at() {
            return None;
        }
        if !self.waiting.is_empty() {
            return Some(End::Lost("the server is silent".into()));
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
