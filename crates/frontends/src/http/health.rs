//! The health probes for orchestrators and load balancers: `/livez`, `/readyz` and `/leaderz`.

use std::fmt::Write;

use hyper::StatusCode;
use tollkeeper_service::{Core, ReadinessError, Service};

use super::request::HttpRequest;
use super::response::{HttpResponse, HttpResult, respond};

/// The name of a health check, with its detail text or the reason why it failed.
pub type HealthCheck<'a> = (&'a str, Result<String, NotReady>);

/// The reason why a health check fails.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    #[error("{reason}")]
    NotJoined { reason: String },
    #[error("{REPLAYING}")]
    Replaying,
    #[error("the client ports are not open yet")]
    PortsClosed,
    #[error("the node is draining")]
    Draining,
    #[error("node {leader} is the leader")]
    NotLeader { leader: u64 },
    #[error(transparent)]
    Cluster(ReadinessError),
}

/// The message of a node that has just started, and so far serves only probes.
pub const REPLAYING: &str = "the node is replaying its log: try again in a moment";

/// Responds to `/livez`, which passes whenever the process can respond.
pub async fn live<P>(_: &P, request: HttpRequest) -> HttpResult {
    Ok(report("livez", &[("http", Ok("responding".to_owned()))], &request))
}

/// Responds to `/readyz` on a node that has started. `is_serving` says whether the client ports are
/// open.
pub fn readiness(service: &Service, is_serving: bool, request: &HttpRequest) -> HttpResponse {
    report("readyz", &ready_checks(service, is_serving), request)
}

/// Responds to `/leaderz`, which passes if the node is ready and does not forward checks to another
/// node.
pub fn leadership(service: &Service, is_serving: bool, request: &HttpRequest) -> HttpResponse {
    let mut checks = ready_checks(service, is_serving);
    if let Some(leader) = service.peers().other_leader() {
        checks.push(("leader", Err(NotReady::NotLeader { leader })));
    }
    report("leaderz", &checks, request)
}

fn ready_checks(core: &Core, is_serving: bool) -> Vec<HealthCheck<'static>> {
    let policy = Ok(core.policy_origin());
    let serving = match core.is_draining() {
        false if !is_serving => Err(NotReady::PortsClosed),
        false => Ok("serving the binary protocol".to_owned()),
        true => Err(NotReady::Draining),
    };
    let cluster =
        core.peers().readiness().map(|readiness| ("cluster", readiness.map_err(NotReady::Cluster)));
    let checks = [("policy", policy), ("serving", serving)];
    checks.into_iter().chain(cluster).collect()
}

/// Responds with 200 if all checks pass, and otherwise with 503. The body lists each check if one
/// fails, or if the request has `?verbose`.
pub fn report(name: &str, checks: &[HealthCheck<'_>], request: &HttpRequest) -> HttpResponse {
    let fails = checks.iter().any(|(_, result)| result.is_err());
    let mut text = String::new();
    if fails || request.parameter("verbose").is_some() {
        for (check, result) in checks {
            let _ = match result {
                Ok(detail) => writeln!(text, "[+] {check} ok: {detail}"),
                Err(reason) => writeln!(text, "[-] {check} failed: {reason}"),
            };
        }
        let _ = writeln!(text, "{name} check {}", if fails { "failed" } else { "passed" });
    } else {
        text.push_str("ok\n");
    }

    let status = if fails { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    respond(status, "text/plain; charset=utf-8", text)
}
