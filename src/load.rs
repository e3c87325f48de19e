//! Sends load over the binary protocol, for `tollkeeper bench` and the benches. Each connection
//! keeps a fixed number of checks in flight, as a gateway's worker would, and sends a new check for
//! each answer (a closed loop).

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tollkeeper_protocol::client::tls::{self, ClientConfig};
use tollkeeper_protocol::limits::{ANSWER_BYTES_MAX, IN_FLIGHT_MAX};
use tollkeeper_protocol::request::{Check, Form, Hello, Intent, Prepare};
use tollkeeper_protocol::reservation::{FollowUp, Reserve, Step, Usage};
use tollkeeper_protocol::{
    Decision, Envelope, Flags, Frame, Op, Reply, Request, ReservationState, Response, next_frame,
};

use crate::tls::Stream;

/// The load to send.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// Servers. Connections are spread over them in turn.
    pub servers: Vec<SocketAddr>,
    /// Speaks TLS with these settings.
    pub tls: Option<Arc<ClientConfig>>,
    /// Shows this token of a principal.
    pub token: Option<String>,
    /// Connections, each with its own checks in flight.
    pub connections: usize,
    /// Checks in flight on each connection.
    pub in_flight: usize,
    /// Number of different keys, chosen at random.
    pub keys: u64,
    /// Whether the n-th key has about 1/n of the chance of the first. Otherwise all have the same.
    pub is_zipf: bool,
    /// Whether to reserve and settle, instead of each check.
    pub reserves: bool,
    /// When to stop.
    pub until: Until,
    /// The class to check. `None` sends frames of the same size to a server that echoes them.
    pub target: Option<LoadTarget>,
}

/// An API and one of its classes.
#[derive(Clone, Debug)]
pub struct LoadTarget {
    /// The API.
    pub api: String,
    /// The class.
    pub class: String,
}

/// When a load ends.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// After this many checks.
    Requests(u64),
    /// After this long.
    Elapsed(Duration),
}

/// The results.
#[derive(Clone, Debug)]
pub struct LoadReport {
    /// Checks that passed.
    pub allowed: u64,
    /// Checks that were denied.
    pub denied: u64,
    /// Checks answered with an error, or let through without a decision.
    pub errors: u64,
    /// From the first check to the last answer.
    pub elapsed: Duration,
    /// From sending a check to reading its answer, in nanoseconds.
    pub latency: Histogram<u64>,
}

impl LoadReport {
    /// Answers received.
    pub fn answers(&self) -> u64 {
        self.allowed + self.denied + self.errors
    }

    /// Answers per second.
    pub fn rate(&self) -> f64 {
        self.answers() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// The latency, in nanoseconds, that this share of the answers did not exceed.
    pub fn latency_at(&self, share: f64) -> u64 {
        self.latency.value_at_quantile(share)
    }
}

/// Counts checks while the load runs, also for a progress bar.
#[derive(Debug, Default)]
pub struct LoadProgress {
    sent: AtomicU64,
    answered: AtomicU64,
}

impl LoadProgress {
    /// Answers so far.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }
}

/// Sends a load from one thread, until its end.
///
/// # Errors
/// If a connection fails or a server does not know the target.
pub fn run(load: &LoadPlan, progress: &Arc<LoadProgress>) -> io::Result<LoadReport> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut connections = Vec::new();
        for (seed, &server) in (0..load.connections as u64).zip(load.servers.iter().cycle()) {
            connections.push(LoadConnection::open(load, server, seed, Arc::clone(progress)).await?);
        }
        let began_at = Instant::now();
        let ends_at = match load.until {
            Until::Elapsed(elapsed) => Some(began_at + elapsed),
            Until::Requests(_) => None,
        };
        let tasks: Vec<_> = connections
            .into_iter()
            .map(|connection| tokio::spawn(connection.run(ends_at)))
            .collect();
        let mut report = LoadReport {
            allowed: 0,
            denied: 0,
            errors: 0,
            elapsed: Duration::ZERO,
            latency: histogram(),
        };
        for task in tasks {
            let counts = task.await.map_err(io::Error::other)??;
            report.allowed += counts.allowed;
            report.denied += counts.denied;
            report.errors += counts.errors;
            report.latency.add(counts.latency).map_err(io::Error::other)?;
        }
        report.elapsed = began_at.elapsed();
        Ok(report)
    })
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the bounds are in order")
}

/// Digits of a key. All keys are equally long, so that the frame's length never changes.
const KEY_DIGITS: usize = 8;

/// The most different keys that these digits can write.
pub const KEYS_MAX: u64 = 10_u64.pow(KEY_DIGITS as u32);

struct LoadTally {
    allowed: u64,
    denied: u64,
    errors: u64,
    latency: Histogram<u64>,
}

struct LoadConnection {
    stream: Stream,
    /// An encoded check. Only its call id and its key change.
    frame: Vec<u8>,
    key_at: usize,
    keys: u64,
    is_zipf: bool,
    in_flight: usize,
    random: u64,
    requests_max: Option<u64>,
    progress: Arc<LoadProgress>,
}

impl LoadConnection {
    async fn open(
        load: &LoadPlan,
        server: SocketAddr,
        seed: u64,
        progress: Arc<LoadProgress>,
    ) -> io::Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let mut stream = match &load.tls {
            None => Stream::Plain(stream),
            Some(config) => {
                let name = server.ip().to_string();
                let stream = tls::connect(Arc::clone(config), &name, stream).await?;
                Stream::Tls(Box::new(stream.into()))
            }
        };
        let (handle, layout) = match &load.target {
            Some(target) => prepare(&mut stream, target, load.token.as_deref()).await?,
            None => (1, 1),
        };
        let value = [b'0'; KEY_DIGITS];
        let values = [Some(&value[..])];
        let mut frame = Vec::new();
        let check = Check {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            handle,
            layout,
            id: None,
            deadline_nanos: None,
            costs: [][..].into(),
            values: values[..].into(),
        };
        let request = match load.reserves {
            true => Request::Reserve(Reserve {
                lease_nanos: None,
                at_least: [][..].into(),
                check: Check { costs: [2][..].into(), ..check },
            }),
            false => Request::Check(check),
        };
        request.encode(Envelope::Call(0), &mut frame).map_err(io::Error::other)?;
        let requests_max = match load.until {
            Until::Requests(requests) => Some(requests),
            Until::Elapsed(_) => None,
        };
        Ok(Self {
            stream,
            key_at: frame.len() - KEY_DIGITS,
            frame,
            keys: load.keys.max(1),
            is_zipf: load.is_zipf,
            in_flight: load.in_flight.clamp(1, IN_FLIGHT_MAX),
            random: seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1,
            requests_max,
            progress,
        })
    }

    async fn run(mut self, ends_at: Option<Instant>) -> io::Result<LoadTally> {
        let mut counts = LoadTally { allowed: 0, denied: 0, errors: 0, latency: histogram() };
        let mut sent_at = vec![Instant::now(); self.in_flight];
        let mut free: Vec<u64> = (0..self.in_flight as u64).collect();
        let (mut out, mut input) = (Vec::new(), vec![0; ANSWER_BYTES_MAX]);
        let (mut held, mut waiting) = (0, 0_usize);
        loop {
            let now = Instant::now();
            let ended = ends_at.is_some_and(|ends_at| now >= ends_at);
            while !ended && !free.is_empty() && self.may_send() {
                let Some(call) = free.pop() else { break };
                sent_at[call as usize] = now;
                self.push_check(call, &mut out);
                waiting += 1;
            }
            if waiting == 0 {
                return Ok(counts);
            }
            if !out.is_empty() {
                self.stream.write_all(&out).await?;
                self.stream.flush().await?;
                out.clear();
            }
            let stream = &mut self.stream;
            let read = poll_fn(|context| {
                let mut buffer = ReadBuf::new(&mut input[held..]);
                let polled = Pin::new(&mut *stream).poll_read(context, &mut buffer);
                polled.map_ok(|()| buffer.filled().len())
            })
            .await?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            held += read;
            let now = Instant::now();
            let mut done = 0;
            while let Some((frame, bytes)) =
                next_frame(&input[done..held], ANSWER_BYTES_MAX).map_err(io::Error::other)?
            {
                done += bytes;
                if frame.header.flags.contains(Flags::RESERVATION) {
                    push_settle(&frame, &mut out)?;
                    continue;
                }
                // The first byte of an answer is its decision, or the state of its reservation.
                let (op, first) = (frame.header.op, frame.body.first().copied().unwrap_or(0));
                match op == Op::CHECK.answer() || op == Op::RESERVE.answer() {
                    _ if frame.header.flags.contains(Flags::FAILED_OPEN) => counts.errors += 1,
                    true if first == Decision::Allow.to_wire() => counts.allowed += 1,
                    true => counts.denied += 1,
                    _ if op == Op::SETTLE.answer()
                        && first == ReservationState::Closed.to_wire() =>
                    {
                        counts.allowed += 1;
                    }
                    _ => counts.errors += 1,
                }
                let call = frame.header.call;
                let Some(&sent_at) = sent_at.get(call as usize) else {
                    return Err(io::Error::other("the server answered a call that was not made"));
                };
                counts.latency.saturating_record((now - sent_at).as_nanos() as u64);
                free.push(call);
                waiting -= 1;
                self.progress.answered.fetch_add(1, Ordering::Relaxed);
            }
            input.copy_within(done..held, 0);
            held -= done;
        }
    }

    fn may_send(&self) -> bool {
        let sent = self.progress.sent.fetch_add(1, Ordering::Relaxed);
        self.requests_max.is_none_or(|most| sent < most)
    }

    fn push_check(&mut self, call: u64, out: &mut Vec<u8>) {
        // xorshift64*: Vigna, "An experimental exploration of Marsaglia's xorshift generators".
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        let random = self.random.wrapping_mul(0x2545_F491_4F6C_DD1D);
        let mut key = match self.is_zipf {
            true => {
                (0.5 * (2.0 * self.keys as f64).powf(random as f64 / u64::MAX as f64) - 0.5) as u64
            }
            false => ((u128::from(random) * u128::from(self.keys)) >> 64) as u64,
        };
        for digit in self.frame[self.key_at..].iter_mut().rev() {
            *digit = b'0' + (key % 10) as u8;
            key /= 10;
        }
        self.frame[8..16].copy_from_slice(&call.to_le_bytes());
        out.extend_from_slice(&self.frame);
    }
}

/// Appends a SETTLE of the reservation in an answer, with the same call id. It uses less than was
/// reserved, so that the server has a refund to make.
fn push_settle(answer: &Frame<'_>, out: &mut Vec<u8>) -> io::Result<()> {
    let receipt = match Response::decode(&answer.message()) {
        Ok(Response::Check(answer)) => answer.receipt,
        _ => None,
    };
    let reservation = receipt.ok_or(io::ErrorKind::InvalidData)?.id;
    let step = Step::Settle([Usage { meter: "requests", amount: 1 }][..].into());
    let settle = FollowUp { reservation, step, reply: Reply::Wanted };
    settle.encode(Envelope::Call(answer.header.call), out).map_err(io::Error::other)
}

/// Does the handshake and prepares the target's handle.
async fn prepare(
    stream: &mut Stream,
    target: &LoadTarget,
    token: Option<&str>,
) -> io::Result<(u32, u64)> {
    let mut out = Vec::new();
    let hello = Request::Hello(Hello {
        version_min: 1,
        version_max: 1,
        client: "tollkeeper-bench",
        credential_scheme: if token.is_some() { Hello::TOKEN } else { 0 },
        credential: token.unwrap_or_default().as_bytes(),
    });
    let prepare = Request::Prepare(Prepare { api: &target.api, class: Some(&target.class) });
    for (call, request) in [(1, hello), (2, prepare)] {
        out.clear();
        request.encode(Envelope::Call(call), &mut out).map_err(io::Error::other)?;
        stream.write_all(&out).await?;
        let frame = read_frame(stream).await?;
        let Some((frame, _)) = next_frame(&frame, ANSWER_BYTES_MAX).map_err(io::Error::other)?
        else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        match Response::decode(&frame.message()).map_err(io::Error::other)? {
            Response::Prepare(prepared) => return Ok((prepared.handle, prepared.layout)),
            Response::Error(error) => {
                return Err(io::Error::other(format!("{}: {}", error.code, error.message)));
            }
            _ => {}
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

async fn read_frame(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 4];
    stream.read_exact(&mut frame).await.map_err(tls::explain)?;
    let length = u32::from_le_bytes([frame[0], frame[1], frame[2], frame[3]]) as usize;
    if !(16..=ANSWER_BYTES_MAX).contains(&length) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    frame.resize(length, 0);
    stream.read_exact(&mut frame[4..]).await?;
    Ok(frame)
}
