//! Builds the report's rows from the tallies. With `--against`, only rows that changed are kept.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value};
use tollkeeper_policy::name_attributes;

use crate::humanize::time;
use crate::policy_run::PolicyRun;
use crate::secrets::redact;
use crate::tally::{CauseCounts, Customer, DenialCause};

const ENDPOINTS_MAX: usize = 1000;

/// The totals for one limit, rule or other cause of denials.
#[derive(Default, Serialize)]
pub(crate) struct CauseRow {
    pub(crate) name: String,
    pub(crate) quota: Option<String>,
    pub(crate) requests: u64,
    pub(crate) denied: u64,
    /// Denials under the `--against` policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) denied_before: Option<u64>,
    /// Requests that the limit would have denied if it were not in shadow mode.
    pub(crate) would_deny: u64,
    pub(crate) customers: usize,
    /// Includes customers that were denied only in shadow mode.
    pub(crate) customers_denied: usize,
}

/// A customer that was denied, or would have been by a limit in shadow mode.
#[derive(Default, Serialize)]
pub(crate) struct CustomerRow {
    pub(crate) customer: String,
    /// The attributes that identify the customer, with secrets redacted.
    key: Map<String, Value>,
    pub(crate) requests: u64,
    pub(crate) denied: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) denied_before: Option<u64>,
    pub(crate) would_deny: u64,
    pub(crate) limits: Vec<String>,
    /// The time of the first denial.
    pub(crate) first: String,
    pub(crate) last: String,
}

/// An endpoint that no limit covers.
#[derive(Serialize)]
pub(crate) struct EndpointRow {
    pub(crate) endpoint: String,
    pub(crate) requests: u64,
}

/// Returns a row for each limit and each other cause of a denial, sorted by name.
pub(crate) fn causes(policy_run: &PolicyRun<'_>, old_run: Option<&PolicyRun<'_>>) -> Vec<CauseRow> {
    let rows = causes_by_name(policy_run);
    let Some(old_run) = old_run else { return rows.into_values().collect() };

    let mut old_rows = causes_by_name(old_run);
    let mut changed = BTreeMap::new();
    for (name, row) in rows {
        let old = old_rows.remove(&name).unwrap_or_default();
        if row.denied != old.denied || row.would_deny != old.would_deny {
            changed.insert(name, CauseRow { denied_before: Some(old.denied), ..row });
        }
    }

    // The remaining causes exist only under the old policy.
    for (name, old) in old_rows.into_iter().filter(|(_, old)| old.denied > 0) {
        let denied_before = Some(old.denied);
        changed.insert(name, CauseRow { name: old.name, denied_before, ..CauseRow::default() });
    }
    changed.into_values().collect()
}

/// Returns the affected customers, with the most denials or the largest change first.
pub(crate) fn customers(
    policy_run: &PolicyRun<'_>,
    old_run: Option<&PolicyRun<'_>>,
) -> Vec<CustomerRow> {
    let mut rows = match old_run {
        Some(old_run) => changed_customers(policy_run, old_run),
        None => affected_customers(policy_run).into_values().collect(),
    };
    rows.sort_by_key(|row| {
        let change = row.denied.abs_diff(row.denied_before.unwrap_or(0));
        Reverse(change + row.would_deny)
    });
    rows
}

/// Returns the uncovered endpoints, busiest first. Returns none if the old policy left equally many
/// requests uncovered.
pub(crate) fn endpoints(
    policy_run: &PolicyRun<'_>,
    old_run: Option<&PolicyRun<'_>>,
) -> Vec<EndpointRow> {
    if old_run.is_some_and(|old| old.tally.uncovered == policy_run.tally.uncovered) {
        return Vec::new();
    }

    let mut endpoints: Vec<_> = policy_run.tally.endpoints.iter().collect();
    endpoints.sort_unstable_by_key(|&(endpoint, requests)| (Reverse(*requests), endpoint));

    let mut rows = Vec::new();
    for (endpoint, &requests) in endpoints.into_iter().take(ENDPOINTS_MAX) {
        let endpoint = String::from_utf8_lossy(endpoint).into_owned();
        rows.push(EndpointRow { endpoint, requests });
    }
    rows
}

fn causes_by_name(policy_run: &PolicyRun<'_>) -> BTreeMap<String, CauseRow> {
    let mut rows = BTreeMap::new();
    for (index, limit) in (0..).zip(policy_run.handle.limits()) {
        if !policy_run.skipped_limits.contains(&*limit.name) {
            let row = CauseRow { quota: Some(limit.quota_range()), ..CauseRow::default() };
            rows.insert(DenialCause::Limit(index), row);
        }
    }

    for counts in policy_run.tally.customers.iter().flat_map(|customer| &customer.causes) {
        let row = rows.entry(counts.cause).or_default();
        row.requests += counts.requests;
        row.denied += counts.denied;
        row.would_deny += counts.would_deny;
        row.customers += 1;
        row.customers_denied += usize::from(counts.is_affected());
    }

    let mut by_name = BTreeMap::new();
    for (cause, row) in rows {
        let name = policy_run.cause_name(cause);
        by_name.insert(name.clone(), CauseRow { name, ..row });
    }
    by_name
}

fn changed_customers(policy_run: &PolicyRun<'_>, old_run: &PolicyRun<'_>) -> Vec<CustomerRow> {
    let mut old_rows = affected_customers(old_run);
    let mut changed = BTreeMap::new();
    for (name, row) in affected_customers(policy_run) {
        let old = old_rows.remove(name).unwrap_or_default();
        if row.denied != old.denied || row.would_deny != old.would_deny {
            changed.insert(name, CustomerRow { denied_before: Some(old.denied), ..row });
        }
    }

    // The remaining customers were affected only under the old policy.
    for (name, old) in old_rows.into_iter().filter(|(_, old)| old.denied > 0) {
        let denied_before = Some(old.denied);
        changed.insert(name, CustomerRow { denied_before, denied: 0, would_deny: 0, ..old });
    }
    changed.into_values().collect()
}

fn affected_customers<'r>(policy_run: &'r PolicyRun<'_>) -> BTreeMap<&'r [u8], CustomerRow> {
    let mut rows = BTreeMap::new();
    for (name, index) in &policy_run.tally.names {
        if let Some(row) =
            customer_row(policy_run, name, &policy_run.tally.customers[*index as usize])
        {
            rows.insert(&**name, row);
        }
    }
    rows
}

/// Returns `None` if the customer was never denied, even in shadow mode.
fn customer_row(
    policy_run: &PolicyRun<'_>,
    name: &[u8],
    customer: &Customer,
) -> Option<CustomerRow> {
    let hits: Vec<&CauseCounts> =
        customer.causes.iter().filter(|counts| counts.is_affected()).collect();
    let first = hits.iter().map(|counts| counts.first).min()?;
    let last = hits.iter().map(|counts| counts.last).max()?;

    let mut key = Map::new();
    let mut words = Vec::new();
    for (attribute, value) in name_attributes(name) {
        let value = redact(policy_run.handle, &attribute, value);
        words.push(format!("{attribute}={value}"));
        key.insert(attribute, value.into());
    }

    Some(CustomerRow {
        customer: if words.is_empty() { "(unknown)".to_owned() } else { words.join(" ") },
        key,
        requests: customer.requests,
        denied: hits.iter().map(|counts| counts.denied).sum(),
        denied_before: None,
        would_deny: hits.iter().map(|counts| counts.would_deny).sum(),
        limits: hits.iter().map(|counts| policy_run.cause_name(counts.cause)).collect(),
        first: time(first),
        last: time(last),
    })
}
