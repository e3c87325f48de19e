//! Finds the `deny` or `bypass` rule that answers a request.

use std::sync::Arc;

use tollkeeper_engine::decision::{Decision, Verdict};
use tollkeeper_engine::time::Now;

use crate::runtime::attributes::address;
use crate::runtime::attributes::request::{Facts, ValueProblem};
use crate::runtime::attributes::resolved::{ResolveError, Resolved};
use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::text::keywords::RuleEffect;

use super::matcher::Matcher;

/// The rules of an API, in the order in which they are tried.
#[derive(Clone)]
pub struct Rules {
    pub(crate) list: Arc<[Rule]>,
    /// For each rule its scope, with this handle's slots.
    pub(crate) scopes: Box<[RuleScope]>,
    /// Slot of the attribute `ip`, if a condition or a table reads it.
    pub(crate) address_slot: Option<u16>,
}

impl Rules {
    /// The first rule that is for this request. Fails if a rule needs an address that is
    /// unreadable.
    #[inline]
    pub(crate) fn rule_for(&self, facts: &Facts<'_>) -> Result<Option<u16>, ResolveError> {
        if let Some(slot) = self.address_slot
            && facts.value(slot).is_some_and(|value| address::parse(value).is_none())
        {
            return self.rule_without_address(slot, facts);
        }

        let first = self.scopes.iter().position(|scope| scope.includes(facts));
        Ok(first.map(|index| index as u16))
    }

    /// An unreadable address may be any address. So it evades no `deny`, and earns no `bypass`.
    #[cold]
    fn rule_without_address(
        &self,
        slot: u16,
        facts: &Facts<'_>,
    ) -> Result<Option<u16>, ResolveError> {
        for (index, (rule, RuleScope { when, unless })) in (0..).zip(self.iter().zip(&self.scopes))
        {
            let fits = when.as_ref().is_none_or(|when| when.matches(facts));
            let may_fit = when.as_ref().is_none_or(|when| when.matches_for_some_address(facts));

            match rule.effect {
                RuleEffect::Deny if unless.matches(facts) => {}
                RuleEffect::Deny if fits => return Ok(Some(index)),
                RuleEffect::Deny if may_fit => {
                    let problem = ValueProblem::Invalid;
                    return Err(ResolveError::BadAttribute { limit: None, slot, problem });
                }
                RuleEffect::Bypass if fits && !unless.matches_for_some_address(facts) => {
                    return Ok(Some(index));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// The decision of the rule that answers a request. `None` if no rule does: then the engine
    /// decides.
    #[inline]
    pub fn decision(&self, resolved: &Resolved, now: Now) -> Option<Decision> {
        let rule = self.get(usize::from(resolved.rule?))?;
        let verdict = match rule.effect {
            RuleEffect::Deny => Verdict::Deny,
            RuleEffect::Bypass => Verdict::Allow,
        };
        Some(Decision::plain(verdict, None, now))
    }

    /// Joins several requests of this handle into one check. Their charges must be next to each
    /// other in the buffer. A rule that denies one request denies the check. A rule that lets one
    /// request bypass the limits changes nothing for the others.
    pub fn join(&self, parts: impl IntoIterator<Item = Resolved>) -> Option<Resolved> {
        parts.into_iter().reduce(|all, part| Resolved {
            charges_at: all.charges_at,
            limits_at: all.limits_at,
            count: all.count + part.count,
            unmatched: all.unmatched && part.unmatched,
            rule: match (all.rule, part.rule) {
                (Some(rule), _) | (_, Some(rule)) if self.denies(rule) => Some(rule),
                (Some(rule), Some(_)) => Some(rule),
                _ => None,
            },
            tier: all.tier.or(part.tier),
            unusable_attribute: all.unusable_attribute.or(part.unusable_attribute),
            has_zero_cost: all.has_zero_cost || part.has_zero_cost,
            is_unbilled: all.is_unbilled || part.is_unbilled,
            has_skipped: all.has_skipped || part.has_skipped,
        })
    }

    fn denies(&self, index: u16) -> bool {
        self.get(usize::from(index)).is_some_and(|rule| rule.effect == RuleEffect::Deny)
    }
}

deref_to_slice!(Rules, Rule);

/// A rule that answers a request before any limit is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Whether it denies, or lets the request bypass all limits.
    pub effect: RuleEffect,
    /// HTTP status of its denials.
    pub status: u16,
    /// Its name in bodies and metrics; empty if it has none.
    pub code: Box<str>,
    /// Its position among the API's rules with the same effect, from 1.
    pub position: u16,
    /// Its index in metrics: see [`RuleMetricIds`](crate::RuleMetricIds).
    pub metric_id: u16,
}

impl Rule {
    /// The rule's code, or its position, as in `#2`, if it has none.
    pub fn title(&self) -> String {
        if self.code.is_empty() { format!("#{}", self.position) } else { self.code.to_string() }
    }
}

/// Which requests a rule is for.
#[derive(Clone)]
pub(crate) struct RuleScope {
    /// `None` matches every request.
    pub(crate) when: Option<Matcher>,
    pub(crate) unless: Matcher,
}

impl RuleScope {
    #[inline]
    fn includes(&self, facts: &Facts<'_>) -> bool {
        self.when.as_ref().is_none_or(|when| when.matches(facts)) && !self.unless.matches(facts)
    }

    pub(crate) fn matchers(&self) -> impl Iterator<Item = &Matcher> + Clone {
        self.when.iter().chain([&self.unless])
    }
}
