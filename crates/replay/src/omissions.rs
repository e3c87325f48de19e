//! Finds *omissions*: fields that the policy reads but that no log line has.
//!
//! Without such a field, a limit may deny nothing and look harmless. The report therefore names the
//! limits that the replay could not evaluate.

use std::collections::BTreeSet;

use serde::Serialize;
use tollkeeper_engine::quota::Kind;
use tollkeeper_policy::{Handle, Limit, Mode, Origin, REQUESTS};

use crate::log::{DURATION, Log};
use crate::policy_run::PolicyRun;
use crate::tally::DenialCause;

#[derive(Serialize, PartialEq)]
pub(crate) struct Omission {
    /// An attribute, a meter or `duration`.
    pub(crate) lacks: String,
    /// The limits that could not be evaluated. May be empty.
    pub(crate) limits: Vec<String>,
    /// A sentence that says what the replay did instead.
    pub(crate) effect: String,
}

impl Omission {
    fn new(missing: &str, handle: &Handle, needs: impl Fn(&Limit) -> bool, effect: &str) -> Self {
        let limits = handle.limits().iter().filter(|limit| limit.mode != Mode::Off && needs(limit));
        let mut limits: Vec<String> = limits.map(|limit| limit.name.to_string()).collect();
        limits.dedup();
        Self { lacks: missing.to_owned(), limits, effect: effect.to_owned() }
    }
}

/// Returns whether the attribute comes from identity records rather than from the request.
fn comes_from_identities(handle: &Handle, name: &str) -> bool {
    let has_identities = handle.identities().next().is_some();
    let follows_from_key = has_identities && ["account", "tier"].contains(&name);
    follows_from_key || handle.account_attributes().any(|known| known == name)
}

/// Returns whether the attribute is part of the limit's key, possibly with a prefix length as in
/// `ip/24`.
fn is_keyed_by(limit: &Limit, name: &str) -> bool {
    limit.keys.names().iter().any(|part| part.split('/').next() == Some(name))
}

pub(crate) fn find(policy_run: &PolicyRun<'_>, log: &Log) -> Vec<Omission> {
    let handle = policy_run.handle;
    let reached = ReachedLimits::from_run(policy_run);

    let mut omissions: Vec<Omission> = policy_run
        .missing_attributes()
        .map(|name| omitted_attribute(policy_run, &reached, name))
        .collect();

    for (meter, name) in (0..).zip(handle.meters()) {
        let mut limits = handle.limits().iter().filter(|limit| limit.pricing.meter == meter);
        if limits.any(|limit| !has_amounts(handle, limit, log)) {
            let effect = "Requests are treated as having a cost of 0 on this meter.";
            omissions.push(Omission::new(
                name,
                handle,
                |limit| limit.pricing.meter == meter,
                effect,
            ));
        }
    }

    if log.stats.with_duration == 0 {
        let effect = "Permits are released immediately.";
        let omission =
            Omission::new(DURATION, handle, |limit| limit.kind() == Kind::Concurrent, effect);
        if !omission.limits.is_empty() {
            omissions.push(omission);
        }
    }

    if !log.has_attribute("path") {
        let needs_path =
            |limit: &Limit| reached.is_unreached(limit) && !is_skipped(policy_run, limit);
        let omission =
            Omission::new("path", handle, needs_path, "Every request is treated as `GET /`.");
        if !omission.limits.is_empty() {
            omissions.push(omission);
        }
    }
    omissions
}

/// The qualified names of the limits that checked at least one request.
struct ReachedLimits(BTreeSet<String>);

impl ReachedLimits {
    fn from_run(policy_run: &PolicyRun<'_>) -> Self {
        let counts = policy_run.tally.customers.iter().flat_map(|customer| &customer.causes);
        let causes: BTreeSet<DenialCause> = counts.map(|counts| counts.cause).collect();
        Self(causes.into_iter().map(|cause| policy_run.cause_name(cause)).collect())
    }

    /// Returns whether `limit` checked no request. False for a fallback limit, which is only used
    /// once an earlier limit is exhausted.
    fn is_unreached(&self, limit: &Limit) -> bool {
        !limit.chain.is_fallback && !self.0.contains(&limit.qualified_name())
    }
}

fn omitted_attribute(policy_run: &PolicyRun<'_>, reached: &ReachedLimits, name: &str) -> Omission {
    let effect = if comes_from_identities(policy_run.handle, name) {
        "The default value is used, if there is one. Pass --identities or --backup to load each \
         key's value."
    } else {
        "Conditions and rules treat the attribute as missing."
    };
    Omission::new(
        name,
        policy_run.handle,
        |limit| needs_attribute(policy_run, reached, limit, name),
        effect,
    )
}

/// Returns whether the lack of the attribute `name` may have prevented `limit` from being
/// evaluated.
fn needs_attribute(
    policy_run: &PolicyRun<'_>,
    reached: &ReachedLimits,
    limit: &Limit,
    name: &str,
) -> bool {
    let is_unreached = reached.is_unreached(limit);
    let for_key = is_keyed_by(limit, name) && is_unreached;
    let for_condition = policy_run.handle.slots().is_in_condition(limit, name)
        && (name == "status" || is_unreached);

    // If the limit's key does not explain why it was skipped, any missing attribute may be the
    // cause.
    let is_key_missing = policy_run.missing_attributes().any(|missing| is_keyed_by(limit, missing));
    let is_unexplained = is_skipped(policy_run, limit) && !is_key_missing;

    for_key || for_condition || is_unexplained
}

fn is_skipped(policy_run: &PolicyRun<'_>, limit: &Limit) -> bool {
    policy_run.skipped_limits.contains(&*limit.name)
}

/// Returns whether the logs provide the limit's cost. For a weighted sum, one meter is enough.
fn has_amounts(handle: &Handle, limit: &Limit, log: &Log) -> bool {
    handle.meters().iter().enumerate().any(|(index, meter)| {
        limit.pricing.reads_meter(index) && (**meter == *REQUESTS || log.has_meter(meter))
    })
}

/// Returns the fields that a gateway would have to log to fix `omissions`.
pub(crate) fn fields_for(policy_run: &PolicyRun<'_>, omissions: &[Omission]) -> Vec<String> {
    omissions.iter().filter_map(|omission| field_for(policy_run.handle, &omission.lacks)).collect()
}

/// Returns the field that would supply `missing`, or `None` if the value comes from the query
/// string or from identity records.
fn field_for(handle: &Handle, missing: &str) -> Option<String> {
    match handle.slot(missing).and_then(|slot| handle.slots().origin(slot)) {
        Some(Origin::Query(_)) => None,
        Some(origin) => Some(origin.carrier().unwrap_or(missing).to_owned()),
        None if comes_from_identities(handle, missing) => None,
        None => Some(missing.to_owned()),
    }
}
