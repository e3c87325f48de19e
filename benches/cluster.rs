//! Measures the CPU time that a decision costs the three nodes of a cluster together, kernel
//! included, and how many decisions they make in a second.
//!
//! Three processes run on loopback with the default `--fsync always`: each charge is on the disks
//! of a majority before it is answered. Connections are spread over the nodes, so two in three ask
//! a follower. The load has no denials, because a node may deny without asking the others, which
//! would be too cheap.
//!
//! What distorts the figures:
//!
//! - Nodes, load and other work share the machine's cores. So latency and decisions a second say as
//!   much about the machine as about the server.
//! - The three logs share one disk.
//! - On a slower machine each log entry holds more decisions, which makes a decision cheaper.
//!
//! So compare versions in one run, by CPU time.
//!
//! ```text
//! cargo bench --bench cluster [-- --seconds 4] [--rounds N] [--server BINARY] [--against BINARY]
//! ```
//! `--server` measures BINARY instead of this build. `--against` measures BINARY too, in turns.

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

mod common;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use common::{Arguments, CONNECTIONS, Cost, Server, wait_until};

const KEYS: u64 = 100_000;

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let (seconds, rounds) = (arguments.number("--seconds").unwrap_or(4), arguments.rounds());
    println!(
        "three nodes, --fsync always, {CONNECTIONS} connections, {KEYS} keys, {seconds} s each, \
         rounds: {rounds}"
    );
    common::compare(&arguments.binaries(), rounds, |binary, in_flight| {
        let cluster = Cluster::start(binary);
        let load = common::checks(&cluster.addresses, in_flight, KEYS);
        Cost::measure(&cluster.nodes, load, seconds)
    });
}

/// Three nodes, and the directory of their files. It is deleted after they have ended.
struct Cluster {
    nodes: [Server; 3],
    /// The addresses for clients.
    addresses: [SocketAddr; 3],
    _directory: Directory,
}

impl Cluster {
    /// Starts a cluster and waits until each node can decide.
    fn start(binary: &str) -> Self {
        let directory = Directory::new();
        let [addresses, admins, peers] = common::free_addresses();
        let nodes = [0, 1, 2].map(|node| {
            let (id, data) = ((node + 1).to_string(), directory.0.join(node.to_string()));
            let (listen, admin) = (addresses[node].to_string(), admins[node].to_string());
            let command = [
                [binary, "serve", "--cluster", "bench"],
                ["--node-id", &id, "--data", data.to_str().expect("a path in UTF-8")],
                ["--listen", &listen, "--admin", &admin],
                ["--peer-listen", &peers[node].to_string(), "--fsync", "always"],
            ];
            Server::start(command.into_iter().flatten(), admins[node])
        });
        let mut init = Command::new(binary);
        init.args(["cluster", "init", "--admin", &admins[0].to_string()]);
        for (node, peer) in peers.iter().enumerate() {
            init.args(["--member", &format!("{}={peer}", node + 1)]);
        }
        let output = init.output().expect("a binary");
        assert!(output.status.success(), "{output:?}");
        for admin in admins {
            let url = format!("http://{admin}/readyz");
            wait_until("each node is ready", || ureq::get(&url).call().is_ok());
        }
        Self { nodes, addresses, _directory: directory }
    }
}

/// A directory on the disk of the build, because `/tmp` may be in memory.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Self {
        let name = format!("bench-cluster-{}", std::process::id());
        Self(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
