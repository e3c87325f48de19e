//! Measures servers under the load of a gateway's connection pool: one request in flight per
//! connection, and a few hot keys. No process is pinned to a core.

use std::num::NonZeroU64;
use std::thread::sleep;
use std::time::Duration;

use tollkeeper::load::{LoadPlan, LoadReport, StopCondition};

use crate::common;
use crate::rows::Row;
use crate::running::Running;
use crate::stats::{Measured, Ratio, Sample, Stats, medians, print_table};

/// Rows that are compared stand together, so that they meet the same noise.
pub(crate) const ROWS: &[&str] = &[
    "echo",
    "policy",
    "node",
    "increx",
    "node-increx",
    "valkey",
    "cell",
    "node-unix",
    "increx-unix",
    "early-lua",
    "replicas",
    "memory",
    "early",
    "increx-replicas",
    "memory-unix",
    "increx-replicas-unix",
    "cluster",
    "increx-fsync",
    "increx-wait",
    "spread",
    "cluster-increx",
    "cluster-os",
    "wait",
    "wait-fsync",
];

/// These run only if `--rows` names them.
pub(crate) const OPT_IN_ROWS: &[&str] = &["policy", "valkey", "cluster-os", "wait", "wait-fsync"];

/// The rows of the README's table and picture.
const HEADLINE: &[&str] =
    &["node", "increx", "memory", "early", "increx-replicas", "cluster", "increx-fsync"];

const KEYS: u64 = 100_000;
const WARM_UP: Duration = Duration::from_millis(500);
const STEADY_RATE: u64 = 5000;
/// How long a cluster is left alone before it counts as idle.
const SETTLING: Duration = Duration::from_secs(1);

const FULL_RATE: &str = "50 connections: checks a second";
pub(crate) const FULL_CPU: &str = "50 connections: µs of CPU a check";
const FULL_P99: &str = "50 connections: p99 µs";
pub(crate) const ONE_P50: &str = "1 connection: median µs";
const ONE_CPU: &str = "1 connection: µs of CPU a check";
const STEADY_CPU: &str = "5,000 a second: µs of CPU a check";
const STEADY_P50: &str = "5,000 a second: p50 µs";
const STEADY_P99: &str = "5,000 a second: p99 µs";
const IDLE_CPU: &str = "idle: ms of CPU a second";

const RATIOS: &[Ratio] = &[
    ("CPU of one node, against Redis alone", FULL_CPU, "node", "increx"),
    ("CPU of one node, on Unix sockets", FULL_CPU, "node-unix", "increx-unix"),
    ("CPU of one node, with `INCREX` on both sides", FULL_CPU, "node-increx", "increx"),
    ("CPU from memory, against two replicas", FULL_CPU, "memory", "increx-replicas"),
    ("CPU from memory, on Unix sockets", FULL_CPU, "memory-unix", "increx-replicas-unix"),
    ("CPU from memory, at 5,000 a second", STEADY_CPU, "memory", "increx-replicas"),
    ("CPU from memory, while idle", IDLE_CPU, "memory", "increx-replicas"),
    ("CPU with early replies, against two replicas", FULL_CPU, "early", "increx-replicas"),
    ("CPU with early replies, in Lua", FULL_CPU, "early-lua", "replicas"),
    ("CPU on the log, against `WAIT 1`", FULL_CPU, "cluster", "increx-wait"),
    ("CPU on the log, with `INCREX` on both sides", FULL_CPU, "cluster-increx", "increx-wait"),
    ("CPU on the log, at 5,000 a second", STEADY_CPU, "cluster", "increx-wait"),
    ("CPU on the log, with `--fsync os`", FULL_CPU, "cluster-os", "increx-wait"),
    ("CPU on the log, against `appendfsync always`", FULL_CPU, "cluster", "increx-fsync"),
    ("CPU from memory, against Lua with two replicas", FULL_CPU, "memory", "replicas"),
    ("CPU of one node, against the echo server", FULL_CPU, "node", "echo"),
];

/// Starts a row's servers, and lets them allocate what they need.
pub(crate) fn start(row: &Row<'_>) -> Running {
    let running = Running::start(row, &[]);
    running.send(load(0, WARM_UP));
    running
}

/// All connections at this rate, or at 0 as fast as they are answered.
pub(crate) fn load(rate: u64, span: Duration) -> LoadPlan {
    let (rate, stop_condition) = (NonZeroU64::new(rate), StopCondition::Elapsed(span));
    LoadPlan { is_zipf: true, rate, stop_condition, ..common::checks(&[], 1, KEYS) }
}

pub(crate) fn micros_at(report: &LoadReport, share: f64) -> f64 {
    report.latency_quantile(share) as f64 / 1e3
}

pub(crate) fn measure(row: &Row<'_>, span: Duration) -> Sample {
    let running = start(row);
    let (one, one_cpu) = running.send(LoadPlan { connections: 1, ..load(0, span) });
    let (steady, steady_cpu) = running.send(load(STEADY_RATE, span));
    if steady.has_missed_rate {
        eprintln!("  it answered only {:.0} of {STEADY_RATE} a second", steady.throughput());
    }
    let (full, full_cpu) = running.send(load(0, span));
    let mut sample = vec![
        (FULL_RATE, full.throughput()),
        (FULL_CPU, full_cpu),
        (FULL_P99, micros_at(&full, 0.99)),
        (ONE_P50, micros_at(&one, 0.5)),
        (ONE_CPU, one_cpu),
        (STEADY_CPU, steady_cpu),
        (STEADY_P50, micros_at(&steady, 0.5)),
        (STEADY_P99, micros_at(&steady, 0.99)),
    ];
    if matches!(row.id, "cluster" | "memory" | "increx-replicas") {
        sleep(SETTLING);
        let ((), micros) = running.cpu_micros_of(|| sleep(2 * span));
        sample.push((IDLE_CPU, micros / 1e3 / (2 * span).as_secs_f64()));
    }
    sample.into_iter().map(|(column, value)| (column.to_owned(), value)).collect()
}

pub(crate) fn headline<'a>(stats: &'a Stats<'a>) -> impl Iterator<Item = &'a Measured<'a>> {
    stats.rows().filter(|measured| HEADLINE.contains(&measured.row.id))
}

fn print_with_losses<'a>(
    title: &str,
    columns: &[&str],
    rows: impl Iterator<Item = &'a Measured<'a>>,
) {
    let lines = rows.map(|measured| {
        let guarantee = measured.row.guarantee;
        let losses = [guarantee.failover, guarantee.power].map(str::to_owned);
        [medians(measured, columns), losses.into()].concat()
    });
    let losses = ["a failover can lose", "a power failure of all can lose"];
    print_table(title, &[columns, &losses].concat(), lines);
}

pub(crate) fn print(stats: &Stats<'_>) {
    let full = [FULL_RATE, FULL_CPU, FULL_P99, ONE_P50];
    print_with_losses("README.md: How fast it is", &full, headline(stats));
    let others = stats.rows().filter(|measured| !HEADLINE.contains(&measured.row.id));
    print_with_losses("docs/reference/performance.md: Under full load", &full, others);
    let light = [ONE_CPU, STEADY_CPU, STEADY_P50, STEADY_P99, IDLE_CPU];
    stats.print_ratios("docs/reference/performance.md: Ratios", RATIOS);
    stats.print_medians("docs/reference/performance.md: Under light load", &light);
    stats.print_against(&[&full[..], &light].concat());
}
