//! Parses typical HTTP/1.1 requests and encodes their responses, for the fast path. No I/O.
//!
//! The parser has no errors: anything invalid or rare is [`ParseOutcome::Unsupported`], and is left
//! to hyper.

use std::mem::MaybeUninit;

use httparse::{Header, Status};
use hyper::body::Bytes;
use hyper::{Method, StatusCode, Uri, Version};

use super::headers::Headers;
use super::request::Head;
use super::response::HttpResponse;

/// The maximum size of a request on the fast path, including the body.
pub(super) const BYTES_MAX: usize = 16 << 10;

/// The maximum number of headers on the fast path.
pub(super) const HEADERS_MAX: usize = 100;

/// The result of parsing the start of a connection's input.
pub(super) enum ParseOutcome {
    /// A whole request, which occupies the first `bytes` of the input.
    Complete {
        head: Box<Head>,
        body: Bytes,
        bytes: usize,
    },
    PartialHead,
    /// A complete, supported head, whose body has not fully arrived.
    PartialBody(Box<Head>),
    /// A request that must be left to hyper.
    Unsupported,
}

#[inline]
pub(super) fn parse(input: &[u8]) -> ParseOutcome {
    let mut header_slots = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut []);
    let head_bytes = match request.parse_with_uninit_headers(input, &mut header_slots) {
        Ok(Status::Complete(bytes)) => bytes,
        Ok(Status::Partial) => return ParseOutcome::PartialHead,
        Err(_) => return ParseOutcome::Unsupported,
    };

    let httparse::Request { method: Some(method), path: Some(target), version: Some(1), .. } =
        request
    else {
        return ParseOutcome::Unsupported;
    };
    // Responses to these methods follow special rules, which `write` does not implement.
    if matches!(method, "HEAD" | "CONNECT") {
        return ParseOutcome::Unsupported;
    }
    let Some(body_bytes) = body_bytes(request.headers) else { return ParseOutcome::Unsupported };
    let Ok(method) = Method::from_bytes(method.as_bytes()) else {
        return ParseOutcome::Unsupported;
    };
    let Ok(uri) = Uri::try_from(target) else { return ParseOutcome::Unsupported };

    let (text, rest) = input.split_at(head_bytes);
    let headers = Headers::from_parsed(text, request.headers);
    let head = Box::new(Head { method, uri, version: Version::HTTP_11, headers });
    match rest.get(..body_bytes) {
        Some([]) => ParseOutcome::Complete { head, body: Bytes::new(), bytes: head_bytes },
        Some(body) => ParseOutcome::Complete {
            head,
            body: Bytes::copy_from_slice(body),
            bytes: head_bytes + body_bytes,
        },
        None => ParseOutcome::PartialBody(head),
    }
}

/// Returns the length of the body, which is 0 without `content-length`.
///
/// Returns `None` if the request needs the slow path: the length is repeated, malformed or too
/// large, or a header such as `expect` or `connection: close` needs special handling.
fn body_bytes(headers: &[Header<'_>]) -> Option<usize> {
    let mut length = None;
    for Header { name, value } in headers {
        let is_named = |known: &str| name.eq_ignore_ascii_case(known);
        if is_named("content-length") {
            if length.is_some() || !value.iter().all(u8::is_ascii_digit) {
                return None;
            }
            length = Some(str::from_utf8(value).ok()?.parse().ok()?);
        }
        let may_close = is_named("connection") && !value.eq_ignore_ascii_case(b"keep-alive");
        if may_close || is_named("transfer-encoding") || is_named("expect") || is_named("upgrade") {
            return None;
        }
    }
    Some(length.unwrap_or(0)).filter(|bytes| *bytes <= BYTES_MAX)
}

/// Appends the encoded response to `out`. `date` is used unless the response has a `date` header.
pub(super) fn write(response: &HttpResponse, date: &str, out: &mut Vec<u8>) {
    let HttpResponse { status, headers, body, .. } = response;
    if *status == StatusCode::OK {
        out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
    } else {
        let reason = status.canonical_reason().unwrap_or("<none>");
        for part in ["HTTP/1.1 ", status.as_str(), " ", reason, "\r\n"] {
            out.extend_from_slice(part.as_bytes());
        }
    }

    for (name, value) in headers.iter() {
        write_header(name, value, out);
    }
    write_header(b"content-length", itoa::Buffer::new().format(body.len()).as_bytes(), out);
    if headers.get("date").is_none() {
        write_header(b"date", date.as_bytes(), out);
    }
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(body);
}

#[inline(always)]
fn write_header(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(name);
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}
