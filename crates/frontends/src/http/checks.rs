//! The JSON handlers for checks, peeks, batches, reports and adjustments.
//!
//! Each handler parses its body, adds requests to a [`RequestBatch`], awaits the decisions and
//! encodes the outcomes. The gateway port has all of these routes, and the admin port only checks
//! and peeks.
//!
//! A *report* says how a request ended, and an *adjustment* corrects a charge. Both are
//! *amendments*. A [`CheckReport`] is unrelated: it is the response to a check.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Value, json};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::{Handle, Limit, Permissions, RequestPart, parse_time, version_text};
use tollkeeper_service::{Intent, ItemOutcome, REQUEST_ID_BYTES_MAX, RequestBatch, SharedDecider};

use crate::effects::{AmendResponse, Effects};

use super::check_request::{CheckRequest, fast_parse};
use super::json::{Fields, excerpt, invalid_field, permit_id};
use super::report::CheckReport;
use super::request::HttpRequest;
use super::response::{HttpError, HttpResponse, HttpResult, respond_json, respond_raw_json};
use super::tail;

/// The maximum number of checks or permits in one body.
pub(super) const ITEMS_MAX: usize = 64;

/// Asks the gateway to send a report once the request completes.
const REPORT_HEADER: &str = "x-toll-report";

/// A port that can decide checks.
pub trait HasDecider {
    /// Returns the current thread's decider.
    fn decider(&self) -> &Arc<SharedDecider>;
}

/// Decides a check, and charges it.
pub async fn check<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    decide(port, &request, Intent::Charge).await
}

/// Decides a check without charging it.
pub async fn peek<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    decide(port, &request, Intent::Peek).await
}

async fn decide(port: &impl HasDecider, request: &HttpRequest, intent: Intent) -> HttpResult {
    check_ready(port, request)?;
    let (check, options) = parse(&request.body)?;
    let can_wait = options.can_wait;

    let mut batch = request.new_batch(port.decider());
    let index = add_check(&mut batch, request, &check, &options, intent)?;
    // A limit may delay a request. A caller that sets `can_wait` is told the delay. For any other
    // caller, the response is held back until the delay has elapsed.
    if intent == Intent::Peek {
        batch.decide().await;
    } else if can_wait {
        batch.decide_and_await_permit().await;
    } else {
        batch.decide_and_park(|| None).await;
    }

    let mut report = CheckReport::new(&batch, index)?;
    // A response that was held back has no delay left.
    report.delay_ms.take_if(|_| !can_wait);
    let mut response = respond_raw_json(StatusCode::OK, report.to_json());
    if intent == Intent::Charge {
        add_report_header(&mut response, batch.handle(index));
    }
    Ok(response)
}

/// Whether the request has the `if_ready` parameter, which means that the caller prefers to try
/// another node if this one is not ready.
pub(super) fn requires_ready(request: &HttpRequest) -> bool {
    request.head.uri.query().is_some() && request.parameter("if_ready").is_some()
}

/// Fails with 503 if the request [`requires_ready`] and this node is not ready. Call this before
/// charging anything.
pub(super) fn check_ready(port: &impl HasDecider, request: &HttpRequest) -> Result<(), HttpError> {
    if !requires_ready(request) || port.decider().with(|decider| decider.service.is_ready()) {
        return Ok(());
    }
    let message = "this node is not ready, and has charged nothing: try another node";
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "NOT_READY", message))
}

/// The fields of a body that are not part of the check itself.
#[derive(Default)]
struct CheckOptions {
    /// Whether the caller applies a limit's delay itself.
    can_wait: bool,
    idempotency_key: Option<String>,
}

impl CheckOptions {
    fn take_from(fields: &mut Fields) -> Result<Self, HttpError> {
        Ok(Self {
            can_wait: take_flag(fields, "can_wait")?,
            idempotency_key: take_idempotency_key(fields)?,
        })
    }
}

fn parse(body: &[u8]) -> Result<(CheckRequest<'_>, CheckOptions), HttpError> {
    if let Some(check) = fast_parse::parse(body) {
        return Ok((check, CheckOptions::default()));
    }
    let mut fields = Fields::parse(body)?;
    let options = CheckOptions::take_from(&mut fields)?;
    Ok((CheckRequest::from_fields(fields)?, options))
}

/// Removes and returns the idempotency key, `request_id`. The key never comes from a header,
/// because gateways forward their customers' headers.
pub(super) fn take_idempotency_key(fields: &mut Fields) -> Result<Option<String>, HttpError> {
    match fields.take("request_id") {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) if (1..=REQUEST_ID_BYTES_MAX).contains(&text.len()) => {
            Ok(Some(text))
        }
        Some(other) => Err(invalid_field(
            "request_id",
            &other,
            &format!("a string of 1 to {REQUEST_ID_BYTES_MAX} bytes"),
        )),
    }
}

/// Sets the idempotency key, if there is one, on the item most recently added to `batch`.
#[inline]
pub(super) fn set_idempotency_key(
    batch: &mut RequestBatch,
    request: &HttpRequest,
    handle: &Handle,
    id: Option<&str>,
) {
    if let Some(id) = id {
        batch.set_last_idempotency_key(handle, request.access.idempotency_key(id.as_bytes()));
    }
}

/// Asks the gateway for a report if any limit of `handle` counts reports.
pub(super) fn add_report_header(response: &mut HttpResponse, handle: Option<&Handle>) {
    if handle.is_some_and(Handle::counts_reports) {
        response.headers.set(REPORT_HEADER, "true");
    }
}

/// Authorizes a check, adds it to `batch` and returns its index.
fn add_check(
    batch: &mut RequestBatch,
    request: &HttpRequest,
    check: &CheckRequest<'_>,
    options: &CheckOptions,
    intent: Intent,
) -> Result<usize, HttpError> {
    let loaded = Arc::clone(batch.loaded());
    let prepared = check.prepare(&loaded.policy)?;
    let needed = if intent == Intent::Peek { Permissions::PEEK } else { Permissions::CHECK };
    request.authorize(needed, prepared.handle)?;

    let index = batch.check(prepared.handle, &prepared.request(), intent);
    set_idempotency_key(batch, request, prepared.handle, options.idempotency_key.as_deref());
    if options.can_wait {
        batch.item_mut(index).set_max_delay(MaxDelay::MAX);
    }
    Ok(index)
}

fn take_flag(fields: &mut Fields, name: &str) -> Result<bool, HttpError> {
    match fields.take(name) {
        None => Ok(false),
        Some(Value::Bool(is_set)) => Ok(is_set),
        Some(other) => Err(invalid_field(name, &other, "true or false")),
    }
}

/// Decides several independent checks: `{"checks": [{...}, ...]}`. A check with `"peek": true` is
/// not charged.
pub(super) async fn batch<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    if !request.access.is_known() {
        return Err(HttpError::unauthenticated(
            request.access.permission_error(Permissions::NONE).to_string(),
        ));
    }
    let checks = match Fields::parse(&request.body)?.reject_unknown(&["checks"])?.take("checks") {
        Some(Value::Array(checks)) if (1..=ITEMS_MAX).contains(&checks.len()) => checks,
        Some(Value::Array(checks)) => {
            let found = checks.len();
            let message = format!("a batch must have 1 to {ITEMS_MAX} checks, but has {found}");
            return Err(HttpError::bad_request("TOO_MANY_ITEMS", message));
        }
        other => return Err(invalid_field("checks", &other.unwrap_or_default(), "an array")),
    };

    let mut batch = request.new_batch(port.decider());
    let mut added = Vec::with_capacity(checks.len());
    let is_watched = batch.service().tail().is_watched();
    for check in checks {
        let api = is_watched.then(|| check["api"].as_str().map(str::to_owned)).flatten();
        added.push(add_item(&mut batch, &request, check).inspect_err(|error| {
            let (address, route) = (request.peer.ip(), Some("/v1/batch"));
            tail::record_rejection(port.decider(), address, route, error, &|| api.clone());
        }));
    }
    batch.decide().await;

    let mut reports = Vec::with_capacity(added.len());
    for index in added {
        reports.push(match index.and_then(|index| CheckReport::new(&batch, index)) {
            Ok(report) => json!(report),
            Err(error) => json!({ "error": error.report }),
        });
    }
    Ok(respond_json(&json!({ "reports": reports })))
}

/// Parses one element of `checks`, adds it to `batch` and returns its index.
fn add_item(
    batch: &mut RequestBatch,
    request: &HttpRequest,
    check: Value,
) -> Result<usize, HttpError> {
    let Value::Object(fields) = check else {
        return Err(invalid_field("checks", &check, "an array of objects"));
    };
    let mut fields = Fields(fields);
    let intent = if take_flag(&mut fields, "peek")? { Intent::Peek } else { Intent::Charge };
    let options = CheckOptions::take_from(&mut fields)?;
    add_check(batch, request, &CheckRequest::from_fields(fields)?, &options, intent)
}

/// Records the report of a completed request, for limits that count requests afterwards.
pub(super) async fn report<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    check_ready(port, &request)?;
    let (check, options) = parse(&request.body)?;
    let mut batch = request.new_batch(port.decider());
    let loaded = Arc::clone(batch.loaded());
    let prepared = check.prepare(&loaded.policy)?;
    request.authorize(Permissions::CHECK, prepared.handle)?;
    let permit = permit_parameter(&request, prepared.handle)?;

    let mut items = vec![batch.report(prepared.handle, prepared.request(), None)];
    set_idempotency_key(&mut batch, &request, prepared.handle, options.idempotency_key.as_deref());
    items.extend(permit.map(|permit| request.access.release(&mut batch, permit)));
    amend(batch, prepared.handle, &items).await
}

/// Returns the permit that a report releases, which is in the query parameter `permit`.
pub(super) fn permit_parameter(
    request: &HttpRequest,
    handle: &Handle,
) -> Result<Option<PermitId>, HttpError> {
    let Some(permit) = request.parameter("permit").filter(|permit| !permit.is_empty()) else {
        return Ok(None);
    };
    request.authorize(Permissions::PERMITS, handle)?;
    permit_id(&String::from_utf8_lossy(&permit).into()).map(Some)
}

/// Applies the amendments in `batch`, and responds with the number of counters changed.
pub async fn amend(mut batch: RequestBatch, handle: &Handle, items: &[usize]) -> HttpResult {
    batch.decide().await;
    amendments_response(&batch, handle, items)
}

/// Builds the response for the amendments at `items`. `batch` must already be decided.
pub(super) fn amendments_response(
    batch: &RequestBatch,
    handle: &Handle,
    items: &[usize],
) -> HttpResult {
    let mut counters = 0;
    for item in items {
        match batch.item(*item).outcome() {
            ItemOutcome::Amended(count, _) => counters += count,
            ItemOutcome::Released(_) => {}
            ItemOutcome::Failed(check) => return Err(HttpError::from_check_error(check, handle)),
            _ => return Err(HttpError::bad_request("INTERNAL", "the counters were not changed")),
        }
    }

    let policy_version = version_text(batch.loaded().policy.version());
    let effects =
        items.first().map(|item| Effects::for_request(batch, handle, *item)).unwrap_or_default();
    Ok(respond_json(&AmendResponse { counters, policy_version, effects }))
}

/// Charges `by` additional units, or refunds units if `by` is negative.
///
/// The adjustment applies to all of the request's limits, or to the one that `limit` names. In a
/// split chain, `limit` also covers the later limits of the chain, unless `only` is set.
pub(super) async fn adjust<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let mut fields = Fields::parse(&request.body)?;
    let name = fields.take_text("limit")?;
    let is_single_limit = take_only(&mut fields, name.as_deref())?;
    let by = take_by(&mut fields)?;
    let id = take_idempotency_key(&mut fields)?;
    let charged_at = take_charged_at(&mut fields)?;
    if fields.0.contains_key("cost") {
        let message = "an adjustment takes the field `by`, not `cost`";
        return Err(HttpError::bad_request("BAD_REQUEST", message));
    }
    let check = CheckRequest::from_fields(fields)?;

    let mut batch = request.new_batch(port.decider());
    let loaded = Arc::clone(batch.loaded());
    let prepared = check.prepare(&loaded.policy)?;
    request.authorize(Permissions::ADJUST, prepared.handle)?;
    batch.set_author(request.author());

    let handle = prepared.handle;
    // `None` means all limits. A name yields one index for each window of that limit.
    let limits: Vec<Option<u16>> = match &name {
        None => vec![None],
        Some(name) => handle.limits().named(name).map(Some).collect(),
    };
    if let Some(name) = name.filter(|_| limits.is_empty()) {
        return Err(unknown_limit(handle, &name));
    }

    let part = RequestPart { request: prepared.request(), limits: None };
    let change = batch.service().idempotency().adjustment(by, charged_at);
    let change = change.map_err(|reason| {
        HttpError::bad_request("BAD_REQUEST", format!("field `charged_at`: {reason}"))
    })?;
    let item = batch.amend(handle, &part, limits[0], change, None);
    batch.item_mut(item).set_windows(limits.len() as u8);
    if is_single_limit {
        batch.item_mut(item).set_single_limit();
    }
    set_idempotency_key(&mut batch, &request, handle, id.as_deref());
    amend(batch, handle, &[item]).await
}

fn unknown_limit(handle: &Handle, name: &str) -> HttpError {
    let known: Vec<String> = handle.limits().iter().map(Limit::qualified_name).collect();
    let name = excerpt(name);
    let known = known.join(", ");
    let message = format!("there is no limit `{name}`: choose one of {known}");
    HttpError::bad_request("BAD_LIMIT", message)
}

fn take_by(fields: &mut Fields) -> Result<i64, HttpError> {
    let by = fields.take("by").unwrap_or_default();
    by.as_i64().filter(|units| units.unsigned_abs() <= UNITS_MAX).ok_or_else(|| {
        let allowed = format!("a whole number from -{UNITS_MAX} to {UNITS_MAX}");
        invalid_field("by", &by, &allowed)
    })
}

fn take_only(fields: &mut Fields, limit: Option<&str>) -> Result<bool, HttpError> {
    let is_set = take_flag(fields, "only")?;
    if is_set && limit.is_none() {
        let message = "`only` needs `limit`: name the limit in the chain to adjust";
        return Err(HttpError::bad_request("BAD_LIMIT", message));
    }
    Ok(is_set)
}

fn take_charged_at(fields: &mut Fields) -> Result<Option<UtcTime>, HttpError> {
    let Some(found) = fields.take("charged_at").filter(|found| !found.is_null()) else {
        return Ok(None);
    };
    let time = found.as_str().and_then(parse_time).map(Some);
    time.ok_or_else(|| {
        invalid_field("charged_at", &found, "a time such as \"2026-11-30T14:00:00Z\"")
    })
}
