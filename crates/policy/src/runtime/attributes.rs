//! Gives a request the values of the attributes that its API declares.
//!
//! This happens once, where a request comes in. So keys, conditions, tables, identities and replies
//! all see the same normal form. To do it a second time changes nothing.

use alloc::borrow::Cow;

use crate::range::is_malformed_number;
use crate::text::attribute::{AttributeText, Origin};
use crate::text::words::Mode;

use super::carried::Unclear;
use super::charge::Context;
use super::declared::Given;
use super::handle::Handle;
use super::key::BadSlot;
use super::limit::Limit;
use super::matcher::Matcher;
use super::partly_known::{PartlyKnown, Unknown};
use super::request::{Facts, Request, ValueProblem};
use super::resolve::ResolveError;
use super::values::Choice;

impl Handle {
    /// Whether requests must pass [`Handle::write_value`] before they are resolved.
    #[inline]
    pub fn declares_attributes(&self) -> bool {
        !self.declared.is_empty()
    }

    /// Where the attribute in a slot comes from, if the policy says so.
    pub fn origin(&self, slot: usize) -> Option<&Origin> {
        self.declared_in(slot)?.origin.as_ref()
    }

    fn declared_in(&self, slot: usize) -> Option<&AttributeText> {
        self.declared.get(slot)?.as_ref()
    }

    /// What the policy declares for the attribute with this name.
    pub(crate) fn declaration(&self, attribute: &str) -> Option<&AttributeText> {
        self.declared_in(self.slot(attribute)?)
    }

    /// A value of an attribute in the normal form that the policy declares.
    pub fn normal_value<'v>(&self, attribute: &str, value: &'v [u8]) -> Cow<'v, [u8]> {
        self.declaration(attribute).map_or(value.into(), |declared| declared.normal(value).into())
    }

    /// Appends the value that limits see in a slot, and returns whether there is one. Cookies and
    /// tokens themselves are left behind. `buffer` is only for the work.
    pub fn write_value(
        &self,
        slot: usize,
        request: &Request<'_>,
        buffer: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> bool {
        let value = request.value(slot as u16);
        let Some(attribute) = self.declared_in(slot) else {
            let value =
                value.filter(|_| self.slots.get(slot).is_some_and(|slot| !slot.is_carrier()));
            out.extend_from_slice(value.unwrap_or_default());
            return value.is_some();
        };
        let carrier = attribute.origin.as_ref().and_then(|origin| self.slot(origin.carrier()?));
        let carrier = carrier.and_then(|slot| request.value(slot as u16));
        let target = self.router.as_ref().and_then(|_| request.value(1));
        attribute.write(Given { value, carrier, target }, buffer, out)
    }

    /// Calls `take` with the request as limits see it. It allocates, so it is not for each check.
    pub fn with_attributes<R>(
        &self,
        request: &Request<'_>,
        take: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        if !self.declares_attributes() {
            return take(request);
        }
        let mut buffer = Vec::new();
        let value = |slot: usize| {
            let mut out = Vec::new();
            self.write_value(slot, request, &mut buffer, &mut out).then_some(out)
        };
        let values: Vec<Option<Vec<u8>>> = (0..self.slots.len()).map(value).collect();
        let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
        take(&Request { values: &values, costs: request.costs })
    }

    /// Fails if an unclear value could change what a rule or an enforced limit does with the request.
    /// `named` are the limits that the caller picked.
    #[inline(never)]
    pub(super) fn check_unclear(
        &self,
        named: Option<&[u16]>,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<(), ResolveError> {
        if let Some(slot) = self.malformed_number(facts) {
            let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(0) };
            if let Some(limit) = request.matters_to(named, context) {
                return Err(ResolveError::BadAttribute {
                    limit,
                    slot,
                    found: ValueProblem::Invalid,
                });
            }
        }

        // They are unknown together, or the marker of one would settle a condition on both.
        let mut slots = 0;
        for (slot, found) in self.unclear_slots(facts) {
            slots |= 1 << slot;
            let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(slots) };
            if let Some(limit) = request.matters_to(named, context) {
                return Err(ResolveError::BadAttribute { limit, slot, found });
            }
        }
        Ok(())
    }

    /// Whether the policy reads the attribute in a slot as a number.
    pub(super) fn is_number(&self, slot: u16) -> bool {
        self.ranged_slots.contains(&slot)
            || self.limits.iter().any(|limit| limit.is_scaled_by(slot))
    }

    /// The first slot whose value is clear, but cannot be compared with its ranges.
    fn malformed_number(&self, facts: &Facts<'_>) -> Option<u16> {
        self.ranged_slots.iter().copied().find(|slot| {
            let value = facts.value(*slot).unwrap_or_default();
            let is_marked =
                self.declared_in((*slot).into()).is_some() && Unclear::of_marker(value).is_some();
            is_malformed_number(value) && !is_marked
        })
    }

    /// The first unclear value that a limit reads, in its key, its tables or its conditions.
    pub(super) fn unclear_for(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        self.unclear_slots(facts).find(|(slot, _)| {
            let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(1 << slot) };
            request.is_read_by(limit)
                || limit.matchers().any(|matcher| request.is_tested_by(matcher))
        })
    }

    fn unclear_slots(&self, facts: &Facts<'_>) -> impl Iterator<Item = BadSlot> {
        (0..self.slots.len() as u16).filter_map(move |slot| {
            self.declared_in(slot.into())?;
            Some(match Unclear::of_marker(facts.request.value(slot)?)? {
                Unclear::Ambiguous | Unclear::Listed => (slot, ValueProblem::Ambiguous),
                Unclear::Unreadable => (slot, ValueProblem::Invalid),
            })
        })
    }
}

/// What the unclear values of a request matter to.
impl PartlyKnown<'_> {
    /// The first limit to which the values matter, or `Some(None)` for a rule.
    fn matters_to(&self, named: Option<&[u16]>, context: &Context<'_>) -> Option<Option<u16>> {
        for (when, unless) in &self.handle.rule_matchers {
            match self.holds_unless(when.as_ref(), unless) {
                Some(true) => return None,
                Some(false) => {}
                None => return Some(None),
            }
        }
        let mut limits = (0..).zip(&self.handle.limits);
        let found = limits.find(|(index, limit)| {
            let applies = match named {
                Some(named) => Some(named.contains(index)),
                None => self.applies(limit),
            };
            applies.is_none_or(|applies| {
                applies && (self.is_read_by(limit) || self.lacks_number(limit))
            }) && !self.is_surely_free(limit)
                && limit.mode_for(self.facts, context) == Mode::Enforce
        });
        found.map(|(index, _)| Some(index))
    }

    /// Whether the request is free, and no unclear value takes part in choosing its cost.
    fn is_surely_free(&self, limit: &Limit) -> bool {
        let is_sure = |choice: &Choice| match choice {
            Choice::Tier { .. } => !self.is_tier_unclear(),
            Choice::Attribute { slot, .. } => {
                !self.is_unclear(*slot) && !choice.lacks_number(self.facts)
            }
            Choice::Routes { .. } => true,
        };
        limit.is_free_for(self.facts) && limit.costs.choices_for(self.facts).all(is_sure)
    }

    /// Whether a malformed number would choose the limit's quota or cost, or say if a report counts.
    fn lacks_number(&self, limit: &Limit) -> bool {
        let facts = self.facts;
        let weights = limit.parts.iter().flat_map(|part| part.weights.choices_for(facts));
        let tables = limit.quotas.choices_for(facts).chain(limit.costs.choices_for(facts));
        tables.chain(weights).any(|table| table.lacks_number(facts))
            || limit.reports.iter().any(|reports| self.holds(reports).is_none())
    }

    fn is_read_by(&self, limit: &Limit) -> bool {
        let calendar =
            limit.calendar.iter().flat_map(|window| [window.zone.slot(), window.anchor.slot()]);
        let slots = limit.per.iter().map(|part| part.slot()).chain(calendar).flatten();
        let mut slots = slots.chain(limit.quotas.attributes()).chain(limit.cost_attributes());
        let reads_tier = limit.quotas.reads_tier() || limit.cost_reads_tier();
        slots.any(|slot| self.is_unclear(slot))
            || (reads_tier && self.is_tier_unclear())
            || limit.reports.iter().chain(&limit.clears).any(|reports| self.is_tested_by(reports))
    }

    fn is_tested_by(&self, matcher: &Matcher) -> bool {
        matcher.attributes().any(|slot| self.is_unclear_to_conditions(slot))
            || (matcher.reads_tier() && self.is_tier_unclear())
    }
}
