//! Dispatches each request to its handler, on both the gateway port and the admin port.
//!
//! The router finds the route, checks that the client may use it, and reads the body. Rules that
//! apply to all requests belong here.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Bytes;
use hyper::{Method, StatusCode, Version};
use tollkeeper_policy::{Permissions, Principals};
use tollkeeper_service::{SharedDecider, TokenValidity, UnservedCause};

use crate::Client;
use crate::access::Access;
use crate::buffer_memory::BufferMemoryGuard;
use crate::client::{self, INVALID_TOKEN, bearer_token};
use crate::connection_slots::ConnectionSlot;
use crate::endpoints::Peer;
use crate::listener::ConnectionRefusal;

use super::body::{expect_json, no_memory, read_body, too_large};
use super::headers::Headers;
use super::hosts::{AllowedHosts, request_host};
use super::port_limits::PortLimits;
use super::request::{Head, HttpRequest, RequestBody};
use super::response::{HttpError, HttpResponse, HttpResult};
use super::route::{HttpRoute, find};
use super::tail::{self, RequestCopy};

/// A longer body makes the connection's buffer grow.
const LONG_BODY_BYTES: usize = 7 * 1024;

/// A longer [`Head`] needs a [`BufferMemoryGuard`]. Every connection's base allowance covers a
/// shorter one.
const LONG_HEAD_BYTES: usize = 8 * 1024;

/// The memory overhead of a pending HTTP/2 request, excluding its headers and body.
const STREAM_OVERHEAD_BYTES: usize = 4096;

/// The header for the token on routes for proxies, where `Authorization` belongs to the forwarded
/// request.
const TOKEN_HEADER: &str = "tollkeeper-token";

/// The routes, limits and access rules of an HTTP port. The implementing type is the state that the
/// port's handlers share.
pub trait Port: Sized + 'static {
    const ROUTES: &'static [HttpRoute<Self>];

    const LIMITS: PortLimits;

    /// Returns the principals currently in effect.
    fn principals(&self) -> Arc<Principals>;

    /// Returns how long to delay the response to a client that presented a token. Also counts
    /// invalid tokens.
    fn auth_delay(&self, client: IpAddr, token: TokenValidity) -> Duration;

    fn hosts(&self) -> &AllowedHosts;

    /// Returns a message that says who has the `admin` permission, if settings other than the
    /// principals determine that.
    fn admin_hint(&self) -> Option<&'static str> {
        None
    }

    /// Fails if the port can serve only probes so far.
    fn check_started(&self) -> Result<(), HttpError> {
        Ok(())
    }

    fn record_request(&self, method: &Method, is_probe: bool, is_error: bool);

    /// Returns the decider through which watchers see rejected requests, or `None` without a watcher.
    fn watched_decider(&self) -> Option<&SharedDecider> {
        None
    }

    /// Counts a connection that was closed because of a protocol error, a timeout or eviction.
    fn record_dropped(&self) {}
}

/// Handles a request, and records it in the metrics.
pub async fn handle_request<P: Port>(
    port: &P,
    client: &RefCell<Client>,
    slot: &ConnectionSlot,
    head: Box<Head>,
    body: RequestBody,
) -> HttpResponse {
    let method = head.method.clone();
    let is_grpc = is_grpc(&head);
    let route = find_route::<P>(&head);
    let is_probe = route.as_ref().is_ok_and(|route| route.is_probe);
    let is_for_proxy = route.as_ref().is_ok_and(|route| route.is_for_proxy());
    let is_check = route.as_ref().is_ok_and(|route| route.permissions == Permissions::CHECK);
    let route_path = route.as_ref().ok().map(|route| route.path);
    let watched_decider = port.watched_decider();
    let mut copy = watched_decider.map(|_| RequestCopy::new(&head.uri));

    let result = dispatch(port, client, slot, route, head, body, copy.as_deref_mut()).await;
    if let Err(error) = &result
        && let Some(decider) = watched_decider
    {
        let find_api = || copy.as_ref()?.api(route_path?);
        tail::record_rejection(decider, client.borrow().address.ip(), route_path, error, &find_api);
    }
    match &result {
        Err(error) if is_grpc && error.status == StatusCode::NOT_FOUND => {
            client.borrow().reporter.report(UnservedCause::WrongProtocol, &"a client speaks gRPC");
        }
        Err(error) => report(&client.borrow(), error, is_check),
        Ok(_) => {}
    }

    slot.is_busy.set(slot.has_long_response.get());
    port.record_request(&method, is_probe, result.is_err());
    result.unwrap_or_else(|error| match is_for_proxy {
        true => redact_error(error).into_response(),
        false => error.into_response(),
    })
}

#[inline]
fn is_grpc(head: &Head) -> bool {
    head.version == Version::HTTP_2
        && head
            .headers
            .get("content-type")
            .is_some_and(|value| value.starts_with(b"application/grpc"))
}

/// Whether the request's route reads the body.
pub(super) fn reads_body<P: Port>(head: &Head) -> bool {
    find_route::<P>(head).is_ok_and(|route| route.body_bytes_max.is_some())
}

fn find_route<P: Port>(head: &Head) -> Result<&'static HttpRoute<P>, HttpError> {
    find(P::ROUTES, head.method.as_str(), head.uri.path())
}

/// Removes flags, permissions, addresses and API names from an error that a proxy may relay to its
/// client. The log keeps the details.
fn redact_error(mut error: HttpError) -> HttpError {
    error.report.message = match error.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "the proxy is not authorized to call the rate limiter"
        }
        _ if error.report.code == "UNKNOWN_API" => "the proxy requested an unknown API",
        _ => return error,
    }
    .to_owned();
    error
}

/// Reports a request that got an error instead of a decision.
fn report(client: &Client, error: &HttpError, is_check: bool) {
    let code = &error.report.code;
    let message = &error.report.message;
    let cause = match error.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => UnservedCause::NotAllowed,
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => UnservedCause::NotFound,
        _ if code == "UNKNOWN_API" || code == "UNKNOWN_CLASS" => {
            // The admin port serves checks too. On its other routes, an operator has mistyped.
            if is_check || !client.reporter.is_admin_port() {
                client.reporter.report_unknown_name(message);
            }
            return;
        }
        // The message may quote a customer's values, which must not be logged.
        status if status.is_client_error() => {
            let detail = format_args!("a request was answered with {status} and the code {code}");
            return client.reporter.report_request(UnservedCause::BadRequest, &detail);
        }
        // The service counts the requests that it could not decide.
        _ => return,
    };
    client.reporter.report_request(cause, message);
}

async fn dispatch<P: Port>(
    port: &P,
    client: &RefCell<Client>,
    slot: &ConnectionSlot,
    route: Result<&HttpRoute<P>, HttpError>,
    head: Box<Head>,
    body: RequestBody,
    copy: Option<&mut RequestCopy>,
) -> HttpResult {
    if head.version == Version::HTTP_2 {
        check_size(&head.headers, &P::LIMITS)?;
    }
    let _head_memory = reserve_head_memory(&head, client)?;
    let host = request_host(&head)?;
    let route = route?;

    let peer = client.borrow().address;
    // Browsers cannot reach a Unix socket, and clients of one send an arbitrary host.
    if route.rejects_browsers() && peer != Peer::UnixSocket {
        port.hosts().check(host, &head.headers)?;
    }
    let access = match route.is_probe {
        true => Arc::default(),
        false => {
            port.check_started()?;
            authenticate(port, client, route, &head.headers).await?
        }
    };

    // The socket accounts for the memory of HTTP/1 requests. It cannot tell when an HTTP/2 request
    // ends, so those are accounted for here.
    let is_http2 = head.version == Version::HTTP_2;
    let mut memory = if is_http2 {
        BufferMemoryGuard::new(&client.borrow().reporter)
    } else {
        BufferMemoryGuard::default()
    };
    if route.body_bytes_max.is_some() {
        expect_json(&head.headers)?;
    }
    let body = match (route.body_bytes_max, body) {
        (None, _) => Bytes::new(),
        (Some(bytes_max), RequestBody::Buffered(body)) if body.len() > bytes_max => {
            return Err(too_large(bytes_max, body.len()));
        }
        (Some(_), RequestBody::Buffered(body)) => body,
        (Some(bytes_max), RequestBody::Streaming(body)) => {
            let head_bytes =
                if is_http2 { STREAM_OVERHEAD_BYTES + head_size(&head.headers) } else { 0 };
            // Boxed to keep the future small for all other requests.
            Box::pin(read_body(body, bytes_max, |bytes| memory.try_resize(head_bytes + 2 * bytes)))
                .await?
        }
    };
    if let Some(copy) = copy {
        copy.body = body.clone();
    }

    slot.is_busy.set(true);
    slot.has_long_response.set(route.has_long_response);
    // A connection's buffer does not shrink after a long request, so only closing the connection
    // frees that memory.
    let should_close =
        !is_http2 && body.len() > LONG_BODY_BYTES && client.borrow().reporter.is_memory_low();
    let mut response = route.handler.call(port, HttpRequest { head, body, peer, access }).await?;
    if should_close {
        response.close_connection();
    }
    Ok(response)
}

/// Accounts for the memory of a long head, which is a copy of bytes in the connection's buffer.
fn reserve_head_memory(
    head: &Head,
    client: &RefCell<Client>,
) -> Result<Option<BufferMemoryGuard>, HttpError> {
    if head.headers.bytes() <= LONG_HEAD_BYTES {
        return Ok(None);
    }
    let mut memory = BufferMemoryGuard::new(&client.borrow().reporter);
    if memory.try_resize(head.headers.bytes()) { Ok(Some(memory)) } else { Err(no_memory()) }
}

fn head_size(headers: &Headers) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Enforces the maximum head size for HTTP/2. For HTTP/1, hyper enforces it.
fn check_size(headers: &Headers, limits: &PortLimits) -> Result<(), HttpError> {
    let bytes = head_size(headers);
    if bytes <= limits.head_bytes {
        return Ok(());
    }
    let max = limits.head_bytes;
    let message = format!("the headers must have at most {max} bytes, but have {bytes}");
    Err(HttpError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "TOO_LARGE", message))
}

/// Authenticates the request, and checks that the client has the route's permissions.
async fn authenticate<P: Port>(
    port: &P,
    client: &RefCell<Client>,
    route: &HttpRoute<P>,
    headers: &Headers,
) -> Result<Arc<Access>, HttpError> {
    let token = if route.is_for_proxy() {
        headers.get(TOKEN_HEADER)
    } else {
        headers.get("authorization").and_then(bearer_token)
    };
    let principals = port.principals();
    let auth_delay = |client, token| port.auth_delay(client, token);
    let access = client::authenticate(client, token, &principals, auth_delay).await;
    let access = access.ok_or_else(|| HttpError::unauthenticated(INVALID_TOKEN))?;

    let client = client.borrow();
    if !client.is_unauthenticated() && access.has_permission(route.permissions) {
        return Ok(access);
    }
    Err(access_error(port, &client, route, &access, &principals))
}

/// Returns an error that says why the client may not use the route, and how to get access.
#[cold]
fn access_error<P: Port>(
    port: &P,
    client: &Client,
    route: &HttpRoute<P>,
    access: &Access,
    principals: &Principals,
) -> HttpError {
    if let Some(hint) = port.admin_hint().filter(|_| !client.is_unauthenticated()) {
        return HttpError::forbidden(hint);
    }
    if !access.is_anonymous() {
        return access.permission_error(route.permissions).into();
    }

    if client.port_has_tokens(principals) {
        let header =
            if route.is_for_proxy() { "Tollkeeper-Token:" } else { "Authorization: Bearer" };
        return HttpError::unauthenticated(format!(
            "this request needs the `{}` permission: send the token of a principal that has it, or \
             the one in the daemon's --admin-token-file, as `{header} TOKEN`",
            route.permissions
        ));
    }
    if client.is_unauthenticated() {
        return HttpError::unauthenticated(ConnectionRefusal::NeedsCertificate.message());
    }
    if !principals.is_empty() {
        return access.permission_error(route.permissions).into();
    }
    HttpError::forbidden(
        "changes and checks need a token, because the port is open to the network: start the \
         daemon with --admin-token-file",
    )
}
