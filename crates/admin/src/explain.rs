//! `POST /v1/explain`, which reports how a request would be decided and why, without charging it.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::decision::{Reading, Verdict};
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    Applicability, Explanation, Handle, LimitExplanation, Permissions, REQUESTS, ResolveError,
    ResolvedCheck, RuleEffect, Scratch, WithRequest, version_text,
};

use super::AdminPort;
use super::bodies::{ExplainReport, LimitState};
use super::limit_state::reserved_units;

/// The number of nodes that a standalone node assumes when it explains quota shares.
const DEFAULT_CLUSTER_SIZE: u64 = 3;

impl ExplainReport {
    /// Returns the text that follows "In a cluster" in a sentence about the decision path.
    pub fn cluster_path_text(&self) -> Option<String> {
        let reason = self.answer_why.as_ref()?;
        // A node denies from its own table, regardless of `answer`.
        let is_denied = self.answer.is_some() && self.decision.as_deref() == Some("deny");
        Some(format!("{}: {reason}", if is_denied { ", if it were allowed" } else { "" }))
    }
}

pub(super) async fn explain(port: &AdminPort, request: HttpRequest) -> HttpResult {
    Ok(respond_json(&explain_check(port, &request, &CheckRequest::parse(&request.body)?)?))
}

/// Explains `check`.
///
/// A meter without a given cost costs 0, which passes even on an exhausted limit and would mislead
/// the operator. If a cost of 1 on such a meter does not fit, the report is for that cost, and says
/// so.
pub(super) fn explain_check(
    port: &AdminPort,
    request: &HttpRequest,
    check: &CheckRequest<'_>,
) -> Result<ExplainReport, HttpError> {
    let original = explain_with_given_costs(port, request, check)?;
    let meters = original.limits.iter().filter_map(|limit| limit.meter.clone());
    let mut meters_without_cost: BTreeSet<String> =
        meters.filter(|meter| meter != REQUESTS).collect();
    for (meter, _) in &check.costs {
        meters_without_cost.remove(meter);
    }
    // A weighted meter derives its cost from other meters.
    for limit in original.limits.iter().filter(|limit| limit.cost > Some(0)) {
        if let Some(meter) = &limit.meter {
            meters_without_cost.remove(meter);
        }
    }
    if meters_without_cost.is_empty() || original.decision.as_deref() != Some("allow") {
        return Ok(original);
    }

    let mut costly = check.clone();
    costly.costs.extend(meters_without_cost.iter().map(|meter| (meter.clone(), 1)));
    let mut report = explain_with_given_costs(port, request, &costly)?;
    let mut is_any_exhausted = false;
    for limit in report.limits.iter_mut().filter(|limit| limit.applies && limit.cost > Some(0)) {
        if let Some(meter) =
            limit.meter.as_ref().filter(|meter| meters_without_cost.contains(*meter))
        {
            limit.why.push_str(&format!(" (no cost was given, so this is for {meter}=1)"));
            is_any_exhausted |= limit.fits == Some(false);
        }
    }
    Ok(if is_any_exhausted { report } else { original })
}

fn explain_with_given_costs(
    port: &AdminPort,
    request: &HttpRequest,
    check: &CheckRequest<'_>,
) -> Result<ExplainReport, HttpError> {
    let loaded = port.service.loaded();
    let prepared = check.prepare(&loaded.policy)?;
    let handle = prepared.handle;
    request.authorize(Permissions::PEEK, handle)?;
    check.reject_unknown_attributes(handle)?;

    let now = port.service.now();
    let context = loaded.context(now);
    let explained = handle.explain(&prepared.request(), &context, &mut Scratch::default());
    let explained = explained.map_err(|error| {
        HttpError::bad_request("BAD_ATTRIBUTE", error.describe(handle).to_string())
    })?;
    let Explanation { resolved, charges, charged_limits, .. } = &explained;
    if charges.len() > CHARGES_MAX {
        let found = charges.len();
        let message = format!("at most {CHARGES_MAX} limits may apply to a request, not {found}");
        return Err(HttpError::bad_request("TOO_MANY_ITEMS", message));
    }

    let nodes = port.service.peers().peer_count().map_or(DEFAULT_CLUSTER_SIZE, |peers| peers + 1);
    let answer = handle.limits().explain_answer(&explained, nodes);

    let state = port.service.state();
    let mut readings = Vec::new();
    let clock = &mut DecisionClock::at(now);
    let mut peeked = state.peek(charges, &state.table().pin(), clock, &mut readings).ok();
    if let Some(decision) = &mut peeked {
        let with_request: WithRequest<'_> =
            &|_, visit| handle.slots().with_attributes(&prepared.request(), visit);
        let check = ResolvedCheck { resolved, charges, limits: charged_limits, with_request };
        handle.finish(check, &context, &mut Scratch::default(), decision, &mut readings);
    }

    let rule = explained.rule.and_then(|rule| handle.rules().get(usize::from(rule)));
    let binding = peeked.and_then(|decision| decision.binding).map(|at| charged_limits[at]);
    let (decision, binding) = match (rule.map(|rule| rule.effect), explained.error) {
        (Some(RuleEffect::Deny), _) => (Some(Verdict::Deny), None),
        (Some(RuleEffect::Bypass), _) => (Some(Verdict::Allow), None),
        (None, Some(ResolveError::BadAttribute { limit, .. })) => (Some(Verdict::Deny), limit),
        (None, Some(_)) => (None, binding),
        (None, None) => (peeked.map(|decision| decision.verdict), binding),
    };
    let readings = charged_limits.iter().copied().zip(readings).collect();
    let peek = PeekResult { now, readings, decision, binding, is_decided_by_rule: rule.is_some() };
    let limits = peek.limit_states(port, handle, explained.limits);

    Ok(ExplainReport {
        api: handle.api().to_owned(),
        decision: decision.map(|verdict| match verdict {
            Verdict::Allow => "allow".to_owned(),
            Verdict::Deny => "deny".to_owned(),
        }),
        rule: rule.map(|rule| format!("{} {}", rule.effect.name(), rule.title())),
        tier: explained.tier,
        account: explained.account,
        answer: answer.from.map(|from| from.name().to_owned()),
        answer_why: loaded.policy.has_answer_key(handle.api()).then_some(answer.reason),
        policy_version: version_text(loaded.policy.version()),
        limits,
    })
}

struct PeekResult {
    now: Now,
    /// The reading of each limit that has a charge, by the limit's index.
    readings: BTreeMap<u16, Reading>,
    decision: Option<Verdict>,
    /// The index of the binding limit, or of the limit that denies because an attribute is missing.
    binding: Option<u16>,
    is_decided_by_rule: bool,
}

impl PeekResult {
    fn limit_states(
        self,
        port: &AdminPort,
        handle: &Handle,
        explanations: Vec<LimitExplanation>,
    ) -> Vec<LimitState> {
        let Self { now, readings, decision, binding, is_decided_by_rule } = self;

        let mut limits = Vec::new();
        for explained in explanations {
            let limit = &handle.limits()[usize::from(explained.limit)];
            let charge = limit_charge(&explained);
            let reserved = reserved_units(port, charge);
            let counter = readings.get(&explained.limit);
            let state =
                LimitState::new(handle, limit, explained.key, explained.active_override, counter);

            let is_charged = decision == Some(Verdict::Allow) && !is_decided_by_rule;
            let is_active_link = limit.chain.is_in_chain()
                && counter.is_some_and(|reading| !reading.is_on_standby());
            limits.push(LimitState {
                why: if is_decided_by_rule {
                    "not evaluated: a rule decides first".to_owned()
                } else {
                    applicability_text(&explained.applicability, counter)
                },
                applies: !is_decided_by_rule && counter.is_some(),
                binds: binding == Some(explained.limit),
                cost: counter.map(|reading| reading.cost),
                pays: is_charged && is_active_link,
                reserved,
                written_off: charge
                    .map_or(0, |charge| port.service.write_offs().written_off_units(&charge, now)),
                ..state
            });
        }
        limits
    }
}

fn applicability_text(part: &Applicability, counter: Option<&Reading>) -> String {
    match counter.map(Reading::delay).filter(|delay| *delay != Nanos::ZERO) {
        Some(delay) => format!(
            "{}; delays the request by {} ms, or denies a caller that cannot wait",
            part,
            delay.get().div_ceil(1_000_000)
        ),
        None => part.to_string(),
    }
}

fn limit_charge(explained: &LimitExplanation) -> Option<Charge> {
    match explained.applicability {
        Applicability::Charged(charge) => Some(charge),
        _ => None,
    }
}
