//! `/v1/rate-limit/API`: a customer's own limits, for a proxy to pass on. It charges nothing.

use hyper::header::{CACHE_CONTROL, HeaderValue};

use crate::frontends::http::response::{HttpError, HttpResult, respond_json};
use crate::frontends::http::router::HttpRequest;
use crate::frontends::own_limits::own_limits;

use super::ApiPort;
use super::forward_auth::{ForwardedRequest, parameters, read};

pub(super) async fn rate_limit(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let service = port.decider.with(|decider| decider.service.clone());
    let loaded = service.loaded_full();
    let ForwardedRequest { handle, values, error, .. } =
        read(port, &request, &loaded.policy, parameters(&request), None, false)?;
    if let Some(error) = error {
        let message = "a header that describes the caller is repeated or not valid";
        return Err(HttpError::bad_request(&error.report.code, message));
    }
    let values: Vec<_> = values.iter().map(Option::as_deref).collect();
    let mut response = respond_json(&own_limits(&service, &loaded, handle, &values));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
