//! Explains how a request is resolved: whether each limit applies, and with which key and quota.
//!
//! The charges and the error of an explanation come from [`Handle::resolve`]. Resolving stops at a
//! rule or at the first error, and does not say why a limit has no charge, so this module also
//! evaluates each limit by itself.
//!
//! This module also finds the rules that deny a customer, formats resolution errors, and names
//! customers in replays of access logs. Unlike a server, a replay may show the value of any
//! attribute.

use core::fmt;

use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::UNITS_MAX;

use crate::runtime::attributes::address::{self, IP, IPV4_BITS, TEXT_BYTES};
use crate::runtime::attributes::request::{
    BadSlot, Facts, METHOD_SLOT, PATH_SLOT, Request, ValueProblem,
};
use crate::runtime::attributes::resolved::{ResolveError, Resolved};
use crate::runtime::collections::bytes::lossy_text;
use crate::runtime::handle::Handle;
use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::Limit;
use crate::runtime::limit::capacity::keeps_counter;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache, RequestCharges};
use crate::runtime::limit::key::{KeyPart, attribute_in};
use crate::runtime::limit::key_scheme::KeyScheme;
use crate::runtime::limit::name::append;
use crate::runtime::limit::overrides::Override;
use crate::runtime::limit::scratch::Scratch;
use crate::runtime::matching::rules::RuleScope;
use crate::runtime::resolving::call::{Action, Call, Waiting};
use crate::runtime::resolving::partial_request::{PartialRequest, Truth, UnknownPart};
use crate::text::attribute::Origin;
use crate::text::keywords::{AnswerFrom, Mode, RuleEffect};

/// How a handle resolves one request.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// The index of the rule that decides the request, if any.
    pub rule: Option<u16>,
    pub tier: Option<String>,
    /// `None` unless the API maps identities to accounts.
    pub account: Option<String>,
    /// One entry for each limit of the handle, in order.
    pub limits: Vec<LimitExplanation>,
    /// Why the check would not reach the engine, unless a rule decides it.
    pub error: Option<ResolveError>,
    /// The check of a caller that accepts any delay. With a `rule` or an `error`, a check of the
    /// limits that have a charge regardless, whose counters are still of interest.
    pub resolved: Resolved,
    pub charges: Vec<Charge>,
    /// The index of each charge's limit.
    pub charged_limits: Vec<u16>,
}

/// Whether a cluster decides a request from quota shares or through the log, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnswerExplanation {
    /// `None` if the request charges no counter.
    pub from: Option<AnswerFrom>,
    pub reason: String,
}

#[derive(Clone, Debug)]
pub struct LimitExplanation {
    pub limit: u16,
    pub applicability: Applicability,
    /// The name and value of each key part.
    pub key: Vec<(String, String)>,
    pub active_override: Option<Override>,
}

/// Whether a limit applies to a request, or why it does not.
#[derive(Clone, Debug)]
pub enum Applicability {
    Charged(Charge),
    /// `on` does not match.
    NotMatched,
    Excepted,
    Off,
    /// The quota table has no entry for the request.
    NoValue,
    /// The request is free, or has an unusable attribute that does not cause a denial.
    Skipped(String),
    /// The request is denied because an attribute is missing or invalid.
    MissingAttribute(String),
    FallbackNotReached,
    CostTooLarge,
}

impl fmt::Display for Applicability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Charged(_) => f.write_str("applies"),
            Self::NotMatched => f.write_str("does not match the request"),
            Self::Excepted => f.write_str("`except` excludes the request"),
            Self::Off => f.write_str("is off"),
            Self::NoValue => f.write_str("its tables have no value for the request"),
            Self::Skipped(description) => write!(f, "is skipped: {description}"),
            Self::MissingAttribute(description) => write!(f, "denies: {description}"),
            Self::FallbackNotReached => {
                f.write_str("is a fallback that the request does not reach")
            }
            Self::CostTooLarge => f.write_str("the cost exceeds the maximum that can be charged"),
        }
    }
}

/// The titles of the deny rules that affect a customer.
#[derive(Clone, Debug)]
pub struct DenyingRules {
    /// The first rule that matches every request of the customer.
    pub denies_all: Option<String>,
    /// Rules that may match some requests. Empty if `denies_all` is set.
    pub may_deny: Vec<String>,
}

impl Handle {
    /// Explains how `request` would be resolved.
    ///
    /// # Errors
    ///
    /// Fails if the method or path cannot be routed, or if an attribute's value is indeterminate.
    pub fn explain(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<Explanation, ResolveError> {
        self.slots
            .with_attributes(request, |request| self.explain_values(request, context, scratch))
    }

    /// Returns one missing slot for each limit that matches the request but lacks an attribute,
    /// even if the limit skips such requests. Fallbacks and limits that are off are ignored. The
    /// request's [attributes](crate::Slots::with_attributes) must already be extracted.
    pub fn missing_slots(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<u16> {
        let Scratch { route, calendars, .. } = scratch;
        let Ok(facts) = self.facts(request, context, route) else { return Vec::new() };
        let mut cache = RequestCache::new(calendars);

        let mut slots = Vec::new();
        for limit in &self.limits {
            if limit.chain.is_fallback || limit.mode == Mode::Off || !limit.scope.includes(&facts) {
                continue;
            }
            let charge = limit.charge_for_check(&facts, context, &mut cache);
            if let Err(ChargeError::Value(BadSlot { slot, problem: ValueProblem::Missing })) =
                charge
            {
                slots.push(slot);
            }
        }
        slots
    }

    fn explain_values(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<Explanation, ResolveError> {
        let (mut charges, mut charged_limits) = (Vec::new(), Vec::new());
        let call = Call::new(*request, Action::Check(Waiting::ANY_DELAY));
        let check = self.resolve(call, context, scratch, &mut charges, &mut charged_limits);
        let check = check.map(|check| check.resolved);

        let Scratch { route, calendars, .. } = scratch;
        let facts = self.facts(request, context, route)?;
        self.check_indeterminate(None, &facts, context)?;
        let rule = self.rule_for(&facts, context)?;

        let mut cache = RequestCache::new(calendars);
        let mut limits = Vec::new();
        for (index, limit) in self.limits.iter().enumerate() {
            limits.push(LimitExplanation {
                limit: index as u16,
                applicability: self.applicability(limit, &facts, context, &mut cache),
                key: limit.keys.named_values(&facts),
                active_override: limit.active_override(&facts, context),
            });
        }

        // An unknown client address fails a limit that would otherwise not match, or have a charge.
        if let Err(ResolveError::BadAttribute { limit: Some(index), slot, problem }) = check {
            limits[usize::from(index)].applicability =
                Applicability::MissingAttribute(self.describe_problem(slot, problem));
        }

        let (resolved, refusing) = match check {
            Ok(resolved) if rule.is_none() => (resolved, None),
            _ => {
                let found =
                    RequestCharges { count: 0, charges: &mut charges, limits: &mut charged_limits };
                let refusing =
                    self.limits.collect_charges(&limits, &facts, context, &mut cache, found);
                let resolved =
                    Resolved { count: charges.len(), has_zero_cost: true, ..Resolved::empty(0, 0) };
                self.apply_waiting(Waiting::ANY_DELAY, &resolved, &mut charges, &charged_limits);
                (resolved, refusing)
            }
        };
        self.limits.explain_chains(&charges, &charged_limits, refusing, &mut limits);

        Ok(Explanation {
            rule,
            tier: facts.tier_name.map(lossy_text),
            account: facts.account.map(lossy_text),
            limits,
            error: check.err(),
            resolved,
            charges,
            charged_limits,
        })
    }

    /// Returns how `limit` treats the request, regardless of whether a chain reaches the limit.
    fn applicability(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Applicability {
        if limit.scope.on.as_ref().is_some_and(|on| !on.matches(facts)) {
            return Applicability::NotMatched;
        }
        if limit.scope.except.matches(facts) {
            return Applicability::Excepted;
        }

        match limit.charge_for_check(facts, context, cache) {
            Ok(Some(charge)) => Applicability::Charged(charge),
            Ok(None) if limit.mode_for(facts, context) == Mode::Off => Applicability::Off,
            Ok(None) if limit.pricing.is_zero_cost_check(facts) => {
                Applicability::Skipped("the request is free".to_owned())
            }
            Ok(None) => Applicability::NoValue,
            Err(ChargeError::CostTooLarge(_)) => Applicability::CostTooLarge,
            Err(ChargeError::Value(BadSlot { slot, problem })) => {
                let description = self.describe_problem(slot, problem);
                let is_enforced = limit.mode_on_problem(problem, facts, context) == Mode::Enforce
                    && !limit.is_optional_for_check(problem, facts, context);
                let only_ends_chain = limit.chain.is_fallback && problem == ValueProblem::Missing;
                if is_enforced && !only_ends_chain {
                    Applicability::MissingAttribute(description)
                } else {
                    Applicability::Skipped(description)
                }
            }
        }
    }

    /// Returns the deny rules that affect the customer whom `request` partially describes, such as
    /// `user=ann`. The customer's requests may have any route and any other attributes.
    pub fn denying_rules(&self, request: &Request<'_>, context: &Context<'_>) -> DenyingRules {
        if self.allows_all(context) {
            return DenyingRules { denies_all: None, may_deny: Vec::new() };
        }
        self.slots.with_attributes(request, |request| self.find_denying_rules(request, context))
    }

    fn find_denying_rules(&self, request: &Request<'_>, context: &Context<'_>) -> DenyingRules {
        let mut scratch = Scratch::default();
        let has_route = request.value(METHOD_SLOT).is_some() && request.value(PATH_SLOT).is_some();
        let routed = self.facts(request, context, &mut scratch.route).ok().filter(|_| has_route);
        let facts = routed.unwrap_or_else(|| self.subject_facts(request, context));
        let customer =
            PartialRequest { handle: self, facts: &facts, unknown: UnknownPart::Unspecified };

        let mut may_deny = Vec::new();
        for (rule, RuleScope { when, unless }) in self.rules.iter().zip(&self.rules.scopes) {
            match (rule.effect, customer.matches_unless(when.as_ref(), unless)) {
                (RuleEffect::Deny, Truth::Yes) => {
                    return DenyingRules { denies_all: Some(rule.title()), may_deny: Vec::new() };
                }
                (RuleEffect::Deny, Truth::Maybe) => may_deny.push(rule.title()),
                _ => {}
            }
        }
        DenyingRules { denies_all: None, may_deny }
    }

    /// Returns whether the request or a record supplies a value for `slot`, even an unusable one.
    pub fn has_value(&self, slot: u16, request: &Request<'_>, context: &Context<'_>) -> bool {
        let facts = self.subject_facts(request, context);
        if self.tiers.slot == Some(slot) {
            facts.specifies_tier
        } else {
            facts.value(slot).is_some()
        }
    }

    /// Replaces `name` with the name of the request's customer.
    ///
    /// The name comes from the key of `limit`, or else from the first key whose attributes the
    /// request has, or else from `ip`.
    pub fn write_customer(
        &self,
        limit: Option<&Limit>,
        request: &Request<'_>,
        context: &Context<'_>,
        ip: Option<&[u8]>,
        name: &mut Vec<u8>,
    ) {
        let facts = self.subject_facts(request, context);
        for limit in limit.into_iter().chain(&self.limits) {
            if limit.keys.write_customer(&facts, name) {
                return;
            }
        }

        name.clear();
        if let Some(ip) = ip {
            append(name, 0, IP, address::canonicalize(ip, &mut [0; TEXT_BYTES]));
        }
    }

    pub fn tier_name(&self, resolved: &Resolved) -> Option<&str> {
        self.tiers().nth(resolved.tier?.into())
    }

    /// Returns whether an override sets the quota of the counter `key`.
    pub fn is_overridden(
        &self,
        limit: &Limit,
        key: Key,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> bool {
        let Some(overrides) = context.overrides else { return false };

        let facts = self.subject_facts(request, context);
        let found = limit.find_override(overrides, key, &facts, context.now);
        found.is_some_and(|found| found.quota.is_some())
    }

    pub(crate) fn describe_problem(&self, slot: u16, found: ValueProblem) -> String {
        let name = self.slots.get(usize::from(slot)).map_or("?", |slot| &*slot.name);
        let origin =
            self.slots.origin(slot.into()).map_or(String::new(), |origin| format!(" ({origin})"));

        match found {
            ValueProblem::Missing
                if self.account.as_ref().is_some_and(|slots| slots.account == slot) =>
            {
                let identities: Vec<&str> = self.identities().collect();
                let identities = identities.join(" or ");
                format!("attribute `{name}` is missing, and none is recorded for {identities}")
            }
            ValueProblem::Missing => format!("attribute `{name}`{origin} is missing"),
            ValueProblem::Ambiguous
                if let Some(Origin::Query(parameter)) = self.slots.origin(slot.into()) =>
            {
                format!(
                    "attribute `{name}`{origin} has several values, or is ambiguous; send \
                     `{parameter}` once, and no similar name such as `{parameter}[]` or \
                     `{parameter}[0]`"
                )
            }
            ValueProblem::Ambiguous => {
                format!("attribute `{name}`{origin} has several values, or is ambiguous")
            }
            ValueProblem::Invalid if self.is_number(slot) => {
                let record = if self.is_account_attribute(slot) {
                    ", also in the account's record"
                } else {
                    ""
                };
                format!("attribute `{name}`{origin} must be a whole number{record}")
            }
            ValueProblem::Invalid => {
                format!("attribute `{name}`{origin} has a value that is not allowed")
            }
            ValueProblem::TooLong { bytes, bytes_max } => {
                format!("attribute `{name}` must have at most {bytes_max} bytes, but has {bytes}")
            }
        }
    }
}

impl Limits {
    /// Appends the charges of the explained limits, with the fallbacks that their chains reach.
    /// Returns the fallback that would fail the request, if any.
    fn collect_charges(
        &self,
        explained: &[LimitExplanation],
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
        mut collected: RequestCharges<'_>,
    ) -> Option<u16> {
        for (found, limit) in explained.iter().zip(self) {
            if let Applicability::Charged(charge) = found.applicability
                && !limit.chain.is_fallback
            {
                collected.charges.push(charge);
                collected.limits.push(found.limit);
                collected.count += 1;
            }
        }

        match self.append_links(facts, context, cache, collected) {
            Err(ResolveError::BadAttribute { limit, .. }) => limit,
            Err(ResolveError::CostTooLarge { limit, .. }) => Some(limit),
            _ => None,
        }
    }

    /// Gives the links their chain positions, and marks the fallbacks that no chain reaches.
    fn explain_chains(
        &self,
        charges: &[Charge],
        limits: &[u16],
        refusing: Option<u16>,
        explained: &mut [LimitExplanation],
    ) {
        let links = explained.iter_mut().zip(self).filter(|(_, limit)| limit.chain.is_in_chain());
        for (found, limit) in links {
            let would_decide = matches!(
                found.applicability,
                Applicability::Charged(_)
                    | Applicability::MissingAttribute(_)
                    | Applicability::CostTooLarge
            );
            if let Some(position) = limits.iter().position(|index| *index == found.limit) {
                found.applicability = Applicability::Charged(charges[position]);
            } else if would_decide && limit.chain.is_fallback && refusing != Some(found.limit) {
                found.applicability = Applicability::FallbackNotReached;
            }
        }
    }

    /// Explains whether a cluster of `nodes` nodes could decide the check from quota shares,
    /// assuming that it has no idempotency key.
    pub fn explain_answer(&self, explained: &Explanation, nodes: u64) -> AnswerExplanation {
        let mut shares = Vec::new();
        let mut reasons = Vec::new();
        let mut charges_nothing = explained.rule.is_some();

        for (limit, explanation) in self.iter().zip(&explained.limits) {
            match &explanation.applicability {
                Applicability::Charged(charge) if keeps_counter(&charge.quota) => {
                    reasons.extend(limit.log_required_reason(
                        charge,
                        explanation.active_override,
                        nodes,
                    ));
                    if let Some(share) = limit.share {
                        let units = limit.capacity.quota_context.measure.format_amount(share.units);
                        shares.push(format!("{units} of `{}`", limit.qualified_name()));
                    }
                }
                Applicability::MissingAttribute(_) | Applicability::CostTooLarge => {
                    charges_nothing = true
                }
                _ => {}
            }
        }

        let (from, reason) = if charges_nothing || (shares.is_empty() && reasons.is_empty()) {
            (None, "`answer` makes no difference, because no counter is charged".to_owned())
        } else if reasons.is_empty() {
            let reason = format!(
                "from memory, while each counter is far from its limit and the check has no \
                 request id (idempotency key); a node's quota share is {}",
                shares.join(", ")
            );
            (Some(AnswerFrom::Memory), reason)
        } else {
            (Some(AnswerFrom::Log), format!("through the Raft log, because {}", reasons.join("; ")))
        };
        AnswerExplanation { from, reason }
    }
}

impl KeyScheme {
    /// Replaces `name` with the key's attributes. Returns `false` if the key has none or one is
    /// missing.
    fn write_customer(&self, facts: &Facts<'_>, name: &mut Vec<u8>) -> bool {
        name.clear();
        for (part, attribute) in self.parts.iter().zip(&self.names) {
            let (KeyPart::Slot(slot) | KeyPart::Ip(slot) | KeyPart::Address { slot, .. }) = part
            else {
                continue;
            };
            let Some(value) = facts.value(*slot) else { return false };
            let attribute = attribute_in(attribute);

            match part {
                KeyPart::Address { bits, .. }
                    if (bits.v4 < IPV4_BITS || value.contains(&b':'))
                        && let Some(address) = address::parse(value) =>
                {
                    append(name, 0, attribute, address::network_text(address, *bits).as_bytes());
                }
                _ => append(name, 0, attribute, part.canonical_value(value, &mut [0; TEXT_BYTES])),
            }
        }
        !name.is_empty()
    }
}

impl ResolveError {
    /// Returns a human-readable message. `handle` must be the one that returned this error.
    pub fn describe<'a>(&'a self, handle: &'a Handle) -> impl fmt::Display + 'a {
        ResolveErrorDisplay { error: self, handle }
    }

    pub fn missing_attribute<'h>(&self, handle: &'h Handle) -> Option<&'h str> {
        match *self {
            Self::BadAttribute { slot, problem: ValueProblem::Missing, .. } => {
                handle.slots.get(usize::from(slot)).map(|slot| &*slot.name)
            }
            _ => None,
        }
    }
}

struct ResolveErrorDisplay<'a> {
    error: &'a ResolveError,
    handle: &'a Handle,
}

impl fmt::Display for ResolveErrorDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit_name = |index: u16| {
            self.handle.limits.get(usize::from(index)).map_or("?", |limit| &*limit.name)
        };
        match *self.error {
            ResolveError::BadAttribute { limit, slot, problem } => {
                f.write_str(&self.handle.describe_problem(slot, problem))?;
                match limit {
                    Some(limit) => write!(f, "; limit `{}` needs it", limit_name(limit)),
                    None if matches!(problem, ValueProblem::Invalid | ValueProblem::Ambiguous) => {
                        write!(f, "; a rule needs it")
                    }
                    None => write!(f, "; routing needs it"),
                }
            }
            ResolveError::CostTooLarge { limit, found: problem } => write!(
                f,
                "an amount of {problem} costs more than {UNITS_MAX} units of limit `{}`",
                limit_name(limit)
            ),
            ResolveError::TooManyLimits { found: problem } => {
                write!(f, "at most {CHARGES_MAX} limits may apply to a request, but {problem} do")
            }
            ResolveError::UnknownPayer { limit } => write!(
                f,
                "`{}` may have paid in place of another limit; specify the limit to adjust",
                limit_name(limit)
            ),
            ResolveError::LimitOff => f.write_str(
                "the limit is off for this key, so this call has refunded nothing: send it again \
                 once the limit is on, with the same request id if it has one",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use crate::testing::{EXAMPLES, compile};

    /// An explanation has the charges that resolving gives.
    #[test]
    fn an_explanation_agrees_with_resolving() {
        const PATHS: [(&str, &str, &str); 8] = [
            ("media", "POST", "/v1/images/7/cancel"),
            ("media", "POST", "/v1/files"),
            ("chat", "GET", "/mave/chat"),
            ("generate", "POST", "/aud2video"),
            ("vault", "POST", "/upload/stream-batch"),
            ("studio", "POST", "/auth/login"),
            ("llm", "POST", "/v1/responses"),
            ("github", "GET", "/search/code"),
        ];
        const VALUES: [&str; 9] =
            ["", "free", "pro", "premium", "enterprise", "session", "192.0.2.1", "token", "x"];
        let policy = compile(&EXAMPLES);
        let value = prop::option::of(prop::sample::select(&VALUES[..]));
        proptest!(|(values in prop::collection::vec(value, 24))| {
            for (api, method, path) in PATHS {
                let handle = policy.find_handle(api, None).unwrap();
                let mut found: Vec<Option<&[u8]>> =
                    values.iter().map(|value| value.map(str::as_bytes)).collect();
                (found[0], found[1]) = (Some(method.as_bytes()), Some(path.as_bytes()));
                found.truncate(handle.slots().len());
                let request = Request { values: &found, costs: &[] };
                let context = Context::default();
                let scratch = &mut Scratch::default();
                let explained = handle.explain(&request, &context, scratch).unwrap();
                let (mut charges, mut limits) = (Vec::new(), Vec::new());
                let resolved =
                    handle.resolve_matching(&request, &context, scratch, &mut charges, &mut limits);
                let charged: Vec<(u16, Charge)> = explained.limits.iter().filter_map(|limit| {
                    let Applicability::Charged(charge) = limit.applicability else { return None };
                    Some((limit.limit, charge))
                }).collect();
                let lacks = |limit: &LimitExplanation| {
                    matches!(limit.applicability, Applicability::MissingAttribute(_) | Applicability::CostTooLarge)
                };
                match resolved {
                    Ok(resolved) if resolved.rule.is_some() => {
                        prop_assert_eq!(resolved.rule, explained.rule);
                    }
                    Ok(_) => {
                        let resolved: Vec<_> = limits.into_iter().zip(charges).collect();
                        prop_assert_eq!(format!("{charged:?}"), format!("{resolved:?}"));
                    }
                    Err(_) => prop_assert!(explained.limits.iter().any(lacks)),
                }
            }
        });
    }
}
