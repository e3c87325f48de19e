//! `tollkeeper replay`: shows which logged requests a policy would have denied.
//!
//! Operators want to know the effect of a policy before they enforce it. A replay runs the real
//! policy runtime and engine over access logs, on the logs' own clock, and needs no server. See
//! `docs/guides/replay.md`.
//!
//! | modules | role |
//! | --- | --- |
//! | `files`, `inputs`, `log` | find, read and hold the logs |
//! | `customers` | load identities and overrides |
//! | `input_summary`, `unreadable` | show how the logs were parsed |
//! | `sources` | map a policy's attributes and meters to log fields |
//! | `counters` | run the engine, and track requests in flight |
//! | `feed`, `policy_run`, `tally` | decide requests and count denials |
//! | `never_applied` | find limits and rules that never applied, and why |
//! | `range` | estimate the error due to whole-second timestamps |
//! | `peaks`, `starter_policy` | suggest quotas |
//! | `omissions`, `incomplete`, `advice` | find missing fields, and show how to log them |
//! | `assumptions`, `warnings` | explain why the result may be wrong |
//! | `report`, `rows`, `gate` | build the result, and decide whether it passes |
//! | `text`, `page`, `humanize`, `secrets` | render the result |

mod customers;
mod files;
mod input_summary;
mod inputs;
mod log;
mod unreadable;

mod counters;
mod feed;
mod never_applied;
mod policy_run;
mod range;
mod sources;
mod tally;

mod peaks;
mod starter_policy;

mod advice;
mod assumptions;
mod incomplete;
mod omissions;
mod warnings;

mod gate;
mod humanize;
mod page;
mod report;
mod rows;
mod secrets;
mod text;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::access_log::{Pattern, ReadError, Zone};
use crate::engine::decision::Refusal;
use crate::node::StartError;
use crate::policy::{Handle, Policy, ProxyNetwork, Source};

use super::bulk::RecordsError;
use super::policy::PolicyError;
use super::request::Attribute;
use super::{fail, succeed, warn};

use customers::BackupRecords;
use feed::replay;
use input_summary::FirstLines;
use policy_run::PolicyRun;
use report::Report;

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
pub(super) struct Replay {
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
enum ReplayError {
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("{problem}; the policy has the APIs {known}")]
    Api { problem: String, known: String },
    #[error("--field names `{name}`, which the policy does not read; choose from {known}")]
    Field { name: String, known: String },
    #[error("cannot read {name}: {error}{help}")]
    Log { name: String, error: ReadError, help: String },
    #[error("cannot read the logs: {0}")]
    Sort(#[from] ReadError),
    #[error("cannot read {0}: {1}")]
    Directory(String, io::Error),
    #[error("the directory {0} has no files")]
    NoFiles(String),
    #[error("there are more than {} files; replay fewer at once", files::FILES_MAX)]
    TooManyFiles,
    #[error("{0} is specified twice, so its requests would count twice")]
    DuplicateFile(String),
    #[error("{0} is also an input, so it is not overwritten")]
    OutputIsInput(String),
    #[error("the logs contain no readable requests{0}")]
    NoRequests(String),
    #[error(
        "no request in the logs has `{attributes}`; specify the field with --field, or log \
         it:{advice}"
    )]
    NoCustomers { attributes: String, advice: String },
    #[error(transparent)]
    Backup(#[from] StartError),
    #[error(transparent)]
    Records(#[from] RecordsError),
    #[error("cannot read the temporary file: {0}")]
    TempFile(#[from] io::Error),
    #[error("cannot write {0}: {1}")]
    Write(String, io::Error),
    #[error("the engine rejected a request: {0}")]
    Refused(Refusal),
    #[error("the logs have more than {} customers; replay a shorter period", tally::CUSTOMERS_MAX)]
    TooManyCustomers,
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

fn find_api<'p>(policy: &'p Policy, api: Option<&str>) -> Result<&'p Handle, ReplayError> {
    api.and_then(|api| policy.find_handle(api, None)).ok_or_else(|| ReplayError::Api {
        problem: api
            .map_or("specify an API with --api".to_owned(), |api| format!("unknown API `{api}`")),
        known: policy.apis().collect::<Vec<_>>().join(", "),
    })
}

/// Compiles a policy that was generated for `--per`.
fn compile(text: &str, records: &BackupRecords) -> Result<Policy, PolicyError> {
    Policy::compile(&[Source { name: "--per", text }], &records.seed).map_err(PolicyError::Invalid)
}

impl Replay {
    pub(super) fn run(self) -> ExitCode {
        match self.try_run() {
            Ok(code) => code,
            Err(ReplayError::Policy(error)) => error.print(),
            Err(error) => fail(&error.to_string()),
        }
    }

    fn try_run(&self) -> Result<ExitCode, ReplayError> {
        let files = files::find(&self.logs)?;
        self.check_outputs(&files)?;
        let records = BackupRecords::open(self)?;
        let mut policies = self.policies(&records)?;

        let only_api = policies[0].apis().next().filter(|_| policies[0].apis().count() == 1);
        let api = find_api(&policies[0], self.api.as_deref().or(only_api))?.api().to_owned();
        let mut handles = Vec::new();
        let mut customers = Vec::new();
        for policy in &policies {
            handles.push(find_api(policy, Some(&api))?);
            customers.push(records.for_policy(self, policy, &api)?);
        }

        let log = inputs::read(self, &files, &handles)?;
        if self.show_fields {
            let lines = FirstLines::new(&log, handles[0])?;
            return Ok(succeed(&if self.json { lines.json().to_string() } else { lines.text() }));
        }

        let mut suggested_policy = None;
        if self.policy.is_none() {
            let probe = PolicyRun::new(&policies[0], handles[0], customers.remove(0), &log);
            let text = suggested_policy.insert(starter_policy::generate(probe, &self.per, &log)?);
            policies[0] = compile(text, &records)?;
            customers.push(records.for_policy(self, &policies[0], &api)?);
        }

        let mut policy_runs = Vec::new();
        for (policy, customers) in policies.iter().zip(customers) {
            let mut policy_run =
                PolicyRun::new(policy, find_api(policy, Some(&api))?, customers, &log);
            // A starter policy skips requests that lack the attribute. The user did not choose
            // that, so those requests are reported as incomplete.
            policy_run.incomplete.treats_empty_as_missing = suggested_policy.is_some();

            let is_new_policy = policy_runs.is_empty();
            if is_new_policy {
                policy_run = policy_run.with_range();
                if self.suggest || self.html.is_some() {
                    policy_run = policy_run.with_peaks();
                }
            }
            policy_runs.push(policy_run);
        }

        let decision_diff = replay(&log, &mut policy_runs, self.decisions.as_deref())?;
        self.print_and_check(Report {
            policy: suggested_policy,
            ..Report::new(&log, &policy_runs, decision_diff, self.suggest)
        })
    }

    /// Loads the policy under test, followed by the `--against` policy if there is one. Without
    /// `--policy`, the first is the probe policy.
    fn policies(&self, records: &BackupRecords) -> Result<Vec<Policy>, PolicyError> {
        let mut policies = vec![match &self.policy {
            Some(path) => records.load_policy(path)?,
            None => {
                compile(&starter_policy::probe_policy(self.api.as_deref(), &self.per), records)?
            }
        }];
        if let Some(old) = &self.against {
            policies.push(records.load_policy(old)?);
        }
        Ok(policies)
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
            succeed(&serde_json::json!(report).to_string());
        } else if self.policy.is_some() {
            succeed(&text::render(report, self.top));
        } else {
            for caveat in text::caveats(report) {
                // Caveats go to stderr, so that stdout can be redirected to a policy file.
                warn(&caveat);
            }
            if let Some(policy) = &report.policy {
                succeed(policy);
            }
        }

        if let Some(path) = &self.html {
            std::fs::write(path, page::render(report, self.top))
                .map_err(|error| ReplayError::Write(path.display().to_string(), error))?;
        }
        Ok(())
    }

    /// Fails if `--html` or `--decisions` would overwrite an input file.
    fn check_outputs(&self, logs: &[PathBuf]) -> Result<(), ReplayError> {
        let others = [&self.policy, &self.against, &self.identities, &self.overrides, &self.backup];
        let inputs = logs.iter().chain(others.into_iter().flatten());
        let inputs: Vec<PathBuf> = inputs.filter_map(|path| path.canonicalize().ok()).collect();

        for output in self.html.iter().chain(&self.decisions) {
            if output.canonicalize().is_ok_and(|path| inputs.contains(&path)) {
                return Err(ReplayError::OutputIsInput(output.display().to_string()));
            }
        }
        Ok(())
    }
}
