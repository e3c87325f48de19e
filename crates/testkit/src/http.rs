//! A minimal blocking HTTP/1.1 client that can also send invalid requests.

use std::io::{Error, Read, Result, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::wait::WAIT_TIMEOUT;

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The status line and headers.
    pub head: String,
    /// The body, with any chunked encoding removed.
    pub body: String,
}

impl Response {
    pub fn parse(text: &str) -> Result<Self> {
        let parsed = text.split_once("\r\n\r\n").and_then(|(head, body)| {
            let status = head.split(' ').nth(1)?.parse().ok()?;
            Some(Self { status, head: head.to_owned(), body: body.to_owned() })
        });
        let mut response =
            parsed.ok_or_else(|| Error::other(format!("not a response: {text:?}")))?;
        if response.header("transfer-encoding") == Some("chunked") {
            response.body = decode_chunked(&response.body);
        }
        Ok(response)
    }

    /// Returns the first value of the header `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        let headers = self.head.lines().filter_map(|line| line.split_once(':'));
        let mut named = headers.filter(|(found, _)| found.eq_ignore_ascii_case(name));
        named.next().map(|(_, value)| value.trim())
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns the code and message of a JSON error body.
    pub fn error(&self) -> (String, String) {
        let body = self.json();
        let text = |name: &str| body["error"][name].as_str().unwrap().to_owned();
        (text("code"), text("message"))
    }
}

fn decode_chunked(mut body: &str) -> String {
    let mut decoded = String::new();
    while let Some((length, rest)) = body.split_once("\r\n") {
        let length = usize::from_str_radix(length.trim(), 16).unwrap_or(0);
        if length == 0 {
            break;
        }
        decoded.push_str(&rest[..length]);
        body = rest[length..].trim_start_matches("\r\n");
    }
    decoded
}

/// Sends raw bytes, and returns everything received until the connection closes or times out.
pub fn send(address: SocketAddr, bytes: &[u8]) -> String {
    try_send(address, bytes).unwrap()
}

fn try_send(address: SocketAddr, bytes: &[u8]) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    // The server may reject a bad request and close the connection before reading all of it.
    let _ = stream.write_all(bytes);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Sends one request on a new connection. Each of `headers` has the form `name: value`. Fails if no
/// response can be parsed.
pub fn send_request(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[&str],
    body: &str,
) -> Result<Response> {
    let length = body.len();
    let mut request = format!("{method} {path} HTTP/1.1\r\nconnection: close\r\n");
    for header in headers {
        request.push_str(&format!("{header}\r\n"));
    }
    if !headers.iter().any(|header| header.starts_with("host:")) {
        request.push_str("host: x\r\n");
    }
    // Send the request in one write. A second write would wait for the first to be acknowledged.
    request.push_str(&format!("content-length: {length}\r\n\r\n{body}"));
    Response::parse(&try_send(address, request.as_bytes())?)
}

pub fn get(address: SocketAddr, path: &str) -> Response {
    send_request(address, "GET", path, &[], "").unwrap()
}

/// Posts `body` with a JSON content type, whether or not it is valid JSON.
pub fn post(address: SocketAddr, path: &str, body: &str) -> Response {
    send_request(address, "POST", path, &["content-type: application/json"], body).unwrap()
}

/// Reads until the connection ends, ignoring errors such as a reset.
pub fn read_to_end(stream: &mut impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes);
    bytes
}
