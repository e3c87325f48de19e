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
use crate::text::words::{Mode, RuleEffect};

/// A set of attributes: one bit for each slot of the API's own handle.
pub(super) type AttributeSet = u32;

const _: () = assert!(SLOTS_MAX <= AttributeSet::BITS as usize);

/// Why a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// It asks for a decision.
    Check,
    /// It has been answered.
    Report,
}

/// What keeps a limit or a rule from applying. A later variant is nearer to that, so the greatest
/// of all requests is the likely cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    /// It is for other routes.
    #[default]
    OtherRoute,
    /// Its condition needs these attributes, which the request lacks.
    ConditionLacks(AttributeSet),
    /// Its condition is for requests without these attributes.
    Present(AttributeSet),
    /// Its condition is for other values of these attributes.
    OtherValue(AttributeSet),
    /// `except` or `unless` leaves the request out.
    Excepted,
    /// The rule with this index has answered first.
    Ruled(u16),
    /// Its tables need these attributes, which the request lacks.
    TableLacks(AttributeSet),
    /// Its tables have no entry for the request.
    NoEntry,
    /// An override has switched it off.
    Off,
    /// Its key needs these attributes, so it skips the request.
    KeyLacks(AttributeSet),
    /// The request is denied for lack of these attributes.
    Refused(AttributeSet),
    /// It counts reports, and this is a check.
    NoReport,
    /// Its `charge` needs these attributes, which the report lacks.
    ReportLacks(AttributeSet),
    /// Its `charge` is for other reports.
    OtherReport,
    /// The request costs nothing.
    NoAmount,
    Applies,
}

/// The attributes that a limit or a rule has looked at.
#[derive(Clone, Copy, Default)]
pub(super) struct Reads {
    pub(super) all: AttributeSet,
    /// Those that usual requests must have, if it is to work.
    pub(super) needed: AttributeSet,
    /// Those that tell its counters apart.
    pub(super) keys: AttributeSet,
    /// Those that its tables look up, and those for which they had an entry.
    pub(super) looked_up: AttributeSet,
    pub(super) listed: AttributeSet,
}

/// A request under examination.
pub(super) struct Examined<'a> {
    pub(super) handle: &'a Handle,
    pub(super) facts: &'a Facts<'a>,
    pub(super) context: &'a Context<'a>,
    pub(super) occasion: Occasion,
    /// For each slot of the handle, the bit of its attribute.
    pub(super) bits: [AttributeSet; SLOTS_MAX],
    /// The attributes that have a real value.
    pub(super) real: AttributeSet,
    /// The rule that answers it.
    pub(super) rule: Option<u16>,
}

/// What a matcher makes of a request.
#[derive(Clone, Copy, Default)]
struct Tested {
    fit: Fit,
    read: AttributeSet,
    /// The attributes that must be there for a match.
    wanted: AttributeSet,
    /// The same, without conditions that ask for something that only odd requests may bring.
    usual: AttributeSet,
}

impl Tested {
    const MATCH: Self = Self { fit: Fit::Applies, read: 0, wanted: 0, usual: 0 };
}

impl Fit {
    /// Whether the request was skipped for a missing attribute.
    pub(super) fn is_skip(self) -> bool {
        matches!(
            self,
            Self::ConditionLacks(_)
                | Self::TableLacks(_)
                | Self::KeyLacks(_)
                | Self::ReportLacks(_)
        )
    }
}

impl Reads {
    pub(super) fn add(&mut self, other: Self) {
        self.all |= other.all;
        self.needed |= other.needed;
        self.keys |= other.keys;
        self.looked_up |= other.looked_up;
        self.listed |= other.listed;
    }

    fn need(&mut self, attributes: AttributeSet) {
        self.all |= attributes;
        self.needed |= attributes;
    }
}

impl Examined<'_> {
    pub(super) fn fit_of_rule(&self, index: usize, reads: &mut Reads) -> Fit {
        let RuleScope { when, unless } = &self.handle.rules.scopes[index];
        let when = self.test(when.as_ref());
        if let Some(earlier) = self.rule.filter(|rule| usize::from(*rule) < index) {
            return after_rule(when.fit, earlier);
        }

        reads.all |= when.read;
        if when.fit != Fit::Applies {
            // Few callers have what earns a bypass.
            if self.handle.rules[index].effect == RuleEffect::Deny {
                reads.need(when.usual);
            }
            return when.fit;
        }

        let unless = self.test(Some(unless));
        reads.all |= unless.read;
        if unless.fit == Fit::Applies { Fit::Excepted } else { Fit::Applies }
    }

    pub(super) fn fit_of_limit(&self, limit: &Limit, reads: &mut Reads) -> Fit {
        let on = self.test(limit.scope.on.as_ref());
        if on.fit == Fit::OtherRoute {
            return on.fit;
        }
        if let Some(rule) = self.rule {
            return after_rule(on.fit, rule);
        }

        let except = self.test(Some(&limit.scope.except));
        reads.all |= on.read | except.read;
        match (on.fit, except.fit) {
            (Fit::Applies, Fit::Applies) => Fit::Excepted,
            (_, Fit::Applies) => Fit::OtherRoute,
            (Fit::Applies, _) => self.fit_of_chosen(limit, reads),
            (fit, _) if limit.scope.skip_missing => fit,
            (fit, _) => {
                reads.need(on.wanted);
                fit
            }
        }
    }

    /// The fit of a limit whose conditions match, or that the caller has named.
    pub(super) fn fit_of_chosen(&self, limit: &Limit, reads: &mut Reads) -> Fit {
        let facts = self.facts;
        let looked_up = self.look_up(&limit.capacity.quotas, reads);
        let mut missing = match limit.capacity.quotas.find(facts) {
            Ok(Some(Some(_))) => 0,
            Ok(_) if looked_up & !self.real != 0 => return Fit::TableLacks(looked_up & !self.real),
            Err(_) if !facts.names_tier => self.bit(limit.capacity.tier_slot),
            _ => return Fit::NoEntry,
        };

        if let Some(scale) = &limit.capacity.scale {
            // Its table has no entries, and takes every number.
            reads.listed |= self.bit(scale.slot);
        }

        self.look_up(&limit.pricing.costs, reads);
        for summand in &limit.pricing.summands {
            self.look_up(&summand.weights, reads);
        }
        if limit.pricing.is_free_for(facts) {
            return Fit::NoAmount;
        }

        for part in &limit.keys.parts {
            let bit = part.slot().map_or(0, |slot| self.bit(slot));
            if part.value(facts).is_err() {
                missing |= bit & !self.real;
            } else if !matches!(part, KeyPart::Tier { .. }) {
                reads.keys |= bit;
                reads.need(bit);
            }
        }

        if let Some(window) = &limit.capacity.calendar {
            for slot in window.slots() {
                reads.all |= self.bit(slot);
            }
        }

        match limit.mode_for(facts, self.context) {
            Mode::Off if missing == 0 => Fit::Off,
            _ if missing == 0 => self.fit_of_amount(limit, reads),
            // Such denials have their own count and their own warning.
            Mode::Enforce if !limit.scope.skip_missing => Fit::Refused(missing),
            _ => {
                reads.need(missing);
                Fit::KeyLacks(missing)
            }
        }
    }

    fn fit_of_amount(&self, limit: &Limit, reads: &mut Reads) -> Fit {
        if limit.charging.counts_reports() {
            if self.occasion == Occasion::Check {
                return Fit::NoReport;
            }

            let reports = self.test(limit.charging.reports.as_ref());
            reads.need(reports.usual);
            match reports.fit {
                Fit::Applies => {}
                Fit::ConditionLacks(attributes) => return Fit::ReportLacks(attributes),
                _ => return Fit::OtherReport,
            }
        }

        let amount = match self.facts.request.costs.get(usize::from(limit.pricing.meter)) {
            _ if limit.pricing.has_weights() => weighted_sum(&limit.pricing.summands, self.facts),
            Some(amount) => *amount,
            None => limit.pricing.default_cost(1),
        };
        if amount == 0 { Fit::NoAmount } else { Fit::Applies }
    }

    /// Notes and returns the attributes by which the request passes through tables.
    fn look_up<T>(&self, values: &Values<T>, reads: &mut Reads) -> AttributeSet {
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
                reads.listed |= bit & self.real;
            }
        }

        reads.need(looked_up);
        reads.looked_up |= looked_up & self.real;
        looked_up
    }

    /// Whether the request would get another entry without its value in a slot.
    fn has_entry<T>(&self, values: &Values<T>, slot: u16) -> bool {
        let others: [_; SLOTS_MAX] = core::array::from_fn(|other| {
            self.facts.value(other as u16).filter(|_| other != usize::from(slot))
        });
        let request = Request { values: &others, costs: &[] };
        let without = Facts { request, account_slot: None, recorded: None, ..*self.facts };

        let [own, general] = [self.facts, &without]
            .map(|facts| values.find(facts).ok().flatten().map(core::ptr::from_ref));
        own != general
    }

    /// Without a matcher, every request matches.
    fn test(&self, matcher: Option<&Matcher>) -> Tested {
        let Some(matcher) = matcher.filter(|matcher| !self.facts.is_in(&matcher.sets)) else {
            return Tested::MATCH;
        };

        let mut all = Tested::default();
        for condition in &matcher.conditions {
            let one = self.test_condition(condition);
            if one.fit == Fit::Applies {
                return one;
            }

            all.fit = all.fit.max(one.fit);
            all.read |= one.read;
            all.wanted |= one.wanted;
            all.usual |= one.usual;
        }
        all
    }

    fn test_condition(&self, condition: &Condition) -> Tested {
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
                return Tested::default();
            }

            failed |= bit;
            if matches!(clause, Clause::Lacks(_) | Clause::LacksTier) {
                unwanted |= bit;
            }
            is_unusual |= self.asks_for_oddity(clause);
        }

        let (fit, wanted) = match failed & self.real {
            _ if failed == 0 => return Tested { read, ..Tested::MATCH },
            0 => (Fit::ConditionLacks(failed), failed),
            present if present & !unwanted == 0 => (Fit::Present(present), present),
            differing => (Fit::OtherValue(differing), differing),
        };
        let read = wanted;
        let wanted = wanted & !unwanted;
        Tested { fit, read, wanted, usual: if is_unusual { 0 } else { wanted } }
    }

    /// Whether a clause only asks that an attribute is there, or looks into the query.
    fn asks_for_oddity(&self, clause: &Clause) -> bool {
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
            | Clause::Lacks(slot) => Some(*slot),
            Clause::Tier(_) | Clause::LacksTier => self.handle.tiers.slot,
            Clause::Routes(_) | Clause::Method(_) | Clause::Path(_) | Clause::Limits(_) => None,
        }
    }

    fn bit(&self, slot: u16) -> AttributeSet {
        self.bits.get(usize::from(slot)).copied().unwrap_or(0)
    }
}

/// The fit of a condition for a request that a rule has answered before.
fn after_rule(fit: Fit, rule: u16) -> Fit {
    match fit {
        Fit::Applies => Fit::Ruled(rule),
        Fit::ConditionLacks(_) => Fit::OtherRoute,
        other => other,
    }
}
