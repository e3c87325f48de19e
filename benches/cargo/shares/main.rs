//! Measures a cluster with `answer = "memory"` under realistic API traffic: the fraction of checks
//! decided from quota shares, and their latency. Fails if any subject exceeds its limit.
//!
//! | Part | Nodes | Customers | Seconds |
//! | --- | --- | --- | --- |
//! | `local` | Three on loopback | 50,000 ordinary customers | 90 |
//! | `regions` | Three with a one-way delay of 70 ms | The same, plus a greedy one | 65 |
//!
//! The limit is a sliding window of 60 per minute. The baseline is a standalone node with the same
//! policy. It receives each check half a second later, so noise affects both equally.
//!
//! Two effects distort the results. Counters start empty, so few are near their limit in the first
//! minute. The servers are also mostly idle, so latency includes their wake-up time.
//!
//! ```text
//! cargo bench --bench shares [-- OPTIONS]
//!   --part NAME       run only this part
//!   --seconds N       duration of each part
//!   --connections N   connections per node (default 32; the client libraries use 1)
//!   --server BINARY   measure BINARY instead of this build
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a bench is read by people")]

#[path = "../common/mod.rs"]
mod common;

mod traffic;

mod client;

mod stats;

mod proxy;

use std::process::ExitCode;
use std::time::Duration;

use common::{Arguments, Server};
use traffic::{QUOTA, WINDOW};

/// How long a message takes from one region to another.
const ONE_WAY: Duration = Duration::from_millis(70);

/// For each node. So a check seldom shares its connection, as in a gateway's pool.
const CONNECTIONS: u64 = 32;

#[derive(Clone, Copy, PartialEq)]
enum Part {
    Local,
    Regions,
}

fn main() -> ExitCode {
    let Some(arguments) = Arguments::of_bench() else { return ExitCode::SUCCESS };
    let parts: &[Part] = match arguments.after("--part") {
        None => &[Part::Local, Part::Regions],
        Some("local") => &[Part::Local],
        Some("regions") => &[Part::Regions],
        Some(other) => panic!("--part must be local or regions, but is {other}"),
    };
    let max_allowed = parts.iter().map(|part| measure(*part, &arguments));
    let max_allowed = max_allowed.max().unwrap_or(0);
    if max_allowed > QUOTA {
        eprintln!("FAILED: a subject got {max_allowed} in one window, but its limit is {QUOTA}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Prints the table of a part. Returns the maximum that a subject got in any window.
fn measure(part: Part, arguments: &Arguments) -> usize {
    let binary = arguments.binaries().pop().expect("a binary");
    let connections = arguments.number("--connections").unwrap_or(CONNECTIONS).max(1);
    let (title, default_seconds, election_timeout) = match part {
        Part::Local => ("Three nodes on loopback".into(), 90, "150ms"),
        Part::Regions => (format!("Three nodes, {ONE_WAY:?} apart one way"), 65, "1s"),
    };
    let span = Duration::from_secs(arguments.number("--seconds").unwrap_or(default_seconds).max(1));
    let mut checks = traffic::ordinary(span);
    if part == Part::Regions {
        checks.extend(traffic::greedy(span));
    }

    let policy = format!(
        "schema = 1\n[api.bench]\nanswer = \"memory\"\n\
         limit.minute = {{ per = [\"subject\"], sliding = \"{QUOTA}/{}s\" }}\n",
        WINDOW.as_secs()
    );
    let mut cluster =
        common::plan_cluster(binary, &policy).with_flags(&["--election-timeout", election_timeout]);
    if part == Part::Regions {
        for addresses in &mut cluster.node_addresses {
            addresses.advertised = proxy::start(addresses.peers, ONE_WAY);
        }
    }
    cluster.init(3);

    let [address] = common::free_addresses();
    let listen = address.to_string();
    let flags = ["--listen", &listen, "--policy", &cluster.policy];
    let single = Server::node(&[], binary, &flags, address);

    println!("\n## {title}: {} checks in {span:?}\n", checks.len());
    let nodes = [0, 1, 2].map(|node| cluster.node_addresses[node].clients);
    let outcomes = client::send(&checks, (nodes, single.address), connections);
    stats::print(&outcomes);
    outcomes.iter().map(|outcomes| stats::max_in_window(outcomes)).max().unwrap_or(0)
}
