//! Measures what a request over HTTP costs the server process: CPU time, kernel included, or with
//! `--callgrind` user instructions, which hardly change from run to run.
//!
//! The server runs on core 0, the load on core 1. The requests are JSON checks, and then
//! forward-auth requests, for random teams. One limit applies and allows them all. Each connection
//! sends one request at a time. The same things distort the figures as in `rls.rs`.
//!
//! ```text
//! cargo bench --bench http [-- --requests 200000] [--callgrind] [--server BINARY]
//!     [--against BINARY]
//! ```

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

mod common;

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;

use common::{Arguments, Server};

const CONNECTIONS: u64 = 8;
const TEAMS: u64 = 10_000;

/// Fewer requests with callgrind, which makes the server about fifty times slower.
const REQUESTS_UNDER_CALLGRIND: u64 = 10_000;

/// One limit that no team reaches.
const POLICY: &str = "schema = 1\n[api.media.limit]\n\
    images = { on = \"POST /v1/images\", per = [\"team\"], fixed = \"1000000/hour\" }\n";

/// Writes a request for the team with this number.
type Request = fn(u64) -> String;

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let callgrind = arguments.has("--callgrind");
    let default = if callgrind { REQUESTS_UNDER_CALLGRIND } else { 200_000 };
    let requests = arguments.number("--requests").unwrap_or(default);
    let policy = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("http-bench.toml");
    std::fs::write(&policy, POLICY).expect("writing a policy");
    let policy = policy.display().to_string();
    common::pin_load(1);
    println!("{CONNECTIONS} connections, {TEAMS} teams, {requests} requests");
    let cost = if callgrind { "instructions" } else { "cpu ns" };
    println!("{:>12} {cost:>12}   server", "request");
    for (name, request) in [("check", check as Request), ("forward-auth", forward_auth)] {
        for binary in arguments.binaries() {
            let start = |tool: &[&str]| start(tool, binary, &policy);
            let send = |address, requests| send(address, requests, request);
            let cost = match callgrind {
                true => common::instructions(requests, start, send),
                false => cpu_nanos(&start(&[]), requests, send),
            };
            println!("{name:>12} {cost:>12.0}   {binary}");
        }
    }
}

fn cpu_nanos(server: &Server, requests: u64, send: impl Fn(SocketAddr, u64)) -> f64 {
    // The first requests are not measured: they add the keys to the table, and make it allocate.
    send(server.address, requests / 10);
    let before: f64 = server.cpu().iter().sum();
    send(server.address, requests);
    (server.cpu().iter().sum::<f64>() - before) * 1e9 / requests as f64
}

/// Starts a server. `tool` may be a command that runs it, such as valgrind.
fn start(tool: &[&str], binary: &str, policy: &str) -> Server {
    let [address] = common::free_addresses();
    let text = address.to_string();
    let serve = [binary, "serve", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let http = ["--http", &text, "--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"];
    let command = [tool, &serve, &http, &["--workers", "1", "--policy", policy]].concat();
    Server::start(command, address).pin(0)
}

/// Sends requests and waits for all of their answers.
fn send(address: SocketAddr, requests: u64, request: Request) {
    std::thread::scope(|scope| {
        for first in 0..CONNECTIONS {
            scope.spawn(move || {
                let stream = TcpStream::connect(address).expect("a connection");
                stream.set_nodelay(true).expect("a socket option");
                let mut stream = BufReader::new(stream);
                for number in (first..requests).step_by(CONNECTIONS as usize) {
                    // SplitMix64's mix: the same teams in each run.
                    let mixed = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
                    let text = request(mixed % TEAMS);
                    stream.get_mut().write_all(text.as_bytes()).expect("a server that reads");
                    read_allowed(&mut stream);
                }
            });
        }
    });
}

fn check(team: u64) -> String {
    let attributes = format!("{{\"team\":\"t{team}\"}}");
    let body = format!(
        "{{\"api\":\"media\",\"method\":\"POST\",\"path\":\"/v1/images\",\"attributes\":{attributes}}}"
    );
    format!(
        "POST /v1/check HTTP/1.1\r\nhost: tollkeeper\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// A forward-auth request as Traefik and Caddy send it.
fn forward_auth(team: u64) -> String {
    format!(
        "GET /v1/authorize/media HTTP/1.1\r\nhost: tollkeeper\r\nx-forwarded-for: 10.0.0.1\r\n\
         x-forwarded-host: api.example\r\nx-forwarded-method: POST\r\nx-forwarded-proto: https\r\n\
         x-forwarded-uri: /v1/images\r\nx-toll-team: t{team}\r\n\r\n"
    )
}

/// Reads a response, and checks that it allows the request.
fn read_allowed(stream: &mut impl BufRead) {
    let (mut line, mut length) = (String::new(), 0);
    stream.read_line(&mut line).expect("an answer");
    assert_eq!(line, "HTTP/1.1 200 OK\r\n");
    while line != "\r\n" {
        line.clear();
        stream.read_line(&mut line).expect("the rest of the head");
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.trim_end().parse().expect("a length");
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).expect("a body");
    assert!(body.is_empty() || body.starts_with(b"{\"decision\":\"allow\""));
}
