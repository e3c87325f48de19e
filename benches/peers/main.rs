//! Measures Tollkeeper beside Valkey or Redis as a rate limiter, alone and replicated, and prints
//! the tables of the README and `docs/reference/performance.md` as Markdown.
//!
//! | part | load | rows |
//! | --- | --- | --- |
//! | `pool` | 1 and 50 connections with one request in flight | `echo`, `node`, `policy`, `valkey`, `cell`, `replicas`, `wait`, `wait-fsync`, `cluster`, `cluster-os`, `memory` |
//! | `curve` | the same 50 connections at rising rates | `node`, `cluster`, `replicas`, `wait` |
//! | `pipeline` | 128 in flight, a million keys | `bucket`, `fixed`, `sliding`, `node`, `ping`, `valkey`, `cell` |
//!
//! One client asks all rows. In each round every row gets new servers, so the rows take turns. The
//! bench fails if any check is denied, fails, or passes without a decision.
//!
//! What distorts the figures: other work on the machine; servers and load that share cores, and
//! logs that share a disk; and the kernel's own threads, whose work for the disk is not counted.
//!
//! ```text
//! cargo bench --bench peers [-- OPTIONS]
//!   --parts A,B  --rows A,B     only these
//!   --rounds N  --seconds N     5 rounds (3 for the curve), and 1 second for each load
//!   --server BINARY             measures BINARY instead of this build
//!   --against BINARY            measures BINARY too, and prints ratios
//!   --redis-server PROGRAM      instead of valkey-server or redis-server on the PATH
//!   --redis-cell MODULE         adds the row `cell`, for which Redis loads libredis_cell.so
//!   --svg FILE                  draws `pool`
//!   --curve-svg FILE            draws `curve`
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a bench is read by people")]

#[path = "../common/mod.rs"]
mod common;

mod curve;
mod pipeline;
mod pool;
mod rows;
mod running;
mod stats;

mod echo;
mod resp;
mod valkey;

mod bars;
mod lines;
mod svg;

use std::time::Duration;

use common::Arguments;
use rows::Row;
use stats::Stats;
use valkey::Valkey;

const PARTS: [&str; 3] = ["pool", "curve", "pipeline"];

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    if let Some(address) = arguments.after("--echo") {
        return echo::serve(address).expect("the echo server has failed");
    }
    let parts = chosen(&arguments, "--parts", &PARTS);
    let ids = chosen(&arguments, "--rows", &[pool::ROWS, pipeline::ROWS].concat());
    let span = Duration::from_secs(arguments.number("--seconds").unwrap_or(1).max(1));
    let rounds = |default: u64| arguments.number("--rounds").unwrap_or(default).max(1);

    let valkey = Valkey::find(arguments.after("--redis-server"));
    match &valkey {
        Some(valkey) => println!("The peer is {}. Each load takes {span:?}.", valkey.name),
        None => println!(
            "SKIPPED the rows of Valkey: neither valkey-server nor redis-server is on the PATH. \
             Install valkey-server from conda-forge or redis-server from Debian, or name one with \
             --redis-server."
        ),
    }
    if let Some(binary) = arguments.after("--against") {
        println!("The binary of --against is {binary}.");
    }
    let all = rows::all(&arguments, valkey.as_ref());
    let rows_of = |part: &str, of_part: &[&str]| -> Option<Vec<&Row>> {
        let of_part = of_part.iter().filter(|id| parts.contains(&part) && ids.contains(id));
        let rows = of_part.flat_map(|id| all.iter().filter(move |row| row.id == *id));
        let rows: Vec<&Row> = rows.collect();
        (!rows.is_empty()).then_some(rows)
    };
    let write = |option: &str, picture: String| {
        if let Some(path) = arguments.after(option) {
            std::fs::write(path, picture).unwrap_or_else(|error| panic!("{path}: {error}"));
        }
    };

    if let Some(rows) = rows_of("pool", pool::ROWS) {
        let stats = Stats::measure(rows, rounds(5), |row| pool::measure(row, span));
        pool::print(&stats);
        write("--svg", bars::draw(&stats));
    }
    if let Some(rows) = rows_of("curve", curve::ROWS) {
        let stats = Stats::measure(rows, rounds(3), |row| curve::measure(row, span));
        curve::print(&stats);
        write("--curve-svg", lines::draw(&stats));
    }
    // This comes last, because servers that start later inherit the load's core.
    if let Some(rows) = rows_of("pipeline", pipeline::ROWS) {
        common::pin_load(1);
        pipeline::print(&Stats::measure(rows, rounds(5), |row| pipeline::measure(row, span)));
    }
}

/// The names after an option, or all that are known.
fn chosen<'a>(arguments: &'a Arguments, option: &str, known: &[&'a str]) -> Vec<&'a str> {
    let Some(list) = arguments.after(option) else { return known.to_vec() };
    let check = |name: &&str| assert!(known.contains(name), "{option}: {name} is not in {known:?}");
    list.split(',').inspect(check).collect()
}
