//! `/v1/rate-limit/{api}`: returns a customer's own limits for a proxy to relay, without charging
//! anything.

use crate::caller_limits::caller_limits;
use crate::http::request::HttpRequest;
use crate::http::response::{HttpError, HttpResult, respond_json};

use super::ApiPort;
use super::forward_auth::{ForwardedRequest, RouteSelection, parse_request, path_parameters};

pub(super) async fn rate_limit(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let service = port.decider.with(|decider| decider.service.clone());
    let loaded = service.loaded_arc();
    let ForwardedRequest { handle, values, error, .. } = parse_request(
        port,
        &request,
        &loaded.policy,
        path_parameters(&request),
        None,
        RouteSelection::All,
    )?;
    if let Some(error) = error {
        return Err(redact_error(error));
    }

    let mut values: Vec<_> = values.iter().map(Option::as_deref).collect();
    if let Some(slot) = handle.slot("@query") {
        // A proxy passes the customer's query either in a header or as the query of its own
        // request. If the two disagree on an attribute, the attribute is ambiguous and its counters
        // are omitted.
        values[slot] = request.head.uri.query().map(str::as_bytes);
        if let Some(path) = handle.slot("path") {
            values[path] =
                port.forwarded.uri(handle, &request.head.headers).map_err(redact_error)?;
        }
    }
    Ok(respond_json(&caller_limits(&service, &loaded, handle, &values)))
}

/// Removes any advice for the operator, because the proxy relays the error to the customer.
fn redact_error(error: HttpError) -> HttpError {
    let message = "a header that describes the caller is repeated or not valid";
    HttpError::bad_request(&error.report.code, message)
}
