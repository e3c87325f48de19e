//! What follows from a part of a request. An operator names a customer, and the customer's requests
//! may have any route and any other attribute.

use crate::text::words::RuleEffect;

use super::charge::Context;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::matcher::{Clause, Matcher};
use super::request::{Facts, Request};
use super::resolve::Scratch;

/// Which of a customer's requests a condition matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    None,
    /// It depends on what the operator has not named.
    Some,
    All,
}

impl Reach {
    fn of(holds: bool) -> Self {
        if holds { Self::All } else { Self::None }
    }

    fn opposite(self) -> Self {
        [Self::All, Self::Some, Self::None][self as usize]
    }
}

impl Matcher {
    /// The route counts as unknown if the facts have no path.
    pub(super) fn reach(&self, facts: &Facts<'_>) -> Reach {
        let of_clause = |clause: &Clause| match clause {
            Clause::Attribute(slot, _) | Clause::Address(slot, _)
                if facts.value(*slot).is_none() =>
            {
                Reach::Some
            }
            Clause::Routes(_) | Clause::Method(_) | Clause::Path(_) if facts.path.is_empty() => {
                Reach::Some
            }
            Clause::Limits(_) => Reach::Some,
            _ => Reach::of(clause.holds(facts)),
        };
        let of_sets = match facts.path.is_empty() && !self.sets.is_empty() {
            true => Reach::Some,
            false => Reach::of(facts.is_in(&self.sets)),
        };
        let all = self.conditions.iter().map(|all| all.tests.iter().map(of_clause).min());
        all.map(|reach| reach.unwrap_or(Reach::All)).fold(of_sets, Ord::max)
    }
}

impl Handle {
    /// The first rule that denies all requests of a customer, and the rules that may deny some.
    pub fn denying_rules(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> (Option<String>, Vec<String>) {
        self.with_attributes(request, |request| self.rules_denying(request, context))
    }

    fn rules_denying(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> (Option<String>, Vec<String>) {
        let mut scratch = Scratch::default();
        let has_route = request.value(0).is_some() && request.value(1).is_some();
        let routed = self.facts(request, context, &mut scratch.route).ok().filter(|_| has_route);
        let facts = routed.unwrap_or_else(|| self.subject_facts(request, context));
        let mut some = Vec::new();
        for (rule, (when, unless)) in self.rules.iter().zip(&self.rule_matchers) {
            let when = when.as_ref().map_or(Reach::All, |when| when.reach(&facts));
            match (rule.effect, when.min(unless.reach(&facts).opposite())) {
                (RuleEffect::Deny, Reach::All) => return (Some(rule.title()), Vec::new()),
                (RuleEffect::Deny, Reach::Some) => some.push(rule.title()),
                _ => {}
            }
        }
        (None, some)
    }

    /// The attributes that choose among the quotas of a limit.
    pub fn quota_attributes(&self, limit: &Limit) -> impl Iterator<Item = &str> {
        let slots = limit.quotas.attributes().filter_map(|slot| self.slots.get(usize::from(slot)));
        slots.map(|slot| &*slot.name)
    }

    /// Whether a request has a value in this slot, usable or not. A recorded tier is one, too.
    pub fn has_value(&self, slot: u16, request: &Request<'_>, context: &Context<'_>) -> bool {
        let facts = self.subject_facts(request, context);
        if self.tier_slot == Some(slot) { facts.names_tier } else { facts.value(slot).is_some() }
    }
}

impl Limit {
    /// Whether its counters belong to customers, and not to all callers of a tier or a route.
    pub fn is_per_customer(&self) -> bool {
        self.per.iter().any(|part| part.slot().is_some() && !matches!(part, KeyPart::Tier { .. }))
    }
}
