//! `tollkeeper bench`: runs the load generator against a server and prints the results.

use std::io::{IsTerminal, Write};
use std::num::NonZeroU64;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::connection::{TlsArgs, TokenArgs};
use super::wrong_address::unreachable_server;
use super::{CommandResult, fail_with};
use crate::build;
use crate::load::{self, LoadPlan, LoadProgress, LoadReport, LoadTarget, StopCondition};

#[derive(Debug, thiserror::Error)]
#[error("must be a whole number of checks per second, from 1 to {}", load::RATE_MAX)]
struct RateError;

/// Measure a server's throughput and latency, at a fixed rate or at maximum load
///
/// Without --rate, the load is closed-loop: each connection keeps a fixed number of checks in
/// flight, and sends a new check for each response. The reported latency is that of a saturated
/// server.
///
/// With --rate, the load is open-loop: checks are scheduled at even intervals, regardless of how
/// fast the server responds. Each check is sent on a connection that has capacity, and its latency
/// is measured from its scheduled time. The report states whether the rate was reached.
///
/// Exits 0 on success, and 2 if any check returned an error or was allowed without a decision.
#[derive(Args)]
pub(super) struct Bench {
    /// Address of the server's binary protocol: HOST:PORT or unix:/PATH. Give several (A,B,C) to
    /// spread the connections across them
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "ADDR",
        default_value = "127.0.0.1:7440",
        env = "TOLLKEEPER_SERVER"
    )]
    server: Vec<String>,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    token: TokenArgs,
    /// Name of the API to check
    #[arg(long, default_value = "media")]
    api: String,
    /// Class to check, or a method and a path such as "GET /users", which is what middleware
    /// sends. The random key is the value of the API's first attribute, and no other is sent
    #[arg(long, default_value = "read")]
    class: String,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 50)]
    connections: usize,
    /// Checks in flight per connection, from 1 to 256. With --rate, this is the maximum
    #[arg(long, value_name = "N", default_value_t = 16)]
    in_flight: usize,
    /// Checks per second across all connections, from 1 to 100000000 [default: as fast as the
    /// server responds]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse_rate)]
    rate: Option<NonZeroU64>,
    /// Number of distinct keys, from 1 to 100000000, chosen uniformly at random
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = value_parser!(u64).range(1..=load::KEYS_MAX)
    )]
    keys: u64,
    /// Choose keys from a Zipf distribution, to simulate hot keys: the n-th key is about 1/n as
    /// likely as the first
    #[arg(long)]
    zipf: bool,
    /// Replace each check with a reservation of 2 requests that is settled at 1. The pair counts as
    /// one response
    #[arg(long)]
    reserve: bool,

    /// Send checks as the client libraries do: each has an idempotency key and a deadline, and asks
    /// for per-limit numbers and response headers. Each connection has its own session
    #[arg(long, conflicts_with = "reserve")]
    as_client: bool,
    /// Deadline for each check, such as 250ms. A node that cannot commit in time uses local
    /// fallback, and a check that it allows counts as an error. With --as-client, the node
    /// returns an error instead [default: no deadline; with --as-client, 2s divided among up to
    /// three servers]
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration_arg)]
    deadline: Option<Duration>,
    /// Stop after this many checks
    #[arg(long, value_name = "N", conflicts_with = "seconds")]
    requests: Option<u64>,
    /// Stop after this many seconds [default: 5]
    #[arg(long, value_name = "S")]
    seconds: Option<u64>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl Bench {
    pub(super) fn run(self) -> CommandResult {
        let stop_condition = match self.requests {
            Some(requests) => StopCondition::Requests(requests),
            None => StopCondition::Elapsed(Duration::from_secs(self.seconds.unwrap_or(5))),
        };
        let tls = self.tls.config().map_err(fail_with)?;
        let token = self.token.read().map_err(fail_with)?;

        let load = LoadPlan {
            servers: self.server.clone(),
            tls,
            token,
            connections: self.connections.max(1),
            in_flight: self.in_flight,
            key_count: self.keys,
            is_zipf: self.zipf,
            uses_reservations: self.reserve,
            is_like_client: self.as_client,
            deadline: self.deadline,
            rate: self.rate,
            stop_condition,
            target: Some(LoadTarget { api: self.api.clone(), class: self.class.clone() }),
        };

        let progress = Arc::new(LoadProgress::default());
        let bar = (!self.json && std::io::stderr().is_terminal())
            .then(|| show_progress(stop_condition, Arc::clone(&progress)));
        let report = load::run(&load, &progress);
        if let Some(bar) = bar {
            bar.finish_and_clear();
        }

        let report =
            report.map_err(|error| unreachable_server(&self.server.join(" or "), &error))?;

        let text = if self.json { self.as_json(&report) } else { self.as_text(&report) };
        let _ = writeln!(std::io::stdout().lock(), "{text}");
        self.warn(&report);
        Ok(if report.errors == 0 { ExitCode::SUCCESS } else { ExitCode::from(super::EXIT_FAILED) })
    }

    /// Explains on stderr why the figures may not be those of the intended checks.
    fn warn(&self, report: &LoadReport) {
        if report.unmatched > 0 {
            super::warn(&format!(
                "warning: no limit applied to {} checks, so they cost the server less than real \
                 ones; check --class {:?}",
                report.unmatched, self.class
            ));
        }
        if let Some(cause) = &report.first_error {
            super::warn(&format!("warning: the first error was: {cause}"));
        }
    }

    fn as_json(&self, report: &LoadReport) -> String {
        let mut object = json!({
            "connections": self.connections,
            "in_flight": self.in_flight,
            "keys": self.keys,
            "answers": report.responses(),
            "allowed": report.allowed,
            "unmatched": report.unmatched,
            "denied": report.denied,
            "errors": report.errors,
            "seconds": report.elapsed.as_secs_f64(),
            "per_second": report.throughput(),
            "latency_ns": {
                "p50": report.latency_quantile(0.5),
                "p99": report.latency_quantile(0.99),
                "p99.9": report.latency_quantile(0.999),
                "max": report.latency.max(),
            },
            "build": build::KIND,
        });

        if let Some(rate) = self.rate {
            object["rate"] = json!(rate);
            object["rate_reached"] = json!(!report.has_missed_rate);
            object["unsent"] = json!(report.unsent);
        }
        object.to_string()
    }

    fn as_text(&self, report: &LoadReport) -> String {
        let micros = |nanos: u64| format!("{:.1} µs", nanos as f64 / 1e3);
        let text = format!(
            "{} responses in {:.2} s · {:.0} per second\n\
             {} allowed · {} denied · {} errors\n\
             latency p50 {} · p99 {} · p99.9 {} · max {}\n\
             {} connections · {} in flight on each · {} keys\n\
             this client: {}",
            report.responses(),
            report.elapsed.as_secs_f64(),
            report.throughput(),
            report.allowed,
            report.denied,
            report.errors,
            micros(report.latency_quantile(0.5)),
            micros(report.latency_quantile(0.99)),
            micros(report.latency_quantile(0.999)),
            micros(report.latency.max()),
            self.connections,
            self.in_flight,
            self.keys,
            build::DESCRIPTION,
        );

        let Some(rate) = self.rate else { return text };
        let reached = if report.has_missed_rate { "was NOT reached" } else { "was reached" };
        let unsent = match report.unsent {
            0 => String::new(),
            unsent => format!(
                "\n{unsent} checks were scheduled but never sent · they are counted with their \
                 wait so far, so the true latency is higher"
            ),
        };
        format!(
            "{text}\nthe rate of {rate} per second {reached} · latency is measured from each \
             check's scheduled time{unsent}"
        )
    }
}

fn parse_rate(text: &str) -> Result<NonZeroU64, RateError> {
    let rate = text.parse().ok().filter(|rate: &NonZeroU64| rate.get() <= load::RATE_MAX);
    rate.ok_or(RateError)
}

/// Starts a progress bar. A separate thread draws it, so that drawing does not slow the load
/// generator.
fn show_progress(stop_condition: StopCondition, progress: Arc<LoadProgress>) -> ProgressBar {
    let length = match stop_condition {
        StopCondition::Requests(requests) => requests,
        StopCondition::Elapsed(elapsed) => elapsed.as_millis() as u64,
    };
    let style = "{bar:40} {percent}% · {msg}";
    let bar = ProgressBar::new(length)
        .with_style(ProgressStyle::with_template(style).unwrap_or(ProgressStyle::default_bar()));

    let progress_bar = bar.clone();
    let began_at = Instant::now();
    std::thread::spawn(move || {
        while !progress_bar.is_finished() {
            let answered = progress.responses();
            progress_bar.set_position(match stop_condition {
                StopCondition::Requests(_) => answered,
                StopCondition::Elapsed(_) => began_at.elapsed().as_millis() as u64,
            });
            progress_bar.set_message(format!("{answered} responses"));
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    bar
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::Cli;

    /// A key has eight digits. More keys wrapped around, and the report still showed their number.
    #[test]
    fn more_keys_than_the_digits_can_write_are_refused() {
        let takes = |keys| Cli::try_parse_from(["tollkeeper", "bench", "--keys", keys]).is_ok();
        assert_eq!(["1", "100000000", "100000001"].map(takes), [true, true, false]);
    }

    #[test]
    fn a_rate_that_cannot_be_sent_is_refused_with_the_range() {
        let parse = |rate| Cli::try_parse_from(["tollkeeper", "bench", "--rate", rate]);
        assert!(parse("1").is_ok() && parse("100000000").is_ok());
        for rate in ["0", "-5", "0.5", "100000001", "99999999999999999999", "NaN", "5k", ""] {
            let error = parse(rate).err().expect(rate).to_string();
            assert!(error.contains("--rate") && error.contains("from 1 to 100000000"), "{error}");
        }
    }
}
