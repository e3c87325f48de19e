//! An HTTP request as the router and the handlers see it, whether the fast path or hyper parsed it.

use std::sync::Arc;

use hyper::body::{Bytes, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};
use tollkeeper_policy::{Handle, Permissions};
use tollkeeper_service::{AuditEntry, Author, RequestBatch, Service, SharedDecider};

use crate::access::Access;
use crate::endpoints::Peer;

use super::headers::Headers;
use super::json::excerpt;
use super::response::HttpError;

/// Everything in a request except the body. It is passed in a `Box`, because every future that
/// receives it would otherwise hold a copy.
pub struct Head {
    pub(super) method: Method,
    /// The path and query. In HTTP/2, this includes the host.
    pub uri: Uri,
    pub(super) version: Version,
    pub(super) headers: Headers,
}

impl From<Parts> for Box<Head> {
    fn from(Parts { method, uri, version, headers, .. }: Parts) -> Self {
        Box::new(Head { method, uri, version, headers: Headers::from(&headers) })
    }
}

pub enum RequestBody {
    /// A body that has been fully received.
    Buffered(Bytes),
    /// A body that hyper reads on demand.
    Streaming(Incoming),
}

/// A request that is ready for its handler.
pub struct HttpRequest {
    pub head: Box<Head>,
    /// Empty if the route does not read a body.
    pub body: Bytes,
    /// The client, or the proxy that acts for the client.
    pub(super) peer: Peer,
    /// The client's principal and permissions.
    pub access: Arc<Access>,
}

impl HttpRequest {
    /// Checks that the client has the `needed` permissions for the API of `handle`.
    pub fn authorize(&self, needed: Permissions, handle: &Handle) -> Result<(), HttpError> {
        let allowed = self.access.check(needed, handle);
        allowed.map_err(|error| HttpError::from(error).for_api(handle.api()))
    }

    /// Creates an empty batch for this client's requests.
    pub fn new_batch(&self, decider: &Arc<SharedDecider>) -> RequestBatch {
        RequestBatch::for_client(decider, self.peer.ip())
    }

    /// Returns the principal and address to which this request's changes are attributed.
    pub fn author(&self) -> Author {
        Author { principal: Arc::clone(&self.access.name), address: self.peer.ip() }
    }

    /// Records a change by this client in the audit log.
    pub fn audit(&self, service: &Service, what: String, before: String, after: String) {
        service.audit().push(AuditEntry { author: self.author(), what, before, after });
    }

    /// Returns the decoded value of a query parameter. A parameter without `=` has an empty value.
    pub fn parameter(&self, name: &str) -> Option<Vec<u8>> {
        self.parameters().find(|(found, _)| *found == name).map(|(_, value)| percent_decoded(value))
    }

    /// Fails if the query has a parameter that is not in `allowed`.
    pub fn reject_unknown_parameters(&self, allowed: &[&str]) -> Result<(), HttpError> {
        let mut names = self.parameters().map(|(name, _)| name);
        let Some(unknown) = names.find(|name| !allowed.contains(name)) else { return Ok(()) };
        let (unknown, allowed) = (excerpt(unknown), allowed.join(", "));
        let message = format!("unknown query parameter `{unknown}`: choose one of {allowed}");
        Err(HttpError::bad_request("BAD_REQUEST", message))
    }

    fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.head.uri.query().unwrap_or_default().split('&');
        pairs.filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }
}

/// Decodes `%XX`, and `+` as a space. A `%` that is not followed by two hex digits is left
/// unchanged.
fn percent_decoded(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
}
