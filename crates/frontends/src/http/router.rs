//! Takes every HTTP request to its handler, on the port for checks and on the admin port: finds the
//! route, checks that the client may use it, and reads the body. Rules for all requests belong here.

use std::cell::RefCell;
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Buf, Bytes, Incoming};
use hyper::{Method, StatusCode, Version};
use tollkeeper_policy::{Handle, Principals, Rights};
use tollkeeper_service::{Author, Changed, Service, ShownToken, UnservedCause};

use crate::Client;
use crate::access::{self, Access, WRONG_TOKEN, bearer_token};
use crate::connection_slots::ConnectionSlot;
use crate::endpoints::Peer;
use crate::listener::ConnectionRefusal;
use crate::reporter::{Loan, NO_MEMORY};
use crate::wakes::within;

use super::headers::{Headers, text_of};
use super::hosts::{Hosts, host_of};
use super::json::excerpt;
use super::maxima::Maxima;
use super::request::{Head, RequestBody};
use super::response::{HttpError, HttpResponse, HttpResult};

/// The most bytes of a request's body, unless its route has another maximum. A value of 64 KiB fits,
/// even if JSON escapes each of its bytes.
const BODY_BYTES_MAX: usize = 512 * 1024;

/// A longer body makes the buffer of its connection grow.
const LONG_BODY_BYTES: usize = 7 * 1024;

/// A shorter head is part of what each connection counts.
const LONG_HEAD_BYTES: usize = 8 * 1024;

/// What a request of HTTP/2 takes besides its text, while it waits.
const STREAM_BYTES: usize = 4096;

/// The same for a change. What it stores must fit into a record of 256 KiB.
const CHANGE_BYTES_MAX: usize = 240 * 1024;

/// How long a request's body may take.
pub const BODY_TIME_MAX: Duration = Duration::from_secs(5);

/// The header with the client's token, where `Authorization` belongs to the request that a proxy asks
/// about.
const TOKEN: &str = "tollkeeper-token";

/// What a port serves. The implementor is the state that its handlers share.
pub trait Port: Sized + 'static {
    /// All its routes.
    const ROUTES: &'static [HttpRoute<Self>];

    /// What its connections may do.
    const MAXIMA: Maxima;

    /// The path of the route that answers this path, which an old release may have called otherwise.
    fn current_path(path: &str) -> &str {
        path
    }

    /// The principals that are in force.
    fn principals(&self) -> Arc<Principals>;

    /// How long a client must wait for the answer to its token. Also counts wrong tokens.
    fn token_pause(&self, client: IpAddr, token: ShownToken) -> Duration;

    /// The names by which clients may address the port.
    fn hosts(&self) -> &Hosts;

    /// Who has the right `admin`, if other settings than principals say so.
    fn who_may_change(&self) -> Option<&'static str> {
        None
    }

    /// Checks that the port can answer more than probes.
    fn check_started(&self) -> Result<(), HttpError> {
        Ok(())
    }

    /// Counts a request, and whether it was answered with an error.
    fn count_request(&self, method: &Method, is_probe: bool, is_error: bool);

    /// Counts a connection that was closed because its client broke HTTP or a deadline.
    fn count_dropped(&self) {}
}

/// A request whose body has been read, if its route takes one.
pub struct HttpRequest {
    /// Method, path and headers.
    pub head: Box<Head>,
    /// Empty if the route takes none.
    pub body: Bytes,
    /// The client, or the proxy that sends for it.
    pub(super) peer: Peer,
    /// What the client may do.
    pub access: Arc<Access>,
}

impl HttpRequest {
    /// Checks that the client may do this with the API of a handle.
    pub fn may(&self, needed: Rights, handle: &Handle) -> Result<(), HttpError> {
        self.access.check(needed, handle).map_err(HttpError::from)
    }

    /// Who makes the changes that the request asks for.
    pub fn author(&self) -> Author {
        Author { who: Arc::clone(&self.access.name), from: self.peer.ip() }
    }

    /// Logs a change that the client has made.
    pub fn log(&self, service: &Service, what: String, before: String, after: String) {
        service.audit().push(Changed { by: self.author(), what, before, after });
    }

    /// The decoded value of a query parameter. It is empty if the parameter has only a name.
    pub fn parameter(&self, name: &str) -> Option<Vec<u8>> {
        let pairs = self.head.uri.query().unwrap_or_default().split('&');
        let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(found, _)| *found == name).map(|(_, value)| percent_decoded(value))
    }
}

/// Handles the requests of a route: any async function of the port's state and a request.
pub trait Handler<P>: Sync {
    /// Answers one request.
    fn call<'p>(
        &'static self,
        port: &'p P,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = HttpResult> + 'p>>;
}

impl<P, F: AsyncFn(&P, HttpRequest) -> HttpResult + Sync> Handler<P> for F {
    fn call<'p>(
        &'static self,
        port: &'p P,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = HttpResult> + 'p>> {
        Box::pin(self(port, request))
    }
}

/// One method and path of a port, and who answers them.
pub struct HttpRoute<P: 'static> {
    /// `None` means every method.
    method: Option<&'static str>,
    /// It may end in a parameter, as `/v1/authorize/{api}` does.
    path: &'static str,
    /// The path up to its first parameter, if it has one.
    prefix: Option<&'static str>,
    /// `None`: the body is not read. A body that is read must be JSON.
    body_bytes_max: Option<usize>,
    /// What the client must be allowed to do.
    needs: Rights,
    /// Whether strangers may use it, because it tells at most whether the node is healthy.
    is_probe: bool,
    /// Whether to send its answer may take longer than a connection usually lives.
    may_take_long: bool,
    handler: &'static dyn Handler<P>,
}

impl<P> HttpRoute<P> {
    /// A route for GET. It reads no body.
    pub const fn get(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self {
            method: Some("GET"),
            path,
            prefix: before_parameter(path),
            body_bytes_max: None,
            needs: Rights::NONE,
            is_probe: false,
            may_take_long: false,
            handler,
        }
    }

    /// A route for GET that says whether the node is healthy. Anybody may use it.
    pub const fn probe(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self { is_probe: true, ..Self::get(path, handler) }
    }

    /// A file that is the same at all servers. Anybody may read it.
    pub const fn file(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self::probe(path, handler)
    }

    /// A route that takes a JSON body.
    pub const fn post(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        let body_bytes_max = Some(BODY_BYTES_MAX);
        Self { method: Some("POST"), body_bytes_max, ..Self::get(path, handler) }
    }

    /// A route that takes a JSON body and changes the server.
    pub const fn change(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self::post(path, handler).needs(Rights::ADMIN).with_body_bytes_max(CHANGE_BYTES_MAX)
    }

    /// A route that takes every method and reads no body.
    pub const fn any_method(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self { method: None, ..Self::get(path, handler) }
    }

    /// The same route for clients with these rights.
    pub const fn needs(self, needs: Rights) -> Self {
        Self { needs, ..self }
    }

    /// The same route, with an answer that may take long to send.
    pub const fn may_take_long(self) -> Self {
        Self { may_take_long: true, ..self }
    }

    /// The same route with another maximum for its body.
    pub const fn with_body_bytes_max(self, bytes: usize) -> Self {
        Self { body_bytes_max: Some(bytes), ..self }
    }

    fn has_path(&self, path: &str) -> bool {
        path == self.path
            || self.prefix.is_some_and(|prefix| {
                path.starts_with(prefix) || Some(path) == prefix.strip_suffix('/')
            })
    }

    /// Whether the route must not answer web pages. Health checks and metrics may have any host:
    /// probes and Prometheus use the names of services. So may routes for every method: proxies send
    /// them the `Host` and `Origin` of their own clients.
    fn refuses_pages(&self) -> bool {
        self.method.is_some() && self.path.starts_with("/v1/")
    }

    /// A route for GET also takes HEAD.
    fn has_method(&self, method: &str) -> bool {
        self.method.is_none_or(|own| own == method || (own == "GET" && method == "HEAD"))
    }
}

const fn before_parameter(path: &str) -> Option<&str> {
    let mut at = 0;
    while at < path.len() {
        if path.as_bytes()[at] == b'{' {
            return Some(path.split_at(at).0);
        }
        at += 1;
    }
    None
}

/// Answers a request, and counts it.
pub async fn answer<P: Port>(
    port: &P,
    client: &RefCell<Client>,
    slot: &ConnectionSlot,
    head: Box<Head>,
    body: RequestBody,
) -> HttpResponse {
    let method = head.method.clone();
    let is_grpc = head.version == Version::HTTP_2
        && head
            .headers
            .get("content-type")
            .is_some_and(|value| value.starts_with(b"application/grpc"));
    let route = route_of::<P>(&head);
    let is_probe = route.as_ref().is_ok_and(|route| route.is_probe);
    let is_for_proxy = route.as_ref().is_ok_and(|route| route.method.is_none());
    let answered = handle(port, client, slot, route, head, body).await;
    match &answered {
        Err(error) if is_grpc && error.status == StatusCode::NOT_FOUND => {
            client.borrow().reporter.report(UnservedCause::WrongProtocol, &"a client speaks gRPC");
        }
        Err(error) => report(&client.borrow(), error),
        Ok(_) => {}
    }
    slot.is_working.set(slot.stays.get());
    port.count_request(&method, is_probe, answered.is_err());
    answered.unwrap_or_else(|error| match is_for_proxy {
        true => without_advice(error).into_response(),
        false => error.into_response(),
    })
}

/// Whether the route of a request takes a body.
pub(super) fn reads_body<P: Port>(head: &Head) -> bool {
    route_of::<P>(head).is_ok_and(|route| route.body_bytes_max.is_some())
}

fn route_of<P: Port>(head: &Head) -> Result<&'static HttpRoute<P>, HttpError> {
    find(P::ROUTES, head.method.as_str(), P::current_path(head.uri.path()))
}

/// An error as a proxy's client may see it: without flags, rights, addresses or names of APIs. The
/// log has those.
fn without_advice(mut error: HttpError) -> HttpError {
    error.report.message = match error.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "the proxy may not ask the rate limiter"
        }
        _ if error.report.code == "UNKNOWN_API" => "the proxy asks about an unknown API",
        _ => return error,
    }
    .to_owned();
    error
}

/// Reports a request that gets an error in place of a decision.
fn report(client: &Client, error: &HttpError) {
    let code = &error.report.code;
    let message = &error.report.message;
    let cause = match error.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => UnservedCause::NotAllowed,
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => UnservedCause::NotFound,
        _ if code == "UNKNOWN_API" => UnservedCause::NotFound,
        // The message may repeat a customer's values, which do not belong in the log.
        status if status.is_client_error() => {
            let detail = format_args!("a request was answered with {status} and the code {code}");
            return client.reporter.report_request(UnservedCause::BadRequest, &detail);
        }
        // The service counts what it could not decide.
        _ => return,
    };
    client.reporter.report_request(cause, message);
}

async fn handle<P: Port>(
    port: &P,
    client: &RefCell<Client>,
    slot: &ConnectionSlot,
    route: Result<&HttpRoute<P>, HttpError>,
    head: Box<Head>,
    body: RequestBody,
) -> HttpResult {
    if head.version == Version::HTTP_2 {
        check_size(&head.headers, &P::MAXIMA)?;
    }
    let _head_loan = borrow_for_head(&head, client)?;
    let host = host_of(&head)?;
    let route = route?;
    let peer = client.borrow().address;
    // No browser can reach a Unix socket, and its clients invent a host.
    if route.refuses_pages() && peer != Peer::UnixSocket {
        port.hosts().check(host, &head.headers)?;
    }
    let access = match route.is_probe {
        true => Arc::default(),
        false => {
            port.check_started()?;
            identify(port, client, route, &head.headers).await?
        }
    };
    // The socket counts a request of HTTP/1. It cannot tell when those of HTTP/2 end.
    let is_http2 = head.version == Version::HTTP_2;
    let mut loan = if is_http2 { client.borrow().reporter.loan() } else { Loan::default() };
    if route.body_bytes_max.is_some() {
        expect_json(&head.headers)?;
    }
    let body = match (route.body_bytes_max, body) {
        (None, _) => Bytes::new(),
        (Some(bytes_max), RequestBody::Whole(body)) if body.len() > bytes_max => {
            return Err(too_large(bytes_max, body.len()));
        }
        (Some(_), RequestBody::Whole(body)) => body,
        (Some(bytes_max), RequestBody::Coming(body)) => {
            let head_bytes = if is_http2 { STREAM_BYTES + size_of_head(&head.headers) } else { 0 };
            // Boxed, so that other requests do not reserve this memory.
            Box::pin(read_body(body, bytes_max, |bytes| loan.hold(head_bytes + 2 * bytes))).await?
        }
    };
    slot.is_working.set(true);
    slot.stays.set(route.may_take_long);
    // A connection keeps the buffer of a long request, so only its end gives that memory to others.
    let closes = !is_http2 && body.len() > LONG_BODY_BYTES && client.borrow().reporter.is_short();
    let mut response = route.handler.call(port, HttpRequest { head, body, peer, access }).await?;
    if closes {
        response.close_connection();
    }
    Ok(response)
}

/// Counts the memory of a long head, which is a copy of what the connection has read.
fn borrow_for_head(head: &Head, client: &RefCell<Client>) -> Result<Option<Loan>, HttpError> {
    if head.headers.bytes() <= LONG_HEAD_BYTES {
        return Ok(None);
    }
    let mut loan = client.borrow().reporter.loan();
    if loan.hold(head.headers.bytes()) { Ok(Some(loan)) } else { Err(no_memory()) }
}

fn no_memory() -> HttpError {
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "OVERLOADED", NO_MEMORY)
}

fn size_of_head(headers: &Headers) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Holds the headers of HTTP/2 to their maximum of bytes, as hyper does with those of HTTP/1.
fn check_size(headers: &Headers, maxima: &Maxima) -> Result<(), HttpError> {
    let bytes = size_of_head(headers);
    if bytes <= maxima.head_bytes {
        return Ok(());
    }
    let max = maxima.head_bytes;
    let message = format!("the headers must have at most {max} bytes, but have {bytes}");
    Err(HttpError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "TOO_LARGE", message))
}

/// Finds out who sends a request, and checks that it may use the route.
async fn identify<P: Port>(
    port: &P,
    client: &RefCell<Client>,
    route: &HttpRoute<P>,
    headers: &Headers,
) -> Result<Arc<Access>, HttpError> {
    let token = match route.method {
        None => headers.get(TOKEN),
        Some(_) => headers.get("authorization").and_then(bearer_token),
    };
    let principals = port.principals();
    let pause = |client, token| port.token_pause(client, token);
    let access = access::identify(client, token, &principals, pause).await;
    let access = access.ok_or_else(|| HttpError::unauthenticated(WRONG_TOKEN))?;
    let client = client.borrow();
    if !client.is_stranger() && access.may(route.needs) {
        return Ok(access);
    }
    if let Some(who) = port.who_may_change().filter(|_| !client.is_stranger()) {
        return Err(HttpError::forbidden(who));
    }
    if !access.is_anonymous() {
        return Err(access.lacks(route.needs).into());
    }
    let how = if route.method.is_some() { "Authorization: Bearer" } else { "Tollkeeper-Token:" };
    Err(match client.port_has_tokens(&principals) {
        true => HttpError::unauthenticated(format!(
            "this needs the right `{}`: send the token of a principal that has it, or the one in the \
             daemon's --admin-token-file, as `{how} TOKEN`",
            route.needs
        )),
        false if client.is_stranger() => {
            HttpError::unauthenticated(ConnectionRefusal::NeedsCertificate.message())
        }
        false if !principals.is_empty() => access.lacks(route.needs).into(),
        false => HttpError::forbidden(
            "changes and checks need a token, because the port is open to the network: start the \
             daemon with --admin-token-file",
        ),
    })
}

fn find<'r, P>(
    routes: &'r [HttpRoute<P>],
    method: &str,
    path: &str,
) -> Result<&'r HttpRoute<P>, HttpError> {
    let mut allowed = Vec::new();
    // A route with exactly this path comes before one with a parameter.
    let is_exact = routes.iter().any(|route| route.path == path);
    let has_path = |route: &&HttpRoute<P>| match is_exact {
        true => route.path == path,
        false => route.has_path(path),
    };
    for route in routes.iter().filter(has_path) {
        if route.has_method(method) {
            return Ok(route);
        }
        allowed.extend(route.method);
    }
    let path = excerpt(path);
    if allowed.is_empty() {
        let mut paths: Vec<&str> = routes.iter().map(|route| route.path).collect();
        paths.dedup();
        let message = format!("there is no path `{path}`, there are {}", paths.join(", "));
        return Err(HttpError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message));
    }
    let method = excerpt(method);
    let allowed = allowed.join(", ");
    let message = format!("the method of `{path}` must be {allowed}, but is {method}");
    Err(HttpError::method_not_allowed(message, allowed))
}

/// Refuses bodies that are not declared as JSON. A web page can make a browser send a form to any
/// address, but JSON only to servers that agree. Without this rule, any page that somebody opens
/// could charge counters, if the browser can reach this port.
fn expect_json(headers: &Headers) -> Result<(), HttpError> {
    let found = headers.get("content-type");
    if found.is_some_and(|found| found == b"application/json") {
        return Ok(());
    }
    let found = found.map(|value| text_of(value).unwrap_or("?"));
    let essence = found.and_then(|found| found.split(';').next()).unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let found = found.map_or("missing".to_owned(), |found| format!("`{}`", excerpt(found)));
    let message = format!("header `content-type` must be `application/json`, but is {found}");
    Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UNSUPPORTED_MEDIA_TYPE", message))
}

/// Reads a body, within its maximum length and time. If the client announces a body that is too
/// long, reads none of it. `has_memory` says whether so many bytes may be kept.
async fn read_body(
    body: Incoming,
    bytes_max: usize,
    mut has_memory: impl FnMut(usize) -> bool,
) -> Result<Bytes, HttpError> {
    let announced = body.size_hint().lower();
    if announced > bytes_max as u64 {
        return Err(too_large(bytes_max, announced));
    }
    let read = async {
        let mut body = pin!(Limited::new(body, bytes_max));
        let mut all = Vec::new();
        while has_memory(all.len()) {
            let Some(frame) = body.frame().await else { return Ok(Some(all)) };
            if let Ok(mut data) = frame?.into_data() {
                all.extend_from_slice(&data.copy_to_bytes(data.remaining()));
            }
        }
        Ok::<_, Box<dyn Error + Send + Sync>>(None)
    };
    match within(BODY_TIME_MAX, read).await {
        Ok(Ok(Some(body))) => Ok(body.into()),
        Ok(Ok(None)) => Err(no_memory()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large(bytes_max, "more")),
        Ok(Err(error)) if is_out_of_memory(&*error) => Err(no_memory()),
        Ok(Err(_)) => {
            let message = "the body is incomplete, or its chunks are malformed";
            Err(HttpError::bad_request("BAD_REQUEST", message))
        }
        Err(_) => {
            let message = format!("the body did not arrive within {BODY_TIME_MAX:?}");
            Err(HttpError::new(StatusCode::REQUEST_TIMEOUT, "TIMED_OUT", message))
        }
    }
}

/// Whether a read has failed because the socket found no memory for its buffer.
fn is_out_of_memory(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::OutOfMemory)
}

fn too_large(bytes_max: usize, found: impl Display) -> HttpError {
    let message = format!("the body must have at most {bytes_max} bytes, but has {found}");
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "TOO_LARGE", message)
}

/// Decodes `%XX`, and `+` as a space. A `%` without two hex digits after it stays as it is.
fn percent_decoded(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
}
