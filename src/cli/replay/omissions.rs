//! Finds what a policy needs and no request of the logs has.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::engine::quota::Kind;
use crate::policy::{Handle, Limit, Mode, Origin, REQUESTS};

use super::log::{DURATION, Log};
use super::policy_run::PolicyRun;
use super::tally::DenialCause;

/// Something that the policy needs, and that no request of the log has.
#[derive(Serialize, PartialEq)]
pub(super) struct Omission {
    /// An attribute, a meter or `duration`.
    pub(super) lacks: String,
    /// The limits that could not be replayed without it.
    pub(super) limits: Vec<String>,
    /// What the replay has done in its place.
    pub(super) effect: String,
}

impl Omission {
    fn new(missing: &str, handle: &Handle, needs: impl Fn(&Limit) -> bool, effect: &str) -> Self {
        let limits = handle.limits().iter().filter(|limit| limit.mode != Mode::Off && needs(limit));
        let mut limits: Vec<String> = limits.map(|limit| limit.name.to_string()).collect();
        limits.dedup();
        Self { lacks: missing.to_owned(), limits, effect: effect.to_owned() }
    }
}

/// Whether operators record an attribute, so that a gateway need not log it.
fn is_recorded(handle: &Handle, name: &str) -> bool {
    let has_identities = handle.identities().next().is_some();
    let follows_from_key = has_identities && ["account", "tier"].contains(&name);
    follows_from_key || handle.account_attributes().any(|known| known == name)
}

/// Whether a limit has a counter for each value of an attribute, or for each network, as in
/// `ip/24`.
fn is_keyed_by(limit: &Limit, name: &str) -> bool {
    limit.keys.names().iter().any(|part| part.split('/').next() == Some(name))
}

/// All that one policy needs and the log lacks.
pub(super) fn find(policy_run: &PolicyRun<'_>, log: &Log) -> Vec<Omission> {
    let handle = policy_run.handle;
    let reached = ReachedLimits::from_trial(policy_run);

    let mut omissions: Vec<Omission> = policy_run
        .missing_attributes()
        .map(|name| omitted_attribute(policy_run, &reached, name))
        .collect();

    for (meter, name) in (0..).zip(handle.meters()) {
        let mut limits = handle.limits().iter().filter(|limit| limit.pricing.meter == meter);
        if limits.any(|limit| !has_amounts(handle, limit, log)) {
            let effect = "Requests cost nothing there.";
            omissions.push(Omission::new(
                name,
                handle,
                |limit| limit.pricing.meter == meter,
                effect,
            ));
        }
    }

    if log.stats.with_duration == 0 {
        let effect = "Permits are given back at once.";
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
            Omission::new("path", handle, needs_path, "Every request is taken for `GET /`.");
        if !omission.limits.is_empty() {
            omissions.push(omission);
        }
    }
    omissions
}

/// The names of the limits that have counted some request.
struct ReachedLimits(BTreeSet<String>);

impl ReachedLimits {
    fn from_trial(policy_run: &PolicyRun<'_>) -> Self {
        let counts = policy_run.tally.customers.iter().flat_map(|customer| &customer.causes);
        let causes: BTreeSet<DenialCause> = counts.map(|counts| counts.cause).collect();
        Self(causes.into_iter().map(|cause| policy_run.cause_name(cause)).collect())
    }

    /// Whether a limit has counted nothing. For a fallback, that is normal.
    fn is_unreached(&self, limit: &Limit) -> bool {
        !limit.chain.is_fallback && !self.0.contains(&limit.qualified_name())
    }
}

fn omitted_attribute(policy_run: &PolicyRun<'_>, reached: &ReachedLimits, name: &str) -> Omission {
    let effect = if is_recorded(policy_run.handle, name) {
        "It has its default, if there is one. --identities or --backup give each key its own."
    } else {
        "Conditions and rules see requests without it."
    };
    Omission::new(
        name,
        policy_run.handle,
        |limit| needs_attribute(policy_run, reached, limit, name),
        effect,
    )
}

/// Whether the lack of an attribute may be why a limit could not be replayed.
fn needs_attribute(
    policy_run: &PolicyRun<'_>,
    reached: &ReachedLimits,
    limit: &Limit,
    name: &str,
) -> bool {
    let is_missed = reached.is_unreached(limit);
    let for_key = is_keyed_by(limit, name) && is_missed;
    let for_condition =
        policy_run.handle.slots().is_in_condition(limit, name) && (name == "status" || is_missed);

    // If its key does not explain why a limit was left out, any lacking attribute may.
    let is_key_missing = policy_run.missing_attributes().any(|missing| is_keyed_by(limit, missing));
    let is_unexplained = is_skipped(policy_run, limit) && !is_key_missing;

    for_key || for_condition || is_unexplained
}

fn is_skipped(policy_run: &PolicyRun<'_>, limit: &Limit) -> bool {
    policy_run.skipped_limits.contains(&*limit.name)
}

/// Whether the logs tell what a limit charges. One meter is enough to replay a weighted sum.
fn has_amounts(handle: &Handle, limit: &Limit, log: &Log) -> bool {
    handle.meters().iter().enumerate().any(|(index, meter)| {
        limit.pricing.reads_meter(index) && (**meter == *REQUESTS || log.has_meter(meter))
    })
}

/// What a gateway must log for the omissions, under the names by which a replay finds it.
pub(super) fn fields_for(policy_run: &PolicyRun<'_>, omissions: &[Omission]) -> Vec<String> {
    omissions.iter().filter_map(|omission| field_for(policy_run.handle, &omission.lacks)).collect()
}

fn field_for(handle: &Handle, missing: &str) -> Option<String> {
    match handle.slot(missing).and_then(|slot| handle.slots().origin(slot)) {
        Some(Origin::Query(_)) => None,
        Some(origin) => Some(origin.carrier().unwrap_or(missing).to_owned()),
        None if is_recorded(handle, missing) => None,
        None => Some(missing.to_owned()),
    }
}
