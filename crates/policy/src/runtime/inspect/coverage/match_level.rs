//! Determines how close one request comes to being subject to a *target* (a limit or rule), and
//! which attributes that depends on.

use crate::maxima::SLOTS_MAX;
use crate::runtime::attributes::request::{Facts, Request, ValueProblem};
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

/// A bit set of attributes, indexed by their slots (positions) in the [`Handle`] of the whole API.
/// This holds even for a request of a route class, which has its own handle.
pub(super) type AttributeSet = u32;

const _: () = assert!(SLOTS_MAX <= AttributeSet::BITS as usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SampleKind {
    Check,
    Report,
}

/// The step at which a request stopped matching a limit or rule. Later variants are closer to
/// applying, so the maximum over all requests is the likely cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MatchLevel {
    /// The method, path or class does not match.
    #[default]
    OtherRoute,
    /// A condition failed because these attributes are missing.
    ConditionNeeds(AttributeSet),
    /// A condition requires these attributes to be absent.
    ConditionForbids(AttributeSet),
    /// These attributes have values that do not match.
    OtherValue(AttributeSet),
    /// `except` or `unless` matches.
    Excepted,
    /// The rule with this index decided the request first.
    PreemptedByRule(u16),
    /// The quota table needs these attributes, which are missing.
    TableNeeds(AttributeSet),
    /// The quota table has no entry for the request.
    NoEntry,
    /// An override turns the limit off.
    Off,
    /// The limit was skipped because these attributes are missing.
    KeyNeeds(AttributeSet),
    /// The request was denied because these attributes are missing.
    DeniedForMissing(AttributeSet),
    /// The limit counts only reports, and the request is a check.
    NoReport,
    /// The report lacks these attributes, which `charge` tests.
    ReportNeeds(AttributeSet),
    /// The report does not match `charge`.
    OtherReport,
    /// The cost is 0.
    NoAmount,
    Applies,
}

/// The attributes that a limit or rule read, by purpose.
#[derive(Clone, Copy, Default)]
pub(super) struct AttributeReads {
    pub(super) all: AttributeSet,
    /// Attributes that typical requests must have for the target to be effective.
    pub(super) needed: AttributeSet,
    /// Attributes that `on` needs, in requests that another limit counts because they lack them.
    pub(super) limited_when_absent: AttributeSet,
    /// Attributes that were part of a key.
    pub(super) keys: AttributeSet,
    /// Attributes whose values were looked up in a table.
    pub(super) looked_up: AttributeSet,
    /// Attributes whose values had their own entry in a table.
    pub(super) has_table_entry: AttributeSet,
}

pub(super) struct ObservedRequest<'a> {
    pub(super) handle: &'a Handle,
    pub(super) facts: &'a Facts<'a>,
    pub(super) context: &'a Context<'a>,
    pub(super) kind: SampleKind,
    /// The bit of each slot of `handle`.
    pub(super) bits: [AttributeSet; SLOTS_MAX],
    /// The attributes that have a real value, as opposed to a dummy value such as `-` from a
    /// misconfigured gateway (`dummy_value.rs`).
    pub(super) present: AttributeSet,
    /// The rule that decides the request, if any.
    pub(super) rule: Option<u16>,
    /// The result of [`limited_when_absent`].
    pub(super) limited_when_absent: AttributeSet,
}

#[derive(Clone, Copy, Default)]
struct MatcherResult {
    level: MatchLevel,
    read: AttributeSet,
    /// The attributes whose absence or value prevented a match, except those that a condition
    /// requires to be absent.
    required: AttributeSet,
    /// `required`, without conditions that are meant for atypical requests.
    typically_required: AttributeSet,
}

impl MatcherResult {
    const MATCH: Self =
        Self { level: MatchLevel::Applies, read: 0, required: 0, typically_required: 0 };
}

impl MatchLevel {
    /// Returns whether the target was skipped for lack of an attribute.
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
        self.limited_when_absent |= other.limited_when_absent;
        self.keys |= other.keys;
        self.looked_up |= other.looked_up;
        self.has_table_entry |= other.has_table_entry;
    }

    /// Records `attributes` as read and as `needed`. Callers pass a matcher's `required` or
    /// `typically_required`, or the attributes of a key or table.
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
            // A bypass rule is not expected to match typical requests.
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
                reads.require(on.required & !self.optional_in_condition(limit));
                reads.limited_when_absent |= on.required & self.limited_when_absent;
                match_level
            }
        }
    }

    /// Returns the attributes whose absence is normal although the `on` of `limit` tests them: query
    /// parameters outside the limit's key, and attributes whose absence another limit counts.
    fn optional_in_condition(&self, limit: &Limit) -> AttributeSet {
        let key_slots = limit.keys.parts.iter().filter_map(KeyPart::slot);
        let keys = key_slots.fold(0, |all, slot| all | self.bit(slot));
        (self.with_origin(|origin| matches!(origin, Origin::Query(_))) & !keys)
            | self.limited_when_absent
    }

    fn with_origin(&self, predicate: impl Fn(&Origin) -> bool) -> AttributeSet {
        let slots = (0..self.handle.slots.len())
            .filter(|slot| self.handle.slots.origin(*slot).is_some_and(&predicate));
        slots.fold(0, |all, slot| all | self.bit(slot as u16))
    }

    /// Matches a limit that the request's route or the caller has already selected.
    pub(super) fn match_selected_limit(
        &self,
        limit: &Limit,
        reads: &mut AttributeReads,
    ) -> MatchLevel {
        let facts = self.facts;
        let looked_up = self.record_lookups(&limit.capacity.quotas, reads);
        // `Ok(Some(Some(_)))` is a quota. `Ok(Some(None))` means that this window does not apply,
        // `Ok(None)` that the table has no entry, and `Err` that the request has no known tier.
        let mut missing = match limit.capacity.quotas.find(facts) {
            Ok(Some(Some(_))) => 0,
            Ok(_) if looked_up & !self.present != 0 => {
                return MatchLevel::TableNeeds(looked_up & !self.present);
            }
            Err(_) if !facts.specifies_tier => self.bit(limit.capacity.tier_slot),
            _ => return MatchLevel::NoEntry,
        };

        if let Some(scale) = &limit.capacity.scale {
            // A scale accepts any number, so its value always counts as having a table entry.
            reads.has_table_entry |= self.bit(scale.slot);
            // An issuer may leave the claim out of every token that gets the default quota.
            let claims = self.with_origin(|origin| matches!(origin, Origin::Claim(_)));
            reads.needed &= !(self.bit(scale.slot) & claims);
        }

        self.record_lookups(&limit.pricing.costs, reads);
        for summand in &limit.pricing.summands {
            self.record_lookups(&summand.weights, reads);
        }
        if limit.pricing.is_zero_cost_check(facts) {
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
            _ if self.kind == SampleKind::Check
                && limit.is_optional_for_check(ValueProblem::Missing, facts, self.context) =>
            {
                self.match_amount(limit, reads)
            }
            // These denials have their own metric and warning.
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

    /// Records the attributes by which `values` is looked up for this request, and returns them.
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
                reads.has_table_entry |= bit & self.present;
            }
        }

        // Clients routinely omit a query parameter, and the table has an entry for that case.
        reads.all |= looked_up;
        reads.require(looked_up & !self.with_origin(|origin| matches!(origin, Origin::Query(_))));
        reads.looked_up |= looked_up & self.present;
        looked_up
    }

    /// Returns whether the value in `slot` selects a different entry than no value would.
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

    /// Evaluates a matcher, where `None` matches everything. If no condition matches, the level is
    /// that of the closest.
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

    /// Returns whether `clause` only tests that an attribute is present, or tests a query
    /// parameter. Most requests are expected to fail such a clause.
    fn targets_atypical_requests(&self, clause: &Clause) -> bool {
        let (Clause::Attribute(slot, patterns) | Clause::Claim(slot, patterns)) = clause else {
            return false;
        };
        // A pattern that matches both an empty and an arbitrary value is taken to match any value.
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

/// Returns the attributes whose absence makes a limit apply to the request, as in
/// `on = { user = false }`.
pub(super) fn limited_when_absent(
    handle: &Handle,
    facts: &Facts<'_>,
    bits: &[AttributeSet],
) -> AttributeSet {
    let conditions =
        handle.limits.iter().flat_map(|limit| &limit.scope.on).flat_map(|on| &on.conditions);
    let mut attributes = 0;
    for Condition { clauses } in conditions {
        for clause in clauses {
            if let Clause::Absent(slot) = clause
                && clauses.iter().all(|clause| clause.matches(facts))
            {
                attributes |= bits.get(usize::from(*slot)).copied().unwrap_or(0);
            }
        }
    }
    attributes
}

/// Returns the match level of a target for a request that `rule` has already decided.
fn after_rule(match_level: MatchLevel, rule: u16) -> MatchLevel {
    match match_level {
        MatchLevel::Applies => MatchLevel::PreemptedByRule(rule),
        MatchLevel::ConditionNeeds(_) => MatchLevel::OtherRoute,
        other => other,
    }
}
