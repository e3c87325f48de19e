//! Compares Tollkeeper with Valkey or Redis as a rate limiter, both standalone and replicated.
//! Prints the Markdown tables for `docs/reference/performance.md`, which the README quotes, and for
//! `docs/internals/measurements.md`.
//!
//! | Part | Load | Rows |
//! | --- | --- | --- |
//! | `pool` | 1 and 50 connections, each with one request in flight | `echo`; Tollkeeper: `node`, `node-increx`, `node-unix`, `cluster`, `spread`, `cluster-increx`, `early`, `early-lua`, `memory`, `memory-unix`; Redis: `increx`, `increx-unix`, `increx-replicas`, `increx-replicas-unix`, `increx-wait`, `increx-fsync`, `cell`; Lua: `replicas` |
//! | `curve` | The same 50 connections at increasing rates | `node`, `cluster`, `increx-replicas`, `increx-fsync` |
//! | `pipeline` | 128 requests in flight on each connection | `cluster-client`, `cluster-kept`, `client`, `bucket`, `fixed`, `sliding`, `node`, `cluster-bucket`, `ping`, `job`, `job-replicas`, `increx`, `increx-replicas`, `cell` |
//!
//! Some rows run only if `--rows` names them: `policy` and `cluster-os` for Tollkeeper, and
//! `valkey`, `wait` and `wait-fsync` for Lua.
//!
//! `INCREX` requires Redis 8.8, which is found through `REDIS8` or on the `PATH`. `INCREX` counts a
//! fixed window, which can admit twice the quota around a window boundary. The other rows of `pool`
//! use a bucket.
//!
//! In `job` and `job-replicas`, the same Redis runs `job.lua`, which does the work of the rows
//! `client` and `cluster-client`.
//!
//! All rows are measured with the same client. Rows are interleaved, and get fresh servers in every
//! round. The benchmark fails if any check is denied, returns an error or fails open.
//!
//! The results are distorted by other processes, by servers that share cores with the load
//! generator, and by logs that share a disk. Disk work in kernel threads is not counted.
//!
//! ```text
//! cargo bench --bench peers [-- OPTIONS]
//!   --parts A,B  --rows A,B     run only these parts or rows
//!   --rounds N  --seconds N     default: 3 rounds, and 1 second per load
//!   --server BINARY             measure BINARY instead of this build, such as a profiled build
//!   --against BINARY            also measure BINARY, and print ratios
//!   --redis-server PROGRAM      use for Lua, instead of valkey-server or redis-server on the PATH
//!   --redis-cell MODULE         add the row `cell`, for which Redis loads libredis_cell.so
//!   --svg FILE                  write the chart for `pool`
//!   --curve-svg FILE            write the chart for `curve`
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a bench is read by people")]

#[path = "../common/mod.rs"]
mod common;

mod curve;
mod pipeline;
mod pool;
mod program;
mod rows;
mod running;
mod stats;

mod echo;
mod job;
mod resp;
mod valkey;

mod bars;
mod lines;
mod svg;

use std::time::Duration;

use common::Arguments;
use program::Build;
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
    let mut ids = chosen(&arguments, "--rows", &[pool::ROWS, pipeline::ROWS].concat());
    ids.retain(|id| arguments.has("--rows") || !pool::OPT_IN_ROWS.contains(id));
    let span = arguments.span().unwrap_or(Duration::from_secs(1));
    let rounds = arguments.number("--rounds").unwrap_or(3).max(1);
    println!("There are {rounds} rounds, and each load takes {span:?}.");

    let valkey = Valkey::find(arguments.after("--redis-server"));
    let redis = Valkey::find_with_increx();
    let all = all_rows(&arguments, valkey.as_ref().or(redis.as_ref()), redis.as_ref());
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
        let stats = Stats::measure(rows, rounds, |row| pool::measure(row, span));
        pool::print(&stats);
        write("--svg", bars::draw(&stats));
    }
    if let Some(rows) = rows_of("curve", curve::ROWS) {
        let stats = Stats::measure(rows, rounds, |row| curve::measure(row, span));
        curve::print(&stats);
        write("--curve-svg", lines::draw(&stats));
    }
    // This comes last, because servers that start later inherit the load's core.
    if let Some(rows) = rows_of("pipeline", pipeline::ROWS) {
        common::pin_load(1);
        pipeline::print(&Stats::measure(rows, rounds, |row| pipeline::measure(row, span)));
    }
}

/// All rows that can run. Prints which builds they measure, and what is skipped.
fn all_rows<'a>(
    arguments: &'a Arguments,
    scripted: Option<&'a Valkey>,
    native: Option<&'a Valkey>,
) -> Vec<Row<'a>> {
    let mut all = vec![rows::echo()];
    for (index, binary) in arguments.binaries().into_iter().rev().enumerate() {
        let build = Build::probe(binary);
        let is_against = index > 0;
        println!("{} is {build}.", if is_against { "--against" } else { "The measured build" });
        all.extend(rows::tollkeeper_rows(&build).into_iter().map(|row| Row { is_against, ..row }));
    }
    match scripted {
        Some(valkey) => all.extend(rows::scripted(valkey, arguments.after("--redis-cell"))),
        None => println!(
            "SKIPPED the rows of Valkey: neither valkey-server nor redis-server is on the PATH. \
             Install valkey-server from conda-forge or redis-server from Debian, or name one with \
             --redis-server."
        ),
    }
    match native {
        Some(redis) => all.extend(rows::native(redis)),
        None => println!(
            "SKIPPED the rows of Redis 8.8: no server on the PATH has `INCREX`. Install \
             redis-server 8.8 from conda-forge, and name its program in REDIS8."
        ),
    }
    all
}

/// The names after an option, or all that are known.
fn chosen<'a>(arguments: &'a Arguments, option: &str, known: &[&'a str]) -> Vec<&'a str> {
    let Some(list) = arguments.after(option) else { return known.to_vec() };
    let check = |name: &&str| assert!(known.contains(name), "{option}: {name} is not in {known:?}");
    list.split(',').inspect(check).collect()
}
