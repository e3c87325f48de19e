//! The admin port: health probes, metrics, the JSON API and the web console.
//!
//! Probes need no credentials, and any client that may connect can read the statistics. All other
//! endpoints require a permission, as listed in `AdminPort::ROUTES`. Customers' keys are shown only
//! with `admin`, or with `credits` in statements.
//!
//! [`tollkeeper_frontends::http`] serves the port on one thread. That thread must stay responsive
//! to probes, so handlers move expensive work to blocking threads.
//!
//! The CLI shares the types in [`bodies`]. This crate is internal to the `tollkeeper` binary, and
//! is not a public API.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

pub mod bodies;

pub mod batches;

pub mod humanize;

mod cluster;

mod policy;

mod deletions;

mod joining;

mod changes;

mod overrides;

mod identities;

mod reset;

mod input;
mod lists;

mod principals;

mod credits;

mod explain;

mod usage;

mod limit_state;

mod history;

mod blocking;

mod status;

mod top;

mod tail;

mod decisions;

mod stages;

mod problems;

mod redis;

mod console;

mod stats;

mod for_tests;

mod monitor;

#[cfg(any(test, fuzzing))]
mod fuzz;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

use std::io;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use tollkeeper_frontends::http::AllowedHosts;
use tollkeeper_frontends::http::body::BODY_TIME_MAX;
use tollkeeper_frontends::http::checks::{self, HasDecider};
use tollkeeper_frontends::http::connection::{PortLimits, encode_refusal, serve};
use tollkeeper_frontends::http::health::{self, NotReady};
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond, respond_json};
use tollkeeper_frontends::http::route::HttpRoute;
use tollkeeper_frontends::http::router::Port;
use tollkeeper_frontends::{ConnectionRefusal, Endpoints, Frontend, Listener, PortAccess};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_platform::metrics::export;
use tollkeeper_policy::{Permissions, Principals};
use tollkeeper_service::{Connections, Service, SharedDecider, TakenSnapshot, TokenValidity};

use blocking::BlockingQueue;
use bodies::{BATCH_BYTES_MAX, POLICY_BODY_BYTES_MAX, Status};

pub use console::{Bar, STYLE, bar_chart, render_message, stat_tile};
pub use joining::JoiningPort;

pub use monitor::NodeMonitor;

/// A connection beyond this number waits until another closes, which `SLOTS` ensures is soon.
const CONNECTIONS_MAX: u64 = 256;

/// The number of connections that are served at once. A further connection evicts one that is
/// waiting for its client. With fewer slots, a connection flood could evict a probe before its
/// request arrives.
const SLOTS: usize = 240;

const _: () = assert!((SLOTS as u64) < CONNECTIONS_MAX);

const LIMITS: PortLimits = PortLimits {
    head_bytes: 16 * 1024,
    headers: 64,
    head_timeout: Duration::from_secs(5),
    // Bounds how long one client can hold a slot.
    connection_lifetime: Duration::from_secs(20),
    close_timeout: Duration::from_millis(500),
    requests_per_yield: 1,
    http2: false,
    fast_path: false,
    slots: Some(SLOTS),
};

// The slowest permitted head and body must fit within a connection's lifetime.
const _: () = assert!(
    LIMITS.head_timeout.as_millis() + BODY_TIME_MAX.as_millis()
        < LIMITS.connection_lifetime.as_millis()
);

struct AdminPort {
    service: Arc<Service>,
    monitor: Arc<NodeMonitor>,
    decider: Arc<SharedDecider>,
    hosts: AllowedHosts,
    key_digests: Arc<history::KeyDigestCache>,
    /// Compiles policies for comparison.
    compile_queue: BlockingQueue,
    /// Renders the metrics, the status and the policy page, which grow with the number of limits.
    report_queue: BlockingQueue,
    /// Runs scans, such as of all totals or all Redis keys.
    search_queue: BlockingQueue,
}

impl Port for AdminPort {
    const ROUTES: &'static [HttpRoute<Self>] = &[
        HttpRoute::get("/metrics", &metrics),
        HttpRoute::probe("/livez", &health::live::<Self>),
        HttpRoute::probe("/readyz", &ready),
        HttpRoute::probe("/healthz", &ready),
        HttpRoute::probe("/healthcheck", &ready),
        HttpRoute::probe("/leaderz", &leader_probe),
        HttpRoute::get("/v1/status", &status),
        HttpRoute::post("/v1/check", &checks::check::<Self>).requires(Permissions::CHECK),
        HttpRoute::post("/v1/peek", &checks::peek::<Self>).requires(Permissions::PEEK),
        HttpRoute::post("/v1/explain", &explain::explain).requires(Permissions::PEEK),
        HttpRoute::post("/v1/usage", &usage::usage).requires(Permissions::PEEK),
        HttpRoute::post("/v1/reset", &reset::reset).requires(Permissions::ADJUST),
        HttpRoute::post("/v1/top", &top::top).requires(Permissions::PEEK),
        HttpRoute::change("/v1/tail", &tail::tail)
            .with_body_bytes_max(tail::QUERY_BYTES_MAX)
            .with_long_response(),
        HttpRoute::post("/v1/history/totals", &history::totals).requires(Permissions::PEEK),
        HttpRoute::post("/v1/history/denials", &history::denials).requires(Permissions::PEEK),
        HttpRoute::change("/v1/history/erase", &history::erase).with_long_response(),
        HttpRoute::file("/", &console::index_page),
        HttpRoute::file("/console.css", &console::style),
        HttpRoute::file("/console.js", &console::script),
        HttpRoute::post("/v1/console", &console::page).requires(Permissions::PEEK),
        HttpRoute::change("/v1/console/diff", &console::compare)
            .with_body_bytes_max(POLICY_BODY_BYTES_MAX),
        HttpRoute::change("/v1/snapshot", &snapshot),
        HttpRoute::get("/v1/backup", &backup).requires(Permissions::ADMIN).with_long_response(),
        HttpRoute::get("/v1/overrides", &lists::overrides).requires(Permissions::ADMIN),
        HttpRoute::change("/v1/overrides", &overrides::set_override),
        HttpRoute::change("/v1/overrides/batch", &batches::overrides)
            .with_body_bytes_max(BATCH_BYTES_MAX)
            .with_long_response(),
        HttpRoute::change("/v1/overrides/remove", &overrides::remove_override),
        HttpRoute::get("/v1/identities", &lists::identities).requires(Permissions::ADMIN),
        HttpRoute::change("/v1/identities", &identities::put_identity),
        HttpRoute::change("/v1/identities/find", &identities::find_identity),
        HttpRoute::change("/v1/identities/batch", &batches::identities)
            .with_body_bytes_max(BATCH_BYTES_MAX)
            .with_long_response(),
        HttpRoute::change("/v1/identities/remove", &identities::remove_identity),
        HttpRoute::get("/v1/credits", &credits::list).requires(Permissions::CREDITS),
        HttpRoute::post("/v1/credits/show", &credits::show).requires(Permissions::CREDITS),
        HttpRoute::change("/v1/credits/grant", &credits::grant)
            .requires(Permissions::CREDITS)
            .with_long_response(),
        HttpRoute::change("/v1/credits/revoke", &credits::revoke)
            .requires(Permissions::CREDITS)
            .with_long_response(),
        HttpRoute::change("/v1/credits/batch", &credits::batch)
            .requires(Permissions::CREDITS)
            .with_body_bytes_max(BATCH_BYTES_MAX)
            .with_long_response(),
        HttpRoute::change("/v1/credits/give-up", &credits::delete_balances).with_long_response(),
        HttpRoute::get("/v1/principals", &principals::list).requires(Permissions::ADMIN),
        HttpRoute::change("/v1/principals", &principals::put),
        HttpRoute::change("/v1/principals/remove", &principals::remove),
        HttpRoute::get("/v1/cluster", &cluster::status),
        HttpRoute::post("/v1/cluster/init", &cluster::init),
        HttpRoute::change("/v1/cluster/add", &cluster::add),
        HttpRoute::change("/v1/cluster/promote", &cluster::promote),
        HttpRoute::change("/v1/cluster/remove", &cluster::remove),
        HttpRoute::change("/v1/cluster/transfer", &cluster::transfer),
        HttpRoute::change("/v1/cluster/resume-priorities", &cluster::resume_priorities),
        HttpRoute::change("/v1/cluster/snapshot", &cluster::snapshot),
        HttpRoute::change("/v1/cluster/clock", &cluster::repair_clock),
        HttpRoute::change("/v1/cluster/hash", &cluster::request_hash),
        HttpRoute::change("/v1/cluster/emergency", &cluster::set_outage_override),
        HttpRoute::change("/v1/cluster/forgive", &cluster::forgive),
        HttpRoute::change("/v1/test/reset", &for_tests::reset),
        HttpRoute::change("/v1/test/advance", &for_tests::advance),
        HttpRoute::get("/v1/policy/history", &policy::history).requires(Permissions::ADMIN),
        HttpRoute::get("/v1/policy/traffic", &policy::traffic).requires(Permissions::ADMIN),
        HttpRoute::change("/v1/policy/deletions", &deletions::deletions)
            .with_body_bytes_max(POLICY_BODY_BYTES_MAX),
        HttpRoute::get("/v1/policy/outcomes", &policy::outcomes).requires(Permissions::ADMIN),
        HttpRoute::get("/v1/policy", &policy::policy).requires(Permissions::ADMIN),
        HttpRoute::change("/v1/policy", &policy::set_policy)
            .with_body_bytes_max(POLICY_BODY_BYTES_MAX),
    ];

    const LIMITS: PortLimits = LIMITS;

    fn principals(&self) -> Arc<Principals> {
        self.decider.principals()
    }

    fn auth_delay(&self, client: IpAddr, token: TokenValidity) -> Duration {
        self.decider.auth_delay(client, token)
    }

    fn hosts(&self) -> &AllowedHosts {
        &self.hosts
    }

    /// Fails during log replay, because the principals are not known yet.
    fn check_started(&self) -> Result<(), HttpError> {
        // Pairs with the node's `Release` store at the end of the replay.
        if !self.monitor.is_replaying.load(Ordering::Acquire) {
            return Ok(());
        }
        Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "STARTING", health::REPLAYING))
    }

    fn watched_decider(&self) -> Option<&SharedDecider> {
        self.service.tail().is_watched().then_some(&self.decider)
    }

    /// Counts GET and HEAD as probes, which trigger no snapshot. No GET route may therefore change
    /// a counter.
    fn record_request(&self, method: &Method, _is_probe: bool, is_error: bool) {
        match *method {
            Method::GET | Method::HEAD => self.decider.count_probe(is_error),
            _ => self.decider.count_requests(1, is_error.into()),
        }
    }
}

impl HasDecider for AdminPort {
    fn decider(&self) -> &Arc<SharedDecider> {
        &self.decider
    }
}

impl AdminPort {
    fn new(service: Arc<Service>, monitor: Arc<NodeMonitor>, hosts: AllowedHosts) -> Self {
        let decider = SharedDecider::new(Protocol::Admin, &service);
        Self {
            service,
            monitor,
            decider,
            hosts,
            key_digests: Arc::default(),
            compile_queue: BlockingQueue::default(),
            report_queue: BlockingQueue::default(),
            search_queue: BlockingQueue::default(),
        }
    }
}

/// Starts the admin port's thread for a running node.
///
/// # Errors
///
/// Fails if the thread cannot be spawned.
pub fn open(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    service: Arc<Service>,
    monitor: Arc<NodeMonitor>,
    hosts: AllowedHosts,
) -> io::Result<Listener> {
    let connections = Arc::clone(service.connections(Protocol::Admin));
    connections.set_max(CONNECTIONS_MAX.min(port_access.file_descriptors.max()));
    listen(endpoints, port_access, AdminPort::new(service, monitor, hosts), connections)
}

/// Starts the admin port's thread for a node that has not joined a cluster yet.
///
/// # Errors
///
/// Fails if the thread cannot be spawned.
pub fn open_joining(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    port: JoiningPort,
) -> io::Result<Listener> {
    let connections = Connections::new(CONNECTIONS_MAX.min(port_access.file_descriptors.max()));
    listen(endpoints, port_access, port, connections)
}

fn listen<P: Port + Send + Sync>(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    port: P,
    connections: Arc<Connections>,
) -> io::Result<Listener> {
    let port = Arc::new(port);
    let frontend = Frontend {
        protocol: Protocol::Admin,
        connections,
        alpn_names: &["http/1.1"],
        // When the port is full, connections wait: a refused probe would mark the node as
        // unhealthy.
        encode_refusal: Arc::new(|reason| {
            if reason == ConnectionRefusal::Full { None } else { encode_refusal(reason) }
        }),
        make_handler: Arc::new(move |_| serve(Arc::clone(&port))),
    };
    Listener::open(frontend, endpoints, port_access, NonZeroUsize::MIN, 2 * LIMITS.close_timeout)
}

async fn ready(port: &AdminPort, request: HttpRequest) -> HttpResult {
    if port.check_started().is_err() {
        return Ok(health::report("readyz", &[("cluster", Err(NotReady::Replaying))], &request));
    }
    Ok(health::readiness(&port.service, port.monitor.is_serving.load(Ordering::Relaxed), &request))
}

/// Passes while the node is ready and no other node leads.
async fn leader_probe(port: &AdminPort, request: HttpRequest) -> HttpResult {
    if port.check_started().is_err() {
        return Ok(health::report("leaderz", &[("cluster", Err(NotReady::Replaying))], &request));
    }
    Ok(health::leadership(&port.service, port.monitor.is_serving.load(Ordering::Relaxed), &request))
}

async fn metrics(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let service = Arc::clone(&port.service);
    let monitor = Arc::clone(&port.monitor);
    let page = port.report_queue.run(move || stats::render(&service, &monitor)).await?;
    Ok(respond(StatusCode::OK, export::CONTENT_TYPE, page))
}

async fn status(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let service = Arc::clone(&port.service);
    let monitor = Arc::clone(&port.monitor);
    port.report_queue.run(move || respond_json(&Status::new(&service, &monitor))).await
}

async fn snapshot(port: &AdminPort, _: HttpRequest) -> HttpResult {
    Ok(respond_json(&take_snapshot(port).await?.report))
}

/// Takes a snapshot and sends it as the response body.
async fn backup(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let snapshot = take_snapshot(port).await?;
    let sent = format!("sent with {} bytes", snapshot.report.bytes);
    request.audit(&port.service, "backup".to_owned(), String::new(), sent);
    Ok(respond(StatusCode::OK, "application/octet-stream", Bytes::from_owner(snapshot)))
}

async fn take_snapshot(port: &AdminPort) -> Result<TakenSnapshot, HttpError> {
    let Some(reply) = port.service.snapshots().request() else {
        let message = "there is no data directory: start the daemon with `serve --data DIR`";
        return Err(HttpError::new(StatusCode::CONFLICT, "NO_DATA", message));
    };
    match reply.await {
        Ok(Ok(snapshot)) => Ok(snapshot),
        Ok(Err(failure)) => {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            Err(HttpError::new(status, "SNAPSHOT_FAILED", failure.to_string()))
        }
        Err(_) => {
            let message = "the node is stopping and is writing its final snapshot";
            Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "STOPPING", message))
        }
    }
}
