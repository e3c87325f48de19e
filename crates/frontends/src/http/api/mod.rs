//! The HTTP port for gateways: a JSON API, and forward-auth for reverse proxies.
//!
//! `docs/openapi.json` describes every path, field and status.

mod forward_auth;

mod forwarded;

mod grpc;

mod nginx;

mod rate_limit;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Method;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Permissions, Principals};
use tollkeeper_service::{Service, SharedDecider, TokenValidity};

use crate::endpoints::Endpoints;
use crate::listener::{Frontend, Listener};
use crate::port_access::PortAccess;

use super::checks::{self, HasDecider};
use super::connection::{PortLimits, encode_refusal, serve};
use super::hosts::AllowedHosts;
use super::request::HttpRequest;
use super::response::HttpResult;
use super::route::HttpRoute;
use super::router::Port;
use super::{health, permits, reservations};

pub use forwarded::{ForwardedConfig, ForwardedError, default_header_for};

/// The state shared by the handlers of one thread.
struct ApiPort {
    service: Arc<Service>,
    decider: Arc<SharedDecider>,
    forwarded: Arc<ForwardedConfig>,
    hosts: AllowedHosts,
    /// Whether any thread has received a permit release. Relaxed ordering is enough, because the
    /// flag only suppresses a log message.
    has_releases: Arc<AtomicBool>,
}

impl Port for ApiPort {
    const ROUTES: &'static [HttpRoute<Self>] = &[
        HttpRoute::post("/v1/check", &checks::check::<Self>).requires(Permissions::CHECK),
        HttpRoute::post("/v1/peek", &checks::peek::<Self>).requires(Permissions::PEEK),
        // Permissions are checked for each item of the batch.
        HttpRoute::post("/v1/batch", &checks::batch::<Self>),
        HttpRoute::post("/v1/report", &checks::report::<Self>).requires(Permissions::CHECK),
        HttpRoute::any_method("/v1/report/{api}", &forward_auth::report)
            .requires(Permissions::CHECK),
        HttpRoute::any_method("/v1/report/{api}/{status}", &forward_auth::report)
            .requires(Permissions::CHECK),
        HttpRoute::post("/v1/reserve", &reservations::reserve::<Self>).requires(Permissions::CHECK),
        HttpRoute::post("/v1/prolong", &reservations::prolong::<Self>).requires(Permissions::CHECK),
        HttpRoute::post("/v1/settle", &reservations::settle::<Self>).requires(Permissions::CHECK),
        HttpRoute::post("/v1/cancel", &reservations::cancel::<Self>).requires(Permissions::CHECK),
        HttpRoute::post("/v1/adjust", &checks::adjust::<Self>).requires(Permissions::ADJUST),
        HttpRoute::post("/v1/release", &release).requires(Permissions::PERMITS),
        HttpRoute::post("/v1/renew", &permits::renew::<Self>).requires(Permissions::PERMITS),
        HttpRoute::any_method("/v1/authorize/{api}", &forward_auth::authorize)
            .requires(Permissions::CHECK),
        HttpRoute::any_method("/v1/authorize/{api}/nginx", &forward_auth::authorize)
            .requires(Permissions::CHECK),
        HttpRoute::any_method("/v1/rate-limit/{api}", &rate_limit::rate_limit)
            .requires(Permissions::CHECK),
        HttpRoute::probe("/livez", &health::live::<Self>),
        HttpRoute::probe("/readyz", &ready),
        HttpRoute::probe("/leaderz", &leader),
    ];

    const LIMITS: PortLimits = PortLimits {
        // Enough for a few attribute values of the maximum length.
        head_bytes: 256 * 1024,
        // Proxies forward all of their client's headers: nginx up to 1,000, plus its own. With a
        // limit above 100, hyper allocates space for all headers on every request. The fast path
        // does not.
        headers: 1100,
        // Long, because gateways keep idle connections for reuse.
        head_timeout: Duration::from_secs(120),
        connection_lifetime: Duration::from_secs(3600),
        close_timeout: Duration::from_secs(2),
        requests_per_yield: 32,
        http2: true,
        fast_path: true,
        slots: None,
    };

    fn principals(&self) -> Arc<Principals> {
        self.decider.principals()
    }

    fn auth_delay(&self, client: IpAddr, token: TokenValidity) -> Duration {
        self.decider.auth_delay(client, token)
    }

    fn hosts(&self) -> &AllowedHosts {
        &self.hosts
    }

    fn record_request(&self, _: &Method, is_probe: bool, is_error: bool) {
        match is_probe {
            true => self.decider.count_probe(is_error),
            false => self.decider.count_requests(1, is_error.into()),
        }
    }

    fn watched_decider(&self) -> Option<&SharedDecider> {
        self.service.tail().is_watched().then_some(&self.decider)
    }

    fn record_dropped(&self) {
        self.decider.count_dropped();
    }
}

impl HasDecider for ApiPort {
    fn decider(&self) -> &Arc<SharedDecider> {
        &self.decider
    }
}

async fn release(port: &ApiPort, request: HttpRequest) -> HttpResult {
    port.has_releases.store(true, Ordering::Relaxed);
    permits::release(port, request).await
}

async fn ready(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let service = port.decider.with(|decider| Arc::clone(&decider.service));
    Ok(health::readiness(&service, true, &request))
}

async fn leader(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let service = port.decider.with(|decider| Arc::clone(&decider.service));
    Ok(health::leadership(&service, true, &request))
}

/// Starts serving `endpoints` on `threads` threads. `grace` is how long connections have to finish
/// once the frontend closes.
///
/// # Errors
///
/// Fails if a thread cannot be spawned.
pub fn open(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    threads: NonZeroUsize,
    grace: Duration,
    forwarded: ForwardedConfig,
    hosts: AllowedHosts,
    service: &Arc<Service>,
) -> io::Result<Listener> {
    let forwarded = Arc::new(forwarded);
    let service = Arc::clone(service);
    let connections = Arc::clone(service.connections(Protocol::Http));
    let has_releases = Arc::default();
    let serve_thread = move |_| {
        serve(Arc::new(ApiPort {
            service: Arc::clone(&service),
            decider: SharedDecider::new(Protocol::Http, &service),
            forwarded: Arc::clone(&forwarded),
            hosts: hosts.clone(),
            has_releases: Arc::clone(&has_releases),
        }))
    };

    let frontend = Frontend {
        protocol: Protocol::Http,
        connections,
        alpn_names: &["h2", "http/1.1"],
        encode_refusal: Arc::new(encode_refusal),
        make_handler: Arc::new(serve_thread),
    };
    Listener::open(frontend, endpoints, port_access, threads, grace)
}
