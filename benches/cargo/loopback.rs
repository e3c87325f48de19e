//! Measures the server's CPU time per decision over loopback TCP, including kernel time. The
//! baseline is an echo server that exchanges frames of the same sizes.
//!
//! Each server runs with one worker on core 0, and the load generator runs on core 1. The servers
//! are interleaved within one run. Other processes, CPU frequency and caches distort the results,
//! so compare ratios rather than absolute times. With one request in flight, the load may also fail
//! to saturate the server.
//!
//! `--callgrind` counts user-space instructions instead, which other processes do not affect. These
//! counts are biased too: valgrind slows the server, so each read returns more checks.
//!
//! ```text
//! cargo bench --bench loopback [-- --seconds 4] [--rounds N] [--server BINARY] [--against BINARY]
//!     [--tls]
//! cargo bench --bench loopback -- --callgrind [--checks 200000] [--server BINARY]
//!     [--against BINARY]
//! ```
//!
//! `--server` measures another binary instead of this build, and `--against` measures one in
//! addition. `--tls` also measures this build over TLS.

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

mod common;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;

use common::{Arguments, CONNECTIONS, Cost, Server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tollkeeper::load::{LoadPlan, StopCondition};
use tollkeeper_protocol::client::tls::Credentials;
use tollkeeper_protocol::limits::TERSE_BYTES;

const KEYS: u64 = 1_000_000;
/// Few enough that even the shorter run under callgrind creates all their counters.
const KEYS_UNDER_CALLGRIND: u64 = 10_000;
const HEADER_BYTES: usize = 16;
const ECHO: &str = "echo";
const TLS: &str = "over TLS";
/// The directory with the certificates that [`TLS`] uses.
const CERTIFICATES: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/loopback-tls");

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    if let Some(address) = arguments.after("--echo") {
        return echo(address);
    }
    let mut servers = arguments.binaries();
    common::pin_load(1);
    if arguments.has("--callgrind") {
        let checks = arguments.number("--checks").unwrap_or(200_000);
        return print_instructions(&servers, checks);
    }
    servers.insert(0, ECHO);
    if arguments.has("--tls") {
        make_certificates();
        servers.push(TLS);
    }
    let (seconds, rounds) = (arguments.number("--seconds").unwrap_or(4), arguments.rounds());
    println!("{CONNECTIONS} connections, {KEYS} keys, {seconds} s each, rounds: {rounds}");
    common::compare(&servers, rounds, |server, in_flight| {
        let process = start(&[], server);
        let mut load = common::checks(&[process.address], in_flight, KEYS);
        if server == ECHO {
            load.target = None;
        } else if server == TLS {
            let credentials = Credentials::read(format!("{CERTIFICATES}/node").as_ref());
            let config = credentials.and_then(|found| found.client_config());
            load.tls = Some(Arc::new(config.expect("certificates")));
        }
        Cost::measure(&[process.id()], load, seconds)
    });
}

fn print_instructions(servers: &[&str], checks: u64) {
    println!("{CONNECTIONS} connections, {KEYS_UNDER_CALLGRIND} keys, {checks} checks");
    println!("{:>9} {:>18}   server", "in flight", "user instructions");
    for in_flight in [1, 16, 128] {
        for server in servers {
            let send = |address: SocketAddr, checks: u64| {
                let load = common::checks(&[address], in_flight, KEYS_UNDER_CALLGRIND);
                common::send(LoadPlan { stop_condition: StopCondition::Requests(checks), ..load });
            };
            let count = common::instructions(checks, |tool| start(tool, server), send);
            println!("{in_flight:>9} {count:>18.1}   {server}");
        }
    }
}

/// Starts a server. `tool` may be a command that runs it, such as valgrind.
fn start(tool: &[&str], server: &str) -> Server {
    let [address] = common::free_addresses();
    let listen = address.to_string();
    let flags = ["--listen", &listen, "--workers", "1"];

    let server = match server {
        ECHO => {
            let own = std::env::current_exe().expect("our own path").display().to_string();
            Server::start([tool, &[&own, "--bench", "--echo", &listen]].concat(), address)
        }
        TLS => {
            let certificates = format!("{CERTIFICATES}/node");
            let flags = [&flags[..], &["--tls", &certificates]].concat();
            Server::node(tool, env!("CARGO_BIN_EXE_tollkeeper"), &flags, address)
        }
        binary => Server::node(tool, binary, &flags, address),
    };
    server.pin(0)
}

fn make_certificates() {
    let _ = std::fs::remove_dir_all(CERTIFICATES);
    std::fs::create_dir(CERTIFICATES).expect("a directory for certificates");
    for arguments in [&["cert", "ca"][..], &["cert", "node", "127.0.0.1"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tollkeeper"));
        let result = command.args(arguments).current_dir(CERTIFICATES).output();
        assert!(result.is_ok_and(|output| output.status.success()), "{arguments:?} has failed");
    }
}

/// The echo server: answers each frame with as many bytes as a terse answer has.
fn echo(address: &str) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
    runtime.block_on(async {
        let listener = TcpListener::bind(address).await.expect("the port is taken");
        loop {
            let (stream, _) = listener.accept().await.expect("a connection");
            tokio::spawn(echo_connection(stream));
        }
    });
}

async fn echo_connection(mut stream: TcpStream) {
    stream.set_nodelay(true).expect("a socket option");
    let (mut input, mut out) = (vec![0; 128 * 1024], Vec::new());
    let mut held = 0;
    loop {
        let Ok(read) = stream.read(&mut input[held..]).await else { return };
        if read == 0 {
            return;
        }
        held += read;
        out.clear();
        let mut consumed = 0;
        while let Some(header) = input[consumed..held].first_chunk::<HEADER_BYTES>() {
            let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
            if length > held - consumed {
                break;
            }
            let mut answer = [0; HEADER_BYTES + TERSE_BYTES];
            answer[..4].copy_from_slice(&((HEADER_BYTES + TERSE_BYTES) as u32).to_le_bytes());
            answer[4..6].copy_from_slice(&[header[4], 0x80]);
            answer[8..16].copy_from_slice(&header[8..]);
            answer[16] = 1;
            out.extend_from_slice(&answer);
            consumed += length;
        }
        input.copy_within(consumed..held, 0);
        held -= consumed;
        if stream.write_all(&out).await.is_err() {
            return;
        }
    }
}
