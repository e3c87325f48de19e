//! A request as the router gets it, from `short_way.rs` or from hyper, and as its handler does.

use std::sync::Arc;

use hyper::body::{Bytes, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};
use tollkeeper_policy::{Handle, Permissions};
use tollkeeper_service::{AuditEntry, Author, Service};

use crate::access::Access;
use crate::endpoints::Peer;

use super::headers::Headers;
use super::response::HttpError;

/// All of a request but its body. It is boxed, because each future that gets it would copy it.
pub struct Head {
    pub(super) method: Method,
    /// The path and the query, and in HTTP/2 the host.
    pub uri: Uri,
    pub(super) version: Version,
    pub(super) headers: Headers,
}

impl From<Parts> for Box<Head> {
    fn from(Parts { method, uri, version, headers, .. }: Parts) -> Self {
        Box::new(Head { method, uri, version, headers: Headers::from(&headers) })
    }
}

/// The body of a request.
pub enum RequestBody {
    /// All of it has arrived.
    Buffered(Bytes),
    /// hyper reads it when it is asked to.
    Streaming(Incoming),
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
    pub fn authorize(&self, needed: Permissions, handle: &Handle) -> Result<(), HttpError> {
        self.access.check(needed, handle).map_err(HttpError::from)
    }

    /// Who makes the changes that the request asks for.
    pub fn author(&self) -> Author {
        Author { principal: Arc::clone(&self.access.name), address: self.peer.ip() }
    }

    /// Logs a change that the client has made.
    pub fn audit(&self, service: &Service, what: String, before: String, after: String) {
        service.audit().push(AuditEntry { author: self.author(), what, before, after });
    }

    /// The decoded value of a query parameter. It is empty if the parameter has only a name.
    pub fn parameter(&self, name: &str) -> Option<Vec<u8>> {
        let pairs = self.head.uri.query().unwrap_or_default().split('&');
        let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(found, _)| *found == name).map(|(_, value)| percent_decoded(value))
    }
}

/// Decodes `%XX`, and `+` as a space. A `%` without two hex digits after it stays as it is.
fn percent_decoded(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
}
