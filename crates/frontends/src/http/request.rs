//! A request as the router gets it, from the short way or from hyper.

use hyper::body::{Bytes, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};

use super::headers::Headers;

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
    Whole(Bytes),
    /// hyper reads it when it is asked to.
    Coming(Incoming),
}
