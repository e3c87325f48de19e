//! The result of a replay, from which the text, JSON and HTML outputs are rendered.

use std::collections::BTreeMap;

use serde::Serialize;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::SECOND;

use crate::feed::DecisionDiff;
use crate::humanize::time;
use crate::log::Log;
use crate::never_applied::NeverAppliedRow;
use crate::omissions::{self, Omission};
use crate::peaks::Suggestion;
use crate::policy_run::PolicyRun;
use crate::rows::{self, CauseRow, CustomerRow, EndpointRow};
use crate::tally::{DenialTally, StepCounts};
use crate::unreadable::{self, UnreadableLine};
use crate::{advice, assumptions, warnings};

/// The result of a replay. Its serialized form is the output of `--json`.
#[derive(Serialize)]
pub struct Report {
    pub(crate) requests: u64,
    pub(crate) allowed: u64,
    pub(crate) denied: u64,
    /// The lowest and highest estimate of `denied`, if whole-second timestamps make it uncertain.
    pub(crate) denied_range: Option<[u64; 2]>,
    /// Requests that were allowed after a delay.
    pub(crate) delayed: u64,
    /// Requests that no limit covers.
    pub(crate) uncovered: u64,
    pub(crate) customers: usize,
    pub(crate) customers_denied: usize,
    /// Lines that were not read as requests, including the `harmless` ones.
    pub(crate) unreadable: u64,
    pub(crate) api: String,
    pub(crate) from: String,
    pub(crate) to: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) against: Option<BaselineComparison>,
    pub(crate) limits: Vec<CauseRow>,
    pub(crate) never_applied: Vec<NeverAppliedRow>,
    pub(crate) denied_customers: Vec<CustomerRow>,
    pub(crate) uncovered_endpoints: Vec<EndpointRow>,
    pub(crate) step_seconds: u64,
    pub(crate) timeline: Vec<TimelineStep>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub suggestions: Vec<Suggestion>,
    /// Whether `--suggest` was given. `--html` alone also computes suggestions, for its histograms.
    #[serde(skip)]
    pub(crate) shows_suggestions: bool,
    /// The starter policy generated for `--per`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Serialized under its released name.
    #[serde(rename = "gaps")]
    pub(crate) omissions: Vec<Omission>,
    /// Gateway configuration that would log what is missing.
    pub(crate) advice: Vec<String>,
    pub(crate) notes: Vec<String>,
    /// Examples of unreadable lines.
    pub(crate) unreadable_lines: Vec<UnreadableLine>,
    /// How many of `unreadable` are the server's own messages, or requests that it rejected as
    /// malformed.
    pub(crate) harmless: u64,
    /// The number of incomplete requests, by the first field that each lacks.
    pub(crate) incomplete: BTreeMap<String, u64>,
}

/// The totals of the `--against` policy, and how the new policy's decisions differ.
#[derive(Serialize)]
pub(crate) struct BaselineComparison {
    pub(crate) allowed: u64,
    pub(crate) denied: u64,
    pub(crate) newly_denied: u64,
    pub(crate) newly_allowed: u64,
}

#[derive(Serialize)]
pub(crate) struct TimelineStep {
    pub(crate) from: String,
    pub(crate) allowed: u64,
    pub(crate) denied: u64,
}

/// Returns the limits and rules that never applied, except those that did not apply under the old
/// policy either.
fn never_applied(policy_runs: &[PolicyRun<'_>]) -> Vec<NeverAppliedRow> {
    let before = policy_runs.get(1).map_or(Vec::new(), |old| old.coverage.never_applied());
    let mut rows = policy_runs[0].coverage.never_applied();
    rows.retain(|row| !before.iter().any(|old| old.kind == row.kind && old.name == row.name));
    rows
}

fn omissions_and_advice(log: &Log, policy_runs: &[PolicyRun<'_>]) -> (Vec<Omission>, Vec<String>) {
    let mut omissions = Vec::new();
    let mut fields = Vec::new();
    for policy_run in policy_runs {
        let mut found = omissions::find(policy_run, log);
        found.retain(|omission| !omissions.contains(omission));
        fields.extend(omissions::fields_for(policy_run, &found));
        omissions.extend(found);
    }
    fields.cold_sort();
    fields.dedup();

    if fields.is_empty() && policy_runs[0].range().is_none() {
        return (omissions, Vec::new());
    }
    (omissions, advice::config_lines(log, &fields))
}

/// Returns the incomplete requests of whichever policy has more.
fn incomplete(policy_runs: &[PolicyRun<'_>]) -> BTreeMap<String, u64> {
    let counts = policy_runs.iter().map(|policy_run| &policy_run.incomplete.requests);
    let largest = counts.max_by_key(|requests| requests.values().sum::<u64>());
    largest
        .into_iter()
        .flatten()
        .map(|(missing, requests)| ((*missing).to_owned(), *requests))
        .collect()
}

fn timeline(tally: &DenialTally) -> Vec<TimelineStep> {
    let mut steps = Vec::new();
    for (index, &StepCounts { allowed, denied }) in (0..).zip(&tally.timeline) {
        steps.push(TimelineStep { from: time(tally.origin + index * tally.step), allowed, denied });
    }
    steps
}

impl Report {
    /// Builds the report for `policy_runs[0]`, compared with `policy_runs[1]` if present.
    pub(crate) fn new(
        log: &Log,
        policy_runs: &[PolicyRun<'_>],
        decision_diff: DecisionDiff,
        shows_suggestions: bool,
    ) -> Self {
        let policy_run = &policy_runs[0];
        let old_run = policy_runs.get(1);
        let tally = &policy_run.tally;
        let stats = &log.stats;
        let (omissions, advice) = omissions_and_advice(log, policy_runs);
        let (first, last) = stats.time_range.unwrap_or_default();

        Self {
            requests: stats.requests,
            allowed: stats.requests - tally.denied,
            denied: tally.denied,
            denied_range: policy_run.range(),
            delayed: tally.delayed,
            uncovered: tally.uncovered,
            customers: tally.customers.len(),
            customers_denied: tally
                .customers
                .iter()
                .filter(|customer| customer.is_denied())
                .count(),
            unreadable: stats.unreadable,
            api: policy_run.handle.api().to_owned(),
            from: time(first),
            to: time(last),
            against: old_run.map(|old| BaselineComparison {
                allowed: stats.requests - old.tally.denied,
                denied: old.tally.denied,
                newly_denied: decision_diff.newly_denied,
                newly_allowed: decision_diff.newly_allowed,
            }),
            limits: rows::causes(policy_run, old_run),
            never_applied: never_applied(policy_runs),
            denied_customers: rows::customers(policy_run, old_run),
            uncovered_endpoints: rows::endpoints(policy_run, old_run),
            step_seconds: tally.step / SECOND,
            timeline: timeline(tally),
            suggestions: policy_run.suggestions(),
            shows_suggestions,
            policy: None,
            advice,
            omissions,
            notes: [assumptions::notes(policy_runs, log), warnings::collect(policy_run, log)]
                .concat(),
            unreadable_lines: unreadable::lines(&log.files, stats),
            harmless: stats.harmless,
            incomplete: incomplete(policy_runs),
        }
    }
}
