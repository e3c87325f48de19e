//! Finds the [rules](super::rules::Rule) that deny a customer. An operator names only some
//! attributes, such as `user=ann`. The customer's requests may have any route and any other
//! attribute, so they are only [`PartlyKnown`].

use crate::text::words::RuleEffect;

use super::charge::Context;
use super::handle::Handle;
use super::partly_known::{PartlyKnown, Truth, Unknown};
use super::request::{METHOD_SLOT, PATH_SLOT, Request};
use super::rules::RuleScope;
use super::scratch::Scratch;

/// The titles of the rules that deny a customer's requests.
#[derive(Clone, Debug)]
pub struct DenyingRules {
    /// The first one that denies all of them.
    pub all: Option<String>,
    /// If there is none, those that may deny some.
    pub some: Vec<String>,
}

impl Handle {
    /// The rules that deny the customer with these attributes.
    pub fn denying_rules(&self, request: &Request<'_>, context: &Context<'_>) -> DenyingRules {
        self.slots.with_attributes(request, |request| self.rules_denying(request, context))
    }

    fn rules_denying(&self, request: &Request<'_>, context: &Context<'_>) -> DenyingRules {
        let mut scratch = Scratch::default();
        let has_route = request.value(METHOD_SLOT).is_some() && request.value(PATH_SLOT).is_some();
        let routed = self.facts(request, context, &mut scratch.route).ok().filter(|_| has_route);
        let facts = routed.unwrap_or_else(|| self.subject_facts(request, context));
        let customer = PartlyKnown { handle: self, facts: &facts, unknown: Unknown::Unnamed };

        let mut some = Vec::new();
        for (rule, RuleScope { when, unless }) in self.rules.iter().zip(&self.rules.scopes) {
            match (rule.effect, customer.matches_unless(when.as_ref(), unless)) {
                (RuleEffect::Deny, Truth::Yes) => {
                    return DenyingRules { all: Some(rule.title()), some: Vec::new() };
                }
                (RuleEffect::Deny, Truth::Maybe) => some.push(rule.title()),
                _ => {}
            }
        }
        DenyingRules { all: None, some }
    }

    /// Whether a request has a value in this slot, usable or not. A recorded tier is one, too.
    pub fn has_value(&self, slot: u16, request: &Request<'_>, context: &Context<'_>) -> bool {
        let facts = self.subject_facts(request, context);
        if self.tiers.slot == Some(slot) { facts.names_tier } else { facts.value(slot).is_some() }
    }
}
