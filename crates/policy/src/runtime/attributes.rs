//! Gives a request the values of the attributes that its API declares.
//!
//! This happens once, where a request comes in. So keys, conditions, tables, identities and replies
//! all see the same normal form. To do it a second time changes nothing.

use crate::range::is_malformed_number;
use crate::text::words::Mode;

use super::calendar::CalendarWindow;
use super::carried::Unclear;
use super::charge::Context;
use super::declared::Given;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::matcher::Matcher;
use super::partly_known::{PartlyKnown, Truth, Unknown};
use super::request::{BadSlot, Facts, PATH_SLOT, Request, ValueProblem};
use super::resolved::ResolveError;
use super::rules::RuleScope;
use super::slots::Slots;
use super::values::Choice;

impl Handle {
    /// Fails if an unclear value could change what a rule or an enforced limit does with the
    /// request. `named` are the limits that the caller picked.
    #[inline(never)]
    pub(super) fn check_unclear(
        &self,
        named: Option<&[u16]>,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<(), ResolveError> {
        self.check_unclear_except(named, facts, context, &|_| false)
    }

    /// Like [`Handle::check_unclear`], but ignores the limits for which `is_ignored` returns true.
    pub(super) fn check_unclear_except(
        &self,
        named: Option<&[u16]>,
        facts: &Facts<'_>,
        context: &Context<'_>,
        is_ignored: &dyn Fn(&Limit) -> bool,
    ) -> Result<(), ResolveError> {
        if let Some(slot) = self.slots.malformed_number(facts) {
            let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(0) };
            if let Some(reader) = request.matters_to(named, context, is_ignored) {
                return Err(reader.refusal(slot, ValueProblem::Invalid));
            }
        }

        // They are unknown together, or the marker of one would settle a condition on both.
        let mut slots = 0;
        for BadSlot { slot, found } in self.slots.unclear_slots(facts) {
            slots |= 1 << slot;
            let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(slots) };
            if let Some(reader) = request.matters_to(named, context, is_ignored) {
                return Err(reader.refusal(slot, found));
            }
        }
        Ok(())
    }

    /// Returns the request's malformed number, if one of the limit's ranges depends on that number.
    /// `is_named` means that the limit applies regardless of its scope.
    pub(super) fn malformed_number_for(
        &self,
        limit: &Limit,
        is_named: bool,
        facts: &Facts<'_>,
    ) -> Option<BadSlot> {
        let slot = self.slots.malformed_number(facts)?;
        let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(0) };
        let applies = if is_named { Truth::Yes } else { request.applies(limit) };
        let found = ValueProblem::Invalid;
        request.affects(limit, applies).then_some(BadSlot { slot, found })
    }

    /// Whether the policy reads the attribute in a slot as a number.
    pub(super) fn is_number(&self, slot: u16) -> bool {
        self.slots.ranged.contains(&slot)
            || self.limits.iter().any(|limit| limit.capacity.is_scaled_by(slot))
    }

    /// The first unclear value that a limit reads, in its key, its tables or its conditions.
    pub(super) fn unclear_for(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        self.slots.unclear_slots(facts).find(|BadSlot { slot, .. }| {
            let request = PartlyKnown { handle: self, facts, unknown: Unknown::Values(1 << slot) };
            request.is_read_by(limit)
                || limit.matchers().any(|matcher| request.is_tested_by(matcher))
        })
    }
}

impl Slots {
    /// The first slot whose value is clear, but cannot be compared with its ranges.
    fn malformed_number(&self, facts: &Facts<'_>) -> Option<u16> {
        self.ranged.iter().copied().find(|slot| {
            let value = facts.value(*slot).unwrap_or_default();
            let is_marked =
                self.declared_in((*slot).into()).is_some() && Unclear::of_marker(value).is_some();
            is_malformed_number(value) && !is_marked
        })
    }

    fn unclear_slots(&self, facts: &Facts<'_>) -> impl Iterator<Item = BadSlot> {
        (0..self.len() as u16).filter_map(move |slot| {
            self.declared_in(slot.into())?;
            Some(match Unclear::of_marker(facts.request.value(slot)?)? {
                Unclear::Ambiguous | Unclear::Listed => {
                    BadSlot { slot, found: ValueProblem::Ambiguous }
                }
                Unclear::Unreadable => BadSlot { slot, found: ValueProblem::Invalid },
            })
        })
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
            let is_attribute = || self.get(slot).is_some_and(|slot| !slot.is_carrier());
            let value = value.filter(|_| is_attribute());
            out.extend_from_slice(value.unwrap_or_default());
            return value.is_some();
        };

        let carrier = attribute.origin.as_ref().and_then(|origin| self.index_of(origin.carrier()?));
        let carrier = carrier.and_then(|slot| request.value(slot as u16));
        let target = if self.has_route { request.value(PATH_SLOT) } else { None };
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
        let mut values = Vec::with_capacity(self.len());
        for slot in 0..self.len() {
            let mut value = Vec::new();
            let has_value = self.write_value(slot, request, &mut buffer, &mut value);
            values.push(has_value.then_some(value));
        }

        let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
        take(&Request { values: &values, costs: request.costs })
    }
}

/// What needs an unclear value.
#[derive(Clone, Copy)]
enum Reader {
    Rule,
    /// The limit with this index.
    Limit(u16),
}

impl Reader {
    fn refusal(self, slot: u16, found: ValueProblem) -> ResolveError {
        let limit = match self {
            Self::Rule => None,
            Self::Limit(index) => Some(index),
        };
        ResolveError::BadAttribute { limit, slot, found }
    }
}

impl PartlyKnown<'_> {
    /// The first rule or limit to which the unclear values matter.
    fn matters_to(
        &self,
        named: Option<&[u16]>,
        context: &Context<'_>,
        is_ignored: &dyn Fn(&Limit) -> bool,
    ) -> Option<Reader> {
        for RuleScope { when, unless } in &self.handle.rules.scopes {
            match self.matches_unless(when.as_ref(), unless) {
                Truth::Yes => return None,
                Truth::No => {}
                Truth::Maybe => return Some(Reader::Rule),
            }
        }

        for (index, limit) in (0..).zip(&self.handle.limits) {
            let applies = match named {
                Some(named) => Truth::from(named.contains(&index)),
                None => self.applies(limit),
            };
            if self.affects(limit, applies)
                && limit.mode_for(self.facts, context) == Mode::Enforce
                && !is_ignored(limit)
            {
                return Some(Reader::Limit(index));
            }
        }
        None
    }

    /// Whether the unclear values could change what the limit charges.
    fn affects(&self, limit: &Limit, applies: Truth) -> bool {
        let depends_on_them = match applies {
            Truth::Yes => self.is_read_by(limit) || self.lacks_number(limit),
            Truth::No => false,
            Truth::Maybe => true,
        };
        depends_on_them && !self.is_surely_free(limit)
    }

    /// Whether the request is free, and no unclear value takes part in choosing its cost.
    fn is_surely_free(&self, limit: &Limit) -> bool {
        limit.pricing.is_free_for(self.facts)
            && limit.pricing.costs.choices_for(self.facts).all(|choice| self.is_certain(choice))
    }

    /// Whether a table picks its entry without an unclear value.
    fn is_certain(&self, choice: &Choice) -> bool {
        match choice {
            Choice::Tier { .. } => !self.is_tier_unclear(),
            Choice::Attribute { slot, .. } => {
                !self.is_unclear(*slot) && !choice.lacks_number(self.facts)
            }
            Choice::Routes { .. } => true,
        }
    }

    /// Whether a malformed number would choose the limit's quota or cost, or say if a report
    /// counts.
    fn lacks_number(&self, limit: &Limit) -> bool {
        let facts = self.facts;
        let weights =
            limit.pricing.summands.iter().flat_map(|summand| summand.weights.choices_for(facts));
        let tables =
            limit.capacity.quotas.choices_for(facts).chain(limit.pricing.costs.choices_for(facts));
        tables.chain(weights).any(|table| table.lacks_number(facts))
            || limit.charging.reports.iter().any(|reports| self.matches(reports) == Truth::Maybe)
    }

    fn is_read_by(&self, limit: &Limit) -> bool {
        let of_key = limit.keys.parts.iter().filter_map(KeyPart::slot);
        let of_calendar = limit.capacity.calendar.iter().flat_map(CalendarWindow::slots);
        let of_tables = limit.capacity.quotas.attributes().chain(limit.pricing.attributes());
        let mut slots = of_key.chain(of_calendar).chain(of_tables);
        let reads_tier = limit.capacity.quotas.reads_tier() || limit.pricing.reads_tier();

        slots.any(|slot| self.is_unclear(slot))
            || (reads_tier && self.is_tier_unclear())
            || limit
                .charging
                .reports
                .iter()
                .chain(&limit.charging.clears)
                .any(|reports| self.is_tested_by(reports))
    }

    fn is_tested_by(&self, matcher: &Matcher) -> bool {
        matcher.attributes().any(|slot| self.is_unclear_to_conditions(slot))
            || (matcher.reads_tier() && self.is_tier_unclear())
    }
}
