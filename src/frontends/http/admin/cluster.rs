//! Routes to manage a cluster: the state of its nodes, its members, and the policy that all of them
//! use.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use crate::engine::group::Undecided;
use crate::frontends::http::json::{Fields, excerpt};
use crate::frontends::http::legacy;
use crate::frontends::http::response::{HttpError, HttpResult, respond_json};
use crate::frontends::http::router::HttpRequest;
use crate::policy::{
    ChangeResult, WhenUnavailable, format_duration, format_time, parse_duration, version_text,
};
use crate::service::{ClusterControl, ClusterStatus, Promotion};

use super::AdminPort;
use super::bodies::{
    Add, Compacted, EmergencySet, Node, PolicyFiles, Removed, SetEmergency, Transfer, Transferred,
};
use super::changes::{perhaps, respond_made, wrong};

/// A change of the members is answered with an error after this many seconds without a majority.
const UNREADY_SECONDS_MAX: u32 = 15;

/// The cluster that this node belongs to.
fn cluster_control(port: &AdminPort) -> Result<Arc<dyn ClusterControl>, HttpError> {
    port.service.cluster_control.get().cloned().ok_or_else(|| {
        let message = "this node belongs to no cluster: start it with `serve --cluster NAME`";
        HttpError::new(StatusCode::CONFLICT, "NO_CLUSTER", message)
    })
}

/// The cluster cannot do what it was asked.
pub(super) fn refused(message: String) -> HttpError {
    HttpError::new(StatusCode::CONFLICT, "REFUSED", message)
}

/// Waits for a change of the members, unless this node is not ready for too long. Raft itself would
/// wait for a majority without end.
async fn while_ready<T>(
    readiness: impl Fn() -> Result<String, String>,
    change: impl Future<Output = Result<T, String>>,
) -> Result<T, HttpError> {
    let stuck = async {
        let mut seconds = 0;
        loop {
            sleep(Duration::from_secs(1)).await;
            match readiness() {
                Ok(_) => seconds = 0,
                Err(_) if seconds + 1 < UNREADY_SECONDS_MAX => seconds += 1,
                Err(why) => break why,
            }
        }
    };
    tokio::select! {
        changed = change => changed.map_err(refused),
        why = stuck => Err(refused(format!(
            "{why}; the change may still be made later: `tollkeeper cluster status` shows the members"
        ))),
    }
}

/// Reads a body's fields.
pub(super) fn parse<T: for<'a> Deserialize<'a>>(request: &HttpRequest) -> Result<T, HttpError> {
    serde_json::from_slice(&request.body).map_err(|error| does_not_fit(&error))
}

fn does_not_fit(error: &serde_json::Error) -> HttpError {
    wrong(format!("the body does not fit: {error}"))
}

pub(super) async fn status(port: &AdminPort, _: HttpRequest) -> HttpResult {
    Ok(respond_json(&cluster_control(port)?.status().await.map_err(refused)?))
}

pub(super) async fn init(port: &AdminPort, _: HttpRequest) -> HttpResult {
    cluster_control(port)?;
    let message = "the node belongs to a cluster already; if `cluster init` has failed before, run it \
                   again at the node where it failed";
    Err(HttpError::new(StatusCode::CONFLICT, "ALREADY", message))
}

#[derive(Serialize)]
struct Added {
    node: u64,
    role: &'static str,
}

#[derive(Serialize)]
struct Promoted {
    node: u64,
    #[serde(flatten)]
    promotion: Promotion,
}

impl Node {
    fn parse(request: &HttpRequest) -> Result<Self, HttpError> {
        let mut fields = Fields::parse(&request.body)?;
        legacy::drop_peer(&mut fields);
        serde_json::from_value(fields.0.into()).map_err(|error| does_not_fit(&error))
    }
}

fn log_member(port: &AdminPort, request: &HttpRequest, node: u64, before: &str, after: String) {
    request.log(&port.service, format!("cluster member {node}"), before.to_owned(), after);
}

pub(super) async fn add(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let Add { node, peer } = parse(&request)?;
    let after = format!("learner at {peer}");
    let cluster = cluster_control(port)?;
    while_ready(|| cluster.readiness(), cluster.add(node, peer)).await?;
    log_member(port, &request, node, "none", after);
    Ok(respond_json(&Added { node, role: "learner" }))
}

pub(super) async fn promote(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let Node { node } = Node::parse(&request)?;
    let cluster = cluster_control(port)?;
    let promotion = while_ready(|| cluster.readiness(), cluster.promote(node)).await?;
    if let Promotion::Votes = promotion {
        log_member(port, &request, node, "learner", "voter".to_owned());
    }
    Ok(respond_json(&Promoted { node, promotion }))
}

pub(super) async fn remove(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let Node { node } = Node::parse(&request)?;
    let cluster = cluster_control(port)?;
    while_ready(|| cluster.readiness(), cluster.remove(node)).await?;
    log_member(port, &request, node, "member", "none".to_owned());
    Ok(respond_json(&Removed { api: None, removed: node }))
}

pub(super) async fn transfer(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let Transfer { node } = parse(&request)?;
    let leader = cluster_control(port)?.transfer(node).await.map_err(refused)?;
    let (before, after) = ("another node".to_owned(), format!("node {leader}"));
    request.log(&port.service, "leader of the cluster".to_owned(), before, after);
    Ok(respond_json(&Transferred { leader }))
}

pub(super) async fn snapshot(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let cluster = cluster_control(port)?;
    let log_bytes_before = Some(cluster.figures().log_bytes);
    cluster.snapshot().await.map_err(refused)?;
    let answer = Compacted { log_bytes_before, log_bytes: Some(cluster.figures().log_bytes) };
    Ok(respond_json(&legacy::with_snapshot(json!(answer))))
}

pub(super) async fn repair_clock(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let windows_at = || format_time(port.service.clock.now().aligned());
    let before = windows_at();
    if port.service.cluster_control.get().is_none() {
        return repair_clock_alone(port, request, before).await;
    }
    cluster_control(port)?.repair_clock().await.map_err(refused)?;
    request.log(&port.service, "clock of the cluster".to_owned(), before, windows_at());
    status(port, request).await
}

/// Repairs the clock of a node without a cluster, whose windows are at the time `before`.
async fn repair_clock_alone(port: &AdminPort, request: HttpRequest, before: String) -> HttpResult {
    let service = Arc::clone(&port.service);
    // On a thread of its own, the repair also ends if the client leaves.
    let repair = tokio::task::spawn_blocking(move || {
        if !service.repair_clock() {
            return None;
        }
        let after = format_time(service.clock.now().aligned());
        request.log(&service, "clock of the node".to_owned(), before, after);
        service.snapshots.get().map(|request_snapshot| request_snapshot())
    });
    if let Some(saved) = repair.await.map_err(|error| refused(error.to_string()))?
        && let Ok(Err(why)) = saved.await
    {
        return Err(refused(format!(
            "the clock is repaired, but a restart would undo that: {why}; run `tollkeeper snapshot \
             now`"
        )));
    }
    let now = port.service.clock.now();
    Ok(respond_json(&ClusterStatus {
        state: "alone".to_owned(),
        alarms: port.service.clock_alarm().map(|it| ("clock".to_owned(), it)).into_iter().collect(),
        cluster_time_ns: now.time.as_nanos(),
        wall_time: format_time(now.utc),
        calendar_time: format_time(now.calendar()),
        ..ClusterStatus::default()
    }))
}

/// Sets what this node answers for an API while it has no majority.
pub(super) async fn set_emergency(port: &AdminPort, request: HttpRequest) -> HttpResult {
    cluster_control(port)?;
    let SetEmergency { api, answer, span } = parse(&request)?;
    let known = [WhenUnavailable::Allow, WhenUnavailable::Deny];
    let emergency = match (known.into_iter().find(|known| known.name() == answer), span) {
        (Some(answer), Some(span)) => Some((answer, parse_duration(&span).map_err(wrong)?)),
        (Some(_), None) => return Err(wrong("say how long it lasts, such as `--for 30min`")),
        (None, _) if answer == "off" => None,
        (None, _) => {
            let found = excerpt(&answer);
            return Err(wrong(format!("the answer must be allow, deny or off, but is `{found}`")));
        }
    };
    let before = port.service.emergencies.answer(&api).map_or("off", WhenUnavailable::name);
    port.service.set_emergency(&api, emergency).map_err(wrong)?;
    let after = match emergency {
        Some((_, span)) => format!("{answer} for {}", format_duration(span)),
        None => answer,
    };
    let what = format!("emergency answer of {api}");
    request.log(&port.service, what, before.to_owned(), after.clone());
    Ok(respond_json(&EmergencySet { api, answer: after }))
}

/// Puts a policy in force on all nodes.
pub(super) async fn set_policy(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let PolicyFiles { origin, files } = parse(&request)?;
    let texts = files.into_iter().map(|file| (file.name, file.text)).collect();
    let before = version_text(port.service.policy.load().policy.version());
    let log = |after| request.log(&port.service, "policy".to_owned(), before, after);
    let made = cluster_control(port)?.apply_policy(origin.clone(), texts).await;
    match &made {
        Ok(Ok(ChangeResult::Policy(after))) => {
            log(format!("{} from {origin}", version_text(*after)));
        }
        Err(Undecided::Unknown) => log(perhaps(&format!("another from {origin}"))),
        _ => {}
    }
    Ok(respond_made(made?.map_err(refused)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_change_of_members_may_take_long_but_not_without_a_majority() {
        let change = || async {
            sleep(Duration::from_secs(600)).await;
            Ok(7)
        };
        assert_eq!(while_ready(|| Ok(String::new()), change()).await.ok(), Some(7));
        let error = while_ready(|| Err("no majority".to_owned()), change()).await.err().unwrap();
        assert!(error.report.message.starts_with("no majority; the change may still be made"));
    }
}
