//! `tollkeeper replay`: shows which logged requests a policy would have denied.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::access_log::{Pattern, Zone};
use crate::bulk::Encoding;
use crate::policy::ProxyNetwork;
use crate::replay::{Outcome, Replay, ReplayError, Report, gate, page, text};

use super::bulk::FEEDBACK;
use super::policy::PolicyError;
use super::request::Attribute;
use super::{fail, print_output, succeed, warn};

/// The exit code when `--max-denied` or `--max-unread` is exceeded.
const EXIT_GATE_FAILED: u8 = 1;

/// Replay access logs against a policy to see which requests it would have denied
///
/// Runs offline, without a server. Detects JSON, CSV and the default log formats of common
/// gateways, web servers and cloud providers. Logs may be compressed, wrapped in container logs,
/// out of order, and from several gateways.
///
/// Exits with 0 on success, 1 if --max-denied or --max-unread is exceeded, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper replay --policy policy.toml access.log access.log.1.gz
  tollkeeper replay --policy new.toml --against old.toml --max-denied 0.1% access.log
  tollkeeper replay --policy policy.toml --suggest --html report.html --field team=org_id requests.csv
  tollkeeper replay --suggest --per ip access.log
  tollkeeper replay --show-fields --trusted 10.0.0.0/8 /var/log/nginx")]
pub(super) struct ReplayArgs {
    /// Access log files or directories; `-` reads standard input
    #[arg(value_name = "LOG", default_value = "-")]
    logs: Vec<PathBuf>,
    /// Policy file, or directory of policy files
    #[arg(long, value_name = "FILE", required_unless_present_any = ["per", "show_fields"])]
    policy: Option<PathBuf>,
    /// API that the logs belong to [default: the policy's only API]
    #[arg(long, value_name = "API")]
    api: Option<String>,
    /// Compare with this baseline policy, and show only the differences
    #[arg(long, value_name = "OLD", conflicts_with = "per")]
    against: Option<PathBuf>,
    /// Also suggest the smallest quotas that would have allowed the logged traffic
    #[arg(long)]
    suggest: bool,
    /// Print a starter policy with one limit, keyed by these attributes
    #[arg(
        long,
        value_name = "ATTRIBUTE",
        value_delimiter = ',',
        requires = "suggest",
        conflicts_with = "policy"
    )]
    per: Vec<String>,
    /// Exit with 1 if more than this percentage of requests is denied, such as 0.5%. With
    /// --against, only new denials count
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    max_denied: Option<f64>,
    /// With --max-denied or --suggest, exit with 1 if more than this percentage of lines cannot be
    /// parsed or lacks a field that a limit needs
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, default_value = "1%")]
    max_unread: f64,
    /// Print the parsed fields of the first requests in each log, and exit
    #[arg(long, conflicts_with_all = ["max_denied", "html", "decisions"])]
    show_fields: bool,
    /// Proxies whose X-Forwarded-For is trusted, as in the server's --http-trusted, such as
    /// 10.0.0.0/8,::1
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    trusted: Vec<ProxyNetwork>,
    /// Read NAME from this log field. NAME is an attribute, a meter, `time`, `end`, `duration`,
    /// `duration_ms`, `request` or `forwarded`. A meter may be a sum: tokens=input+output
    #[arg(long, value_name = "NAME=FIELD", value_delimiter = ',')]
    field: Vec<Attribute>,
    /// Log line format, in the syntax of nginx's log_format
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<Pattern>,
    /// Time zone for timestamps that have none, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    zone: Option<Zone>,
    /// Parse dates with the day first, so that 01/02/2027 is 1 February
    #[arg(long)]
    day_first: bool,
    /// Load identities from this file, in the format of `identity import`
    #[arg(long, value_name = "FILE")]
    identities: Option<PathBuf>,
    /// Load overrides from this file, in the format of `override import`
    #[arg(long, value_name = "FILE")]
    overrides: Option<PathBuf>,
    /// Encoding of --identities and --overrides, such as windows-1252, unless they have a byte order
    /// mark. Does not apply to logs
    #[arg(long, value_name = "NAME", default_value = "utf-8")]
    encoding: Encoding,
    /// Load identities and overrides from this backup, before applying --identities and --overrides
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
    /// Maximum number of customers and endpoints to list in the text and HTML reports
    #[arg(long, value_name = "N", default_value_t = 20)]
    top: usize,
    /// Also write the report to this file, as a self-contained HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Also write each request's decision to this file, as CSV
    #[arg(long, value_name = "FILE")]
    decisions: Option<PathBuf>,
    /// Print the report as one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a percentage from 0% to 100%, such as 0.5%")]
struct PercentError;

/// Parses a percentage such as `0.5%`. Only 0 may omit the `%`, because a bare `0.5` could also
/// mean a half.
fn parse_percent(text: &str) -> Result<f64, PercentError> {
    let number = text.strip_suffix('%').or((text == "0").then_some(text));
    let number = number.and_then(|number| number.trim().parse().ok());
    number.filter(|number| (0.0..=100.0).contains(number)).ok_or(PercentError)
}

impl ReplayArgs {
    pub(super) fn run(self) -> ExitCode {
        let printed = self.replay().run().and_then(|outcome| match outcome {
            Outcome::FirstLines { json, .. } if self.json => Ok(succeed(&json.to_string())),
            Outcome::FirstLines { text, .. } => Ok(succeed(&text)),
            Outcome::Report(report) => self.print_and_check(*report),
        });
        match printed {
            Ok(code) => code,
            Err(ReplayError::InvalidPolicy(errors)) => PolicyError::Invalid(errors).print(),
            Err(error) => fail(&error.to_string()),
        }
    }

    fn replay(&self) -> Replay {
        let field = self.field.iter().map(|field| (field.name.clone(), field.value.clone()));
        Replay {
            logs: self.logs.clone(),
            policy: self.policy.clone(),
            api: self.api.clone(),
            against: self.against.clone(),
            suggest: self.suggest,
            per: self.per.clone(),
            show_fields: self.show_fields,
            trusted: self.trusted.clone(),
            field: field.collect(),
            log_format: self.log_format.clone(),
            zone: self.zone.clone(),
            day_first: self.day_first,
            identities: self.identities.clone(),
            overrides: self.overrides.clone(),
            encoding: self.encoding,
            backup: self.backup.clone(),
            html: self.html.clone(),
            decisions: self.decisions.clone(),
            feedback: FEEDBACK,
        }
    }

    /// Prints the report, then applies the pass/fail thresholds and returns the exit code.
    fn print_and_check(&self, mut report: Report) -> Result<ExitCode, ReplayError> {
        let coverage = match self.max_denied {
            Some(_) => {
                gate::check_coverage(&report, self.max_unread, "--max-denied cannot be checked")
            }
            None if self.suggest => {
                gate::check_coverage(&report, self.max_unread, "no suggestion is reliable")
            }
            None => Ok(()),
        };
        let denials =
            self.max_denied.map_or(Ok(()), |max_denied| gate::check_denials(&report, max_denied));

        // Text and HTML omit unreliable suggestions. JSON keeps them so that its fields are stable;
        // programs detect the failure from the exit code.
        if coverage.is_err() && !self.json {
            report.policy = None;
            report.suggestions.clear();
        }

        self.print(&report)?;

        let mut code = ExitCode::SUCCESS;
        for failure in [denials, coverage].into_iter().filter_map(Result::err) {
            warn(&failure.to_string());
            code = ExitCode::from(EXIT_GATE_FAILED);
        }
        Ok(code)
    }

    fn print(&self, report: &Report) -> Result<(), ReplayError> {
        if self.json {
            print_output(&serde_json::json!(report).to_string());
        } else if self.policy.is_some() {
            print_output(&text::render(report, self.top));
        } else {
            for caveat in text::caveats(report) {
                // Caveats go to stderr, so that stdout can be redirected to a policy file.
                warn(&caveat);
            }
            if let Some(policy) = &report.policy {
                print_output(policy);
            }
        }

        if let Some(path) = &self.html {
            std::fs::write(path, page::render(report, self.top))
                .map_err(|error| ReplayError::Write(path.display().to_string(), error))?;
        }
        Ok(())
    }
}
