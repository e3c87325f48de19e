//! `/v1/rate-limit/API`: a customer's own limits, for a proxy to pass on. It charges nothing.

use crate::caller_limits::caller_limits;
use crate::http::request::HttpRequest;
use crate::http::response::{HttpError, HttpResult, respond_json};

use super::ApiPort;
use super::forward_auth::{ForwardedRequest, RouteSelection, parameters, parse_request};

pub(super) async fn rate_limit(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let service = port.decider.with(|decider| decider.service.clone());
    let loaded = service.loaded_arc();
    let ForwardedRequest { handle, values, error, .. } = parse_request(
        port,
        &request,
        &loaded.policy,
        parameters(&request),
        None,
        RouteSelection::All,
    )?;
    if let Some(error) = error {
        return Err(redact_error(error));
    }

    let mut values: Vec<_> = values.iter().map(Option::as_deref).collect();
    if let Some(slot) = handle.slot("@query") {
        // A proxy passes on the customer's query in a header, or as that of its own request. If the
        // two give an attribute different values, it is unclear, and its counters are left out.
        values[slot] = request.head.uri.query().map(str::as_bytes);
        if let Some(path) = handle.slot("path") {
            values[path] =
                port.forwarded.uri(handle, &request.head.headers).map_err(redact_error)?;
        }
    }
    Ok(respond_json(&caller_limits(&service, &loaded, handle, &values)))
}

/// The proxy passes an error on to the customer, so it must have no advice for the operator.
fn redact_error(error: HttpError) -> HttpError {
    let message = "a header that describes the caller is repeated or not valid";
    HttpError::bad_request(&error.report.code, message)
}
