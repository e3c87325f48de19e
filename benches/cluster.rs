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

use tollkeeper::policy::BUILT_IN;

use common::{Arguments, CONNECTIONS, Cost};

const KEYS: u64 = 100_000;

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let (seconds, rounds) = (arguments.number("--seconds").unwrap_or(4), arguments.rounds());
    println!(
        "three nodes, --fsync always, {CONNECTIONS} connections, {KEYS} keys, {seconds} s each, \
         rounds: {rounds}"
    );
    common::compare(&arguments.binaries(), rounds, |binary, in_flight| {
        let cluster = common::plan_cluster(binary, BUILT_IN.text)
            .with_flags(&["--fsync", "always"])
            .started(3);
        let load = common::checks(&cluster.addresses(), in_flight, KEYS);
        Cost::measure(&cluster.processes(), load, seconds)
    });
}
