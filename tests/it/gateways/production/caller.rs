//! A customer who calls the gateway over HTTP/1.1.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use tollkeeper_testkit::WAIT_TIMEOUT;
use tollkeeper_testkit::http::{self, Response};

use super::QUIET_PERIOD;
use super::application::{Application, OWN_REMAINING};
use crate::gateways::counters::Counters;

/// The caller of one case. Each case has its own team, and so its own counters.
pub(super) struct Caller<'a> {
    pub(super) address: SocketAddr,
    pub(super) http2_address: SocketAddr,
    pub(super) team: String,
    pub(super) is_nginx: bool,
    /// The manual's cell for this case and gateway.
    pub(super) documented: &'a str,
    pub(super) application: &'a Application,
    pub(super) counters: &'a Counters,
}

impl Caller<'_> {
    /// Sends a request, and checks that no header of the response is empty, and that no rate limit
    /// header is repeated.
    pub(super) fn send(&self, method: &str, path: &str, headers: &[&str]) -> Response {
        let team = format!("x-team: {}", self.team);
        let headers = [headers, &[&team]].concat();
        let response = http::send_request(self.address, method, path, &headers, "").unwrap();

        let head = response.head.to_lowercase();
        assert!(!head.lines().any(|line| line.trim_end().ends_with(':')), "{response:?}");
        for name in ["x-ratelimit-limit:", "x-ratelimit-remaining:", "x-ratelimit-reset:"] {
            assert!(head.matches(name).count() <= 1, "{response:?}");
        }
        response
    }

    /// Sends an allowed request, and checks its status and body. nginx must keep the policy's
    /// headers across redirects.
    pub(super) fn expect(&self, method: &str, path: &str, status: u16, body: &str) {
        let response = self.send(method, path, &[]);
        assert_eq!((response.status, response.body.trim()), (status, body), "{response:?}");
        assert!(!self.is_nginx || has_policy_headers(&response), "{response:?}");
    }

    /// Sends a GET request on a new connection, which stays open.
    pub(super) fn open(&self, path: &str, headers: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        self.write_request(&mut stream, path, headers);
        stream
    }

    pub(super) fn write_request(&self, stream: &mut TcpStream, path: &str, headers: &str) {
        let team = &self.team;
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nx-team: {team}\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
    }

    /// Returns a remark if the request in progress no longer holds its permit.
    pub(super) fn early_release(&self) -> Vec<&'static str> {
        std::thread::sleep(QUIET_PERIOD);
        let is_held = self.counters.used(&self.team, "GET")["open"] == 1;
        if is_held { Vec::new() } else { vec!["early release"] }
    }
}

pub(super) fn has_policy_headers(response: &Response) -> bool {
    response.header("x-ratelimit-remaining").is_some_and(|value| value != OWN_REMAINING)
}

/// Reads until the received text contains `end`, and returns the text.
pub(super) fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.contains(end) {
        let mut buffer = [0; 4096];
        let count = stream.read(&mut buffer).unwrap();
        assert!(count > 0, "the connection closed before `{end}`: {text}");
        text.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
    text
}
