//! Handlers for `/v1/test/*`, with which users' test suites reset a test server and advance its
//! clock.

use hyper::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{format_time, parse_duration};
use tollkeeper_service::ForTestsError;

use super::AdminPort;
use super::input::{deserialize, invalid_request};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Advance {
    by: String,
}

pub(super) async fn reset(port: &AdminPort, _: HttpRequest) -> HttpResult {
    respond_time(port.service.test_controls().reset())
}

pub(super) async fn advance(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let Advance { by } = deserialize(&request)?;
    respond_time(
        port.service.test_controls().advance(parse_duration(&by).map_err(invalid_request)?),
    )
}

fn respond_time(now: Result<UtcTime, ForTestsError>) -> HttpResult {
    let now =
        now.map_err(|error| HttpError::new(StatusCode::CONFLICT, "REFUSED", error.to_string()))?;
    Ok(respond_json(&json!({ "now": format_time(now) })))
}
