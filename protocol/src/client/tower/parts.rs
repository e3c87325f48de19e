//! Supplies the parts of an HTTP request from which a policy takes attributes, such as `@cookie`.
//! See `SPEC.md`, section 5.3.

use alloc::vec::Vec;

use http::header::{AUTHORIZATION, COOKIE, GetAll, HOST};
use http::request::Parts;
use http::{HeaderValue, Uri};

use crate::client::args::SlotFallback;
use crate::limits::LONG_VALUE_BYTES_MAX;

/// Replaces a part that is too long. The server then refuses the request only if a limit needs that
/// part.
const TOO_LONG_PLACEHOLDER: &str = "(unreadable value)";

/// The parts of a request's head, sharing its bytes. All parts are kept, because the handle's slots
/// may change during a check.
#[derive(Debug)]
pub(super) struct RequestParts {
    uri: Uri,
    cookie: Option<HeaderValue>,
    host: Option<HeaderValue>,
    authorization: Option<HeaderValue>,
}

impl RequestParts {
    pub(super) fn from_head(request: &Parts) -> Self {
        Self {
            uri: request.uri.clone(),
            cookie: join_header_values(&request.headers.get_all(COOKIE), b"; "),
            host: join_header_values(&request.headers.get_all(HOST), b","),
            authorization: join_header_values(&request.headers.get_all(AUTHORIZATION), b","),
        }
    }
}

impl SlotFallback for RequestParts {
    fn get(&self, slot: &str) -> Option<&[u8]> {
        let part = match slot {
            "@query" => self.uri.query()?.as_bytes(),
            "@cookie" => self.cookie.as_ref()?.as_bytes(),
            "@host" => match &self.host {
                Some(host) => host.as_bytes(),
                None => self.uri.host()?.as_bytes(),
            },
            "@authorization" => self.authorization.as_ref()?.as_bytes(),
            _ => return None,
        };
        let part =
            if part.len() > LONG_VALUE_BYTES_MAX { TOO_LONG_PLACEHOLDER.as_bytes() } else { part };
        (!part.is_empty()).then_some(part)
    }
}

fn join_header_values(values: &GetAll<'_, HeaderValue>, separator: &[u8]) -> Option<HeaderValue> {
    if values.iter().nth(1).is_none() {
        return values.iter().next().cloned();
    }
    let all: Vec<&[u8]> = values.iter().map(HeaderValue::as_bytes).collect();
    let whole = HeaderValue::from_bytes(&all.join(separator));
    Some(whole.unwrap_or_else(|_| HeaderValue::from_static(TOO_LONG_PLACEHOLDER)))
}
