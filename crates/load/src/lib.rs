//! The load generator for `tollkeeper bench` and the benchmarks. All connections run on one thread.
//!
//! A closed loop sends nothing while the server stalls, so its latencies hide most of the stall
//! (coordinated omission). Setting a rate selects an open loop, which measures the stall in full.
//!
//! | loop | a check is sent | latency is measured from |
//! | --- | --- | --- |
//! | closed | after each response, so the number in flight is fixed | when it was sent |
//! | open | on a fixed-rate schedule, on any connection with capacity | when it was due |

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

mod binary;
mod connection;
mod pacer;
mod schedule;
#[cfg(test)]
mod tests;
mod timer;

use std::cell::RefCell;
use std::io;
use std::num::NonZeroU64;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, timeout};
use tollkeeper_protocol::client::socket_path;
use tollkeeper_protocol::client::tls::{self, ClientConfig};

use self::binary::BinaryProtocol;
use self::connection::LoadConnection;
pub use self::connection::{KEY_DIGITS, KEYS_MAX, LoadProtocol, LoadResponse};
use tollkeeper_platform::tls::{Encrypted, Plain, Stream, Unix, UnixConnection};

use self::pacer::Pacer;
use self::schedule::Schedule;
use self::timer::PreciseTimer;

/// The maximum rate in checks per second, which is more than one thread can send.
pub const RATE_MAX: u64 = 100_000_000;

/// Longer latencies are clamped to this value.
const LATENCY_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The histogram's precision in significant decimal digits.
const LATENCY_DIGITS: u8 = 3;

/// How long to wait for a connection or a handshake, or for the next response once the run's time
/// or schedule has ended.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// Addresses as `host:port` or `unix:/path`, assigned to connections round-robin.
    pub servers: Vec<String>,
    /// Ignored for Unix sockets.
    pub tls: Option<Arc<ClientConfig>>,
    /// The token with which to authenticate as a principal.
    pub token: Option<String>,
    pub connections: usize,
    /// The maximum number of checks in flight per connection.
    pub in_flight: usize,
    /// The number of distinct keys, from which each check picks at random.
    pub key_count: u64,
    /// Whether the n-th key is about 1/n as likely as the first. Otherwise keys are uniformly
    /// distributed.
    pub is_zipf: bool,
    /// Whether each check is a reservation followed by its settlement.
    pub uses_reservations: bool,
    /// Whether checks are sent as the client libraries' middleware sends a first attempt: with an
    /// idempotency key and a deadline, asking for numbers and headers. Excludes
    /// `uses_reservations`.
    pub is_like_client: bool,
    /// How long a caller waits. Unless `is_like_client`, this also flags each check as a last
    /// attempt, so that the server responds within the deadline.
    pub deadline: Option<Duration>,
    /// Checks per second over all connections. `None` runs a closed loop.
    pub rate: Option<NonZeroU64>,
    pub stop_condition: StopCondition,
    /// The class to check. `None` skips the handshake and sends frames of the same size, for an
    /// echo server.
    pub target: Option<LoadTarget>,
}

#[derive(Clone, Debug)]
pub struct LoadTarget {
    pub api: String,
    /// The name of a class, or a method and a path such as `GET /users`.
    pub class: String,
}

impl LoadTarget {
    /// Returns the method and the path, unless the target names a class.
    fn route(&self) -> Option<[&str; 2]> {
        self.class.split_once(' ').map(<[_; 2]>::from)
    }
}

#[derive(Clone, Copy, Debug)]
pub enum StopCondition {
    Requests(u64),
    Elapsed(Duration),
}

#[derive(Clone, Debug)]
pub struct LoadReport {
    pub allowed: u64,
    /// The allowed checks to which no limit applied.
    pub unmatched: u64,
    pub denied: u64,
    /// Checks that failed, or were allowed without a decision (fail open).
    pub errors: u64,
    /// The cause of the first error, if the protocol states one.
    pub first_error: Option<String>,
    /// Checks that were due, but for which no connection had capacity before the run ended.
    pub unsent: u64,
    /// Whether an open loop left checks unsent or ended significantly late.
    pub has_missed_rate: bool,
    /// The time from the start of the run until the last response.
    pub elapsed: Duration,
    /// Nanoseconds from when a check was due (in a closed loop, sent) until its response was read.
    /// An unsent check counts until the end of the run.
    pub latency: Histogram<u64>,
}

impl LoadReport {
    fn empty() -> Self {
        let latency = Histogram::new_with_bounds(1, LATENCY_MAX.as_nanos() as u64, LATENCY_DIGITS);
        Self {
            allowed: 0,
            unmatched: 0,
            denied: 0,
            errors: 0,
            first_error: None,
            unsent: 0,
            has_missed_rate: false,
            elapsed: Duration::ZERO,
            latency: latency.expect("the bounds are in order"),
        }
    }

    pub fn responses(&self) -> u64 {
        self.allowed + self.denied + self.errors
    }

    /// Returns responses per second.
    pub fn throughput(&self) -> f64 {
        self.responses() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// Returns the latency in nanoseconds at `fraction`, which is between 0 and 1.
    pub fn latency_quantile(&self, fraction: f64) -> u64 {
        self.latency.value_at_quantile(fraction)
    }
}

/// A response counter that another thread, such as a progress bar, can read during a run.
#[derive(Debug, Default)]
pub struct LoadProgress {
    responses: AtomicU64,
}

impl LoadProgress {
    pub fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }
}

/// Runs `load` over the binary protocol, and blocks until it ends.
///
/// # Errors
///
/// Fails if a connection fails, a server does not know the target, or responses stop arriving.
pub fn run(load: &LoadPlan, progress: &Arc<LoadProgress>) -> io::Result<LoadReport> {
    run_with(load, progress, async |stream| BinaryProtocol::prepare(stream, load).await)
}

/// Runs `load` over the protocol that `prepare` returns for each new connection. That protocol is
/// responsible for the plan's `token`, `uses_reservations`, `is_like_client`, `deadline` and
/// `target`.
///
/// # Errors
///
/// See [`run`].
pub fn run_with<P: LoadProtocol + 'static>(
    load: &LoadPlan,
    progress: &Arc<LoadProgress>,
    prepare: impl AsyncFn(&mut Stream) -> io::Result<P>,
) -> io::Result<LoadReport> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let mut timer = PreciseTimer::new()?;
        let mut connections = Vec::new();
        for (seed, server) in (0..load.connections as u64).zip(load.servers.iter().cycle()) {
            let mut stream = timeout(IDLE_TIME_MAX, connect(server, load.tls.as_ref())).await??;
            let protocol = timeout(IDLE_TIME_MAX, prepare(&mut stream)).await??;
            connections.push(LoadConnection::new(stream, protocol, load, seed));
        }
        drive(load, progress, connections, async |span| timer.sleep(span).await).await
    })
}

async fn connect(server: &str, config: Option<&Arc<ClientConfig>>) -> io::Result<Stream> {
    if let Some(path) = socket_path(server)? {
        let stream = UnixStream::connect(path).await?.into_std()?;
        return UnixConnection::new(stream).map(Unix);
    }

    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    let Some(config) = config else { return Ok(Plain(stream)) };
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host).trim_matches(['[', ']']);
    let stream = tls::connect(Arc::clone(config), host, stream).await?;
    Ok(Encrypted(Box::new(stream.into())))
}

/// The state that all connections of a run share.
struct LoadRun {
    pacer: Pacer,
    report: RefCell<LoadReport>,
    progress: Arc<LoadProgress>,
}

/// Runs the connections until the load ends. Must be called within a [`LocalSet`].
async fn drive<S: AsyncRead + AsyncWrite + Unpin + 'static, P: LoadProtocol + 'static>(
    load: &LoadPlan,
    progress: &Arc<LoadProgress>,
    connections: Vec<LoadConnection<S, P>>,
    sleep: impl AsyncFnMut(Duration) -> io::Result<()>,
) -> io::Result<LoadReport> {
    let report = RefCell::new(LoadReport::empty());
    let schedule = load.rate.map(|rate| Schedule::new(rate, load.stop_condition));
    let started_at = Instant::now();
    let pacer = Pacer::new(started_at, load.stop_condition, schedule);
    let run = Rc::new(LoadRun { pacer, report, progress: Arc::clone(progress) });

    let mut tasks = JoinSet::new();
    for connection in connections {
        tasks.spawn_local(connection.run(Rc::clone(&run)));
    }
    let mut all_finished = pin!(async {
        while let Some(ended) = tasks.join_next().await {
            ended.map_err(io::Error::other)??;
        }
        io::Result::Ok(())
    });

    let Some(schedule) = schedule else {
        // A stall during a timed run is part of the measurement, however long the stall is.
        let run_time = match load.stop_condition {
            StopCondition::Elapsed(elapsed) => elapsed,
            StopCondition::Requests(_) => Duration::ZERO,
        };
        match timeout(run_time, &mut all_finished).await {
            Ok(ended) => ended?,
            Err(_) => drain_responses(all_finished, &run).await?,
        }
        return Ok(LoadReport { elapsed: started_at.elapsed(), ..run.report.borrow().clone() });
    };
    tokio::select! {
        ended = &mut all_finished => ended?,
        paced = run.pacer.run(schedule, sleep) => {
            paced?;
            drain_responses(all_finished, &run).await?;
        }
    }

    let mut report = LoadReport { elapsed: started_at.elapsed(), ..run.report.borrow().clone() };
    report.unsent = schedule.checks() - run.pacer.sent();
    for (due_after, checks) in schedule.groups_from(run.pacer.sent()) {
        let waited = report.elapsed.saturating_sub(due_after);
        report.latency.saturating_record_n(waited.as_nanos() as u64, checks);
    }
    report.has_missed_rate = report.unsent > 0 || schedule.is_overrun(report.elapsed);
    Ok(report)
}

/// Waits for the outstanding responses. Fails if none arrives for `IDLE_TIME_MAX`.
async fn drain_responses(
    mut all_finished: impl Future<Output = io::Result<()>> + Unpin,
    run: &LoadRun,
) -> io::Result<()> {
    loop {
        let responses = run.report.borrow().responses();
        if let Ok(ended) = timeout(IDLE_TIME_MAX, &mut all_finished).await {
            return ended;
        }
        if run.report.borrow().responses() == responses {
            let sent = run.pacer.sent();
            return Err(io::Error::other(format!(
                "no response for {IDLE_TIME_MAX:?}; {sent} checks were sent, and {responses} \
                 answered"
            )));
        }
    }
}
