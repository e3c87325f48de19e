//! Measures the cost of a check when pipelining amortizes the cost of TCP.
//!
//! Each connection has 128 requests in flight, with uniformly random keys. All servers of a row
//! share core 0, and the load generator runs on core 1.

use std::time::Duration;

use tollkeeper::load::{LoadPlan, StopCondition};

use crate::common;
use crate::rows::{Row, Workload};
use crate::running::Running;
use crate::stats::{Ratio, Sample, Stats, medians, print_table};

pub(crate) const ROWS: &[&str] = &[
    "cluster-client",
    "cluster-kept",
    "job-replicas",
    "increx-replicas",
    "client",
    "job",
    "increx",
    "bucket",
    "fixed",
    "sliding",
    "node",
    "ping",
    "cluster-bucket",
    "valkey",
    "cell",
];

/// The checks of our client libraries, the same job on Redis, and `INCREX` as a second baseline
/// that does less work. The README quotes these rows.
const HEADLINE: &[&str] = &[
    "cluster-client",
    "cluster-kept",
    "job-replicas",
    "increx-replicas",
    "client",
    "job",
    "increx",
];

const KEYS: u64 = 1_000_000;

/// Three nodes on one core would spend a minute creating a million totals.
const HEADLINE_KEYS: u64 = 100_000;

const IN_FLIGHT: usize = 128;

/// This many checks per key create 98 % of the counters. Their cost is the figure for a fresh
/// server.
const WARM_UP_CHECKS_PER_KEY: u64 = 4;

/// Valkey's script would take most of a minute for as many.
const WARM_UP_OF_VALKEY: StopCondition = StopCondition::Elapsed(Duration::from_secs(1));

const RATE: &str = "Checks per second";
const CPU: &str = "CPU per check (ns)";
const FRESH: &str = "CPU per check on a fresh server (ns)";

const RATIOS: &[Ratio] = &[
    ("One node vs. standalone Redis, the same job", CPU, "client", "job"),
    ("Raft log vs. two replicas, the same job", CPU, "cluster-client", "job-replicas"),
    ("One token bucket vs. `PING`", CPU, "bucket", "ping"),
    ("One token bucket vs. `PING`, on a fresh server", FRESH, "bucket", "ping"),
    ("Two fixed windows vs. one token bucket", CPU, "fixed", "bucket"),
    ("One sliding window vs. one token bucket", CPU, "sliding", "bucket"),
];

pub(crate) fn measure(row: &Row<'_>, span: Duration) -> Sample {
    let running = Running::start(row, &["--workers", "1"]).pin(0);
    let keys = if HEADLINE.contains(&row.id) { HEADLINE_KEYS } else { KEYS };
    let load = |stop_condition: StopCondition| LoadPlan {
        stop_condition,
        ..common::checks(&[], IN_FLIGHT, keys)
    };
    let warm_up = StopCondition::Requests(WARM_UP_CHECKS_PER_KEY * keys);
    let is_quick = row.is_tollkeeper() || row.id == "ping" || HEADLINE.contains(&row.id);
    let (_, fresh) = running.send(load(if is_quick { warm_up } else { WARM_UP_OF_VALKEY }));
    let (report, micros) = running.send(load(StopCondition::Elapsed(span)));
    let fresh = is_quick.then(|| (FRESH.into(), fresh * 1e3));
    [(RATE.into(), report.throughput()), (CPU.into(), micros * 1e3)]
        .into_iter()
        .chain(fresh)
        .collect()
}

pub(crate) fn print(stats: &Stats<'_>) {
    for (title, is_headline, columns) in [
        ("docs/reference/performance.md: Client libraries", true, [RATE, CPU]),
        ("docs/internals/measurements.md: Pipelining", false, [CPU, FRESH]),
    ] {
        let rows =
            stats.rows().filter(|measured| HEADLINE.contains(&measured.row.id) == is_headline);
        let lines = rows.map(|measured| {
            let mut line = medians(measured, &columns);
            if measured.row.workload == Workload::Increx {
                line[0] += ", one counter with `INCREX`";
            }
            line
        });
        print_table(title, &columns, lines);
    }
    stats.print_ratios("CPU ratios with pipelining", RATIOS);
    stats.print_against(&[CPU, FRESH]);
}
