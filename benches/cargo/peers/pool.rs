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

/// The first rows of the table "Maximum throughput". The bar chart shows them, and the README
/// quotes their checks per second.
const HEADLINE: &[&str] =
    &["node", "increx", "memory", "early", "increx-replicas", "cluster", "increx-fsync"];

const KEYS: u64 = 100_000;
const WARM_UP: Duration = Duration::from_millis(500);
const STEADY_RATE: u64 = 5000;
/// How long a cluster is left alone before it counts as idle.
const SETTLING: Duration = Duration::from_secs(1);

// Column names are also the keys of a `Sample`, so they must be unique.
const FULL_RATE: &str = "Checks per second";
pub(crate) const FULL_CPU: &str = "CPU per check (µs)";
const FULL_P99: &str = "p99 latency (µs)";
pub(crate) const ONE_P50: &str = "Median latency, one connection (µs)";
const ONE_CPU: &str = "CPU per check, one connection (µs)";
const STEADY_CPU: &str = "CPU per check at 5,000/s (µs)";
const STEADY_P50: &str = "Median latency at 5,000/s (µs)";
const STEADY_P99: &str = "p99 latency at 5,000/s (µs)";
const IDLE_CPU: &str = "Idle CPU (ms per second)";

const RATIOS: &[Ratio] = &[
    ("One node vs. standalone Redis", FULL_CPU, "node", "increx"),
    ("One node vs. standalone Redis, on Unix sockets", FULL_CPU, "node-unix", "increx-unix"),
    ("One node vs. standalone Redis, both running `INCREX`", FULL_CPU, "node-increx", "increx"),
    ("Quota shares vs. two replicas", FULL_CPU, "memory", "increx-replicas"),
    (
        "Quota shares vs. two replicas, on Unix sockets",
        FULL_CPU,
        "memory-unix",
        "increx-replicas-unix",
    ),
    (
        "Quota shares vs. two replicas, at 5,000 checks per second",
        STEADY_CPU,
        "memory",
        "increx-replicas",
    ),
    ("Quota shares vs. two replicas, while idle", IDLE_CPU, "memory", "increx-replicas"),
    ("Early replies vs. two replicas", FULL_CPU, "early", "increx-replicas"),
    (
        "Early replies vs. Valkey with two replicas, both running Lua",
        FULL_CPU,
        "early-lua",
        "replicas",
    ),
    ("Raft log vs. `WAIT 1`", FULL_CPU, "cluster", "increx-wait"),
    ("Raft log vs. `WAIT 1`, both running `INCREX`", FULL_CPU, "cluster-increx", "increx-wait"),
    ("Raft log vs. `WAIT 1`, at 5,000 checks per second", STEADY_CPU, "cluster", "increx-wait"),
    ("Raft log with `--fsync os` vs. `WAIT 1`", FULL_CPU, "cluster-os", "increx-wait"),
    ("Raft log vs. `WAIT 1` with `appendfsync always`", FULL_CPU, "cluster", "increx-fsync"),
    ("Quota shares vs. Valkey with two replicas and Lua", FULL_CPU, "memory", "replicas"),
    ("One node vs. the echo server", FULL_CPU, "node", "echo"),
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
        eprintln!("  it reached only {:.0} of {STEADY_RATE} checks/s", steady.throughput());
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
    let losses = ["A failover can lose", "A power failure on all servers can lose"];
    print_table(title, &[columns, &losses].concat(), lines);
}

/// The page joins the first two tables, and lists their last two columns under "Setups and their
/// guarantees" instead.
pub(crate) fn print(stats: &Stats<'_>) {
    let full = [FULL_RATE, FULL_CPU, FULL_P99, ONE_P50];
    print_with_losses("docs/reference/performance.md: Maximum throughput", &full, headline(stats));
    let others = stats.rows().filter(|measured| !HEADLINE.contains(&measured.row.id));
    print_with_losses("docs/internals/measurements.md: More setups", &full, others);
    let light = [ONE_CPU, STEADY_CPU, STEADY_P50, STEADY_P99, IDLE_CPU];
    stats.print_ratios("docs/internals/measurements.md: CPU cost relative to Redis", RATIOS);
    stats.print_medians("docs/reference/performance.md: Light load", &light);
    stats.print_against(&[&full[..], &light].concat());
}
