//! Says what a replay has assumed or left out, so that its result may differ from a server's.

use std::collections::BTreeSet;

use crate::cli::text::count;
use crate::engine::quota::Kind;
use crate::policy::Limit;

use super::log::Log;
use super::trial::Trial;

/// One note of the report for each assumption. `trials` has the new policy first.
pub(super) fn notes(trials: &[Trial<'_>], log: &Log) -> Vec<String> {
    let mut notes = Vec::new();
    if trials.iter().any(|trial| trial.handle.limits().iter().any(Limit::is_prepaid)) {
        let note = "Prepaid balances are empty in a replay. The next link pays in their place, or \
                    the request is denied.";
        notes.push(note.to_owned());
    }

    notes.extend(about_logs(&trials[0], log));
    notes.extend(about_customers(&trials[0]));
    notes
}

fn about_logs(trial: &Trial<'_>, log: &Log) -> Vec<String> {
    let survey = &log.survey;
    let mut notes = Vec::new();

    let lacks_method = log.has_attribute("path") && !log.has_attribute("method");
    if lacks_method && trial.handle.slot("method").is_some() {
        let note = "The logs lack `method`, so every request is taken for a `GET`. --field \
                    method=NAME names its field.";
        notes.push(note.to_owned());
    }

    if survey.lacks_zone {
        notes.push("Times without a zone are taken for UTC. --zone names another.".to_owned());
    }
    if survey.has_guessed_order {
        notes.push(
            "Dates such as 01/02/2027 are read with the month first. --day-first changes that."
                .to_owned(),
        );
    }

    let without_duration = survey.requests - survey.with_duration;
    let has_permits = trial.handle.limits().iter().any(|limit| limit.kind() == Kind::Concurrent);
    if has_permits && without_duration > 0 && survey.with_duration > 0 {
        notes.push(format!(
            "The logs have no duration for {}, whose permits are given back at once.",
            count(without_duration, "request")
        ));
    }
    notes
}

fn about_customers(trial: &Trial<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    if trial.customers.foreign_keys > 0 {
        notes.push(format!(
            "The export has {} that only its own cluster can match. Also give a --backup of that \
             cluster, or a file with the keys themselves.",
            count(trial.customers.foreign_keys, "hashed key")
        ));
    }

    let (_, unfit) = trial.customers.overrides.unfit();
    let unfit = unfit.filter(|stored| stored.record.api == trial.handle.api());
    for limit in BTreeSet::from_iter(unfit.map(|stored| stored.record.limit)) {
        notes.push(format!("Some overrides of `{limit}` do not fit the policy, and are left out."));
    }
    notes
}
