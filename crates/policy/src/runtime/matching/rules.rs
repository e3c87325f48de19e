//! Rules, which deny a request or let it bypass all limits without touching a counter.
//!
//! Rules are evaluated in order before any limit, and the first match wins.

use std::sync::Arc;

use tollkeeper_engine::decision::{Decision, Verdict};
use tollkeeper_engine::time::Now;

use crate::runtime::attributes::address;
use crate::runtime::attributes::request::{Facts, ValueProblem};
use crate::runtime::attributes::resolved::{ResolveError, Resolved};
use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::text::keywords::RuleEffect;

use super::matcher::Matcher;

/// An API's rules, in evaluation order.
#[derive(Clone)]
pub struct Rules {
    pub(crate) list: Arc<[Rule]>,
    /// The conditions of each rule, parallel to `list`. They use this handle's slots.
    pub(crate) scopes: Box<[RuleScope]>,
    /// The slot of the `ip` attribute, if a condition or table reads that attribute.
    pub(crate) address_slot: Option<u16>,
}

impl Rules {
    /// Returns the index of the first rule that matches.
    ///
    /// Fails if the client address is invalid and a deny rule might match, depending on the
    /// address.
    #[inline]
    pub(crate) fn first_match(&self, facts: &Facts<'_>) -> Result<Option<u16>, ResolveError> {
        if let Some(slot) = self.address_slot
            && facts.value(slot).is_some_and(|value| address::parse(value).is_none())
        {
            return self.rule_without_address(slot, facts);
        }

        let first = self.scopes.iter().position(|scope| scope.includes(facts));
        Ok(first.map(|index| index as u16))
    }

    /// Returns the index of the first bypass rule that matches.
    #[cold]
    pub(crate) fn first_bypass(&self, facts: &Facts<'_>) -> Option<u16> {
        let mut rules = self.iter().zip(&self.scopes);
        let first = rules
            .position(|(rule, scope)| rule.effect == RuleEffect::Bypass && scope.includes(facts));
        first.map(|index| index as u16)
    }

    /// Evaluates the rules for a request whose address cannot be parsed. Fails closed: an invalid
    /// address never evades a deny rule or earns a bypass.
    #[cold]
    fn rule_without_address(
        &self,
        slot: u16,
        facts: &Facts<'_>,
    ) -> Result<Option<u16>, ResolveError> {
        for (index, (rule, RuleScope { when, unless })) in (0..).zip(self.iter().zip(&self.scopes))
        {
            let fits = when.as_ref().is_none_or(|when| when.matches(facts));
            let may_match = when.as_ref().is_none_or(|when| when.matches_for_some_address(facts));

            match rule.effect {
                RuleEffect::Deny if unless.matches(facts) => {}
                RuleEffect::Deny if fits => return Ok(Some(index)),
                RuleEffect::Deny if may_match => {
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

    /// Returns the decision of the rule that matched, or `None` if the limits must decide.
    #[inline]
    pub fn decision(&self, resolved: &Resolved, now: Now) -> Option<Decision> {
        let rule = self.get(usize::from(resolved.rule?))?;
        let verdict = match rule.effect {
            RuleEffect::Deny => Verdict::Deny,
            RuleEffect::Bypass => Verdict::Allow,
        };
        Some(Decision::plain(verdict, None, now))
    }

    /// Merges several requests on this handle into one check. Their charges must be contiguous and
    /// in order. Returns `None` if there are no parts.
    ///
    /// The check is denied if a rule denies any part. A part that bypasses the limits does not
    /// affect the other parts.
    pub(in crate::runtime) fn join(
        &self,
        parts: impl IntoIterator<Item = Resolved>,
    ) -> Option<Resolved> {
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
            is_unbillable: all.is_unbillable || part.is_unbillable,
            has_skipped: all.has_skipped || part.has_skipped,
            free_status: all.free_status.or(part.free_status),
        })
    }

    fn denies(&self, index: u16) -> bool {
        self.get(usize::from(index)).is_some_and(|rule| rule.effect == RuleEffect::Deny)
    }
}

deref_to_slice!(Rules, Rule);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub effect: RuleEffect,
    /// The HTTP status of a denial.
    pub status: u16,
    /// The rule's name in bodies and metrics. Empty if the rule has no name.
    pub code: Box<str>,
    /// The position among the API's rules with the same effect, counting from 1.
    pub position: u16,
    /// The rule's index in metrics, assigned by [`RuleMetricIds`](crate::RuleMetricIds).
    pub metric_id: u16,
}

impl Rule {
    /// Returns the rule's code, or `#` and its position if the rule has no code.
    pub fn title(&self) -> String {
        if self.code.is_empty() { format!("#{}", self.position) } else { self.code.to_string() }
    }
}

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
