//! Judges a policy change by the outcomes before and after it. No I/O.
//!
//! Only the APIs that the change touches can fail the policy. Each of their limits is judged
//! separately, so that a rare route is not lost in the average.

use crate::admin::bodies::{
    ApiOutcomes, LimitOutcomes, PolicyOutcomes, RequestCounts, SampledKeys, TrafficCounts,
};

use super::finding::{
    Finding, REQUESTS_MIN, find_rise, judge_requests, percent_failed, rise_points, worst,
};
use super::keys::KeyEvidence;
use super::scope::{ApiScope, LimitChange, LimitScope, Scope};

pub(super) struct Evidence<'a> {
    /// `None` if the earlier traffic is no longer known.
    pub(super) before: Option<&'a PolicyOutcomes>,
    pub(super) after: &'a PolicyOutcomes,
    /// Whether the time of the watch is up.
    pub(super) is_final: bool,
}

/// One API's part of the outcomes.
#[derive(Clone, Copy)]
struct ApiView<'a> {
    checks: RequestCounts,
    outcomes: Option<&'a ApiOutcomes>,
}

impl Evidence<'_> {
    /// Returns `None` if the policy passes.
    pub(super) fn judge(&self, scope: &Scope) -> Option<Finding> {
        let before = self.before.map(|before| &before.requests);
        let mut findings = Vec::from_iter(judge_traffic(scope, before, &self.after.requests));
        for (name, api) in &scope.apis {
            if api.has_matching_changes {
                findings.extend(self.judge_failures(name, "rule denials", |api| api.rule_denials));
            }
            findings.extend(self.judge_failures(name, "invalid checks", |api| api.invalid));
            findings.extend(self.judge_limits(name, api));
        }
        worst(findings)
    }

    /// Describes each API whose failures rose, whatever the reason.
    pub(super) fn rises(&self, scope: &Scope) -> Vec<String> {
        let rise = |(api, after): (&String, &RequestCounts)| {
            let before = ApiView::new(self.before?, api).checks;
            let subject = format!("denials and errors of `{api}`");
            let (text, is_certain) = find_rise(&subject, Some(before), *after)?;
            let reason = if scope.apis.contains_key(api) {
                "few of its callers are known to be affected"
            } else {
                "the change does not touch that API"
            };
            is_certain.then(|| format!("{text}, but {reason}"))
        };
        self.after.requests.apis.iter().filter_map(rise).collect()
    }

    /// Judges failures that have no key. They are compared with the allowed checks, so that an
    /// attacker whom a limit denies does not hide them.
    fn judge_failures(
        &self,
        api: &str,
        kind: &str,
        failures: fn(&ApiOutcomes) -> u64,
    ) -> Option<Finding> {
        let share = |ApiView { checks, outcomes }: ApiView<'_>| {
            let failed = outcomes.map_or(0, failures).min(checks.failed);
            let allowed = checks.requests.saturating_sub(checks.failed);
            RequestCounts { requests: allowed.saturating_add(failed), failed }
        };
        let before = self.before.map(|before| ApiView::new(before, api));
        let after = ApiView::new(self.after, api);
        let (text, is_certain) =
            find_rise(&format!("{kind} of `{api}`"), before.map(share), share(after))?;

        // A new rule may only deny what a limit used to deny.
        let allows_less = before.is_none_or(|before| {
            let percent_allowed = 100.0 - percent_failed(before.checks);
            find_rise("", Some(before.checks), after.checks)
                .is_some_and(|(_, is_certain)| is_certain)
                || rise_points(before.checks, after.checks) > percent_allowed * 0.9
        });
        Some(Finding::from_evidence(text, is_certain && allows_less))
    }

    fn judge_limits(&self, api: &str, scope: &ApiScope) -> Vec<Finding> {
        let before = self.before.map(|before| ApiView::new(before, api));
        let after = ApiView::new(self.after, api);
        let idle = LimitOutcomes::default();
        let mut findings = Vec::new();
        for (name, limit) in &scope.limits {
            let title = format!("{api}.{name}");
            let outcomes = after.limit(name).unwrap_or(&idle);
            if limit.change != LimitChange::Unchanged {
                findings.extend(judge_invalid(&title, name, before, after, outcomes));
            }

            let earlier = |name: &String| Some(&before?.limit(name)?.keys);
            let evidence = KeyEvidence {
                after: &outcomes.keys,
                after_seconds: self.after.seconds,
                before: earlier(name).filter(|_| limit.predecessors.contains(name)),
                predecessors: limit.predecessors.iter().filter_map(earlier).collect(),
                before_seconds: self.before.map(|before| before.seconds),
                was_api_idle: before.is_none_or(|before| before.checks.requests == 0),
                is_final: self.is_final,
            };
            findings.extend(if limit.is_per_customer {
                evidence.judge(&title, limit.change)
            } else {
                judge_shared_counters(&title, limit, &evidence)
            });
        }
        findings
    }
}

impl<'a> ApiView<'a> {
    fn new(outcomes: &'a PolicyOutcomes, api: &str) -> Self {
        let checks = outcomes.requests.apis.get(api).copied().unwrap_or_default();
        Self { checks, outcomes: outcomes.apis.get(api) }
    }

    fn limit(self, name: &str) -> Option<&'a LimitOutcomes> {
        self.outcomes?.limits.get(name)
    }
}

/// Judges the errors of each protocol, and whether the changed APIs had enough checks.
fn judge_traffic(
    scope: &Scope,
    before: Option<&TrafficCounts>,
    after: &TrafficCounts,
) -> Option<Finding> {
    let protocols = after.protocols.iter().filter(|(name, _)| scope.judges_protocol(name));
    let errors = protocols.filter_map(|(name, after)| {
        let before = before.map(|before| before.protocols.get(name).copied().unwrap_or_default());
        judge_requests(&format!("errors of the {name} protocol"), before, *after)
    });

    let changed = scope.apis.iter().filter(|(_, api)| !api.is_new).map(|(name, _)| {
        (format!("`{name}`"), after.apis.get(name).map_or(0, |counts| counts.requests))
    });
    let idle = changed.chain([("the policy".to_owned(), total_checks(after))]);
    let idle = idle.filter(|(_, checks)| *checks < REQUESTS_MIN);
    worst(errors.chain(idle.map(|(subject, checks)| Finding::too_few_checks(&subject, checks))))
}

pub(super) fn total_checks(counts: &TrafficCounts) -> u64 {
    counts.apis.values().map(|counts| counts.requests).fold(0, u64::saturating_add)
}

/// Judges the checks that lack an attribute for one limit.
fn judge_invalid(
    title: &str,
    name: &str,
    before: Option<ApiView<'_>>,
    after: ApiView<'_>,
    outcomes: &LimitOutcomes,
) -> Option<Finding> {
    let share = |limit: &LimitOutcomes| RequestCounts {
        requests: limit.allowed.saturating_add(limit.invalid),
        failed: limit.invalid,
    };
    let earlier = before.map(|before| before.limit(name).map(share).unwrap_or_default());
    let (text, is_certain) =
        find_rise(&format!("invalid checks of `{title}`"), earlier, share(outcomes))?;

    // A check counts only for the first limit that rejects it, which a new limit may change.
    let api_percent = |ApiView { checks, outcomes }: ApiView<'_>| {
        percent_failed(RequestCounts { failed: outcomes.map_or(0, |api| api.invalid), ..checks })
    };
    let is_new = before.is_none_or(|before| {
        before.limit(name).is_some() || api_percent(after) > 2.0 * api_percent(before)
    });
    Some(Finding::from_evidence(text, is_certain && is_new))
}

/// Judges a limit whose callers share their counters, by its requests.
fn judge_shared_counters(
    title: &str,
    limit: &LimitScope,
    evidence: &KeyEvidence<'_>,
) -> Option<Finding> {
    let share = |keys: &SampledKeys| {
        keys.iter().fold(RequestCounts::default(), |sum, (_, key)| RequestCounts {
            requests: sum.requests.saturating_add(key.allowed).saturating_add(key.denied),
            failed: sum.failed.saturating_add(key.denied),
        })
    };
    let after = share(evidence.after);
    if limit.change == LimitChange::Direct && after.requests < REQUESTS_MIN {
        return Some(Finding::too_few_checks(&format!("`{title}`"), after.requests));
    }

    let highest = || {
        let shares = evidence.predecessors.iter().map(|keys| share(keys));
        shares.max_by(|a, b| percent_failed(*a).total_cmp(&percent_failed(*b)))
    };
    let before = evidence.before.map(share).or_else(highest).unwrap_or_default();
    let before = evidence.before_seconds.map(|_| before);
    let finding = judge_requests(&format!("denials by `{title}`"), before, after)?;
    let is_outage = before.is_some() && percent_failed(after) > 50.0;
    (limit.change != LimitChange::Unchanged || is_outage).then_some(finding)
}
