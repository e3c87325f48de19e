//! Forward-auth: a proxy asks about a request before it passes it on. Status, headers and body of
//! the answer are those that the proxy's client is to get.

use std::sync::Arc;

use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};

use crate::engine::decision::{Decision, Verdict};
use crate::frontends::http::checks::charge_report;
use crate::frontends::http::json::excerpt;
use crate::frontends::http::response::{HttpError, HttpResponse, HttpResult};
use crate::frontends::http::router::HttpRequest;
use crate::policy::{Handle, Policy, Rendered, Request, Rights};
use crate::service::{Batch, Intent, ItemOutcome, Problem};

use super::ApiPort;

/// Header with the id of the permit that an allowed request holds.
const PERMIT: HeaderName = HeaderName::from_static("x-toll-permit");

/// Header with the code of the error that prevented a decision, so that `when_unavailable` answers.
const ERROR: HeaderName = HeaderName::from_static("x-toll-error");

/// A request as a proxy's headers describe it.
struct ForwardedRequest<'a> {
    handle: &'a Handle,
    values: Vec<Option<Vec<u8>>>,
    costs: Vec<u64>,
}

pub(super) async fn authorize(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let mut batch = Batch::new(&port.decider);
    let loaded = Arc::clone(batch.loaded());
    let ForwardedRequest { handle, values, costs } = read(port, &request, &loaded.policy)?;
    let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
    let index = batch.check(handle, &Request { values: &values, costs: &costs }, Intent::Charge);
    batch.decide().await;
    let (decision, problem) = match batch.outcome(index) {
        ItemOutcome::Decided { decision, .. } => (Some(*decision), None),
        ItemOutcome::Failed(problem @ Problem::Resolve(_)) => {
            let message =
                problem.describe(handle, |attribute| port.forwarded.how_to_send(attribute));
            return Err(HttpError::bad_request(problem.code(), message));
        }
        ItemOutcome::Failed(problem) | ItemOutcome::FailedOpen(problem) => (None, Some(problem)),
        _ => (None, None),
    };
    let mut rendered = Rendered::default();
    if batch.render(index, &mut rendered).is_none() {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return Err(HttpError::new(status, "INTERNAL", "the request was not decided"));
    }
    let mut response = HttpResponse::new(rendered.body().unwrap_or_default().to_owned().into());
    let status = StatusCode::from_u16(rendered.status());
    let mut status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if let Some(Decision { verdict: Verdict::Deny, binding, .. }) = decision
        && status == StatusCode::OK
    {
        // The policy may want its clients to see 200, but a proxy would let the request pass. A
        // rule that denies has no binding limit.
        let is_limit = binding.is_some();
        status = if is_limit { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::FORBIDDEN };
    }
    *response.status_mut() = status;
    let headers = response.headers_mut();
    for (name, value) in handle.header_names().zip(rendered.headers()) {
        // The policy's compiler has checked names and values. But a value may contain a client's
        // attribute, which may have bytes that no header can carry: that header is left out.
        if let (Ok(name), Some(Ok(value))) =
            (name.parse::<HeaderName>(), value.map(HeaderValue::from_str))
        {
            headers.append(name, value);
        }
    }
    if let Some(content_type) = rendered.content_type() {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    }
    if let Some(permit) = decision.and_then(|decision| decision.permit)
        && let Ok(permit) = HeaderValue::from_str(&permit.id.to_string())
    {
        headers.insert(PERMIT, permit);
    }
    if let Some(problem) = problem {
        headers.insert(ERROR, HeaderValue::from_static(problem.code()));
    }
    Ok(response)
}

/// Takes the report of a request that the upstream server has answered.
pub(super) async fn report(port: &ApiPort, request: HttpRequest) -> HttpResult {
    let batch = Batch::new(&port.decider);
    let loaded = Arc::clone(batch.loaded());
    let ForwardedRequest { handle, values, costs } = read(port, &request, &loaded.policy)?;
    let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
    charge_report(batch, handle, Request { values: &values, costs: &costs }).await
}

/// Reads a request from the headers of a trusted proxy.
fn read<'p>(
    port: &ApiPort,
    request: &HttpRequest,
    policy: &'p Policy,
) -> Result<ForwardedRequest<'p>, HttpError> {
    let HttpRequest { head, peer, .. } = request;
    if !port.forwarded.trusts(*peer) {
        let message = format!(
            "the peer {} is not trusted to say where requests come from: start the daemon with \
             --http-trusted",
            peer.ip()
        );
        return Err(HttpError::new(StatusCode::FORBIDDEN, "FORBIDDEN", message));
    }
    let handle = find_api(policy, head.uri.path())?;
    request.may(Rights::CHECK, handle)?;
    let values = port.forwarded.values(handle, &head.headers, *peer)?;
    let costs = port.forwarded.costs(handle, &head.headers)?;
    Ok(ForwardedRequest { handle, values, costs })
}

/// The handle of the API that the path names. It may name none if the policy has only one.
fn find_api<'p>(policy: &'p Policy, path: &str) -> Result<&'p Handle, HttpError> {
    let known: Vec<&str> = policy.apis().collect();
    let named = path.splitn(4, '/').nth(3).unwrap_or_default().trim_matches('/');
    let api = match known[..] {
        [only] if named.is_empty() => only,
        _ => named,
    };
    policy.handle_of(api, None).ok_or_else(|| {
        let known = known.join(", ");
        let message = match excerpt(api).as_str() {
            "" => format!("ask {}/API, where API is one of {known}", path.trim_end_matches('/')),
            api => format!("the policy has no API `{api}`: choose one of {known}"),
        };
        HttpError::bad_request("UNKNOWN_API", message)
    })
}
