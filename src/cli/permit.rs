//! `tollkeeper release` and `tollkeeper renew`: end or extend a permit over the binary protocol.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tollkeeper_protocol::PermitId;

use crate::policy::version_text;

use super::connection::{CommandError, ServerArgs, block_on};
use super::{parse_duration_arg, print_output, text};

/// The exit code of `renew` if the permit was released or has expired.
const EXIT_NOT_HELD: u8 = 1;

/// Release a concurrency permit
///
/// Releasing is idempotent. Exits 0 even if the permit was no longer held, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper release 0100000000000001a1b2c3d4e5f60718
      released · 1 unit returned")]
pub(super) struct Release {
    #[command(flatten)]
    permit: PermitArgs,
}

/// Extend the lease of a concurrency permit
///
/// Exits 0 if the lease was extended, 1 if the permit was no longer held, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper renew 0100000000000001a1b2c3d4e5f60718
      renewed · ends in 30 min
  tollkeeper renew 0100000000000001a1b2c3d4e5f60718 --lease 2min")]
pub(super) struct Renew {
    #[command(flatten)]
    permit: PermitArgs,
    /// New lease duration from now, such as 90s or 2min [default: the permit's original lease]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_arg)]
    lease: Option<Duration>,
}

#[derive(Args)]
struct PermitArgs {
    /// Permit id, as printed by `tollkeeper check`
    permit: PermitId,
    #[command(flatten)]
    server: ServerArgs,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl Release {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let PermitArgs { permit, server, json } = self.permit;
            let answer = server.connect().await?.release(permit).await?;
            let policy_version = version_text(answer.provenance.policy_version);

            let units = answer.units;
            print_output(&if json {
                json!({ "units": units, "policy_version": policy_version }).to_string()
            } else if units == 0 {
                "nothing to release · the permit is not held".to_owned()
            } else {
                format!("released · {} returned", text::pluralize(units, "unit"))
            });
            Ok::<_, CommandError>(ExitCode::SUCCESS)
        })
    }
}

impl Renew {
    pub(super) fn run(self) -> ExitCode {
        block_on(async {
            let PermitArgs { permit, server, json } = self.permit;
            let answer = server.connect().await?.renew(permit, self.lease).await?;
            let policy_version = version_text(answer.provenance.policy_version);
            let expires = answer.expires_nanos;

            print_output(&if json {
                json!({ "expires_ns": expires, "policy_version": policy_version }).to_string()
            } else if let Some(nanos) = expires {
                format!("renewed · ends in {}", text::duration(nanos))
            } else {
                "not renewed · the permit is no longer held".to_owned()
            });
            let code = if expires.is_some() { 0 } else { EXIT_NOT_HELD };
            Ok::<_, CommandError>(ExitCode::from(code))
        })
    }
}
