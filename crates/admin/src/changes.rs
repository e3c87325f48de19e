//! Submits single operator changes, and converts their results to responses.
//!
//! A change is acknowledged only once it is on disk or the cluster has applied it. The response
//! to a change of an identity or override names the voters that did not confirm it.

use serde::Serialize;
use serde_json::Map;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpResponse, HttpResult, respond_json};
use tollkeeper_policy::{Account, ChangeResult, OperatorChange, Principal};
use tollkeeper_service::{AppliedRow, Row};

use super::AdminPort;
use super::bodies::{
    AccountReport, Confirmation, OverrideReport, PrincipalReport, PutResponse, RemoveResponse,
    SetOverrideResponse,
};

/// Applies a change to an override, identity or account, and responds with the result and any
/// warning.
pub(super) async fn apply_row(port: &AdminPort, request: &HttpRequest, row: Row) -> HttpResult {
    let AppliedRow { result, warning, replaced, unconfirmed } =
        port.service.submitter().apply_row(request.author(), row).await?;
    let confirmation = Confirmation { unconfirmed };

    Ok(match result {
        ChangeResult::IdentityPut { api, before } => {
            let before = before.map(account_report);
            acknowledge(PutResponse { api: Some(api), before, note: warning }, confirmation)
        }
        ChangeResult::IdentityRemoved { api, removed } => {
            let removed = removed.map(account_report);
            acknowledge(RemoveResponse { api: Some(api), removed, note: warning }, confirmation)
        }
        ChangeResult::OverrideSet(counters) => {
            let loaded = port.service.loaded();
            let replaced =
                replaced.into_iter().map(|stored| OverrideReport::new(&loaded, stored)).collect();
            acknowledge(SetOverrideResponse { counters, replaced, warning }, confirmation)
        }
        ChangeResult::OverrideRemoved(removed) => {
            acknowledge(RemoveResponse { api: None, removed, note: None }, confirmation)
        }
        // The row needed no change.
        _ => respond_json(&confirmation),
    })
}

/// Responds with the fields of both `body` and `confirmation`.
fn acknowledge(body: impl Serialize, confirmation: Confirmation) -> HttpResponse {
    #[derive(Serialize)]
    struct Acknowledgement<T> {
        #[serde(flatten)]
        body: T,
        #[serde(flatten)]
        confirmation: Confirmation,
    }
    respond_json(&Acknowledgement { body, confirmation })
}

pub(super) async fn apply_change(
    port: &AdminPort,
    request: &HttpRequest,
    change: OperatorChange,
) -> HttpResult {
    Ok(change_response(port.service.submitter().apply_change(request.author(), change).await?))
}

fn account_report(Account { account, tier }: Account) -> AccountReport {
    AccountReport { account, tier }
}

pub(super) fn change_response(change: ChangeResult) -> HttpResponse {
    let principal = |principal: Option<Principal>| principal.as_ref().map(PrincipalReport::from);
    match change {
        ChangeResult::PrincipalPut(before) => {
            respond_json(&PutResponse { api: None, before: principal(before), note: None })
        }
        ChangeResult::PrincipalRemoved(removed) => {
            respond_json(&RemoveResponse { api: None, removed: principal(removed), note: None })
        }
        // `apply_row` and `set_policy` respond to their own results.
        _ => respond_json(&Map::new()),
    }
}
