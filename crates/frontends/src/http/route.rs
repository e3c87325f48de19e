//! Route definitions, and route lookup by method and path.

use std::pin::Pin;

use hyper::StatusCode;
use tollkeeper_policy::Permissions;

use crate::error_subject::ErrorSubject;

use super::json::excerpt;
use super::request::HttpRequest;
use super::response::{HttpError, HttpResult};

/// The default maximum body size. A value of 64 KiB fits even if JSON escapes every byte.
const BODY_BYTES_MAX: usize = 512 * 1024;

/// The maximum body size of an admin change, whose stored form must fit in a 256 KiB record.
const CHANGE_BYTES_MAX: usize = 240 * 1024;

/// A route's request handler. Implemented for every async function that takes the port's state and
/// a request.
pub trait Handler<P>: Sync {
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

/// A method and path, with their handler.
pub struct HttpRoute<P: 'static> {
    /// `None` matches any method.
    method: Option<&'static str>,
    /// May end in a parameter, as in `/v1/authorize/{api}`.
    pub(super) path: &'static str,
    /// The part of `path` before the first parameter. `None` if there is no parameter.
    prefix: Option<&'static str>,
    /// `None` if the route does not read a body. Otherwise the body must be JSON.
    pub(super) body_bytes_max: Option<usize>,
    /// The permissions that the client needs.
    pub(super) permissions: Permissions,
    /// Whether the route needs no authentication. Such a route may reveal only the node's health.
    pub(super) is_probe: bool,
    /// Whether sending the response may take longer than a connection's normal lifetime.
    pub(super) has_long_response: bool,
    pub(super) handler: &'static dyn Handler<P>,
}

impl<P> HttpRoute<P> {
    /// Creates a GET route, which reads no body.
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

    /// Creates an unauthenticated GET route for a health probe.
    pub const fn probe(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self { is_probe: true, ..Self::get(path, handler) }
    }

    /// Creates an unauthenticated GET route for a static file that is identical on all servers.
    pub const fn file(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self::probe(path, handler)
    }

    /// Creates a POST route that takes a JSON body.
    pub const fn post(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        let body_bytes_max = Some(BODY_BYTES_MAX);
        Self { method: Some("POST"), body_bytes_max, ..Self::get(path, handler) }
    }

    /// Creates a POST route for an admin change, which requires the `admin` permission.
    pub const fn change(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self::post(path, handler).requires(Permissions::ADMIN).with_body_bytes_max(CHANGE_BYTES_MAX)
    }

    /// Creates a route for proxies, which accepts any method and reads no body.
    pub const fn any_method(path: &'static str, handler: &'static dyn Handler<P>) -> Self {
        Self { method: None, ..Self::get(path, handler) }
    }

    pub const fn requires(self, permissions: Permissions) -> Self {
        Self { permissions, ..self }
    }

    pub const fn with_long_response(self) -> Self {
        Self { has_long_response: true, ..self }
    }

    pub const fn with_body_bytes_max(self, bytes: usize) -> Self {
        Self { body_bytes_max: Some(bytes), ..self }
    }

    /// Whether proxies call this route about their own clients' requests.
    pub(super) fn is_for_proxy(&self) -> bool {
        self.method.is_none()
    }

    fn matches_path(&self, path: &str) -> bool {
        path == self.path
            || self.prefix.is_some_and(|prefix| {
                path.starts_with(prefix) || Some(path) == prefix.strip_suffix('/')
            })
    }

    /// Whether `Host` and `Origin` are checked, to keep web pages out.
    ///
    /// Probes and metrics are exempt, because orchestrators and Prometheus use service names.
    /// Routes for proxies are exempt, because proxies forward their clients' `Host` and `Origin`.
    pub(super) fn rejects_browsers(&self) -> bool {
        !self.is_for_proxy() && self.path.starts_with("/v1/")
    }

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
    // An exact match takes precedence over a route with a parameter.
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

    let subject = ErrorSubject::Path(path.into());
    let path = excerpt(path);
    if allowed.is_empty() {
        let mut paths: Vec<&str> = routes.iter().map(|route| route.path).collect();
        paths.dedup();
        let message = format!("there is no path `{path}`, there are {}", paths.join(", "));
        return Err(
            HttpError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message).with_subject(subject)
        );
    }

    let method = excerpt(method);
    let allowed = allowed.join(", ");
    let message = format!("the method of `{path}` must be {allowed}, but is {method}");
    Err(HttpError::method_not_allowed(message, allowed))
}
