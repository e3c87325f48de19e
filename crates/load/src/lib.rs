//! Sends load, for `tollkeeper bench` and the benches, in one of two ways.
//!
//! | loop | a check is sent | its latency counts from |
//! | --- | --- | --- |
//! | closed | for each answer, so that each connection keeps a fixed number in flight | when it was sent |
//! | open | when it is due at a fixed rate, on a connection that has room | when it was due |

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

/// The highest rate: more checks a second than one thread can send.
pub const RATE_MAX: u64 = 100_000_000;

/// A longer latency is recorded as this.
const LATENCY_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// So many significant digits of a latency are recorded.
const LATENCY_DIGITS: u8 = 3;

/// How long an open loop waits for any answer, once its last check was due.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// The load to send.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// Servers, as `host:port` or `unix:/path`. Connections are spread over them in turn.
    pub servers: Vec<String>,
    /// Speaks TLS with these settings, except on Unix sockets.
    pub tls: Option<Arc<ClientConfig>>,
    /// Shows this token of a principal.
    pub token: Option<String>,
    /// Connections, each with its own checks in flight.
    pub connections: usize,
    /// Checks in flight on each connection.
    pub in_flight: usize,
    /// Number of different keys, chosen at random.
    pub key_count: u64,
    /// Whether the n-th key has about 1/n of the chance of the first. Otherwise all have the same.
    pub is_zipf: bool,
    /// Whether to reserve and settle, instead of each check.
    pub uses_reservations: bool,
    /// How long a caller waits. Each check is then a last try, which the server answers in time.
    pub deadline: Option<Duration>,
    /// Checks a second on all connections together, in an open loop. `None` is a closed loop.
    pub rate: Option<NonZeroU64>,
    /// When to stop.
    pub stop_condition: StopCondition,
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
pub enum StopCondition {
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
    /// Checks that were due, but for which no connection had room before the load ended.
    pub unsent: u64,
    /// Whether an open loop did not keep up with its rate.
    pub has_missed_rate: bool,
    /// From the start to the last answer.
    pub elapsed: Duration,
    /// From when a check was sent, or was due, to reading its answer, in nanoseconds. An unsent
    /// check counts with the time that it had waited when the load ended.
    pub latency: Histogram<u64>,
}

impl LoadReport {
    fn empty() -> Self {
        let latency = Histogram::new_with_bounds(1, LATENCY_MAX.as_nanos() as u64, LATENCY_DIGITS);
        Self {
            allowed: 0,
            denied: 0,
            errors: 0,
            unsent: 0,
            has_missed_rate: false,
            elapsed: Duration::ZERO,
            latency: latency.expect("the bounds are in order"),
        }
    }

    /// Answers received.
    pub fn responses(&self) -> u64 {
        self.allowed + self.denied + self.errors
    }

    /// Answers per second.
    pub fn throughput(&self) -> f64 {
        self.responses() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// The latency, in nanoseconds, that this fraction of the answers did not exceed.
    pub fn latency_quantile(&self, fraction: f64) -> u64 {
        self.latency.value_at_quantile(fraction)
    }
}

/// Counts checks while the load runs, also for a progress bar.
#[derive(Debug, Default)]
pub struct LoadProgress {
    responses: AtomicU64,
}

impl LoadProgress {
    /// Answers so far.
    pub fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }
}

/// Sends a load over the binary protocol from one thread, until its end.
///
/// # Errors
/// If a connection fails, a server does not know the target, or an open loop gets no more answers.
pub fn run(load: &LoadPlan, progress: &Arc<LoadProgress>) -> io::Result<LoadReport> {
    run_with(load, progress, async |stream| BinaryProtocol::prepare(stream, load).await)
}

/// Like [`run`], in the protocol that `prepare` returns for each new connection. The plan's
/// `token`, `reserves` and `target` are left to that protocol.
///
/// # Errors
/// As for [`run`].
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
            let mut stream = connect(server, load.tls.as_ref()).await?;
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

/// What the connections of a load share.
struct LoadRun {
    pacer: Pacer,
    report: RefCell<LoadReport>,
    progress: Arc<LoadProgress>,
}

/// Runs the connections to the end of the load. It needs a [`LocalSet`].
async fn drive<S: AsyncRead + AsyncWrite + Unpin + 'static, P: LoadProtocol + 'static>(
    load: &LoadPlan,
    progress: &Arc<LoadProgress>,
    connections: Vec<LoadConnection<S, P>>,
    sleep: impl AsyncFnMut(Duration) -> io::Result<()>,
) -> io::Result<LoadReport> {
    let report = RefCell::new(LoadReport::empty());
    let schedule = load.rate.map(|rate| Schedule::new(rate, load.stop_condition));
    let began_at = Instant::now();
    let pacer = Pacer::new(began_at, load.stop_condition, schedule);
    let run = Rc::new(LoadRun { pacer, report, progress: Arc::clone(progress) });

    let mut tasks = JoinSet::new();
    for connection in connections {
        tasks.spawn_local(connection.run(Rc::clone(&run)));
    }
    let mut answered = pin!(async {
        while let Some(ended) = tasks.join_next().await {
            ended.map_err(io::Error::other)??;
        }
        io::Result::Ok(())
    });

    let Some(schedule) = schedule else {
        answered.await?;
        return Ok(LoadReport { elapsed: began_at.elapsed(), ..run.report.borrow().clone() });
    };
    tokio::select! {
        ended = &mut answered => ended?,
        paced = run.pacer.run(schedule, sleep) => {
            paced?;
            drain_responses(answered, &run).await?;
        }
    }

    let mut report = LoadReport { elapsed: began_at.elapsed(), ..run.report.borrow().clone() };
    report.unsent = schedule.checks() - run.pacer.sent();
    for (due_after, checks) in schedule.groups_from(run.pacer.sent()) {
        let waited = report.elapsed.saturating_sub(due_after);
        report.latency.saturating_record_n(waited.as_nanos() as u64, checks);
    }
    report.has_missed_rate = report.unsent > 0 || schedule.is_overrun(report.elapsed);
    Ok(report)
}

/// Waits for the last answers, as long as any come.
async fn drain_responses(
    mut answered: impl Future<Output = io::Result<()>> + Unpin,
    run: &LoadRun,
) -> io::Result<()> {
    loop {
        let answers = run.report.borrow().responses();
        if let Ok(ended) = timeout(IDLE_TIME_MAX, &mut answered).await {
            return ended;
        }
        if run.report.borrow().responses() == answers {
            let sent = run.pacer.sent();
            return Err(io::Error::other(format!(
                "no answer for {IDLE_TIME_MAX:?}; {sent} checks were sent, and {answers} answered"
            )));
        }
    }
}
