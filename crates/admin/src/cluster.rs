//! Handlers for `/v1/cluster/*`: membership, leadership and repairs.

use std::time::Duration;

use hyper::StatusCode;
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;
use tollkeeper_engine::billing::totals::{Gap, GapCause};
use tollkeeper_engine::time::{Nanos, SECOND, UtcTime};
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    WhenUnavailable, format_duration, format_time, parse_duration, parse_time,
};
use tollkeeper_service::{ClusterError, ForgiveError, Promotion, operator};

use super::AdminPort;
use super::bodies::{
    AddNodeRequest, CompactResponse, ForgiveRequest, ForgiveResponse, NodeRequest,
    RemoveNodeRequest, RemoveNodeResponse, SetOutageOverride, SetOutageOverrideResponse,
    TransferRequest, TransferResponse,
};
use super::history::gap_row;
use super::input::{deserialize, invalid_request};

/// How long the node may be continuously without a quorum before a membership change fails.
const UNREADY_SECONDS_MAX: u32 = 15;

/// How long an operator's transfer suspends leader priorities by default.
const PRIORITY_SUSPENSION: Nanos = Nanos::from_secs(3600);

pub(super) fn refusal_error(message: String) -> HttpError {
    HttpError::new(StatusCode::CONFLICT, "REFUSED", message)
}

/// Waits for `change`, unless `problem` keeps reporting that the node is unready. Raft itself would
/// wait for a quorum forever. An abandoned change may still commit later.
async fn while_ready<T>(
    problem: impl Fn() -> Option<String>,
    change: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, HttpError> {
    let stuck = async {
        let mut seconds = 0;
        loop {
            sleep(Duration::from_secs(1)).await;
            match problem() {
                None => seconds = 0,
                Some(_) if seconds + 1 < UNREADY_SECONDS_MAX => seconds += 1,
                Some(reason) => break reason,
            }
        }
    };
    tokio::select! {
        changed = change => Ok(changed?),
        reason = stuck => Err(refusal_error(format!(
            "{reason}; the change may still be applied later: `tollkeeper cluster status` shows \
             the members"
        ))),
    }
}

pub(super) async fn status(port: &AdminPort, _: HttpRequest) -> HttpResult {
    Ok(respond_json(&port.service.peers().status().await?))
}

/// Always fails, because only a [`crate::JoiningPort`] can create a cluster.
pub(super) async fn init(port: &AdminPort, _: HttpRequest) -> HttpResult {
    port.service.cluster_control()?;
    let message =
        "the node already belongs to a cluster; `tollkeeper cluster status` shows its members";
    Err(HttpError::new(StatusCode::CONFLICT, "ALREADY", message))
}

#[derive(Serialize)]
struct AddNodeResponse {
    node: u64,
    role: &'static str,
}

#[derive(Serialize)]
struct PromoteResponse {
    node: u64,
    #[serde(flatten)]
    promotion: Promotion,
}

fn parse_time_of_death(text: &str) -> Result<UtcTime, HttpError> {
    // A date alone would mean midnight, and could end the gap hours too early.
    parse_time(text).filter(|_| text.contains(':')).ok_or_else(|| {
        let text = excerpt(text);
        invalid_request(format!(
            "`died_at` must be a time such as 2026-11-30T14:00:00Z, but is `{text}`"
        ))
    })
}

fn audit_member_change(
    port: &AdminPort,
    request: &HttpRequest,
    node: u64,
    before: &str,
    after: String,
) {
    request.audit(&port.service, format!("cluster member {node}"), before.to_owned(), after);
}

pub(super) async fn add(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let AddNodeRequest { node, peer } = deserialize(&request)?;
    let after = format!("learner at {peer}");
    let cluster = port.service.cluster_control()?;
    let node = while_ready(|| cluster.unready_reason(), cluster.add(node, peer)).await?;
    audit_member_change(port, &request, node, "none", after);
    Ok(respond_json(&AddNodeResponse { node, role: "learner" }))
}

pub(super) async fn promote(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let NodeRequest { node } = deserialize(&request)?;
    let cluster = port.service.cluster_control()?;
    let promotion = while_ready(|| cluster.unready_reason(), cluster.promote(node)).await?;
    if let Promotion::Votes = promotion {
        audit_member_change(port, &request, node, "learner", "voter".to_owned());
    }
    Ok(respond_json(&PromoteResponse { node, promotion }))
}

pub(super) async fn remove(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let RemoveNodeRequest { node, died_at, dry_run } = deserialize(&request)?;
    let died_at = died_at.as_deref().map(parse_time_of_death).transpose()?;
    let cluster = port.service.cluster_control()?;
    let mut span = cluster.check_removal(node, died_at).await?;

    if !dry_run {
        // The statement is audited first, because it stays in the log even if the removal fails.
        if let Some(died_at) = died_at {
            let target = format!("time of death of cluster member {node}");
            request.audit(&port.service, target, "unknown".to_owned(), format_time(died_at));
        }
        span = while_ready(|| cluster.unready_reason(), cluster.remove(node, died_at)).await?;
        audit_member_change(port, &request, node, "member", "none".to_owned());
    }
    let gap = span.map(|span| gap_row(Gap { cause: GapCause::NodeLost, span }));
    Ok(respond_json(&RemoveNodeResponse { removed: node, gap }))
}

pub(super) async fn transfer(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let TransferRequest { node, suspension } = deserialize(&request)?;
    let suspension = suspension.as_deref().map_or(Ok(PRIORITY_SUSPENSION), parse_for)?;
    let cluster = port.service.cluster_control()?;
    let leader = cluster.transfer(node, Duration::from_nanos(suspension.get())).await?;

    // Only the leader accepts a transfer, so this node was the leader.
    let before = format!("node {}", cluster.node());
    let after = format!("node {leader}, priorities suspended for {}", format_duration(suspension));
    request.audit(&port.service, "leader of the cluster".to_owned(), before, after);
    let priorities_suspended_seconds = suspension.get().div_ceil(SECOND);
    Ok(respond_json(&TransferResponse { leader, priorities_suspended_seconds }))
}

fn parse_for(text: &str) -> Result<Nanos, HttpError> {
    parse_duration(text).map_err(|error| invalid_request(format!("field `for`: {error}")))
}

pub(super) async fn resume_priorities(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let cluster = port.service.cluster_control()?;
    let was_suspended = cluster.status().await?.priorities_suspended_seconds > 0;
    cluster.resume_priorities().await?;
    let before = if was_suspended { "suspended" } else { "active" }.to_owned();
    request.audit(&port.service, "leader priorities".to_owned(), before, "active".to_owned());
    Ok(respond_json(&json!({})))
}

/// Takes a snapshot and compacts the Raft log.
pub(super) async fn snapshot(port: &AdminPort, _: HttpRequest) -> HttpResult {
    let cluster = port.service.cluster_control()?;
    let log_bytes = || cluster.disk().map(|disk| disk.log_bytes);
    let log_bytes_before = log_bytes();
    cluster.snapshot().await?;
    Ok(respond_json(&CompactResponse { log_bytes_before, log_bytes: log_bytes() }))
}

pub(super) async fn repair_clock(port: &AdminPort, request: HttpRequest) -> HttpResult {
    Ok(respond_json(&operator::repair_clock(&port.service, request.author()).await?))
}

/// Asks the nodes to compare checksums of their state.
pub(super) async fn request_hash(port: &AdminPort, _: HttpRequest) -> HttpResult {
    port.service.cluster_control()?.request_hash().await?;
    Ok(respond_json(&json!({})))
}

/// Sets or removes this node's outage override for an API. Needs no quorum.
pub(super) async fn set_outage_override(port: &AdminPort, request: HttpRequest) -> HttpResult {
    port.service.cluster_control()?;
    let SetOutageOverride { api, answer, span } = deserialize(&request)?;
    let known = [WhenUnavailable::Allow, WhenUnavailable::Deny];
    let outage_override = match (known.into_iter().find(|known| known.name() == answer), span) {
        (Some(answer), Some(span)) => Some((answer, parse_for(&span)?)),
        (Some(_), None) => {
            return Err(invalid_request(
                "an outage override needs a duration, such as `--for 30min`",
            ));
        }
        (None, _) if answer == "off" => None,
        (None, _) => {
            let found = excerpt(&answer);
            return Err(invalid_request(format!(
                "the answer must be allow, deny or off, but is `{found}`"
            )));
        }
    };

    let before = port.service.outage_overrides().get(&api).map_or("off", WhenUnavailable::name);
    port.service
        .outage_overrides()
        .set(&port.service.loaded(), &api, outage_override)
        .map_err(invalid_request)?;

    let after = match outage_override {
        Some((_, span)) => format!("{answer} for {}", format_duration(span)),
        None => answer,
    };
    let target = format!("emergency answer of {api}");
    request.audit(&port.service, target, before.to_owned(), after.clone());
    Ok(respond_json(&SetOutageOverrideResponse { api, answer: after }))
}

/// Restores the quota that a limit has written off for lost nodes.
pub(super) async fn forgive(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let ForgiveRequest { limit } = deserialize(&request)?;
    let write_offs =
        port.service.write_offs().forgive(&limit).await.map_err(|error| match error {
            ForgiveError::NoLimit { .. } => invalid_request(error.to_string()),
            ForgiveError::Undecided(undecided) => undecided.into(),
            ForgiveError::NotSaved(_) => refusal_error(error.to_string()),
        })?;

    let target = format!("write-offs of {limit}");
    request.audit(&port.service, target, write_offs.to_string(), "forgiven".to_owned());
    Ok(respond_json(&ForgiveResponse { limit, write_offs }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_change_of_members_may_take_long_but_not_without_a_quorum() {
        let change = || async {
            sleep(Duration::from_secs(600)).await;
            Ok(7)
        };
        assert_eq!(while_ready(|| None, change()).await.ok(), Some(7));
        let error = while_ready(|| Some("no majority".to_owned()), change()).await.err().unwrap();
        assert!(error.report.message.starts_with("no majority; the change may still be applied"));
    }
}
