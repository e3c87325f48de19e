//! The rows of a report about limits, customers and endpoints. With `--against` there is also a
//! [`Trial`] of the old policy, and the rows show only what has changed since.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value};

use crate::policy::name_attributes;

use super::secrets::shown;
use super::tally::{Cause, Counts, Customer};
use super::trial::Trial;
use super::words::time;

/// The most endpoints that are listed.
const ENDPOINTS_MAX: usize = 1000;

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

/// All limits, and whatever else has denied, sorted by name.
pub(super) fn causes(trial: &Trial<'_>, old_trial: Option<&Trial<'_>>) -> Vec<CauseRow> {
    let rows = causes_by_name(trial);
    let Some(old_trial) = old_trial else { return rows.into_values().collect() };

    let mut old_rows = causes_by_name(old_trial);
    let mut changed = BTreeMap::new();
    for (name, row) in rows {
        let old = old_rows.remove(&name).unwrap_or_default();
        if row.denied != old.denied || row.would_deny != old.would_deny {
            changed.insert(name, CauseRow { denied_before: Some(old.denied), ..row });
        }
    }

    // The rest are causes only under the old policy.
    for (name, old) in old_rows.into_iter().filter(|(_, old)| old.denied > 0) {
        let denied_before = Some(old.denied);
        changed.insert(name, CauseRow { name: old.name, denied_before, ..CauseRow::default() });
    }
    changed.into_values().collect()
}

/// The customers who are hit, the hardest first.
pub(super) fn customers(trial: &Trial<'_>, old_trial: Option<&Trial<'_>>) -> Vec<CustomerRow> {
    let mut rows = match old_trial {
        Some(old_trial) => changed_customers(trial, old_trial),
        None => hit_customers(trial).into_values().collect(),
    };
    rows.sort_by_key(|row| {
        let change = row.denied.abs_diff(row.denied_before.unwrap_or(0));
        Reverse(change + row.would_deny)
    });
    rows
}

/// The endpoints that no limit covers, the busiest first.
pub(super) fn endpoints(trial: &Trial<'_>, old_trial: Option<&Trial<'_>>) -> Vec<EndpointRow> {
    if old_trial.is_some_and(|old| old.tally.uncovered == trial.tally.uncovered) {
        return Vec::new();
    }

    let mut endpoints: Vec<_> = trial.tally.endpoints.iter().collect();
    endpoints.sort_unstable_by_key(|&(endpoint, requests)| (Reverse(*requests), endpoint));

    let mut rows = Vec::new();
    for (endpoint, &requests) in endpoints.into_iter().take(ENDPOINTS_MAX) {
        let endpoint = String::from_utf8_lossy(endpoint).into_owned();
        rows.push(EndpointRow { endpoint, requests });
    }
    rows
}

fn causes_by_name(trial: &Trial<'_>) -> BTreeMap<String, CauseRow> {
    let mut rows = BTreeMap::new();
    for (index, limit) in (0..).zip(trial.handle.limits()) {
        if !trial.left_out.contains(&*limit.name) {
            let row = CauseRow { quota: Some(limit.quota_range()), ..CauseRow::default() };
            rows.insert(Cause::Limit(index), row);
        }
    }

    for counts in trial.tally.customers.iter().flat_map(|customer| &customer.causes) {
        let row = rows.entry(counts.cause).or_default();
        row.requests += counts.requests;
        row.denied += counts.denied;
        row.would_deny += counts.would_deny;
        row.customers += 1;
        row.customers_denied += usize::from(counts.is_hit());
    }

    let mut by_name = BTreeMap::new();
    for (cause, row) in rows {
        let name = trial.name_of(cause);
        by_name.insert(name.clone(), CauseRow { name, ..row });
    }
    by_name
}

fn changed_customers(trial: &Trial<'_>, old_trial: &Trial<'_>) -> Vec<CustomerRow> {
    let mut old_rows = hit_customers(old_trial);
    let mut changed = BTreeMap::new();
    for (name, row) in hit_customers(trial) {
        let old = old_rows.remove(name).unwrap_or_default();
        if row.denied != old.denied || row.would_deny != old.would_deny {
            changed.insert(name, CustomerRow { denied_before: Some(old.denied), ..row });
        }
    }

    // The rest are hit only under the old policy.
    for (name, old) in old_rows.into_iter().filter(|(_, old)| old.denied > 0) {
        let denied_before = Some(old.denied);
        changed.insert(name, CustomerRow { denied_before, denied: 0, would_deny: 0, ..old });
    }
    changed.into_values().collect()
}

fn hit_customers<'r>(trial: &'r Trial<'_>) -> BTreeMap<&'r [u8], CustomerRow> {
    let mut rows = BTreeMap::new();
    for (name, index) in &trial.tally.names {
        if let Some(row) = customer_row(trial, name, &trial.tally.customers[*index as usize]) {
            rows.insert(&**name, row);
        }
    }
    rows
}

/// `None` if nothing has hit the customer.
fn customer_row(trial: &Trial<'_>, name: &[u8], customer: &Customer) -> Option<CustomerRow> {
    let hits: Vec<&Counts> = customer.causes.iter().filter(|counts| counts.is_hit()).collect();
    let first = hits.iter().map(|counts| counts.first).min()?;
    let last = hits.iter().map(|counts| counts.last).max()?;

    let mut key = Map::new();
    let mut words = Vec::new();
    for (attribute, value) in name_attributes(name) {
        let value = shown(trial.handle, &attribute, value);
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
        limits: hits.iter().map(|counts| trial.name_of(counts.cause)).collect(),
        first: time(first),
        last: time(last),
    })
}
