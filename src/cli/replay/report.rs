//! The result of a replay, as `--json` prints it. The text and the page show the same.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value};

use crate::engine::cold_sort::ColdSort;
use crate::engine::time::{SECOND, UtcTime};
use crate::policy::{Handle, Origin, format_time, name_attributes};

use super::feed::Change;
use super::gaps::{self, Gap, UnreadableLine};
use super::inputs::Log;
use super::liveness::IdleRow;
use super::peaks::Suggestion;
use super::run::Run;
use super::tally::{Cause, Counts, Customer};
use super::{advice, warnings};

/// A secret with more characters is shown by its ends.
const SECRET_CHARS_MAX: usize = 15;

/// Attributes with such a word in their name are taken for secrets.
const SECRET_WORDS: [&str; 7] =
    ["key", "token", "secret", "session", "password", "@authorization", "@cookie"];

/// The most endpoints that are listed.
const ENDPOINTS_MAX: usize = 1000;

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) requests: u64,
    pub(super) allowed: u64,
    pub(super) denied: u64,
    /// The fewest and the most denials, if times in whole seconds leave that open.
    pub(super) denied_range: Option<[u64; 2]>,
    pub(super) delayed: u64,
    pub(super) uncovered: u64,
    pub(super) customers: usize,
    pub(super) customers_denied: usize,
    pub(super) unreadable: u64,
    pub(super) api: String,
    pub(super) from: String,
    pub(super) to: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) against: Option<Against>,
    pub(super) limits: Vec<CauseRow>,
    pub(super) never_applied: Vec<IdleRow>,
    pub(super) denied_customers: Vec<CustomerRow>,
    pub(super) uncovered_endpoints: Vec<EndpointRow>,
    pub(super) step_seconds: u64,
    pub(super) timeline: Vec<Step>,
    /// The page needs them even without `--suggest`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) suggestions: Vec<Suggestion>,
    #[serde(skip)]
    pub(super) shows_suggestions: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) policy: Option<String>,
    pub(super) gaps: Vec<Gap>,
    /// Lines for the gateway's config, which close the gaps and the range.
    pub(super) advice: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) unreadable_lines: Vec<UnreadableLine>,
    /// How many of `unreadable` are messages of the server, or requests that it refused as malformed.
    pub(super) harmless: u64,
    /// How many requests lack something that a limit needs, by the first such thing.
    pub(super) incomplete: BTreeMap<String, u64>,
}

/// What the old policy does, and how many requests the new one decides otherwise.
#[derive(Serialize)]
pub(super) struct Against {
    pub(super) allowed: u64,
    pub(super) denied: u64,
    pub(super) newly_denied: u64,
    pub(super) newly_allowed: u64,
}

/// A limit, a rule, or another cause of denials.
#[derive(Default, Serialize)]
pub(super) struct CauseRow {
    pub(super) name: String,
    pub(super) quota: Option<String>,
    pub(super) requests: u64,
    pub(super) denied: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) denied_before: Option<u64>,
    pub(super) would_deny: u64,
    pub(super) customers: usize,
    pub(super) customers_denied: usize,
}

/// A customer who is denied, also in shadow mode.
#[derive(Default, Serialize)]
pub(super) struct CustomerRow {
    pub(super) customer: String,
    key: Map<String, Value>,
    pub(super) requests: u64,
    pub(super) denied: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) denied_before: Option<u64>,
    pub(super) would_deny: u64,
    pub(super) limits: Vec<String>,
    pub(super) first: String,
    pub(super) last: String,
}

#[derive(Serialize)]
pub(super) struct EndpointRow {
    pub(super) endpoint: String,
    pub(super) requests: u64,
}

#[derive(Serialize)]
pub(super) struct Step {
    pub(super) from: String,
    pub(super) allowed: u64,
    pub(super) denied: u64,
}

fn time(nanos: u64) -> String {
    format_time(UtcTime::from_nanos(nanos))
}

fn is_hit(counts: &&Counts) -> bool {
    counts.denied + counts.would_deny > 0
}

/// A value as a report may show it, which people pass on.
pub(super) fn shown(handle: &Handle, attribute: &str, value: String) -> String {
    let slot = handle.slot(attribute);
    let is_secret = SECRET_WORDS.iter().any(|word| attribute.to_lowercase().contains(word))
        || handle.identities().any(|known| known == attribute && known != "ip")
        || matches!(
            slot.and_then(|slot| handle.origin(slot)),
            Some(Origin::Bearer | Origin::Cookie(_))
        );
    let letters: Vec<char> = value.chars().collect();
    if !is_secret
        || letters.len() <= SECRET_CHARS_MAX
        || handle.logged().any(|logged| Some(logged) == slot)
    {
        return value;
    }
    letters[..6].iter().chain(&['…']).chain(&letters[letters.len() - 4..]).collect()
}

impl Run<'_> {
    /// All limits, and whatever else has denied, by their names.
    fn causes(&self) -> BTreeMap<String, CauseRow> {
        let limits = (0..)
            .zip(self.handle.limits())
            .filter(|(_, limit)| !self.left_out.contains(&*limit.name));
        let row = |quota| CauseRow { quota: Some(quota), ..CauseRow::default() };
        let mut rows: BTreeMap<Cause, CauseRow> =
            limits.map(|(index, limit)| (Cause::Limit(index), row(limit.quota_range()))).collect();
        for counts in self.tally.customers.iter().flat_map(|customer| &customer.causes) {
            let row = rows.entry(counts.cause).or_default();
            row.requests += counts.requests;
            row.denied += counts.denied;
            row.would_deny += counts.would_deny;
            row.customers += 1;
            row.customers_denied += usize::from(is_hit(&counts));
        }
        rows.into_iter()
            .map(|(cause, row)| {
                (self.name_of(cause), CauseRow { name: self.name_of(cause), ..row })
            })
            .collect()
    }

    /// The customers who are hit, by their names.
    fn hit(&self) -> BTreeMap<&[u8], CustomerRow> {
        let row = |name: &[u8], Customer { requests, causes, .. }: &Customer| {
            let hit = || causes.iter().filter(is_hit);
            let first = hit().map(|counts| counts.first).min()?;
            let last = hit().map(|counts| counts.last).max()?;
            let key = name_attributes(name)
                .into_iter()
                .map(|(attribute, value)| (shown(self.handle, &attribute, value), attribute));
            let key: Vec<(String, String)> = key.collect();
            let words: Vec<String> =
                key.iter().map(|(value, attribute)| format!("{attribute}={value}")).collect();
            Some(CustomerRow {
                customer: if words.is_empty() { "(unknown)".to_owned() } else { words.join(" ") },
                key: key.into_iter().map(|(value, attribute)| (attribute, value.into())).collect(),
                requests: *requests,
                denied: hit().map(|counts| counts.denied).sum(),
                denied_before: None,
                would_deny: hit().map(|counts| counts.would_deny).sum(),
                limits: hit().map(|counts| self.name_of(counts.cause)).collect(),
                first: time(first),
                last: time(last),
            })
        };
        let all = self.tally.names.iter();
        all.filter_map(|(name, index)| {
            Some((&**name, row(name, &self.tally.customers[*index as usize])?))
        })
        .collect()
    }

    fn endpoints(&self) -> Vec<EndpointRow> {
        let mut all: Vec<_> = self
            .tally
            .endpoints
            .iter()
            .map(|(endpoint, requests)| (Reverse(*requests), endpoint))
            .collect();
        all.sort_unstable();
        let rows = all.into_iter().take(ENDPOINTS_MAX);
        rows.map(|(Reverse(requests), endpoint)| EndpointRow {
            endpoint: String::from_utf8_lossy(endpoint).into_owned(),
            requests,
        })
        .collect()
    }
}

/// The limits and the customers of the first run. If there is a second, only those that it treats otherwise.
fn rows(runs: &[Run<'_>]) -> (Vec<CauseRow>, Vec<CustomerRow>) {
    let mut causes = runs[0].causes();
    let mut customers = runs[0].hit();
    if let Some(old) = runs.get(1) {
        let old_causes = old.causes();
        let old_customers = old.hit();
        causes.retain(|name, row| {
            let before = old_causes.get(name).map_or((0, 0), |old| (old.denied, old.would_deny));
            row.denied_before = Some(before.0);
            before != (row.denied, row.would_deny)
        });
        customers.retain(|name, row| {
            let before = old_customers.get(name).map_or((0, 0), |old| (old.denied, old.would_deny));
            row.denied_before = Some(before.0);
            before != (row.denied, row.would_deny)
        });
        let new_causes = runs[0].causes();
        let new_customers = runs[0].hit();
        for (name, row) in old_causes
            .into_iter()
            .filter(|(name, row)| row.denied > 0 && !new_causes.contains_key(name))
        {
            causes.insert(
                name,
                CauseRow { name: row.name, denied_before: Some(row.denied), ..CauseRow::default() },
            );
        }
        for (name, row) in old_customers
            .into_iter()
            .filter(|(name, row)| row.denied > 0 && !new_customers.contains_key(name))
        {
            customers.insert(
                name,
                CustomerRow { denied_before: Some(row.denied), denied: 0, would_deny: 0, ..row },
            );
        }
    }
    let mut customers: Vec<CustomerRow> = customers.into_values().collect();
    customers.sort_by_key(|row| {
        Reverse(row.denied.abs_diff(row.denied_before.unwrap_or(0)) + row.would_deny)
    });
    (causes.into_values().collect(), customers)
}

/// What never applies in the first run. If there is a second, only what is new.
fn never_applied(runs: &[Run<'_>]) -> Vec<IdleRow> {
    let before = runs.get(1).map_or(Vec::new(), |old| old.evidence.never_applied());
    let mut rows = runs[0].evidence.never_applied();
    rows.retain(|row| !before.iter().any(|old| old.kind == row.kind && old.name == row.name));
    rows
}

/// What the logs lack for any of the policies, and the lines for a gateway's config that add it.
fn gaps_and_advice(log: &Log, runs: &[Run<'_>]) -> (Vec<Gap>, Vec<String>) {
    let mut gaps = Vec::new();
    let mut fields = Vec::new();
    for run in runs {
        let mut found = gaps::find(run, log);
        found.retain(|gap| !gaps.contains(gap));
        fields.extend(gaps::fields_for(run, &found));
        gaps.extend(found);
    }
    fields.cold_sort();
    fields.dedup();

    if fields.is_empty() && runs[0].range().is_none() {
        return (gaps, Vec::new());
    }
    (gaps, advice::lines(log, &fields))
}

/// The incomplete requests under the policy that has more of them.
fn incomplete(runs: &[Run<'_>]) -> BTreeMap<String, u64> {
    let counts = runs.iter().map(|run| &run.incomplete.requests);
    let most = counts.max_by_key(|requests| requests.values().sum::<u64>());
    most.into_iter().flatten().map(|(lacks, requests)| ((*lacks).to_owned(), *requests)).collect()
}

impl Report {
    /// `runs` has the new policy, and perhaps the old one.
    pub(super) fn new(
        log: &Log,
        runs: &[Run<'_>],
        change: Change,
        shows_suggestions: bool,
    ) -> Self {
        let run = &runs[0];
        let tally = &run.tally;
        let survey = &log.survey;
        let (limits, denied_customers) = rows(runs);
        let (gaps, advice) = gaps_and_advice(log, runs);
        let (first, last) = survey.span.unwrap_or_default();

        let step = |(index, [allowed, denied]): (u64, &[u64; 2])| Step {
            from: time(tally.origin + index * tally.step),
            allowed: *allowed,
            denied: *denied,
        };
        let is_denied =
            |customer: &&Customer| customer.causes.iter().any(|counts| counts.denied > 0);
        Self {
            requests: survey.requests,
            allowed: survey.requests - tally.denied,
            denied: tally.denied,
            denied_range: run.range(),
            delayed: tally.delayed,
            uncovered: tally.uncovered,
            customers: tally.customers.len(),
            customers_denied: tally.customers.iter().filter(is_denied).count(),
            unreadable: survey.unreadable,
            api: run.handle.api().to_owned(),
            from: time(first),
            to: time(last),
            against: runs.get(1).map(|old| Against {
                allowed: survey.requests - old.tally.denied,
                denied: old.tally.denied,
                newly_denied: change.newly_denied,
                newly_allowed: change.newly_allowed,
            }),
            limits,
            never_applied: never_applied(runs),
            denied_customers,
            uncovered_endpoints: if runs
                .get(1)
                .is_some_and(|old| old.tally.uncovered == tally.uncovered)
            {
                Vec::new()
            } else {
                run.endpoints()
            },
            step_seconds: tally.step / SECOND,
            timeline: (0..).zip(&tally.timeline).map(step).collect(),
            suggestions: run.suggestions(),
            shows_suggestions,
            policy: None,
            advice,
            gaps,
            notes: [gaps::notes(runs, log), warnings::all(run, log)].concat(),
            unreadable_lines: gaps::unreadable(&log.files, survey),
            harmless: survey.harmless,
            incomplete: incomplete(runs),
        }
    }
}
