//! Forward-auth: a reverse proxy asks for a decision before it forwards a request.
//!
//! For a client's `GET /orders`, the proxy calls `/v1/authorize/shop` and describes the request in
//! headers such as `X-Forwarded-Uri`. On a 200, the proxy forwards the request. Otherwise it relays
//! the status, headers and body to its client. The proxy may later report how the request ended,
//! for example with `/v1/report/shop/401`.
//!
//! Errors also reach the proxy's client, so hints about the setup, such as a missing header, are
//! logged separately for the operator, as *advice*.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hyper::StatusCode;
use hyper::body::Bytes;
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::decision::{Decision, Verdict};
use tollkeeper_engine::quota::Kind;
use tollkeeper_policy::{Handle, Identities, Permissions, Policy, RenderedReply, Request, SlotUse};
use tollkeeper_service::{AdviceTopic, CheckError, Intent, ItemOutcome, RequestBatch};

use crate::http::checks::{
    add_report_header, amendments_response, check_ready, permit_parameter, requires_ready,
};
use crate::http::headers::Headers;
use crate::http::json::excerpt;
use crate::http::request::HttpRequest;
use crate::http::response::{HttpError, HttpResponse, HttpResult};
use crate::http::tail::{api_in_path, record_rejection};

use super::ApiPort;
use super::forwarded::{AdviceSink, Value};
use super::grpc;
use super::nginx::NginxConfig;

/// Carries the id of the permit that an allowed request acquired.
const PERMIT_HEADER: &str = "x-toll-permit";

/// Carries the code of the error that prevented an exact decision, in which case `when_unavailable`
/// determined the response.
const ERROR_HEADER: &str = "x-toll-error";

/// The message framing headers, which a policy must not set.
const FRAMING_HEADERS: [&str; 2] = ["content-length", "transfer-encoding"];

/// A client's request, as described by the proxy's headers.
pub(super) struct ForwardedRequest<'p, 'r> {
    pub(super) handle: &'p Handle,
    pub(super) values: Vec<Value<'r>>,
    costs: Vec<u64>,
    /// The error for the first missing, repeated or invalid header. That header's value is omitted.
    pub(super) error: Option<HttpError>,
}

/// The routes that a request applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteSelection {
    /// The route that matches the method and path.
    One,
    /// All routes. The method and path are omitted.
    All,
}

pub(super) async fn authorize(port: &ApiPort, request: HttpRequest) -> HttpResult {
    check_ready(port, &request)?;
    let mut batch = RequestBatch::for_proxy(&port.decider, request.peer.ip());
    let loaded = Arc::clone(batch.loaded());
    let named = path_parameters(&request);
    let for_nginx = named.strip_suffix("/nginx");
    let api = for_nginx.unwrap_or(named);
    let ForwardedRequest { handle, values, costs, error } =
        parse_request(port, &request, &loaded.policy, api, None, RouteSelection::One)?;
    let nginx = for_nginx.map(|_| NginxConfig::from_request(&request)).transpose()?;
    let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
    let check = Request { values: &values, costs: &costs };
    if let Some(error) = error {
        show_rejection(port, &request, "/v1/authorize/{api}", &error);
        advise(port, AdviceTopic::Header, &|| error.report.message.escape_debug().to_string());
        let message = "a header that describes the request is missing, repeated or not valid";
        let error = HttpError::bad_request(&error.report.code, message);
        let response = bad_request_response(port, handle, &check, &loaded.identities, error);
        return Ok(denial_for_client(&request, &check, nginx.as_ref(), response));
    }

    let index = batch.check(handle, &check, Intent::Charge);
    batch.decide_and_park(|| None).await;
    let (decision, problem) = match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, .. } => {
            (Some(*decision), batch.item(index).fallback_allow_cause())
        }
        ItemOutcome::Failed(problem @ CheckError::Resolve(error)) => {
            if let Some(slot) = error.missing_attribute(handle).and_then(|name| handle.slot(name)) {
                let text = || problem.describe(handle, |name| port.forwarded.attribute_hint(name));
                advise(port, AdviceTopic::Attribute(handle.slots()[slot].metric_id), &text);
            }
            let error = HttpError::bad_request(problem.code(), error.describe(handle).to_string());
            let response = bad_request_response(port, handle, &check, &loaded.identities, error);
            return Ok(denial_for_client(&request, &check, nginx.as_ref(), response));
        }
        ItemOutcome::Failed(problem) | ItemOutcome::FailedOpen(problem) => (None, Some(problem)),
        _ => (None, None),
    };

    let mut rendered = RenderedReply::default();
    if batch.render(index, &mut rendered).is_none() {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return Err(HttpError::new(status, "INTERNAL", "the request was not decided"));
    }
    let status = StatusCode::from_u16(rendered.status());
    let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response =
        rendered_response(port, handle, &rendered, status_for_proxy(&request, status, decision));
    append_builtin_headers(&mut response.headers, decision, problem);
    add_report_header(&mut response, Some(handle));

    let advise: AdviceSink<'_> = &|topic, text| advise(port, topic, text);
    if response.status == StatusCode::OK {
        if let Some(nginx) = nginx {
            nginx.allow(handle, &rendered, &mut response, advise);
        }
        return Ok(response);
    }
    match nginx {
        Some(_) => response.status = NginxConfig::denial_status(status, advise),
        None => advise_on_permits(port, handle, &batch.item(index).outcome()),
    }
    Ok(denial_for_client(&request, &check, nginx.as_ref(), response))
}

fn rendered_response(
    port: &ApiPort,
    handle: &Handle,
    rendered: &RenderedReply,
    status: StatusCode,
) -> HttpResponse {
    let body =
        rendered.body().map_or_else(Bytes::new, |body| Bytes::copy_from_slice(body.as_bytes()));
    let mut response = HttpResponse { status, headers: Headers::default(), body, stream: None };
    append_headers(port, &mut response.headers, handle, rendered);
    if let Some(content_type) = rendered.content_type() {
        response.headers.set("content-type", content_type);
    }
    response
}

/// Converts the denial of a gRPC call to gRPC's format, and returns other denials unchanged.
fn denial_for_client(
    request: &HttpRequest,
    check: &Request<'_>,
    nginx: Option<&NginxConfig>,
    mut response: HttpResponse,
) -> HttpResponse {
    // The method is the first slot of an API's handle.
    let method = check.values.first().copied().flatten();
    if grpc::wants_grpc_denial(request, method) {
        grpc::convert_denial(&mut response);
        // nginx forwards a call only after a redirect, so nginx can relay the 200 that gRPC requires.
        if nginx.is_some() {
            response.status = StatusCode::OK;
        }
    }
    response
}

fn append_builtin_headers(
    headers: &mut Headers,
    decision: Option<Decision>,
    error: Option<CheckError>,
) {
    if let Some(permit) = decision.and_then(|decision| decision.permit) {
        headers.set(PERMIT_HEADER, permit.id.to_string());
    }
    if let Some(error) = error {
        headers.set(ERROR_HEADER, error.code());
    }
}

/// Logs advice if a concurrency limit denied the request and no proxy has ever released a permit at
/// this node.
fn advise_on_permits(port: &ApiPort, handle: &Handle, outcome: &ItemOutcome<'_>) {
    if let ItemOutcome::Decided { decision, limits, .. } = outcome
        && let Some(index) = decision.binding.and_then(|charge| limits.get(charge))
        && let Some(limit) = handle.limits().get(usize::from(*index))
        && limit.kind() == Kind::Concurrent
        && !port.has_releases.load(Ordering::Relaxed)
    {
        advise(port, AdviceTopic::Permits, &|| {
            format!(
                "the limit `{}.{}` has no permit left, and no proxy has released one on this node, \
                 so permits may be held until their leases end: examples/gateways/nginx, nginx-lua \
                 and envoy release them",
                handle.api(),
                limit.name
            )
        });
    }
}

/// Returns the policy's status, unless the proxy would not recognize that status as a denial.
fn status_for_proxy(
    request: &HttpRequest,
    status: StatusCode,
    decision: Option<Decision>,
) -> StatusCode {
    match decision {
        // A policy may deny with status 200, but the proxy would then forward the request. A denial
        // without a binding limit comes from a rule.
        Some(Decision { verdict: Verdict::Deny, binding, .. }) if status == StatusCode::OK => {
            if binding.is_some() {
                StatusCode::TOO_MANY_REQUESTS
            } else {
                StatusCode::FORBIDDEN
            }
        }
        // A proxy that sends `if_ready` would treat a 5xx as a node failure and retry at the next
        // node.
        _ if status.is_server_error() && requires_ready(request) => StatusCode::TOO_MANY_REQUESTS,
        _ => status,
    }
}

/// Appends the policy's headers. The policy compiler has already validated their names.
fn append_headers(
    port: &ApiPort,
    headers: &mut Headers,
    handle: &Handle,
    rendered: &RenderedReply,
) {
    for (name, value) in handle.headers(rendered) {
        if FRAMING_HEADERS.iter().any(|framing| name.eq_ignore_ascii_case(framing)) {
            let text = || {
                format!(
                    "the policy's header `{name}` is left out, because the server sets the length"
                )
            };
            advise(port, AdviceTopic::Reply, &text);
        } else {
            headers.push(name, value);
        }
    }
}

/// Builds the response to a request that does not fit the policy.
///
/// The proxy relays the response to its client, so the response has the policy's headers, and
/// `error` must not contain advice for the operator.
fn bad_request_response(
    port: &ApiPort,
    handle: &Handle,
    request: &Request<'_>,
    identities: &Identities,
    error: HttpError,
) -> HttpResponse {
    port.decider.count_requests(0, 1);
    let mut rendered = RenderedReply::default();
    let mut response = error.into_response();
    handle.render_bad_request(request, identities, &mut rendered);
    for (name, _) in handle.headers(&rendered) {
        response.headers.remove(name);
    }
    append_headers(port, &mut response.headers, handle, &rendered);
    response
}

/// Shows watchers an error that the router does not see, because the handler builds the response.
fn show_rejection(port: &ApiPort, request: &HttpRequest, route: &str, error: &HttpError) {
    let find_api = || api_in_path(route, &request.head.uri);
    record_rejection(&port.decider, request.peer.ip(), Some(route), error, &find_api);
}

fn advise(port: &ApiPort, topic: AdviceTopic, text: &dyn Fn() -> String) {
    let now = port.decider.cluster_time();
    port.decider.with(|decider| decider.service.denials().advise(topic, now, text));
}

/// Records a report. If the request has the parameter `then`, nginx continues at that location.
pub(super) async fn report(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let nginx =
        request.parameter("then").map(|_| NginxConfig::from_request(&request)).transpose()?;
    let result = report_and_release(port, &request).await;
    let Some(nginx) = nginx else { return result };
    let mut response = result.unwrap_or_else(|error| {
        show_rejection(port, &request, "/v1/report/{api}", &error);
        error.into_response()
    });
    // After a 503, nginx tries another node.
    if response.status != StatusCode::SERVICE_UNAVAILABLE {
        nginx.redirect(&mut response);
    }
    Ok(response)
}

/// Records the report of a completed request, and releases the permit named by the `permit` query
/// parameter.
async fn report_and_release(port: &ApiPort, request: &HttpRequest) -> HttpResult {
    check_ready(port, request)?;
    let mut batch = RequestBatch::for_proxy(&port.decider, request.peer.ip());
    let loaded = Arc::clone(batch.loaded());
    let (api, status) = api_and_status(path_parameters(request))?;
    let status = status.map(|status| grpc::reported_status(request, status));
    let ForwardedRequest { handle, values, costs, error } =
        parse_request(port, request, &loaded.policy, api, status, RouteSelection::One)?;
    let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
    if let Some(error) = error {
        return Err(error);
    }

    let mut items = vec![batch.report(handle, Request { values: &values, costs: &costs }, None)];
    // Release after reporting, so that the next request to acquire the permit sees the report
    // counted.
    if let Some(permit) = permit_parameter(request, handle)? {
        port.has_releases.store(true, Ordering::Relaxed);
        items.push(request.access.release(&mut batch, permit));
    }
    batch.decide().await;

    let mut result = amendments_response(&batch, handle, &items);
    // On a 503 this proxy retries at the next node, which would count the report twice.
    if let Err(error) = &mut result
        && error.status == StatusCode::SERVICE_UNAVAILABLE
        && requires_ready(request)
        && may_be_counted(&batch.item(items[0]).outcome())
    {
        error.status = StatusCode::INTERNAL_SERVER_ERROR;
        CheckError::Undecided(SubmitError::UnknownOutcome)
            .code()
            .clone_into(&mut error.report.code);
    }
    result
}

/// Parses `API` or `API/STATUS`.
fn api_and_status(parameters: &str) -> Result<(&str, Option<&str>), HttpError> {
    let Some((api, status)) = parameters.split_once('/') else { return Ok((parameters, None)) };
    if status.len() == 3 && status.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok((api, Some(status)));
    }
    let message = format!("the status must have three digits, but is `{}`", excerpt(status));
    Err(HttpError::bad_request("BAD_ATTRIBUTE", message))
}

fn may_be_counted(report: &ItemOutcome<'_>) -> bool {
    matches!(
        report,
        ItemOutcome::Amended(..)
            | ItemOutcome::Failed(CheckError::Undecided(SubmitError::UnknownOutcome))
    )
}

/// Returns the part of the path after `/v1/authorize/`, `/v1/report/` or `/v1/rate-limit/`.
pub(super) fn path_parameters(request: &HttpRequest) -> &str {
    let path = request.head.uri.path();
    let rest = ["/v1/authorize", "/v1/report", "/v1/rate-limit"]
        .into_iter()
        .find_map(|route| path.strip_prefix(route));
    rest.unwrap_or_default().trim_matches('/')
}

/// Reads the client's request from the proxy's headers. Fails if the proxy is not trusted.
///
/// `status` overrides any header for the `status` attribute, because the client could have sent
/// that header.
pub(super) fn parse_request<'p, 'r>(
    port: &ApiPort,
    request: &'r HttpRequest,
    policy: &'p Policy,
    api: &str,
    status: Option<&'r str>,
    route_selection: RouteSelection,
) -> Result<ForwardedRequest<'p, 'r>, HttpError> {
    let HttpRequest { head, peer, .. } = request;
    if !port.forwarded.trusts(*peer) {
        let message = format!(
            "the peer {} is not a trusted proxy: start the daemon with --http-trusted",
            peer.ip()
        );
        return Err(for_named_api(
            HttpError::new(StatusCode::FORBIDDEN, "FORBIDDEN", message),
            api,
        ));
    }

    let handle =
        find_api(policy, head.uri.path(), api).map_err(|error| for_named_api(error, api))?;
    request.authorize(Permissions::CHECK, handle)?;

    let status = status.and_then(|status| Some((handle.slot("status")?, status.as_bytes())));
    let advise: AdviceSink<'_> = &|topic, text| advise(port, topic, text);
    let mut error = None;
    let found = port.forwarded.values(handle, &head.headers, *peer, advise);
    let values = found.enumerate().map(|(slot, value)| match (status, value) {
        (Some((status_slot, status)), _) if status_slot == slot => Some(status.into()),
        _ if route_selection == RouteSelection::All
            && handle.slots()[slot].slot_use == SlotUse::Route =>
        {
            None
        }
        (_, Ok(value)) => value,
        (_, Err(found)) => {
            error.get_or_insert(found);
            None
        }
    });
    let values = values.collect();

    let costs = port.forwarded.costs(handle, &head.headers).unwrap_or_else(|found| {
        error.get_or_insert(found);
        Vec::new()
    });
    let error = error.map(|error| error.for_api(handle.api()));
    Ok(ForwardedRequest { handle, values, costs, error })
}

/// Marks `error` as rejecting a request for the API `named`. Omits the client's path, which some
/// proxies append to the name.
#[cold]
fn for_named_api(error: HttpError, named: &str) -> HttpError {
    match named.split_once('/') {
        _ if named.is_empty() => error,
        Some((api, _)) => error.for_api(&format!("{api}/...")),
        None => error.for_api(named),
    }
}

/// Returns the handle of the API `named`. The name may be empty if the policy has only one API.
fn find_api<'p>(policy: &'p Policy, path: &str, named: &str) -> Result<&'p Handle, HttpError> {
    let mut known = policy.apis();
    let api = match named {
        "" => known.next().filter(|_| known.next().is_none()).unwrap_or(named),
        _ => named,
    };
    policy.find_handle(api, None).ok_or_else(|| {
        let known = policy.apis().collect::<Vec<_>>().join(", ");
        let message = match excerpt(api).as_str() {
            "" => format!(
                "use the path {}/API, where API is one of {known}",
                path.trim_end_matches('/')
            ),
            api => format!("the policy has no API `{api}`: choose one of {known}"),
        };
        HttpError::bad_request("UNKNOWN_API", message)
    })
}
