//! Validates and applies the policy in Helm's values.

use serde_json::json;

use crate::cli::policy::{DUMMY_SEED, load_with_files};
use crate::cli::{print_output, warn};

use super::ChartError;
use super::pods::{Pod, Revision};

/// The ConfigMap key that holds the policy.
const POLICY_FILE: &str = "policy.toml";

/// The origin recorded for a policy that a job applies.
const ORIGIN: &str = "Helm's values";

/// Prefixes of the origins of policies that came from the chart. A cluster's first policy is either
/// the pods' file or the built-in example.
const VALUES_ORIGIN_PREFIXES: [&str; 3] =
    [ORIGIN, "/etc/tollkeeper/policy.toml", "built-in example"];

/// Returns the revision's policy, or `None` if the values have none.
pub(super) fn read_text(revision: &Revision) -> Result<Option<String>, ChartError> {
    Ok(revision.read_key(POLICY_FILE)?.filter(|text| !text.is_empty()))
}

/// Compiles the revision's policy and runs its tests.
pub(super) fn check(revision: &Revision) -> Result<(), ChartError> {
    let refused = |reason: &str| ChartError::Refused(format!("the value `policy` {reason}"));
    let path = revision.directory.join(POLICY_FILE);
    let (policy, _) = load_with_files(&path, &DUMMY_SEED).map_err(|error| {
        let _ = error.print();
        refused("is not valid")
    })?;
    if policy.run_tests().tests.iter().any(|test| !test.failures.is_empty()) {
        return Err(refused("fails its tests; `tollkeeper policy test` shows which"));
    }
    Ok(())
}

pub(super) fn apply(revision: &Revision, text: &str) -> Result<(), ChartError> {
    let body = json!({ "origin": ORIGIN, "files": [{ "name": POLICY_FILE, "text": text }] });
    ready_pod(revision)?.post("/v1/policy", &body)?;
    print_output("the policy is in force");
    Ok(())
}

/// Applies the revision's policy unless it is already in force. With `keeps_applied`, the current
/// policy stays if it may have come from `policy apply`.
pub(super) fn replace(revision: &Revision, keeps_applied: bool) -> Result<(), ChartError> {
    let Some(text) = read_text(revision)? else { return Ok(()) };
    let pod = ready_pod(revision)?;
    let in_force = match pod.policy() {
        Ok(in_force) => in_force,
        Err(error) if keeps_applied && pod.is_ready() => {
            warn(&format!("keeping the active policy, because this job cannot read it: {error}"));
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    if matches!(&in_force.files[..], [file] if file.text == text) {
        return Ok(());
    }

    let origin = crate::admin::humanize::printable_label(&in_force.origin);
    if keeps_applied && !VALUES_ORIGIN_PREFIXES.iter().any(|start| origin.starts_with(start)) {
        warn(&format!("the policy from {origin} stays in force until the value `policy` changes"));
        return Ok(());
    }
    apply(revision, &text)
}

fn ready_pod(revision: &Revision) -> Result<&Pod, ChartError> {
    let no_ready_pod = || ChartError::Retryable("no pod is ready to accept the policy".to_owned());
    revision.pods.iter().find(|pod| pod.is_ready()).ok_or_else(no_ready_pod)
}
