//! The reservation commands: `reserve`, `prolong` (extend), `settle` (finalize) and `cancel`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use tollkeeper_protocol::client::{CheckArgs, Receipt, Reservation};
use tollkeeper_protocol::reservation::{Step, Total, Usage};
use tollkeeper_protocol::{ReservationId, ReservationState};

use crate::engine::quota::WINDOW_MIN;
use crate::engine::reservation::LIFETIME_MAX;
use crate::policy::parse_duration;

use super::argument_error::ArgumentError;
use super::check::print_decision;
use super::connection::{CommandError, ServerArgs, block_on};
use super::request::{Cost, Costs, IdempotencyKeyArg, RequestArgs, check_meters};
use super::{fail, print_output, text};

/// The exit code when the extra units are denied, or the reservation's state does not allow the
/// step.
const EXIT_NOT_APPLIED: u8 = 1;

/// Reserve a request's estimated costs atomically on all of its limits
///
/// Prints the decision and the reservation id for `prolong`, `settle` and `cancel`. There is no id
/// if no limit applies.
///
/// Exits 0 if allowed, 1 if denied, and 2 on an error or if the server could not decide.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper reserve llm models org=o1 api_key=k1 --cost tokens=4000
  tollkeeper reserve llm models org=o1 api_key=k1 --cost tokens=4000 --at-least tokens=500")]
pub(super) struct Reserve {
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    costs: Costs,
    #[command(flatten)]
    id: IdempotencyKeyArg,
    /// If a cost exceeds the remaining quota, reserve the remainder, provided that it is at least
    /// this amount
    #[arg(long, value_name = "N|METER=N")]
    at_least: Vec<Cost>,
    /// Time until the reservation expires, such as 90s or 2min [default: 10min]
    #[arg(long, value_name = "DURATION", value_parser = parse_lease_nanos)]
    lease: Option<u64>,
}

/// Extend a reservation's lease, and optionally reserve more units
///
/// Exits 0 on success, 1 if the extra units are denied or the reservation is not open, and 2 on an
/// error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper prolong 2a000000000000005d1c07e9b3f8a641 --cost tokens=6000
      prolonged · tokens=6000 · expires in 10 min")]
pub(super) struct Prolong {
    #[command(flatten)]
    reservation: ReservationArgs,
    /// New total for a meter, including the units already reserved. Repeat for several meters
    #[arg(long = "cost", value_name = "N|METER=N")]
    costs: Vec<Cost>,
    /// If a total exceeds the available quota, reserve the remainder, provided that the resulting
    /// total is at least this amount
    #[arg(long, value_name = "N|METER=N")]
    at_least: Vec<Cost>,
    /// New lease duration from now, such as 90s or 2min [default: the reservation's original lease]
    #[arg(long, value_name = "DURATION", value_parser = parse_lease_nanos)]
    lease: Option<u64>,
}

/// Finalize a reservation, and charge the request's actual costs
///
/// An overrun that exceeds the remaining quota is charged as debt. Settling is idempotent.
///
/// Exits 0 if this call settled the reservation, 1 if the reservation was already closed or is
/// unknown, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper settle 2a000000000000005d1c07e9b3f8a641 --cost tokens=1234
      settled")]
pub(super) struct Settle {
    #[command(flatten)]
    reservation: ReservationArgs,
    /// Actual cost for a meter [default: the reserved amount]. Repeat for several meters
    #[arg(long = "cost", value_name = "N|METER=N")]
    costs: Vec<Cost>,
}

/// Cancel a reservation and refund its units
///
/// Cancelling is idempotent. Exits 0 if this call cancelled the reservation, 1 if the reservation
/// was already closed or is unknown, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper cancel 2a000000000000005d1c07e9b3f8a641
      cancelled")]
pub(super) struct Cancel {
    #[command(flatten)]
    reservation: ReservationArgs,
}

#[derive(Args)]
struct ReservationArgs {
    /// Reservation id, as printed by `tollkeeper reserve`
    id: ReservationId,
    #[command(flatten)]
    server: ServerArgs,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

fn parse_lease_nanos(text: &str) -> Result<u64, ArgumentError> {
    let lease =
        Some(parse_duration(text)?).filter(|lease| (WINDOW_MIN..=LIFETIME_MAX).contains(lease));
    Ok(lease.ok_or(ArgumentError::Lease)?.get())
}

impl Reserve {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let prepared = self.request.prepare(&self.costs).await?.with_id(&self.id);
            let description = prepared.handle.description();
            check_meters(&self.at_least, &description).map_err(CommandError::BadArgument)?;

            let mut args = prepared.args.clone();
            for Cost { meter, units } in &self.at_least {
                args = args.at_least(meter.clone(), *units);
            }
            if let Some(nanos) = self.lease {
                args = args.lease(Duration::from_nanos(nanos));
            }

            let send =
                async |args: &CheckArgs| prepared.client.reserve(&prepared.handle, args).await;
            let (outcome, trailer) = prepared.send_for_trailer(&args, send).await;
            let mut receipt = None;
            let outcome = outcome.map(|(mut answer, guard)| {
                // The reservation must outlive this process.
                let _ = guard.map(Reservation::detach);
                receipt = answer.receipt.take();
                answer
            });
            let report = prepared.report(outcome, trailer)?;

            let mut lines = text::decision_line(&report);
            if prepared.json {
                let mut object = json!(report);
                object["reservation"] = receipt.as_ref().map(as_json).into();
                lines = object.to_string();
            } else if let Some(receipt) = &receipt {
                lines += &format!("\nreservation {} · {}", receipt.id, as_text(receipt));
            }
            Ok(print_decision(&report, &lines))
        })
    }
}

impl Prolong {
    pub(super) fn run(self) -> ExitCode {
        let mut totals: Vec<_> = self
            .costs
            .iter()
            .map(|cost| Total { meter: &cost.meter, amount: cost.units, at_least: cost.units })
            .collect();
        for Cost { meter, units } in &self.at_least {
            match totals.iter_mut().find(|total| total.meter == meter) {
                Some(total) => total.at_least = *units,
                None => return fail(&format!("--at-least {meter}=N needs --cost {meter}=N")),
            }
        }

        let step = Step::Prolong { lease_nanos: self.lease, totals: totals[..].into() };
        self.reservation.send(step, "prolonged")
    }
}

impl Settle {
    pub(super) fn run(self) -> ExitCode {
        let used = self.costs.iter().map(|cost| Usage { meter: &cost.meter, amount: cost.units });
        let used: Vec<_> = used.collect();
        self.reservation.send(Step::Settle(used[..].into()), "settled")
    }
}

impl Cancel {
    pub(super) fn run(self) -> ExitCode {
        self.reservation.send(Step::Cancel, "cancelled")
    }
}

impl ReservationArgs {
    /// Sends `step`, prints the receipt and returns the exit code. `success_text` is a past
    /// participle, such as `settled`.
    fn send(&self, step: Step<'_>, success_text: &str) -> ExitCode {
        block_on(async {
            let receipt = self.server.connect().await?.follow_up(self.id, step).await?;
            let held = as_text(&receipt);
            let (code, line) = match receipt.state {
                ReservationState::Open => (0, format!("{success_text} · {held}")),
                ReservationState::Denied => (EXIT_NOT_APPLIED, format!("more is denied · {held}")),
                ReservationState::Closed => (0, success_text.to_owned()),
                ReservationState::Expired if matches!(step, Step::Prolong { .. }) => {
                    (EXIT_NOT_APPLIED, format!("not {success_text} · the reservation has expired"))
                }
                ReservationState::Expired => {
                    (0, format!("{success_text} · the reservation had expired"))
                }
                ReservationState::Unknown => (
                    EXIT_NOT_APPLIED,
                    format!("not {success_text} · the reservation is closed or unknown"),
                ),
            };

            print_output(&if self.json { as_json(&receipt).to_string() } else { line });
            Ok(ExitCode::from(code))
        })
    }
}

/// Formats an open reservation, as in `requests=1 · tokens=4000 · expires in 10 min`.
fn as_text(receipt: &Receipt) -> String {
    let granted = receipt.granted.iter().map(|(meter, units)| format!("{meter}={units} · "));
    granted.chain([format!("expires in {}", text::duration(receipt.expires_nanos))]).collect()
}

/// Converts a receipt to JSON, with the same fields as the HTTP API.
fn as_json(receipt: &Receipt) -> Value {
    json!({
        "id": receipt.id.to_string(),
        "state": receipt.state.name(),
        "granted": receipt.granted,
        "expires_after_ms": receipt.expires_nanos / 1_000_000,
    })
}
