//! Measures latency under the [`pool`] workload at increasing request rates, up to saturation.

use std::time::Duration;

use crate::pool;
use crate::rows::Row;
use crate::stats::{Measured, Sample, Stats, number, print_table};

pub(crate) const ROWS: &[&str] = &["node", "cluster", "increx-replicas", "increx-fsync"];

/// In thousands per second.
const RATES: [u64; 9] = [1, 5, 10, 20, 40, 80, 160, 320, 640];

pub(crate) const SATURATION: &str = "Maximum throughput (checks per second)";

const QUANTILES: [f64; 2] = [0.5, 0.99];

fn column(rate: u64, share: f64) -> String {
    format!("{rate} {share}")
}

pub(crate) fn measure(row: &Row<'_>, span: Duration) -> Sample {
    let running = pool::start(row);
    let saturation = running.send(pool::load(0, span)).0.throughput();
    let mut sample = vec![(SATURATION.to_owned(), saturation)];
    for rate in RATES.map(|thousands| thousands * 1000) {
        if rate as f64 > 1.25 * saturation {
            break;
        }
        let (report, _) = running.send(pool::load(rate, span));
        if !report.has_missed_rate {
            let latency = |share: f64| (column(rate, share), pool::micros_at(&report, share));
            sample.extend(QUANTILES.map(latency));
        }
    }
    sample
}

/// Each rate that most rounds reached, with its p50 and p99 in microseconds.
pub(crate) fn points(measured: &Measured<'_>) -> Vec<(u64, [f64; 2])> {
    let point = |rate: u64| {
        let [p50, p99] = QUANTILES.map(|share| measured.median(&column(rate, share)));
        Some((rate, [p50?, p99?]))
    };
    RATES.into_iter().filter_map(|thousands| point(thousands * 1000)).collect()
}

pub(crate) fn print(stats: &Stats<'_>) {
    print_rows(
        "docs/reference/performance.md: Latency by request rate",
        &stats.rows().collect::<Vec<_>>(),
    );
    if stats.against().next().is_some() {
        print_rows("--against", &stats.against().collect::<Vec<_>>());
    }
}

/// The rows become columns, with a line for each rate.
fn print_rows(title: &str, rows: &[&Measured<'_>]) {
    let curves: Vec<_> = rows.iter().map(|entry| points(entry)).collect();
    let highest = curves.iter().flatten().map(|(rate, _)| *rate).max().unwrap_or(0);
    let rates = RATES.into_iter().map(|thousands| thousands * 1000);
    let lines = rates.take_while(|rate| *rate <= highest).map(|rate| {
        let cells = curves.iter().map(|points| match points.iter().find(|entry| entry.0 == rate) {
            Some((_, latencies)) => latencies.map(number).join(" / "),
            None => "Not reached".into(),
        });
        [number(rate as f64)].into_iter().chain(cells).collect()
    });
    let saturation =
        rows.iter().map(|entry| entry.median(SATURATION).map(number).unwrap_or_default());
    let saturation = [SATURATION.to_owned()].into_iter().chain(saturation).collect();
    let names: Vec<&str> = rows.iter().map(|entry| entry.row.name.as_str()).collect();
    print_table(title, &names, lines.chain([saturation]));
}
