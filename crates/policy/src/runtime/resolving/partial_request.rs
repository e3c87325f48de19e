//! Evaluates matchers for a request that is only partly known.
//!
//! Evaluation uses Kleene's three-valued logic. `Yes` and `No` hold for every value of the unknown
//! part. `Maybe` means that the result may depend on that part, as it does when `POST /login` is
//! matched against `/login` without a method. Fully known requests use [`Matcher::matches`], which
//! is faster.

use crate::maxima::SLOTS_MAX;
use crate::runtime::attributes::extract::Indeterminate;
use crate::runtime::attributes::request::Facts;
use crate::runtime::collections::bit_set::{BitSet, has_bit};
use crate::runtime::handle::Handle;
use crate::runtime::limit::Limit;
use crate::runtime::matching::matcher::{Clause, Matcher};
use crate::runtime::matching::router::RouteSetId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::runtime) enum Truth {
    Yes,
    No,
    Maybe,
}

impl From<bool> for Truth {
    fn from(matches: bool) -> Self {
        if matches { Self::Yes } else { Self::No }
    }
}

pub(in crate::runtime) enum UnknownPart {
    /// A bit mask of the indeterminate slots. An account or tier derived from them is unknown too,
    /// and so is whether a malformed number is in a range.
    Values(u32),
    /// The method, with the bitmap of route sets that depend on it.
    Method(Vec<u64>),
    /// The path, with the bitmap of route sets that depend on it.
    Path(Vec<u64>),
    /// Everything that an operator's query leaves out: the route if there is no path, and each
    /// attribute without a value.
    Unspecified,
}

// `UnknownPart::Values` has one bit for each slot.
const _: () = assert!(SLOTS_MAX <= u32::BITS as usize);

pub(in crate::runtime) struct PartialRequest<'a> {
    pub(in crate::runtime) handle: &'a Handle,
    pub(in crate::runtime) facts: &'a Facts<'a>,
    pub(in crate::runtime) unknown: UnknownPart,
}

impl PartialRequest<'_> {
    pub(in crate::runtime) fn applies(&self, limit: &Limit) -> Truth {
        self.matches_unless(limit.scope.on.as_ref(), &limit.scope.except)
    }

    /// Evaluates `when && !unless`. An absent `when` matches every request.
    pub(in crate::runtime) fn matches_unless(
        &self,
        when: Option<&Matcher>,
        unless: &Matcher,
    ) -> Truth {
        all([when.map_or(Truth::Yes, |when| self.matches(when)), not(self.matches(unless))])
    }

    pub(in crate::runtime) fn matches(&self, matcher: &Matcher) -> Truth {
        let conditions = matcher.conditions.iter().map(|condition| condition.clauses.iter());
        let conditions =
            conditions.map(|clauses| all(clauses.map(|clause| self.matches_clause(clause))));
        any(conditions.chain([self.is_in(&matcher.sets)]))
    }

    fn matches_clause(&self, clause: &Clause) -> Truth {
        let is_unknown = match (clause, &self.unknown) {
            (Clause::Routes(sets), _) => return self.is_in(sets),
            (Clause::Limits(numbers), _) => return self.any_limit_applies(numbers),
            (Clause::Method(_), UnknownPart::Method(_))
            | (Clause::Path(_), UnknownPart::Path(_)) => true,
            (Clause::Method(_) | Clause::Path(_), UnknownPart::Unspecified) => {
                self.facts.path.is_empty()
            }
            (
                Clause::Attribute(slot, _)
                | Clause::Address(slot, _)
                | Clause::Claim(slot, _)
                | Clause::Absent(slot),
                UnknownPart::Unspecified,
            ) => {
                let is_recorded =
                    self.facts.account.is_some() && self.handle.is_account_attribute(*slot);
                self.facts.value(*slot).is_none() && !is_recorded
            }
            (Clause::Attribute(slot, _) | Clause::Claim(slot, _) | Clause::Absent(slot), _) => {
                let checks_malformed_numbers = matches!(self.unknown, UnknownPart::Values(_));
                self.is_indeterminate_in_conditions(*slot)
                    || (checks_malformed_numbers && clause.has_malformed_number(self.facts))
            }
            (Clause::Tier(_) | Clause::TierAbsent, _) => self.is_tier_indeterminate(),
            (Clause::Method(_) | Clause::Path(_) | Clause::Address(..), _) => false,
        };
        if is_unknown { Truth::Maybe } else { clause.matches(self.facts).into() }
    }

    fn is_in(&self, sets: &BitSet) -> Truth {
        any(sets.ids().map(|set| {
            if self.is_set_uncertain(set) {
                Truth::Maybe
            } else {
                has_bit(set, self.facts.matched).into()
            }
        }))
    }

    /// Evaluates a `Limits` clause. The limits in `numbers` have no such clause, so the recursion
    /// terminates.
    fn any_limit_applies(&self, numbers: &BitSet) -> Truth {
        let mut named = self.handle.limits.iter().filter(|limit| numbers.contains(limit.number));
        match self.unknown {
            UnknownPart::Unspecified => Truth::Maybe,
            UnknownPart::Values(_)
                if named.clone().any(|limit| self.applies(limit) == Truth::Maybe) =>
            {
                Truth::Maybe
            }
            UnknownPart::Values(_) => named.any(|limit| limit.applies_to(self.facts)).into(),
            UnknownPart::Method(_) | UnknownPart::Path(_) => {
                any(named.map(|limit| match self.applies(limit) {
                    Truth::Maybe => Truth::Maybe,
                    Truth::Yes if self.has_uncertain_routes(limit) => Truth::Maybe,
                    Truth::Yes | Truth::No => limit.applies_to(self.facts).into(),
                }))
            }
        }
    }

    /// Returns whether the limit's quota or cost depends on a route set that the request may or may
    /// not be in.
    pub(super) fn has_uncertain_routes(&self, limit: &Limit) -> bool {
        limit
            .capacity
            .quotas
            .sets()
            .chain(limit.pricing.costs.sets())
            .any(|set| self.is_set_uncertain(set))
    }

    pub(super) fn is_set_uncertain(&self, set: RouteSetId) -> bool {
        match &self.unknown {
            UnknownPart::Values(_) => false,
            UnknownPart::Method(sets) | UnknownPart::Path(sets) => has_bit(set, sets),
            UnknownPart::Unspecified => self.facts.path.is_empty(),
        }
    }

    /// Returns whether `slot` is indeterminate, or would be looked up through an identity or
    /// account that is.
    pub(super) fn is_indeterminate(&self, slot: u16) -> bool {
        let UnknownPart::Values(slots) = self.unknown else { return false };
        let has = |slot: u16| slots.checked_shr(slot.into()).is_some_and(|bits| bits & 1 == 1);
        if has(slot) {
            return true;
        }

        let Some(accounts) = &self.handle.account else { return false };
        let has_identity = accounts.identities.iter().any(|identity| has(identity.slot));
        if !has_identity && !has(accounts.account) {
            return false;
        }

        let follows_account = slot == accounts.account
            || Some(slot) == self.handle.tiers.slot
            || self.handle.is_account_attribute(slot);
        follows_account && self.facts.request.value(slot).is_none()
    }

    /// Like [`Self::is_indeterminate`], but excludes lists. A key or table needs a single value,
    /// whereas a condition can test each element.
    pub(super) fn is_indeterminate_in_conditions(&self, slot: u16) -> bool {
        let reason = || self.facts.request.value(slot).and_then(Indeterminate::from_marker);
        self.is_indeterminate(slot) && reason() != Some(Indeterminate::List)
    }

    pub(super) fn is_tier_indeterminate(&self) -> bool {
        self.handle.tiers.slot.is_some_and(|slot| self.is_indeterminate(slot))
    }
}

fn not(truth: Truth) -> Truth {
    match truth {
        Truth::Yes => Truth::No,
        Truth::No => Truth::Yes,
        Truth::Maybe => Truth::Maybe,
    }
}

fn any(each: impl IntoIterator<Item = Truth>) -> Truth {
    let mut found = Truth::No;
    for truth in each {
        match truth {
            Truth::Yes => return truth,
            Truth::No => {}
            Truth::Maybe => found = Truth::Maybe,
        }
    }
    found
}

fn all(each: impl IntoIterator<Item = Truth>) -> Truth {
    not(any(each.into_iter().map(not)))
}

#[cfg(test)]
mod tests;
