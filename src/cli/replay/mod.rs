//! `replay`: decides the requests of access logs by a policy, without a server. See
//! `docs/guides/replay.md`.
//!
//! | files | what they do |
//! | --- | --- |
//! | `inputs` | reads the logs, and the records of customers |
//! | `counters` | the engine, with the requests that are still running |
//! | `run`, `tally` | decides by one policy, and counts who is denied |
//! | `peaks`, `first_policy` | find the quotas that customers need |
//! | `gaps`, `advice` | what the log cannot say, and how to log it |
//! | `report`, `text`, `page` | the result, and how it is shown |

mod inputs;

mod counters;

mod tally;

mod peaks;

mod run;

mod gaps;

mod advice;

mod first_policy;

mod report;

mod text;

mod page;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::access_log::{Pattern, ReadError, Zone};
use crate::engine::decision::Refusal;
use crate::node::StartError;
use crate::policy::{Handle, Policy, Source};

use super::bulk::RecordsError;
use super::policy::PolicyError;
use super::request::Attribute;
use super::{fail, succeed, warn};

use inputs::{Log, Records};
use report::Report;
use run::{Run, replay};

/// The exit code if too many requests are denied.
const TOO_MANY: u8 = 1;

/// Shows whom a policy would have denied in your access logs. It needs no server.
///
/// It recognizes the default logs of nginx, Apache, Envoy, Caddy, Traefik, HAProxy and AWS ALB, JSON lines
/// and CSV, also packed with gzip. Files may come in any order, and from several gateways. Exits 0, 1 if
/// --max-denied is exceeded, and 2 on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper replay --policy policy.toml access.log access.log.1.gz
  tollkeeper replay --policy new.toml --against old.toml --max-denied 0.1% access.log
  tollkeeper replay --policy policy.toml --suggest --html report.html --field team=org_id requests.csv
  tollkeeper replay --suggest --per ip access.log")]
pub(super) struct Replay {
    /// Access logs; `-` is standard input
    #[arg(value_name = "LOG", default_value = "-")]
    logs: Vec<PathBuf>,
    /// The policy: a file, or a directory of them
    #[arg(long, value_name = "FILE", required_unless_present = "per")]
    policy: Option<PathBuf>,
    /// The API that the logs are of [default: the only one]
    #[arg(long, value_name = "API")]
    api: Option<String>,
    /// Show only what has changed since this policy
    #[arg(long, value_name = "OLD", conflicts_with = "per")]
    against: Option<PathBuf>,
    /// Also find the smallest quotas that would have been enough
    #[arg(long)]
    suggest: bool,
    /// Print a first policy, with a limit for each value of these attributes
    #[arg(
        long,
        value_name = "ATTRIBUTE",
        value_delimiter = ',',
        requires = "suggest",
        conflicts_with = "policy"
    )]
    per: Vec<String>,
    /// Exit with 1 if a larger percentage of the requests is denied, such as 0.5%. With --against, only
    /// new denials count
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    max_denied: Option<f64>,
    /// What the log calls an attribute, a meter, `time`, `end`, `duration` or `duration_ms`. A meter may be
    /// a sum: tokens=input+output
    #[arg(long, value_name = "NAME=FIELD", value_delimiter = ',')]
    field: Vec<Attribute>,
    /// The format of the lines, as in nginx's log_format
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<Pattern>,
    /// The zone of times that name none, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    zone: Option<Zone>,
    /// Read 01/02/2027 as the first of February
    #[arg(long)]
    day_first: bool,
    /// A file as for `identity import`
    #[arg(long, value_name = "FILE")]
    identities: Option<PathBuf>,
    /// A file as for `override import`
    #[arg(long, value_name = "FILE")]
    overrides: Option<PathBuf>,
    /// Take identities and overrides from this backup. The two files above come on top of it
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
    /// How many customers and endpoints the text and the page list
    #[arg(long, value_name = "N", default_value_t = 20)]
    top: usize,
    /// Also write the result as one page of HTML
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Also write the decision of each request, as CSV
    #[arg(long, value_name = "FILE")]
    decisions: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Why a replay has no result.
#[derive(Debug, thiserror::Error)]
enum ReplayError {
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("{problem}; the policy has the APIs {known}")]
    Api { problem: String, known: String },
    #[error("--field names `{name}`, which the policy does not read; choose from {known}")]
    Field { name: String, known: String },
    #[error("cannot read {0}: {1}")]
    Log(String, ReadError),
    #[error("{0} is named twice, so its requests would count twice")]
    Twice(String),
    #[error("{0} is also an input, so it is not overwritten")]
    Overwrites(String),
    #[error("the logs have no request that can be read{0}")]
    NoRequests(String),
    #[error(
        "no request of the logs has `{attributes}`; name the field with --field, or log it:{advice}"
    )]
    NoCustomers { attributes: String, advice: String },
    #[error(transparent)]
    Backup(#[from] StartError),
    #[error(transparent)]
    Records(#[from] RecordsError),
    #[error("cannot read the temporary file: {0}")]
    Temporary(#[from] io::Error),
    #[error("cannot write {0}: {1}")]
    Write(String, io::Error),
    #[error("the engine has refused a request: {0}")]
    Refused(Refusal),
    #[error("the logs have more than {} customers; replay a shorter time", tally::CUSTOMERS_MAX)]
    TooManyCustomers,
}

/// What is wrong with `--max-denied`.
#[derive(Debug, thiserror::Error)]
#[error("write a percentage from 0% to 100%, such as 0.5%")]
struct PercentError;

fn percent(text: &str) -> Result<f64, PercentError> {
    // Without the sign, 0.5 could be a half.
    let number = text.strip_suffix('%').or((text == "0").then_some(text));
    let number = number.and_then(|number| number.trim().parse().ok());
    number.filter(|number| (0.0..=100.0).contains(number)).ok_or(PercentError)
}

fn handle_of<'p>(policy: &'p Policy, api: Option<&str>) -> Result<&'p Handle, ReplayError> {
    api.and_then(|api| policy.handle_of(api, None)).ok_or_else(|| ReplayError::Api {
        problem: api
            .map_or("name an API with --api".to_owned(), |api| format!("unknown API `{api}`")),
        known: policy.apis().collect::<Vec<_>>().join(", "),
    })
}

impl Replay {
    pub(super) fn run(self) -> ExitCode {
        let report = match self.report() {
            Ok(report) => report,
            Err(ReplayError::Policy(error)) => return error.print(),
            Err(error) => return fail(&error.to_string()),
        };
        match &report.policy {
            _ if self.json => succeed(&serde_json::json!(report).to_string()),
            Some(policy) => {
                text::caveats(&report).iter().for_each(|caveat| warn(caveat));
                succeed(policy)
            }
            None => succeed(&text::all(&report, self.top)),
        };
        if let Some(path) = &self.html
            && let Err(error) = std::fs::write(path, page::render(&report, self.top))
        {
            return fail(&ReplayError::Write(path.display().to_string(), error).to_string());
        }
        match self.max_denied.and_then(|most| text::failure(&report, most)) {
            Some(why) => {
                warn(&why);
                ExitCode::from(TOO_MANY)
            }
            None => ExitCode::SUCCESS,
        }
    }

    fn report(&self) -> Result<Report, ReplayError> {
        self.check_outputs()?;
        let records = Records::open(self)?;
        let compile = |text: &str| {
            Policy::compile(&[Source { name: "--per", text }], &records.seed)
                .map_err(PolicyError::Invalid)
        };
        let mut policies = vec![match &self.policy {
            Some(path) => records.load_policy(path)?,
            None => compile(&first_policy::probe(self.api.as_deref(), &self.per))?,
        }];
        policies.extend(self.against.as_ref().map(|old| records.load_policy(old)).transpose()?);
        let only = policies[0].apis().next().filter(|_| policies[0].apis().count() == 1);
        let api = self.api.as_deref().or(only).map(str::to_owned);
        let (mut apis, mut customers) = (Vec::new(), Vec::new());
        for policy in &policies {
            apis.push(handle_of(policy, api.as_deref())?);
            customers.push(records.for_policy(self, policy, apis[0].api())?);
        }
        let log = Log::read(self, &apis)?;
        let mut first = None;
        if self.policy.is_none() {
            let probe = Run::new(&policies[0], apis[0], customers.remove(0), &log);
            policies[0] = compile(first.insert(first_policy::find(probe, &self.per, &log)?))?;
            customers.push(records.for_policy(
                self,
                &policies[0],
                api.as_deref().unwrap_or_default(),
            )?);
        }
        let mut runs = Vec::new();
        for (policy, customers) in policies.iter().zip(customers) {
            let run =
                Run::new(policy, handle_of(policy, api.as_deref())?, customers, &log).with_range();
            let needs_peaks = runs.is_empty() && (self.suggest || self.html.is_some());
            runs.push(if needs_peaks { run.with_peaks() } else { run });
        }
        let change = replay(&log, &mut runs, self.decisions.as_deref())?;
        Ok(Report { policy: first, ..Report::new(&log, &runs, change, self.suggest) })
    }

    /// Refuses to write over an input.
    fn check_outputs(&self) -> Result<(), ReplayError> {
        let others = [&self.policy, &self.against, &self.identities, &self.overrides, &self.backup];
        let inputs = self.logs.iter().chain(others.into_iter().flatten());
        let inputs: Vec<PathBuf> = inputs.filter_map(|path| path.canonicalize().ok()).collect();
        let is_input =
            |path: &&PathBuf| path.canonicalize().is_ok_and(|path| inputs.contains(&path));
        match self.html.iter().chain(&self.decisions).find(is_input) {
            Some(path) => Err(ReplayError::Overwrites(path.display().to_string())),
            None => Ok(()),
        }
    }
}
