//! The admin port of a node that has not joined a cluster yet.
//!
//! Such a node has no service, so the port serves only health probes, a minimal status and
//! `cluster init`.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::{Method, StatusCode};
use serde::Serialize;
use tollkeeper_frontends::http::connection::PortLimits;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_frontends::http::route::HttpRoute;
use tollkeeper_frontends::http::router::Port;
use tollkeeper_frontends::http::{AllowedHosts, health};
use tollkeeper_policy::Principals;
use tollkeeper_service::{InitCluster, TokenValidity};

use super::bodies::InitRequest;
use super::input::deserialize;
use super::{LIMITS, cluster};

/// The delay before the first response to a token. Valid tokens wait too, or a guessing client
/// could hang up early.
const TOKEN_DELAY: Duration = Duration::from_secs(1);

pub struct JoiningPort {
    pub stable_node_id: u64,
    /// Why the node cannot join, once that is known.
    pub problem: Arc<OnceLock<String>>,
    pub initialize: InitCluster,
    /// The principals from `--init-by`. All others are in the cluster's state.
    pub principals: Arc<Principals>,
    pub hosts: AllowedHosts,
}

impl Port for JoiningPort {
    const ROUTES: &'static [HttpRoute<Self>] = &[
        HttpRoute::probe("/livez", &health::live::<Self>),
        HttpRoute::probe("/readyz", &not_ready),
        HttpRoute::probe("/healthz", &not_ready),
        HttpRoute::probe("/healthcheck", &not_ready),
        HttpRoute::probe("/leaderz", &not_ready),
        HttpRoute::get("/v1/cluster", &status),
        HttpRoute::change("/v1/cluster/init", &init),
        HttpRoute::any_method("/v1/{path}", &not_joined),
    ];

    const LIMITS: PortLimits = LIMITS;

    fn principals(&self) -> Arc<Principals> {
        Arc::clone(&self.principals)
    }

    fn auth_delay(&self, _client: IpAddr, _token: TokenValidity) -> Duration {
        TOKEN_DELAY
    }

    fn admin_hint(&self) -> Option<&'static str> {
        (!self.principals.is_empty()).then_some(
            "creating a cluster on this node requires its admin token, or the certificate named \
             by its --init-by",
        )
    }

    fn hosts(&self) -> &AllowedHosts {
        &self.hosts
    }

    // There is no service yet, and therefore no metrics.
    fn record_request(&self, _: &Method, _is_probe: bool, _is_error: bool) {}
}

const NOT_JOINED: &str = "the node has not joined a cluster yet: if the cluster is new, create it \
    with `tollkeeper cluster init`. Otherwise add the node with `tollkeeper cluster add`, \
    unless it is replacing itself automatically";

impl JoiningPort {
    fn not_joined_reason(&self) -> String {
        self.problem.get().map_or(NOT_JOINED, |reason| reason).to_owned()
    }
}

async fn not_joined(port: &JoiningPort, _: HttpRequest) -> HttpResult {
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "NOT_JOINED", port.not_joined_reason()))
}

async fn not_ready(port: &JoiningPort, request: HttpRequest) -> HttpResult {
    let checks =
        [("cluster", Err(health::NotReady::NotJoined { reason: port.not_joined_reason() }))];
    let name = if request.head.uri.path() == "/leaderz" { "leaderz" } else { "readyz" };
    Ok(health::report(name, &checks, &request))
}

#[derive(Serialize)]
struct JoiningStatus {
    node: u64,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

async fn status(port: &JoiningPort, _: HttpRequest) -> HttpResult {
    Ok(respond_json(&JoiningStatus {
        node: port.stable_node_id,
        state: "waiting",
        problem: port.problem.get().cloned(),
    }))
}

async fn init(port: &JoiningPort, request: HttpRequest) -> HttpResult {
    let InitRequest { members } = deserialize(&request)?;
    let new_cluster = (port.initialize)(request.author(), members)
        .await
        .map_err(|error| cluster::refusal_error(error.to_string()))?;
    Ok(respond_json(&new_cluster))
}
