//! `POST /v1/history/erase`, which deletes one customer's totals and denials.

use hyper::StatusCode;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{ACCOUNT, HASH, Permissions};
use tollkeeper_service::EraseError;
use tollkeeper_service::observe::denial_spans::{HistoryResponse, StoreQuery};

use crate::AdminPort;
use crate::bodies::{EraseResponse, HistoryQuery, MissingNode};
use crate::input::{deserialize, invalid_request, reject_null_attributes};

use super::customer_selector::CustomerSelector;
use super::{find_api, selects_totals};

/// Erases the customer from the totals and from every node's denials. Prepaid balances lose the
/// name but keep their units.
pub(crate) async fn erase(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let query: HistoryQuery = deserialize(&request)?;
    let loaded = port.service.loaded_arc();
    let handle = find_api(port, &request, Permissions::ADMIN, &loaded, &query.api)?;
    if is_partial_query(&query) {
        return Err(invalid_request(
            "a customer's history cannot be partially erased: specify only `api` and `attributes`",
        ));
    }

    reject_null_attributes(&query.attributes)?;
    let selector = CustomerSelector::from_query(&loaded, handle, &query)?
        .filter(|selector| !selector.is_shared_only());
    let selector =
        selector.ok_or_else(|| invalid_request("`attributes` must name one customer"))?;

    // Usage is recorded under the account, so erasing an identity erases its account too.
    let account = selector.account(&loaded, handle);
    let mut filter = selector.into_exact_filter(handle);
    if let Some(account) = &account {
        let account_filter =
            CustomerSelector::Attributes(vec![(ACCOUNT.to_owned(), account.clone())])
                .into_exact_filter(handle);
        filter.hashes.extend(account_filter.hashes);
        filter.attributes.extend(account_filter.attributes);
    }

    let found = port.service.eraser().erase_totals(&query.api, &filter, query.only_if_final).await;
    let found = found.map_err(|error| match error {
        EraseError::NotFinal(_) | EraseError::HasOpenHolds => {
            HttpError::new(StatusCode::CONFLICT, "NOT_FINAL", error.to_string())
        }
        _ => HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "NOT_ERASED", error.to_string()),
    })?;
    let totals = found.totals;
    // The audit log gets only hashes, so that it does not retain the erased name.
    let hashes: Vec<String> = filter.hashes.iter().map(|hash| format!("{hash:016x}")).collect();
    let target = format!("history of {} {HASH}={}", query.api, hashes.join(","));
    let mut erased = EraseResponse {
        totals,
        units_not_final: found.open_units,
        balances: found.balances,
        account,
        denials: 0,
        missing: Vec::new(),
    };

    for (node, answer) in
        port.service.cluster_query().histories(StoreQuery::Erase(query.api, filter)).await
    {
        match answer {
            Some(HistoryResponse::Erased(count)) => erased.denials += count,
            Some(HistoryResponse::Off) => {}
            other => erased.missing.push(MissingNode::new(node, other)),
        }
    }
    let after = format!("erased {totals} totals and {} episodes", erased.denials);
    request.audit(&port.service, target, String::new(), after);
    Ok(respond_json(&erased))
}

/// Returns whether the query selects less than a customer's whole history.
fn is_partial_query(query: &HistoryQuery) -> bool {
    let has_span = query.from.is_some() || query.to.is_some();
    let is_paged = query.limit.is_some() || query.after.is_some();
    has_span || is_paged || query.shadow || selects_totals(query)
}
