//! Submits single operator changes, and converts their results to responses.
//!
//! A change is acknowledged only once it is on disk or the cluster has applied it.

use serde_json::Map;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpResponse, HttpResult, respond_json};
use tollkeeper_policy::{Account, ChangeResult, OperatorChange, Principal, version_text};
use tollkeeper_service::{AppliedRow, Row};

use super::bodies::{
    AccountReport, OverrideReport, PolicyApplied, PrincipalReport, PutResponse, RemoveResponse,
    SetOverrideResponse,
};
use super::{AdminPort, legacy};

/// Applies a change to an override, identity or account, and responds with the result and any
/// warning.
pub(super) async fn apply_row(port: &AdminPort, request: &HttpRequest, row: Row) -> HttpResult {
    Ok(match port.service.submitter().apply_row(request.author(), row).await? {
        AppliedRow { result: ChangeResult::IdentityPut { api, before }, note, warning, .. } => {
            let before = before.map(account_report);
            let note = note.or(warning);
            respond_json(&PutResponse { api: Some(api), before, note })
        }
        AppliedRow {
            result: ChangeResult::OverrideSet(counters),
            warning,
            replaced: replaced_overrides,
            ..
        } => {
            let loaded = port.service.loaded();
            let replaced =
                replaced_overrides.into_iter().map(|stored| OverrideReport::new(&loaded, stored));
            respond_json(&SetOverrideResponse { counters, replaced: replaced.collect(), warning })
        }
        AppliedRow { result: ChangeResult::IdentityRemoved { api, removed }, warning, .. }
            if warning.is_some() =>
        {
            let removed = removed.map(account_report);
            respond_json(&RemoveResponse { api: Some(api), removed, note: warning })
        }
        AppliedRow { result, .. } => respond(request, result),
    })
}

pub(super) async fn apply_change(
    port: &AdminPort,
    request: &HttpRequest,
    change: OperatorChange,
) -> HttpResult {
    Ok(respond(request, port.service.submitter().apply_change(request.author(), change).await?))
}

fn account_report(Account { account, tier }: Account) -> AccountReport {
    AccountReport { account, tier }
}

fn respond(request: &HttpRequest, change: ChangeResult) -> HttpResponse {
    let old = legacy::legacy_response(request.head.uri.path(), &change);
    old.map_or_else(|| change_response(change), |answer| respond_json(&answer))
}

pub(super) fn change_response(change: ChangeResult) -> HttpResponse {
    let principal = |principal: Option<Principal>| principal.as_ref().map(PrincipalReport::from);
    match change {
        ChangeResult::OverrideSet(counters) => {
            respond_json(&SetOverrideResponse { counters, replaced: Vec::new(), warning: None })
        }
        ChangeResult::OverrideRemoved(removed) => {
            respond_json(&RemoveResponse { api: None, removed, note: None })
        }
        ChangeResult::IdentityPut { api, before } => respond_json(&PutResponse {
            api: Some(api),
            before: before.map(account_report),
            note: None,
        }),
        ChangeResult::IdentityRemoved { api, removed } => respond_json(&RemoveResponse {
            api: Some(api),
            removed: removed.map(account_report),
            note: None,
        }),
        ChangeResult::PrincipalPut(before) => {
            respond_json(&PutResponse { api: None, before: principal(before), note: None })
        }
        ChangeResult::PrincipalRemoved(removed) => {
            respond_json(&RemoveResponse { api: None, removed: principal(removed), note: None })
        }
        ChangeResult::Batch(_) | ChangeResult::Credits(_) => respond_json(&Map::new()),
        ChangeResult::Policy(to) => respond_json(&PolicyApplied {
            version: version_text(to),
            warning: None,
            warnings: Vec::new(),
        }),
    }
}
