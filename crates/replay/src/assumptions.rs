//! Lists what a replay assumed or left out, because each assumption can make the result differ from
//! a server's.

use std::collections::BTreeSet;

use tollkeeper_admin::humanize::pluralize;
use tollkeeper_engine::quota::Kind;
use tollkeeper_policy::Limit;

use crate::log::Log;
use crate::policy_run::PolicyRun;

/// Returns one note per assumption. The new policy must be first in `policy_runs`.
pub(crate) fn notes(policy_runs: &[PolicyRun<'_>], log: &Log) -> Vec<String> {
    let mut notes = Vec::new();
    if policy_runs.iter().any(|policy_run| policy_run.handle.limits().iter().any(Limit::is_prepaid))
    {
        let note = "Prepaid balances are empty in a replay. The next limit in the fallback chain \
                    is charged instead, or the request is denied.";
        notes.push(note.to_owned());
    }

    notes.extend(log_assumptions(&policy_runs[0], log));
    notes.extend(customer_assumptions(&policy_runs[0]));
    notes
}

fn log_assumptions(policy_run: &PolicyRun<'_>, log: &Log) -> Vec<String> {
    let stats = &log.stats;
    let mut notes = Vec::new();

    let is_method_missing = log.has_attribute("path") && !log.has_attribute("method");
    if is_method_missing && policy_run.handle.slot("method").is_some() {
        let note = "The logs lack `method`, so every request is treated as a `GET`. Specify the \
                    field with --field method=NAME.";
        notes.push(note.to_owned());
    }

    if stats.lacks_zone {
        notes.push(
            "Timestamps without a time zone are treated as UTC. Use --zone to change that."
                .to_owned(),
        );
    }
    if stats.has_guessed_date_order {
        notes.push(
            "Dates such as 01/02/2027 are parsed with the month first. Use --day-first to change \
             that."
                .to_owned(),
        );
    }

    let without_duration = stats.requests - stats.with_duration;
    let has_permits =
        policy_run.handle.limits().iter().any(|limit| limit.kind() == Kind::Concurrent);
    if has_permits && without_duration > 0 && stats.with_duration > 0 {
        notes.push(format!(
            "The logs have no duration for {}, whose permits are released immediately.",
            pluralize(without_duration, "request")
        ));
    }
    if policy_run.handle.limits().has_permit_waits() {
        let note = "Waiting for a permit is not simulated, so a full `concurrent` limit denies \
                    requests that its `delay` would let wait.";
        notes.push(note.to_owned());
    }
    notes
}

fn customer_assumptions(policy_run: &PolicyRun<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    if policy_run.customers.foreign_keys > 0 {
        notes.push(format!(
            "The export has {} that only its own cluster can match. Also pass a --backup of that \
             cluster, or a file with the keys themselves.",
            pluralize(policy_run.customers.foreign_keys, "hashed key")
        ));
    }

    let (_, incompatible) = policy_run.customers.overrides.incompatible();
    let incompatible = incompatible.filter(|stored| stored.record.api == policy_run.handle.api());
    for limit in BTreeSet::from_iter(incompatible.map(|stored| stored.record.limit)) {
        notes.push(format!(
            "Some overrides of `{limit}` are incompatible with the policy, and are ignored."
        ));
    }
    notes
}
