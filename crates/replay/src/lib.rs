//! Shows which logged requests a policy would have denied.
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

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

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

pub mod gate;
mod humanize;
pub mod page;
mod report;
mod rows;
mod secrets;
pub mod text;

use std::io;
use std::path::PathBuf;

use tollkeeper_access_log::{Pattern, ReadError, Zone};
use tollkeeper_bulk::{Encoding, Feedback, RecordsError};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_node::StartError;
use tollkeeper_policy::{Handle, LoadErrors, Policy, ProxyNetwork, Source};

use customers::BackupRecords;
use feed::replay;
use input_summary::FirstLines;
use policy_run::PolicyRun;

pub use report::Report;

/// The options of a replay. The flags of `tollkeeper replay` have the same names.
pub struct Replay {
    pub logs: Vec<PathBuf>,
    pub policy: Option<PathBuf>,
    pub api: Option<String>,
    pub against: Option<PathBuf>,
    pub suggest: bool,
    pub per: Vec<String>,
    pub show_fields: bool,
    pub trusted: Vec<ProxyNetwork>,
    /// The log field that each name is read from, as `(name, field)`.
    pub field: Vec<(String, String)>,
    pub log_format: Option<Pattern>,
    pub zone: Option<Zone>,
    pub day_first: bool,
    pub identities: Option<PathBuf>,
    pub overrides: Option<PathBuf>,
    /// The encoding of `identities` and `overrides`.
    pub encoding: Encoding,
    pub backup: Option<PathBuf>,
    /// The file to which the caller writes the [`page`].
    pub html: Option<PathBuf>,
    pub decisions: Option<PathBuf>,
    pub feedback: Feedback,
}

pub enum Outcome {
    /// The result with `show_fields`.
    FirstLines {
        text: String,
        json: serde_json::Value,
    },
    Report(Box<Report>),
}

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("cannot read policy {0}: {1}")]
    UnreadablePolicy(String, io::Error),
    #[error("the policy has errors")]
    InvalidPolicy(LoadErrors),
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

fn find_api<'p>(policy: &'p Policy, api: Option<&str>) -> Result<&'p Handle, ReplayError> {
    api.and_then(|api| policy.find_handle(api, None)).ok_or_else(|| ReplayError::Api {
        problem: api
            .map_or("specify an API with --api".to_owned(), |api| format!("unknown API `{api}`")),
        known: policy.apis().collect::<Vec<_>>().join(", "),
    })
}

/// Compiles a policy that was generated for `--per`.
fn compile(text: &str, records: &BackupRecords) -> Result<Policy, ReplayError> {
    records.compile(&[Source { name: "--per", text }])
}

impl Replay {
    pub fn run(&self) -> Result<Outcome, ReplayError> {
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
            return Ok(Outcome::FirstLines { text: lines.text(), json: lines.json() });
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
        let report = Report::new(&log, &policy_runs, decision_diff, self.suggest);
        Ok(Outcome::Report(Box::new(Report { policy: suggested_policy, ..report })))
    }

    /// Loads the policy under test, followed by the `--against` policy if there is one. Without
    /// `--policy`, the first is the probe policy.
    fn policies(&self, records: &BackupRecords) -> Result<Vec<Policy>, ReplayError> {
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
