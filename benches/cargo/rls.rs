//! Measures the server's cost per call to Envoy's rate limit service, as CPU time including kernel
//! time. `--callgrind` counts user-space instructions instead, which are nearly deterministic.
//!
//! The server runs on core 0 and the load generator on core 1. Each call has one descriptor for a
//! random team. One limit applies, and allows every call.
//!
//! Other processes distort CPU times. Instruction counts are the difference between two equally
//! long runs of 2N and N calls, which cancels out startup and idle work. However, valgrind slows
//! the server, so more calls are queued at a time than usual.
//!
//! `--peer` also measures another implementation. `ADDRESS` in its command is replaced with the
//! address to listen on.
//!
//! ```text
//! cargo bench --bench rls [-- --calls 200000] [--callgrind] [--policy FILE] [--server BINARY]
//!     [--against BINARY] [--peer "COMMAND ADDRESS"]
//! ```

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

mod common;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use common::{Arguments, Server};
use h2::client::SendRequest;
use hyper::Request;
use tokio::net::TcpStream;
use tokio::task::{LocalSet, spawn_local};

const PATH: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
/// In a peer's command, this is replaced by the address at which it must listen.
const ADDRESS: &str = "ADDRESS";
const CONNECTIONS: u64 = 8;
const TEAMS: u64 = 10_000;

/// Fewer calls with callgrind, which makes the server about fifty times slower.
const CALLS_UNDER_CALLGRIND: u64 = 10_000;

/// One limit that no team reaches.
const POLICY: &str = "schema = 1\n[api.media.limit]\n\
    images = { on = \"POST /v1/images\", per = [\"team\"], fixed = \"1000000/hour\" }\n";

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let callgrind = arguments.has("--callgrind");
    let default = if callgrind { CALLS_UNDER_CALLGRIND } else { 200_000 };
    let calls = arguments.number("--calls").unwrap_or(default);
    let policy = arguments.after("--policy").map_or_else(own_policy, str::to_owned);
    let own =
        arguments.binaries().into_iter().map(|binary| Target::Own { binary, policy: &policy });
    let peer =
        arguments.after("--peer").map(|command| Target::Peer(command.split_whitespace().collect()));
    let targets: Vec<Target<'_>> = own.chain(peer).collect();

    common::pin_load(1);
    println!("{CONNECTIONS} connections, {TEAMS} teams, {calls} calls");
    let cost = if callgrind { "instructions" } else { "cpu ns/call" };
    println!("{:>9} {:>10} {cost:>12}   server", "in flight", "a second");
    for in_flight in [1, 16] {
        for target in &targets {
            let (per_second, cost) = match callgrind {
                false => measure_cpu(target.start(&[]), calls, in_flight),
                true => {
                    let send = |address, calls| {
                        load(address, calls, in_flight);
                    };
                    (None, common::instructions(calls, |tool| target.start(tool), send))
                }
            };
            let per_second = per_second.map_or("-".into(), |rate| format!("{rate:.0}"));
            println!("{in_flight:>9} {per_second:>10} {cost:>12.0}   {}", target.name());
        }
    }
}

fn measure_cpu(server: Server, calls: u64, in_flight: u64) -> (Option<f64>, f64) {
    // The first calls are not measured: they add the keys to the table, and make it allocate.
    load(server.address, calls / 10, in_flight);
    let before = server.cpu();
    let took = load(server.address, calls, in_flight);
    let cpu: f64 = server.cpu().iter().sum::<f64>() - before.iter().sum::<f64>();
    (Some(calls as f64 / took.as_secs_f64()), cpu * 1e9 / calls as f64)
}

/// A server that is measured.
enum Target<'a> {
    Own {
        binary: &'a str,
        policy: &'a str,
    },
    /// The words of the command after `--peer`.
    Peer(Vec<&'a str>),
}

impl Target<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Own { binary, .. } => binary,
            Self::Peer(command) => command[0],
        }
    }

    /// `tool` may be a command that runs the server, such as valgrind.
    fn start(&self, tool: &[&str]) -> Server {
        let [address] = common::free_addresses();
        let text = address.to_string();
        let server = match self {
            Self::Own { binary, policy } => {
                let flags = ["--workers", "1", "--policy", policy, "--rls", &text];
                Server::node(tool, binary, &flags, address)
            }
            Self::Peer(command) => {
                let command =
                    command.iter().map(|&word| if word == ADDRESS { &text } else { word });
                Server::start(tool.iter().copied().chain(command), address)
            }
        };
        server.pin(0)
    }
}

fn own_policy() -> String {
    let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("rls-bench.toml");
    std::fs::write(&path, POLICY).expect("writing a policy");
    path.display().to_string()
}

/// Sends calls, with `in_flight` at a time on each connection. Returns how long it took.
fn load(address: SocketAddr, calls: u64, in_flight: u64) -> Duration {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    LocalSet::new().block_on(&runtime.expect("a runtime"), async {
        let mut clients = Vec::new();
        for _ in 0..CONNECTIONS {
            let stream = TcpStream::connect(address).await.expect("a connection");
            stream.set_nodelay(true).expect("a socket option");
            let (send, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
            spawn_local(async move { drop(connection.await) });
            clients.push(send);
        }
        let next = Rc::new(std::cell::Cell::new(0));
        let began = Instant::now();
        let calling: Vec<_> = (0..CONNECTIONS * in_flight)
            .map(|place| {
                let send = clients[(place % CONNECTIONS) as usize].clone();
                spawn_local(call_until(send, Rc::clone(&next), calls))
            })
            .collect();
        for calling in calling {
            calling.await.expect("a client that works");
        }
        began.elapsed()
    })
}

async fn call_until(mut send: SendRequest<Bytes>, next: Rc<std::cell::Cell<u64>>, calls: u64) {
    while next.get() < calls {
        let number = next.replace(next.get() + 1);
        send = send.ready().await.expect("room for a stream");
        // As Envoy sends them.
        let request = Request::post(format!("http://tollkeeper{PATH}"))
            .header("te", "trailers")
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "250000m")
            .header("x-envoy-internal", "true")
            .header("x-forwarded-for", "10.0.0.1")
            .body(())
            .expect("a request");
        let (response, mut stream) = send.send_request(request, false).expect("a stream");
        // SplitMix64's mix: the same teams in each run.
        let mixed = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        stream.send_data(body(mixed % TEAMS), true).expect("a stream");
        let response = response.await.expect("an answer");
        let (head, mut body) = response.into_parts();
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await {
            let data = data.expect("an answer");
            body.flow_control().release_capacity(data.len()).expect("what was read");
            bytes.extend_from_slice(&data);
        }
        let trailers = body.trailers().await.expect("an answer").unwrap_or(head.headers);
        assert_eq!(trailers["grpc-status"], "0");
        // The overall code, first of the fields, is OK.
        assert_eq!(bytes.get(5..7), Some(&[8, 1][..]));
    }
}

/// A call of one descriptor.
fn body(team: u64) -> Bytes {
    let field = |out: &mut Vec<u8>, number: u8, bytes: &[u8]| {
        out.extend_from_slice(&[number << 3 | 2, bytes.len() as u8]);
        out.extend_from_slice(bytes);
    };
    let mut descriptor = Vec::new();
    let team = format!("t{team}");
    for (key, value) in [("method", "POST"), ("path", "/v1/images"), ("team", &team)] {
        let mut entry = Vec::new();
        field(&mut entry, 1, key.as_bytes());
        field(&mut entry, 2, value.as_bytes());
        field(&mut descriptor, 1, &entry);
    }
    let mut message = Vec::new();
    field(&mut message, 1, b"media");
    field(&mut message, 2, &descriptor);
    let mut framed = vec![0, 0, 0, 0, message.len() as u8];
    framed.extend_from_slice(&message);
    framed.into()
}
