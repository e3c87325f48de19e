//! Forward-auth for gRPC services. No I/O.
//!
//! A gRPC response has HTTP status 200 even if the call failed, and gRPC clients treat an HTTP 429
//! as `UNAVAILABLE`. This module converts between the two kinds of status, for proxies that ask for
//! the conversion in query parameters.

use hyper::StatusCode;
use hyper::body::Bytes;

use crate::http::request::HttpRequest;
use crate::http::response::HttpResponse;

const CONTENT_TYPE: &str = "application/grpc";

/// The HTTP status of each gRPC status code, as `google.rpc.Code` defines it.
const HTTP_STATUSES: [&str; 17] = [
    "200", "499", "500", "400", "504", "404", "409", "403", "429", "400", "409", "400", "501",
    "500", "503", "500", "401",
];

/// Returns the status to report for a response with the HTTP status `status`. The parameter
/// `grpc_status` replaces a 200, and an unknown code counts as a server error.
pub(super) fn reported_status<'r>(request: &HttpRequest, status: &'r str) -> &'r str {
    match request.parameter("grpc_status") {
        Some(code) if status == "200" && !code.is_empty() => {
            let code = str::from_utf8(&code).ok().and_then(|code| code.parse::<usize>().ok());
            code.and_then(|code| HTTP_STATUSES.get(code).copied()).unwrap_or("500")
        }
        _ => status,
    }
}

/// Whether the client made a gRPC call, and the proxy has asked for denials in gRPC's format.
///
/// Such a denial reaches the client as a 200, which a cache or an `auth_request` takes for success.
/// The content type is therefore not enough: the client's `method` must be POST. Only the proxy
/// knows the client's HTTP version, and omits the parameter for HTTP/1.
pub(super) fn wants_grpc_denial(request: &HttpRequest, method: Option<&[u8]>) -> bool {
    let content_type = request.head.headers.get("content-type");
    let suffix = content_type.and_then(|value| value.strip_prefix(CONTENT_TYPE.as_bytes()));
    matches!(suffix, Some([] | [b'+' | b';', ..]))
        && matches!(method, Some(b"POST"))
        && request.parameter("grpc").is_some()
}

/// Replaces the body of a denial with a gRPC status. The HTTP status is unchanged, because most
/// proxies would forward the call on a 200.
pub(super) fn convert_denial(response: &mut HttpResponse) {
    let (code, message) = match response.status {
        StatusCode::BAD_REQUEST => ("3", "invalid request"),
        StatusCode::UNAUTHORIZED => ("16", "unauthenticated"),
        StatusCode::FORBIDDEN => ("7", "permission denied"),
        _ => ("8", "rate limit exceeded"),
    };
    response.headers.set("content-type", CONTENT_TYPE);
    response.headers.set("grpc-status", code);
    response.headers.set("grpc-message", message);
    response.body = Bytes::new();
}
