//! HTTP requests for generating load on a gateway. Any status other than 200 aborts the run.

use std::io;

use tollkeeper::load::{KEY_DIGITS, LoadProtocol, LoadResponse};

/// One request in flight on a connection.
pub(crate) struct Request {
    /// A gateway that gets no decision may let the request pass, and then sends no such header.
    must_be_limited: bool,
    call: u64,
}

impl Request {
    pub(crate) fn new(must_be_limited: bool) -> Self {
        Self { must_be_limited, call: 0 }
    }
}

impl LoadProtocol for Request {
    fn push_check(&mut self, call: u64, key: [u8; KEY_DIGITS], out: &mut Vec<u8>) {
        self.call = call;
        for part in [&b"GET /v1/images HTTP/1.1\r\nhost: api\r\nx-team: "[..], &key, b"\r\n\r\n"] {
            out.extend_from_slice(part);
        }
    }

    fn next_response(
        &mut self,
        input: &[u8],
        _: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadResponse, usize)>> {
        let text = str::from_utf8(input).map_err(io::Error::other)?.to_ascii_lowercase();
        let Some((head, body)) = text.split_once("\r\n\r\n") else { return Ok(None) };
        let is_limited = head.contains("x-ratelimit-remaining");
        if !head.starts_with("http/1.1 200") || (self.must_be_limited && !is_limited) {
            return Err(io::Error::other(format!("a request was not allowed by a limit: {text}")));
        }
        Ok((body == "ok").then_some((LoadResponse::Allowed(self.call), input.len())))
    }
}
