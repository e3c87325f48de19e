//! What follows from a part of a request. An operator names a customer, and the customer's requests
//! may have any route and any other attribute.

use crate::text::words::RuleEffect;

use super::charge::Context;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::partly_known::{PartlyKnown, Unknown};
use super::request::Request;
use super::resolve::Scratch;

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
        let customer = PartlyKnown { handle: self, facts: &facts, unknown: Unknown::Unnamed };
        let mut some = Vec::new();
        for (rule, (when, unless)) in self.rules.iter().zip(&self.rule_matchers) {
            match (rule.effect, customer.holds_unless(when.as_ref(), unless)) {
                (RuleEffect::Deny, Some(true)) => return (Some(rule.title()), Vec::new()),
                (RuleEffect::Deny, None) => some.push(rule.title()),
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
