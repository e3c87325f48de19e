//! Health checks, for probes of orchestrators and load balancers.

use std::fmt::Write;

use hyper::StatusCode;
use tollkeeper_service::{Core, ReadinessError, Service};

use super::request::HttpRequest;
use super::response::{HttpResponse, HttpResult, respond};

/// What one health check found: its name, and how it is, or what is wrong.
pub type HealthCheck<'a> = (&'a str, Result<String, NotReady>);

/// Why a health check fails.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    #[error("{reason}")]
    NotJoined { reason: String },
    #[error("{REPLAYING}")]
    Replaying,
    #[error("the ports for clients are not open yet")]
    PortsClosed,
    #[error("the node is draining")]
    Draining,
    #[error("node {leader} leads")]
    NotLeader { leader: u64 },
    #[error(transparent)]
    Cluster(ReadinessError),
}

/// Why a node that has just started answers only probes.
pub const REPLAYING: &str = "the node is replaying its log: try again in a moment";

/// Passes if the process answers at all.
pub async fn live<P>(_: &P, request: HttpRequest) -> HttpResult {
    Ok(report("livez", &[("http", Ok("this answer".to_owned()))], &request))
}

/// The answer to `/readyz` of a node that has started. `is_serving`: the ports for clients are
/// open.
pub fn readiness(service: &Service, is_serving: bool, request: &HttpRequest) -> HttpResponse {
    report("readyz", &ready_checks(service, is_serving), request)
}

/// The answer to `/leaderz`, which passes at a node that is ready and forwards no checks.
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
        false => Ok("the binary protocol is answered".to_owned()),
        true => Err(NotReady::Draining),
    };
    let cluster =
        core.peers().readiness().map(|readiness| ("cluster", readiness.map_err(NotReady::Cluster)));
    let checks = [("policy", policy), ("serving", serving)];
    checks.into_iter().chain(cluster).collect()
}

/// Answers 200 if all checks pass, else 503. The body has a line for each check if one fails, or if
/// `?verbose` asks for them.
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
