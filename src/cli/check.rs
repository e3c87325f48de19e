//! `tollkeeper check` and `tollkeeper peek`, which request a decision over the binary protocol.

mod ordered_futures;

mod report;

use std::io::{self, BufWriter, IsTerminal, Write};
use std::num::NonZeroU64;
use std::process::ExitCode;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use tollkeeper_protocol::client::{Answer, CheckArgs, ClientError};
use tollkeeper_protocol::request::Intent;

use crate::frontends::http::report::CheckReport;

use super::connection::{CommandError, block_on};
use super::request::{CheckSender, Costs, IdempotencyKeyArg, RequestArgs};
use super::text::{self, CheckTally};
use super::{EXIT_FAILED, print_lines};

use ordered_futures::OrderedFutures;
use report::{DecisionTrailer, report, undecided_report};

const EXIT_DENIED: u8 = 1;

const IN_FLIGHT_MAX: usize = 64;

/// The smallest `--count` that shows a progress bar.
const PROGRESS_CHECKS_MIN: u64 = 10_000;

/// Check whether a request is allowed, and charge it if so
///
/// Prints the limit that denied the request or, if it is allowed, the limit with the smallest
/// fraction remaining. Exits 0 if allowed, 1 if denied (with --count, if any check was denied), and
/// 2 on an error or if the server could not decide.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper check media \"POST /v1/images\" team=t1
      allow images_post · 119 of 120 left · full in 1 s
  tollkeeper check media \"POST /v1/images\" team=t1 --count 121
      121 checks · 120 allowed · 1 denied, the first was number 121
      deny images_post · 0 of 120 left · retry in 1 s · full in 120 s
  tollkeeper check media images_post team=t1 --cost 5 --json
      one JSON object: decision, status, binding, limits, headers, body, ...")]
pub(super) struct Check {
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    costs: Costs,
    /// Send N checks on one connection and print a summary. The checks are decided in order
    #[arg(long, value_name = "N", conflicts_with = "request_id")]
    count: Option<NonZeroU64>,
    #[command(flatten)]
    id: IdempotencyKeyArg,
    /// Accept a delay instead of a denial from a limit that allows delays. The command waits for a
    /// permit of a concurrency limit. For a bucket, it prints the delay and does not wait
    #[arg(long)]
    can_wait: bool,
}

/// Check whether a request would be allowed, without charging it
///
/// Prints the decision that `check` would return, and the units that currently remain. Exits 0 if
/// the request would be allowed, 1 if denied, and 2 on an error or if the server could not decide.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper peek media \"POST /v1/images\" team=t1
  tollkeeper peek media images_post team=t1 --cost 50 --json")]
pub(super) struct Peek {
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    costs: Costs,
    /// Accept a delay instead of a denial from a bucket that allows delays. The command prints the
    /// delay and does not wait
    #[arg(long)]
    can_wait: bool,
}

impl Check {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let prepared =
                self.request.prepare(&self.costs).await?.with_delay_allowed(self.can_wait);
            match self.count {
                None => prepared.with_id(&self.id).check_once(Intent::Charge).await,
                Some(count) => prepared.check_many(count.get()).await,
            }
        })
    }
}

impl Peek {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let prepared =
                self.request.prepare(&self.costs).await?.with_delay_allowed(self.can_wait);
            prepared.check_once(Intent::Peek).await
        })
    }
}

impl CheckSender {
    fn with_delay_allowed(self, can_wait: bool) -> Self {
        if can_wait { Self { args: self.args.can_wait(), ..self } } else { self }
    }

    async fn decide(&self, intent: Intent) -> Result<CheckReport, CommandError> {
        let send = async |args: &CheckArgs| match intent {
            Intent::Charge => self.client.check(&self.handle, args).await,
            Intent::Peek => self.client.peek(&self.handle, args).await,
        };
        let (outcome, trailer) = self.send_for_trailer(&self.args, send).await;
        self.report(outcome, trailer)
    }

    async fn check_once(&self, intent: Intent) -> Result<ExitCode, CommandError> {
        let report = self.decide(intent).await?;
        let line = if self.json { as_json(&report) } else { text::decision_line(&report) };
        Ok(print_decision(&report, &line))
    }

    /// Pipelines `count` checks, which the server decides in order. Prints each decision as JSON,
    /// or else a summary and the last decision.
    async fn check_many(&self, count: u64) -> Result<ExitCode, CommandError> {
        let bar = (!self.json && count >= PROGRESS_CHECKS_MIN && io::stderr().is_terminal())
            .then(|| progress_bar(count));
        let mut stdout = BufWriter::new(io::stdout().lock());
        let mut tally = CheckTally::default();
        let mut last = None;

        let mut in_flight = OrderedFutures::default();
        let mut left = count;
        let ended = loop {
            while left > 0 && in_flight.len() < IN_FLIGHT_MAX {
                in_flight.push(self.decide(Intent::Charge));
                left -= 1;
            }

            let Some(outcome) = in_flight.next().await else { break Ok(()) };
            let report = match outcome {
                Ok(report) => report,
                Err(error) => break Err(error),
            };

            tally.add(&report);
            // Stop early if the reader has closed the pipe.
            if self.json && print_lines(&mut stdout, &as_json(&report)).is_err() {
                return Ok(exit_code(&tally));
            }
            if let Some(bar) = &bar {
                bar.inc(1);
            }
            last = Some(report);
        };

        if let Some(bar) = bar {
            bar.finish_and_clear();
        }
        if let Some(last) = last.filter(|_| !self.json) {
            let _ = print_lines(
                &mut stdout,
                &format!("{}\n{}", tally.summary_line(), text::decision_line(&last)),
            );
        }
        let _ = stdout.flush();
        ended.map(|()| exit_code(&tally))
    }

    /// Converts an outcome to a report. If the server could not decide, the result is a report with
    /// an error, not an `Err`.
    pub(super) fn report(
        &self,
        outcome: Result<Answer, ClientError>,
        trailer: DecisionTrailer,
    ) -> Result<CheckReport, CommandError> {
        let description = self.handle.description();
        match outcome {
            Ok(answer) => Ok(report(&answer, trailer, &description)),
            Err(ClientError::Refused(error)) if error.code.is_unavailable() => {
                Ok(undecided_report(&error, &description))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Prints `text`, and returns the exit code for `report`.
pub(super) fn print_decision(report: &CheckReport, text: &str) -> ExitCode {
    let _ = print_lines(&mut io::stdout().lock(), text);
    let mut tally = CheckTally::default();
    tally.add(report);
    exit_code(&tally)
}

fn exit_code(tally: &CheckTally) -> ExitCode {
    match tally {
        CheckTally { undecided: 1.., .. } => ExitCode::from(EXIT_FAILED),
        CheckTally { denied: 1.., .. } => ExitCode::from(EXIT_DENIED),
        _ => ExitCode::SUCCESS,
    }
}

fn as_json(report: &CheckReport) -> String {
    serde_json::to_string(report).expect("the keys of all maps in a report are strings")
}

fn progress_bar(count: u64) -> ProgressBar {
    let style = "{bar:40} {percent}% · {pos} checks";
    ProgressBar::new(count)
        .with_style(ProgressStyle::with_template(style).unwrap_or(ProgressStyle::default_bar()))
}
