//! How near one request comes to a limit or a rule, and which attributes decide that.
//!
//! Results name attributes by their slots in the API's own handle, also for a request of a class.

use crate::maxima::SLOTS_MAX;
use crate::runtime::attributes::request::{Facts, Request};
use crate::runtime::handle::Handle;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::key::KeyPart;
use crate::runtime::limit::sum::weighted_sum;
use crate::runtime::matching::matcher::{Clause, Condition, Matcher};
use crate::runtime::matching::rules::RuleScope;
use crate::runtime::matching::values::{Choice, Values};
use crate::text::attribute::Origin;
use crate::text::keywords::{Mode, RuleEffect};

/// A set of attributes: one bit for each slot of the API's own handle.
pub(super) type AttributeSet = u32;

const _: () = assert!(SLOTS_MAX <= AttributeSet::BITS as usize);

/// Why a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SampleKind {
    /// It asks for a decision.
    Check,
    /// It has been answered.
    Report,
}

/// What keeps a limit or a rule from applying. A later variant is nearer to that, so the greatest
/// of all requests is the likely cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MatchLevel {
    /// It is for other routes.
    #[default]
    OtherRoute,
    /// Its condition needs these attributes, which the request lacks.
    ConditionNeeds(AttributeSet),
    /// Its condition is for requests without these attributes.
    ConditionForbids(AttributeSet),
    /// Its condition is for other values of these attributes.
    OtherValue(AttributeSet),
    /// `except` or `unless` leaves the request out.
    Excepted,
    /// The rule with this index has answered first.
    PreemptedByRule(u16),
    /// Its tables need these attributes, which the request lacks.
    TableNeeds(AttributeSet),
    /// Its tables have no entry for the request.
    NoEntry,
    /// An override has switched it off.
    Off,
    /// Its key needs these attributes, so it skips the request.
    KeyNeeds(AttributeSet),
    /// The request is denied for lack of these attributes.
    DeniedForMissing(AttributeSet),
    /// It counts reports, and this is a check.
    NoReport,
    /// Its `charge` needs these attributes, which the report lacks.
    ReportNeeds(AttributeSet),
    /// Its `charge` is for other reports.
    OtherReport,
    /// The request costs nothing.
    NoAmount,
    Applies,
}

/// The attributes that a limit or a rule has looked at.
#[derive(Clone, Copy, Default)]
pub(super) struct AttributeReads {
    pub(super) all: AttributeSet,
    /// Those that usual requests must have, if it is to work.
    pub(super) needed: AttributeSet,
    /// Those that tell its counters apart.
    pub(super) keys: AttributeSet,
    /// Those that its tables look up, and those for which they had an entry.
    pub(super) looked_up: AttributeSet,
    pub(super) found: AttributeSet,
}

/// A request under examination.
pub(super) struct ObservedRequest<'a> {
    pub(super) handle: &'a Handle,
    pub(super) facts: &'a Facts<'a>,
    pub(super) context: &'a Context<'a>,
    pub(super) kind: SampleKind,
    /// For each slot of the handle, the bit of its attribute.
    pub(super) bits: [AttributeSet; SLOTS_MAX],
    /// The attributes that have a real value.
    pub(super) present: AttributeSet,
    /// The rule that answers it.
    pub(super) rule: Option<u16>,
}

/// What a matcher makes of a request.
#[derive(Clone, Copy, Default)]
struct MatcherResult {
    level: MatchLevel,
    read: AttributeSet,
    /// The attributes that must be there for a match.
    required: AttributeSet,
    /// The same, without conditions that ask for something that only odd requests may bring.
    typically_required: AttributeSet,
}

impl MatcherResult {
    const MATCH: Self =
        Self { level: MatchLevel::Applies, read: 0, required: 0, typically_required: 0 };
}

impl MatchLevel {
    /// Whether the request was skipped for a missing attribute.
    pub(super) fn is_skip(self) -> bool {
        matches!(
            self,
            Self::ConditionNeeds(_)
                | Self::TableNeeds(_)
                | Self::KeyNeeds(_)
                | Self::ReportNeeds(_)
        )
    }
}

impl AttributeReads {
    pub(super) fn merge(&mut self, other: Self) {
        self.all |= other.all;
        self.needed |= other.needed;
        self.keys |= other.keys;
        self.looked_up |= other.looked_up;
        self.found |= other.found;
    }

    fn require(&mut self, attributes: AttributeSet) {
        self.all |= attributes;
        self.needed |= attributes;
    }
}

impl ObservedRequest<'_> {
    pub(super) fn match_rule(&self, index: usize, reads: &mut AttributeReads) -> MatchLevel {
        let RuleScope { when, unless } = &self.handle.rules.scopes[index];
        let when = self.evaluate(when.as_ref());
        if let Some(earlier) = self.rule.filter(|rule| usize::from(*rule) < index) {
            return after_rule(when.level, earlier);
        }

        reads.all |= when.read;
        if when.level != MatchLevel::Applies {
            // Few callers have what earns a bypass.
            if self.handle.rules[index].effect == RuleEffect::Deny {
                reads.require(when.typically_required);
            }
            return when.level;
        }

        let unless = self.evaluate(Some(unless));
        reads.all |= unless.read;
        if unless.level == MatchLevel::Applies { MatchLevel::Excepted } else { MatchLevel::Applies }
    }

    pub(super) fn match_limit(&self, limit: &Limit, reads: &mut AttributeReads) -> MatchLevel {
        let on = self.evaluate(limit.scope.on.as_ref());
        if on.level == MatchLevel::OtherRoute {
            return on.level;
        }
        if let Some(rule) = self.rule {
            return after_rule(on.level, rule);
        }

        let except = self.evaluate(Some(&limit.scope.except));
        reads.all |= on.read | except.read;
        match (on.level, except.level) {
            (MatchLevel::Applies, MatchLevel::Applies) => MatchLevel::Excepted,
            (_, MatchLevel::Applies) => MatchLevel::OtherRoute,
            (MatchLevel::Applies, _) => self.match_selected_limit(limit, reads),
            (match_level, _) if limit.scope.skip_missing => match_level,
            (match_level, _) => {
                reads.require(on.required);
                match_level
            }
        }
    }

    /// The fit of a limit whose conditions match, or that the caller has named.
    pub(super) fn match_selected_limit(
        &self,
        limit: &Limit,
        reads: &mut AttributeReads,
    ) -> MatchLevel {
        let facts = self.facts;
        let looked_up = self.record_lookups(&limit.capacity.quotas, reads);
        let mut missing = match limit.capacity.quotas.find(facts) {
            Ok(Some(Some(_))) => 0,
            Ok(_) if looked_up & !self.present != 0 => {
                return MatchLevel::TableNeeds(looked_up & !self.present);
            }
            Err(_) if !facts.specifies_tier => self.bit(limit.capacity.tier_slot),
            _ => return MatchLevel::NoEntry,
        };

        if let Some(scale) = &limit.capacity.scale {
            // Its table has no entries, and takes every number.
            reads.found |= self.bit(scale.slot);
        }

        self.record_lookups(&limit.pricing.costs, reads);
        for summand in &limit.pricing.summands {
            self.record_lookups(&summand.weights, reads);
        }
        if limit.pricing.is_zero_cost_for(facts) {
            return MatchLevel::NoAmount;
        }

        for part in &limit.keys.parts {
            let bit = part.slot().map_or(0, |slot| self.bit(slot));
            if part.value(facts).is_err() {
                missing |= bit & !self.present;
            } else if !matches!(part, KeyPart::Tier { .. }) {
                reads.keys |= bit;
                reads.require(bit);
            }
        }

        if let Some(window) = &limit.capacity.calendar {
            for slot in window.slots() {
                reads.all |= self.bit(slot);
            }
        }

        match limit.mode_for(facts, self.context) {
            Mode::Off if missing == 0 => MatchLevel::Off,
            _ if missing == 0 => self.match_amount(limit, reads),
            // Such denials have their own count and their own warning.
            Mode::Enforce if !limit.scope.skip_missing => MatchLevel::DeniedForMissing(missing),
            _ => {
                reads.require(missing);
                MatchLevel::KeyNeeds(missing)
            }
        }
    }

    fn match_amount(&self, limit: &Limit, reads: &mut AttributeReads) -> MatchLevel {
        if limit.charging.counts_reports() {
            if self.kind == SampleKind::Check {
                return MatchLevel::NoReport;
            }

            let reports = self.evaluate(limit.charging.reports.as_ref());
            reads.require(reports.typically_required);
            match reports.level {
                MatchLevel::Applies => {}
                MatchLevel::ConditionNeeds(attributes) => {
                    return MatchLevel::ReportNeeds(attributes);
                }
                _ => return MatchLevel::OtherReport,
            }
        }

        let amount = match self.facts.request.costs.get(usize::from(limit.pricing.meter)) {
            _ if limit.pricing.has_weights() => weighted_sum(&limit.pricing.summands, self.facts),
            Some(amount) => *amount,
            None => limit.pricing.default_cost(1),
        };
        if amount == 0 { MatchLevel::NoAmount } else { MatchLevel::Applies }
    }

    /// Notes and returns the attributes by which the request passes through tables.
    fn record_lookups<T>(&self, values: &Values<T>, reads: &mut AttributeReads) -> AttributeSet {
        let mut looked_up = 0;
        for choice in values.choices_for(self.facts) {
            let (slot, is_listed) = match choice {
                Choice::Tier { .. } => (self.handle.tiers.slot, self.facts.tier.is_some()),
                Choice::Attribute { slot, .. } => (Some(*slot), self.has_entry(values, *slot)),
                Choice::Routes { .. } => continue,
            };
            let bit = slot.map_or(0, |slot| self.bit(slot));
            looked_up |= bit;
            if is_listed {
                reads.found |= bit & self.present;
            }
        }

        reads.require(looked_up);
        reads.looked_up |= looked_up & self.present;
        looked_up
    }

    /// Whether the request would get another entry without its value in a slot.
    fn has_entry<T>(&self, values: &Values<T>, slot: u16) -> bool {
        let others: [_; SLOTS_MAX] = core::array::from_fn(|other| {
            self.facts.value(other as u16).filter(|_| other != usize::from(slot))
        });
        let request = Request { values: &others, costs: &[] };
        let without = Facts { request, account_slot: None, recorded: None, ..*self.facts };

        let [specific, general] = [self.facts, &without]
            .map(|facts| values.find(facts).ok().flatten().map(core::ptr::from_ref));
        specific != general
    }

    /// Without a matcher, every request matches.
    fn evaluate(&self, matcher: Option<&Matcher>) -> MatcherResult {
        let Some(matcher) = matcher.filter(|matcher| !self.facts.is_in(&matcher.sets)) else {
            return MatcherResult::MATCH;
        };

        let mut all = MatcherResult::default();
        for condition in &matcher.conditions {
            let tested = self.evaluate_condition(condition);
            if tested.level == MatchLevel::Applies {
                return tested;
            }

            all.level = all.level.max(tested.level);
            all.read |= tested.read;
            all.required |= tested.required;
            all.typically_required |= tested.typically_required;
        }
        all
    }

    fn evaluate_condition(&self, condition: &Condition) -> MatcherResult {
        let mut read = 0;
        let mut failed = 0;
        let mut unwanted = 0;
        let mut is_unusual = false;
        for clause in &condition.clauses {
            let bit = self.slot_of(clause).map_or(0, |slot| self.bit(slot));
            read |= bit;
            if clause.matches(self.facts) {
                continue;
            }
            if bit == 0 {
                return MatcherResult::default();
            }

            failed |= bit;
            if matches!(clause, Clause::Absent(_) | Clause::TierAbsent) {
                unwanted |= bit;
            }
            is_unusual |= self.targets_atypical_requests(clause);
        }

        let (level, required) = match failed & self.present {
            _ if failed == 0 => return MatcherResult { read, ..MatcherResult::MATCH },
            0 => (MatchLevel::ConditionNeeds(failed), failed),
            present if present & !unwanted == 0 => (MatchLevel::ConditionForbids(present), present),
            differing => (MatchLevel::OtherValue(differing), differing),
        };
        let read = required;
        let required = required & !unwanted;
        MatcherResult {
            level,
            read,
            required,
            typically_required: if is_unusual { 0 } else { required },
        }
    }

    /// Whether a clause only asks that an attribute is there, or looks into the query.
    fn targets_atypical_requests(&self, clause: &Clause) -> bool {
        let (Clause::Attribute(slot, patterns) | Clause::Claim(slot, patterns)) = clause else {
            return false;
        };
        patterns.iter().any(|pattern| pattern.matches(b"") && pattern.matches(b"?"))
            || matches!(self.handle.slots.origin(usize::from(*slot)), Some(Origin::Query(_)))
    }

    fn slot_of(&self, clause: &Clause) -> Option<u16> {
        match clause {
            Clause::Attribute(slot, _)
            | Clause::Address(slot, _)
            | Clause::Claim(slot, _)
            | Clause::Absent(slot) => Some(*slot),
            Clause::Tier(_) | Clause::TierAbsent => self.handle.tiers.slot,
            Clause::Routes(_) | Clause::Method(_) | Clause::Path(_) | Clause::Limits(_) => None,
        }
    }

    fn bit(&self, slot: u16) -> AttributeSet {
        self.bits.get(usize::from(slot)).copied().unwrap_or(0)
    }
}

/// The fit of a condition for a request that a rule has answered before.
fn after_rule(match_level: MatchLevel, rule: u16) -> MatchLevel {
    match match_level {
        MatchLevel::Applies => MatchLevel::PreemptedByRule(rule),
        MatchLevel::ConditionNeeds(_) => MatchLevel::OtherRoute,
        other => other,
    }
}
