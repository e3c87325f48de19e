//! `tollkeeper report`, `adjust`, `set` and `reset`, which change counters after the fact over the
//! binary protocol.

use std::process::ExitCode;

use clap::Args;
use serde_json::json;
use tollkeeper_protocol::client::Description;
use tollkeeper_protocol::limits::COST_MAX;
use tollkeeper_protocol::response::SetAnswer;
use tollkeeper_protocol::trailer::Trailer;

use crate::frontends::effects::{AmendResponse, LimitChange, SkippedLimitReport, TotalChange};
use crate::policy::{parse_time, version_text};

use super::argument_error::ArgumentError;
use super::connection::{CommandError, block_on};
use super::request::{CheckSender, Costs, IdempotencyKeyArg, RequestArgs};
use super::{succeed, text};

/// Report a completed request, for limits that charge after the response
///
/// This charges the limits that have `charge = "reported"`, or a condition such as `charge = {
/// status = "401" }`. A report is never denied. Exits 0 on success, even if no limit counts the
/// request, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper report shop \"POST /login\" ip=192.0.2.1 status=401
      charged 1 counter
  tollkeeper report shop \"POST /graphql\" app=a1 --cost points=101")]
pub(super) struct ReportArgs {
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    costs: Costs,
    #[command(flatten)]
    id: IdempotencyKeyArg,
}

/// Charge extra units to a request's limits, or refund units
///
/// A charge may exceed a limit. Usage above the limit becomes debt, and is capped at twice the
/// limit; usage never drops below zero. Usage totals record the full amount regardless. A prepaid
/// balance rejects a charge if it has no grant, and is refunded at most what it has paid.
/// Concurrency limits and caps are not affected.
///
/// Exits 0 on success, even if no limit applies, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper adjust llm models org=o1 api_key=k1 tier=tier1 --limit tokens --by 731
      adjusted 1 counter
  tollkeeper adjust vault \"DELETE /files/f1\" account=a7 tier=free --limit storage --by=-1048576")]
pub(super) struct Adjust {
    #[command(flatten)]
    request: RequestArgs,
    /// Units to charge, or to refund if negative: --by=-5
    #[arg(long, value_name = "UNITS", allow_hyphen_values = true, value_parser = parse_units)]
    by: i64,
    /// When the refunded units were charged, such as 2026-11-30T14:00:00Z. They are deducted from
    /// the usage total for that time
    #[arg(long, value_name = "TIME", value_parser = parse_wall_nanos)]
    charged_at: Option<u64>,
    #[command(flatten)]
    id: IdempotencyKeyArg,
    #[command(flatten)]
    limit: LimitArg,
    /// Adjust only the limit named by --limit, and not the later limits in its split chain
    #[arg(long, requires = "limit")]
    only: bool,
}

/// Set the usage of a request's limits
///
/// A value above the limit is capped at the limit, except for a `level` (a gauge-style quota, such
/// as storage), which is set to the exact value. Exits 0 on success, even if no limit applies, and
/// 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper set media \"POST /v1/images\" team=t1 --used 100
      set 1 counter
  tollkeeper set vault \"POST /files\" account=a7 tier=starter --limit storage --used 5368709120")]
pub(super) struct SetArgs {
    #[command(flatten)]
    request: RequestArgs,
    /// New usage, in units
    #[arg(long, value_name = "UNITS", value_parser = clap::value_parser!(u64).range(..=COST_MAX))]
    used: u64,
    #[command(flatten)]
    limit: LimitArg,
}

/// Reset the usage of a request's limits to zero
///
/// Resets only the counters for the given attributes, and releases their permits. Values are
/// literal: `*` is not a wildcard. Exits 0 on success, even if no limit applies, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper reset media \"POST /v1/images\" team=t1
  tollkeeper reset media images_post team=t1")]
pub(super) struct Reset {
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    limit: LimitArg,
}

#[derive(Args)]
struct LimitArg {
    /// Change only this limit, or only one of its windows [default: all limits that apply]
    #[arg(long, value_name = "LIMIT[.WINDOW]")]
    limit: Option<String>,
}

fn parse_units(text: &str) -> Result<i64, ArgumentError> {
    let max_units = COST_MAX as i64;
    let found = text.parse().ok().filter(|units: &i64| (-max_units..=max_units).contains(units));
    found.ok_or(ArgumentError::Units)
}

/// Parses a time to nanoseconds since the Unix epoch.
fn parse_wall_nanos(text: &str) -> Result<u64, ArgumentError> {
    parse_time(text).map(|time| time.as_nanos().max(1)).ok_or(ArgumentError::Time)
}

impl ReportArgs {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let prepared = self.request.prepare(&self.costs).await?;
            let prepared = prepared.with_trailer(self.id.trailer());
            let CheckSender { client, handle, args, .. } = &prepared;

            let answer = client.report(handle, args, None).await?;
            Ok(prepared.print(&answer, "charged", "charge", None))
        })
    }
}

impl Adjust {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let mut prepared = self.request.prepare(&Costs::none()).await?;
            if self.only {
                prepared.args = prepared.args.only();
            }

            let trailer = Trailer { charged_wall_nanos: self.charged_at, ..self.id.trailer() };
            let prepared = prepared.with_trailer(trailer);
            let CheckSender { client, handle, args, .. } = &prepared;
            let limit = self.limit.index(&handle.description())?;

            let answer = client.adjust(handle, args, limit, self.by, None).await?;
            Ok(prepared.print(&answer, "adjusted", "adjust", self.request.pattern_attribute()))
        })
    }
}

impl SetArgs {
    pub(super) fn run(self) -> ExitCode {
        self.run_as("set")
    }

    /// Runs the command, using `word` as the verb in its output.
    fn run_as(self, word: &str) -> ExitCode {
        block_on(async {
            let prepared = self.request.prepare(&Costs::none()).await?;
            let CheckSender { client, handle, args, .. } = &prepared;
            let limit = self.limit.index(&handle.description())?;
            let answer = client.set(handle, args, limit, self.used, None).await?;
            Ok(prepared.print(&answer, word, word, self.request.pattern_attribute()))
        })
    }
}

impl Reset {
    pub(super) fn run(self) -> ExitCode {
        SetArgs { request: self.request, used: 0, limit: self.limit }.run_as("reset")
    }
}

impl LimitArg {
    /// Returns the position of `--limit` among the handle's limits, or `None` for all limits.
    ///
    /// The protocol selects either one index or all, so a limit with several windows must be
    /// qualified by a window.
    fn index(&self, description: &Description) -> Result<Option<u16>, CommandError> {
        let Some(named) = &self.limit else { return Ok(None) };

        let mut all = Vec::new();
        let mut found = Vec::new();
        for (index, limit) in description.limits.iter().enumerate() {
            let qualified = match limit.window.as_str() {
                "" => limit.name.clone(),
                window => format!("{}.{window}", limit.name),
            };
            if qualified == *named || limit.name == *named {
                found.push(index);
            }
            all.push(qualified);
        }

        match found.as_slice() {
            [index] => Ok(Some(*index as u16)),
            [] => Err(CommandError::BadArgument(ArgumentError::UnknownLimit {
                name: named.to_owned(),
                known: all,
            })),
            [first, ..] => Err(CommandError::BadArgument(ArgumentError::AmbiguousWindow {
                name: named.to_owned(),
                first: all[*first].clone(),
            })),
        }
    }
}

impl CheckSender {
    /// Prints the result. `past` and `verb` name the operation, such as "charged" and "charge".
    /// `pattern` is an attribute whose value the user may have meant as a pattern.
    fn print(&self, answer: &SetAnswer, past: &str, verb: &str, pattern: Option<&str>) -> ExitCode {
        let pattern = pattern.filter(|_| answer.counters > 0);
        if let Some(name) = pattern {
            super::warn(&format!(
                "the value of `{name}` is literal, not a wildcard or a network, so no other \
                 counter has changed. Name each value (`tollkeeper top` lists the denied ones), or \
                 suspend the limit with `tollkeeper override set API.LIMIT '*' off --for 1h`"
            ));
        }

        let effects = self.take_effects();
        for SkippedLimitReport { limit, message, .. } in &effects.skipped {
            super::warn(&format!("the report skipped `{limit}`: {message}"));
        }
        if self.json {
            let policy_version = version_text(answer.provenance.policy_version);
            return succeed(
                &json!(AmendResponse {
                    counters: answer.counters as usize,
                    policy_version,
                    effects
                })
                .to_string(),
            );
        }

        let mut lines = match answer.counters {
            0 => format!("nothing to {verb} · no limit applies"),
            counters => format!("{past} {}", text::pluralize(counters.into(), "counter")),
        };
        if let Some(name) = pattern {
            lines += &format!(" · only for this literal value of `{name}`");
        }
        if let Some(charged) = effects.charged.as_ref().filter(|charged| !charged.is_empty()) {
            lines += &format!(" · {}", charged.join(", "));
        }
        if effects.repeated {
            lines += text::REPLAYED_SUFFIX;
        }

        let changes = effects.changes.unwrap_or_default();
        if changes.iter().any(|change| change.total.is_some()) {
            lines.extend(changes.iter().map(change_line));
        }
        succeed(&lines)
    }
}

fn change_line(LimitChange { limit, quota, remaining, total }: &LimitChange) -> String {
    let mut line = format!("\n{limit} · used quota {quota:+}");
    if let Some(remaining) = remaining {
        line += &format!(", {remaining} left");
    }
    if let Some(TotalChange { units, from, carried, .. }) = total {
        let window = from
            .as_ref()
            .map_or("the next window".to_owned(), |from| format!("the window from {from}"));
        line += &format!(" · total {units:+} in {window}");
        if *carried {
            line += ", carried over from a final window";
        }
    }
    line
}
