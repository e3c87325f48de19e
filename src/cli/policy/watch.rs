//! Watches the traffic that follows a new policy, for `tollkeeper policy apply --watch`.
//!
//! A healthy policy denies requests too, so the outcomes are compared with a *baseline* from before
//! the change. The servers keep both, and this module polls them until `judgement` has a verdict.

mod finding;
mod judgement;
mod keys;
mod scope;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::admin::bodies::{PolicyOutcomes, PolicyOutcomesReport, PolicyTrafficReport};
use crate::cli::http::{AdminClient, AdminError};
use crate::cli::text::duration;
use crate::clock::SystemClock;
use crate::policy::Policy;

use super::output::print_warning;

use finding::Finding;
use judgement::{Evidence, total_checks};
use scope::Scope;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to collect traffic before the first verdict, so that one burst does not decide.
const FIRST_VERDICT_AFTER: Duration = Duration::from_secs(2);

/// How many times the last poll is retried if the server does not respond.
const FINAL_RETRIES_MAX: usize = 6;

pub(super) struct Watch {
    duration: Duration,
    scope: Scope,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum WatchOutcome {
    /// No harm was found. Has a summary of the traffic.
    Passed(String),
    /// The policy harms callers. Has the evidence.
    Failed(String),
    /// The traffic allows no verdict. Has the reason.
    Inconclusive(String),
    /// Another change replaced the policy.
    Superseded,
    /// The server stopped responding.
    Unobserved,
}

/// The judgement of one poll.
struct Observation {
    finding: Option<Finding>,
    checks: u64,
    /// Descriptions of rises that the policy is not blamed for.
    rises: Vec<String>,
    missing_nodes: BTreeSet<u64>,
}

pub(super) fn read_traffic(node: &AdminClient) -> Result<PolicyTrafficReport, AdminError> {
    Ok(node.get("/v1/policy/traffic")?.0)
}

fn read_outcomes(node: &AdminClient, api: &str) -> Result<PolicyOutcomesReport, AdminError> {
    let api = utf8_percent_encode(api, NON_ALPHANUMERIC);
    Ok(node.get(&format!("/v1/policy/outcomes?api={api}"))?.0)
}

impl Watch {
    /// Prepares to watch the change from `old` to `new`.
    pub(super) fn new(duration: Duration, old: &Policy, new: &Policy) -> Self {
        Self { duration, scope: Scope::new(old, new) }
    }

    pub(super) fn announcement(&self) -> String {
        format!(
            "watching for {}, to roll back if the change harms callers; if you stop this command, \
             the policy stays, and repeating the command resumes the watch",
            duration(self.duration.as_nanos().try_into().unwrap_or(u64::MAX)),
        )
    }

    /// Watches the policy with this version and sequence number until it fails or the time is up.
    pub(super) fn run(&self, node: &AdminClient, version: &str, sequence: u64) -> WatchOutcome {
        let started_nanos = SystemClock::raw();
        let elapsed = || Duration::from_nanos(SystemClock::raw().saturating_sub(started_nanos));
        let mut final_retries = 0;
        loop {
            let polled_at = elapsed();
            let is_over = polled_at >= self.duration;
            match self.poll(node, version, sequence, is_over) {
                Ok(None) => return WatchOutcome::Superseded,
                Ok(Some(observation)) => {
                    let has_failed = matches!(observation.finding, Some(Finding::Harm(_)));
                    if is_over || has_failed && polled_at >= FIRST_VERDICT_AFTER {
                        return observation.conclude();
                    }
                }
                Err(error) if is_over && final_retries == FINAL_RETRIES_MAX => {
                    let _ = error.print(node);
                    return WatchOutcome::Unobserved;
                }
                // The counts are cumulative, so the next report makes up for this one.
                Err(_) => {
                    final_retries += usize::from(is_over);
                    node.admin.deselect();
                }
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Returns `None` if another change has replaced the policy.
    fn poll(
        &self,
        node: &AdminClient,
        version: &str,
        sequence: u64,
        is_final: bool,
    ) -> Result<Option<Observation>, AdminError> {
        let mut before: Option<PolicyOutcomes> = None;
        let mut after = PolicyOutcomes::default();
        let mut missing_nodes = BTreeSet::new();
        let no_api = self.scope.apis.is_empty().then_some("");
        for api in self.scope.apis.keys().map(String::as_str).chain(no_api) {
            let report = read_outcomes(node, api)?;
            if report.sequence > sequence {
                return Ok(None);
            }
            if report.version != version {
                return Err(AdminError::Refused(
                    "the node does not have the policy yet".to_owned(),
                ));
            }
            missing_nodes.extend(report.unresponsive);
            add_api(&mut after, report.after);
            if let Some(more) = report.before {
                add_api(before.get_or_insert_default(), more);
            }
        }

        let evidence = Evidence { before: before.as_ref(), after: &after, is_final };
        Ok(Some(Observation {
            finding: evidence.judge(&self.scope),
            checks: total_checks(&after.requests),
            rises: evidence.rises(&self.scope),
            missing_nodes,
        }))
    }
}

impl Observation {
    /// Prints the warnings, and returns the verdict.
    fn conclude(self) -> WatchOutcome {
        for node in &self.missing_nodes {
            print_warning(&format!(
                "node {node} does not respond or does not have the policy yet, so the verdict may \
                 lack its traffic"
            ));
        }
        let outcome = match self.finding {
            Some(Finding::Harm(evidence)) => return WatchOutcome::Failed(evidence),
            Some(Finding::Doubt(reason)) => WatchOutcome::Inconclusive(reason),
            None => WatchOutcome::Passed(format!("{} checks showed no harm", self.checks)),
        };
        for rise in &self.rises {
            print_warning(rise);
        }
        outcome
    }
}

/// Adds the report for one API. Every report has the request counts of all APIs.
fn add_api(all: &mut PolicyOutcomes, report: PolicyOutcomes) {
    all.seconds = report.seconds;
    all.requests = report.requests;
    all.apis.extend(report.apis);
}
