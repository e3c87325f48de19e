//! `POST /v1/explain`, which reports how a request would be decided and why, without charging it.

use std::collections::BTreeSet;

use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_engine::timed_block;
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    Applicability, Explanation, Handle, LimitExplanation, Permissions, REQUESTS, RuleEffect,
    Scratch, version_text,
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
    let (charges, indexes) = request_charges(handle, &explained)?;

    let rule = explained.rule.and_then(|rule| handle.rules().get(usize::from(rule)));
    let undecided = explained
        .limits
        .iter()
        .any(|limit| matches!(limit.applicability, Applicability::CostTooLarge));
    let misses_attribute = |limit: &LimitExplanation| {
        matches!(limit.applicability, Applicability::MissingAttribute(_))
    };
    let missing_attribute_limit =
        explained.limits.iter().position(misses_attribute).filter(|_| rule.is_none());
    let nodes = port.service.peers().peer_count().map_or(DEFAULT_CLUSTER_SIZE, |peers| peers + 1);
    let answer = handle.limits().explain_answer(&explained, nodes);

    let mut readings = Vec::new();
    let mut peeked = peek_by_rank(port, &charges, now, &mut readings);
    if let Ok(decision) = &mut peeked {
        handle.limits().mark_zero_cost_allowed(&indexes, decision, &mut readings);
        timed_block::add_retry_times(decision, &charges, &mut readings, &mut |at, reading| {
            handle.slots().with_attributes(&prepared.request(), |request| {
                let scratch = &mut Scratch::default();
                handle.block_end(indexes[at], reading.cost, request, &context, scratch)
            })
        });
    }

    let decision = match (rule.map(|rule| rule.effect), &peeked) {
        (Some(RuleEffect::Deny), _) => Some(Verdict::Deny),
        (Some(RuleEffect::Bypass), _) => Some(Verdict::Allow),
        (None, _) if missing_attribute_limit.is_some() => Some(Verdict::Deny),
        (None, Ok(decision)) if !undecided => Some(decision.verdict),
        _ => None,
    };
    let binding = peeked.ok().and_then(|decision| decision.binding);
    let binding = binding.filter(|_| rule.is_none() && missing_attribute_limit.is_none());
    let peek = PeekResult {
        now,
        readings,
        decision,
        binding,
        missing_attribute_limit,
        is_decided_by_rule: rule.is_some(),
    };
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

/// Returns the charges of the request, for a caller that accepts any delay, and the index of each
/// charge's limit.
fn request_charges(
    handle: &Handle,
    explained: &Explanation,
) -> Result<(Vec<Charge>, Vec<u16>), HttpError> {
    let charged =
        explained.limits.iter().filter_map(|limit| Some((limit_charge(limit)?, limit.limit)));
    let (mut charges, indexes): (Vec<Charge>, Vec<u16>) = charged.unzip();
    handle.limits().apply_delays(MaxDelay::MAX, &mut charges, &indexes);
    if charges.len() > CHARGES_MAX {
        let found = charges.len();
        let message = format!("at most {CHARGES_MAX} limits may apply to a request, not {found}");
        return Err(HttpError::bad_request("TOO_MANY_ITEMS", message));
    }
    Ok((charges, indexes))
}

struct PeekResult {
    now: Now,
    /// One reading for each limit that has a charge.
    readings: Vec<Reading>,
    decision: Option<Verdict>,
    /// An index into `readings`.
    binding: Option<usize>,
    /// The index, among the explained limits, of the one that denies because an attribute is
    /// missing.
    missing_attribute_limit: Option<usize>,
    is_decided_by_rule: bool,
}

impl PeekResult {
    fn limit_states(
        self,
        port: &AdminPort,
        handle: &Handle,
        explanations: Vec<LimitExplanation>,
    ) -> Vec<LimitState> {
        let Self { now, readings, decision, binding, missing_attribute_limit, is_decided_by_rule } =
            self;

        let mut readings = readings.iter().enumerate();
        let mut limits = Vec::new();
        for (index, explained) in explanations.into_iter().enumerate() {
            let limit = &handle.limits()[usize::from(explained.limit)];
            let charge = limit_charge(&explained);
            let reading = charge.and_then(|_| readings.next());
            let reserved = reserved_units(port, charge);
            let counter = reading.map(|(_, reading)| reading);
            let state =
                LimitState::new(handle, limit, explained.key, explained.active_override, counter);

            let is_binding = reading.is_some_and(|(position, _)| Some(position) == binding);
            let is_charged = decision == Some(Verdict::Allow) && !is_decided_by_rule;
            let is_active_link = limit.chain.is_in_chain()
                && counter.is_some_and(|reading| !reading.is_on_standby());
            limits.push(LimitState {
                why: if is_decided_by_rule {
                    "not evaluated: a rule decides first".to_owned()
                } else {
                    applicability_text(&explained.applicability, counter)
                },
                applies: !is_decided_by_rule && reading.is_some(),
                binds: missing_attribute_limit == Some(index) || is_binding,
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

/// Peeks at `charges` in chain order, as the engine requires, and maps the results back to the
/// original order.
fn peek_by_rank(
    port: &AdminPort,
    charges: &[Charge],
    now: Now,
    readings: &mut Vec<Reading>,
) -> Result<Decision, Refusal> {
    let mut positions: Vec<usize> = (0..charges.len()).collect();
    positions.cold_sort_by_key(|at| {
        (charges[*at].on.chain_position().map_or(0, |position| position.rank), *at)
    });
    let ranked: Vec<Charge> = positions.iter().map(|at| charges[*at]).collect();

    let state = port.service.state();
    let decision =
        state.peek(&ranked, &state.table().pin(), &mut DecisionClock::at(now), readings)?;
    for (at, reading) in positions.iter().zip(readings.clone()) {
        readings[*at] = reading;
    }
    Ok(Decision { binding: decision.binding.map(|binding| positions[binding]), ..decision })
}

fn limit_charge(explained: &LimitExplanation) -> Option<Charge> {
    match explained.applicability {
        Applicability::Charged(charge) => Some(charge),
        _ => None,
    }
}
