//! The routes of a port, and which of them a request takes. Pure.

use std::pin::Pin;

use hyper::StatusCode;
use tollkeeper_policy::Permissions;

use super::json::excerpt;
use super::request::HttpRequest;
use super::response::{HttpError, HttpResult};

/// The most bytes of a request's body, unless its route has another maximum. A value of 64 KiB
/// fits, even if JSON escapes each of its bytes.
const BODY_BYTES_MAX: usize = 512 * 1024;

/// The most bytes of a change's body. What it stores must fit into a record of 256 KiB.
const CHANGE_BYTES_MAX: usize = 240 * 1024;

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
    pub(super) body_bytes_max: Option<usize>,
    /// What the client must be allowed to do.
    pub(super) permissions: Permissions,
    /// Whether strangers may use it, because it tells at most whether the node is healthy.
    pub(super) is_probe: bool,
    /// Whether to send its answer may take longer than a connection usually lives.
    pub(super) has_long_response: bool,
    pub(super) handler: &'static dyn Handler<P>,
}

impl<P> HttpRoute<P> {
    /// A route for GET. It reads no body.
    pub const fn get(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self {
            method: Some("GET"),
            path,
            prefix: static_prefix(path),
            body_bytes_max: None,
            permissions: Permissions::NONE,
            is_probe: false,
            has_long_response: false,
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
        Self::post(path, handler).requires(Permissions::ADMIN).with_body_bytes_max(CHANGE_BYTES_MAX)
    }

    /// A route that takes every method and reads no body.
    pub const fn any_method(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self { method: None, ..Self::get(path, handler) }
    }

    /// The same route for clients with these rights.
    pub const fn requires(self, permissions: Permissions) -> Self {
        Self { permissions, ..self }
    }

    /// The same route, with an answer that may take long to send.
    pub const fn with_long_response(self) -> Self {
        Self { has_long_response: true, ..self }
    }

    /// The same route with another maximum for its body.
    pub const fn with_body_bytes_max(self, bytes: usize) -> Self {
        Self { body_bytes_max: Some(bytes), ..self }
    }

    /// Whether proxies ask here about the requests of their own clients, with any method.
    pub(super) fn is_for_proxy(&self) -> bool {
        self.method.is_none()
    }

    fn matches_path(&self, path: &str) -> bool {
        path == self.path
            || self.prefix.is_some_and(|prefix| {
                path.starts_with(prefix) || Some(path) == prefix.strip_suffix('/')
            })
    }

    /// Whether the route must not answer web pages. Health checks and metrics may have any host:
    /// probes and Prometheus use the names of services. So may routes for every method: proxies
    /// send them the `Host` and `Origin` of their own clients.
    pub(super) fn rejects_browsers(&self) -> bool {
        !self.is_for_proxy() && self.path.starts_with("/v1/")
    }

    /// A route for GET also takes HEAD.
    fn matches_method(&self, method: &str) -> bool {
        self.method.is_none_or(|route_method| {
            route_method == method || (route_method == "GET" && method == "HEAD")
        })
    }
}

const fn static_prefix(path: &str) -> Option<&str> {
    let mut at = 0;
    while at < path.len() {
        if path.as_bytes()[at] == b'{' {
            return Some(path.split_at(at).0);
        }
        at += 1;
    }
    None
}

pub(super) fn find<'r, P>(
    routes: &'r [HttpRoute<P>],
    method: &str,
    path: &str,
) -> Result<&'r HttpRoute<P>, HttpError> {
    let mut allowed = Vec::new();
    // A route with exactly this path comes before one with a parameter.
    let is_exact = routes.iter().any(|route| route.path == path);
    for route in routes {
        let has_path = if is_exact { route.path == path } else { route.matches_path(path) };
        if !has_path {
            continue;
        }
        if route.matches_method(method) {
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
