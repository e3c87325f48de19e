//! Requests that have a method and no path, or a path and no method.
//!
//! Such a request can be decided if the missing half makes no difference. `GET *` needs no path, and
//! `POST /login` needs no method if the path is another. So here a condition holds, fails, or is
//! open, which is `None`.

use crate::text::words::{Mode, RuleEffect};

use super::charge::Context;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::matcher::{Clause, Matcher};
use super::request::{Facts, Request, ValueProblem};
use super::resolve::{RequestPart, RouteBuffers};
use super::router::{BitSet, Router};

impl Handle {
    /// The limits for a request that has only one of method and path, as indexes in
    /// [`Handle::limits`]. The caller checks them with an empty value for the other.
    ///
    /// `None` if a rule or a limit needs the other, so that the request must be denied.
    pub fn limits_for_half_route(
        &self,
        part: &RequestPart<'_>,
        context: &Context<'_>,
    ) -> Option<Vec<u16>> {
        let router = self.router.as_ref()?;
        let lacks_method = part.request.value(0).is_none();
        let mut values = part.request.values.to_vec();
        *values.get_mut(usize::from(!lacks_method))? = Some(&[]);
        let mut buffers = RouteBuffers::default();
        let request = Request { values: &values, ..part.request };
        let facts = self.facts(&request, context, &mut buffers).ok()?;
        let open_sets = match lacks_method {
            true => router.depending_on_method(facts.path),
            false => router.depending_on_path(facts.method),
        };
        let half = HalfRoute { facts, lacks_method, open_sets, limits: &self.limits };
        let answering = self.rule_for(&facts).ok()?.map(usize::from);
        for (index, (when, unless)) in self.rule_matchers.iter().enumerate() {
            let denies = self.rules[index].effect == RuleEffect::Deny;
            match half.holds_unless(when.as_ref(), unless) {
                Some(true) => return Some(Vec::new()),
                // The request must neither evade a denial, nor bypass the limits by the empty value.
                None if denies || answering == Some(index) => return None,
                Some(false) | None => {}
            }
        }
        let mut found = Vec::new();
        for (limit, index) in self.limits.iter().zip(0..) {
            let applies = match part.limits {
                Some(named) => Some(named.contains(&index)),
                None => half.holds_unless(limit.on.as_ref(), &limit.except),
            };
            let denies =
                || limit.mode_despite(ValueProblem::Missing, &facts, context) == Mode::Enforce;
            match applies {
                Some(false) => {}
                Some(true) if !half.is_read_by_tables(limit) && !half.is_in_key(limit) => {
                    found.push(index)
                }
                _ if denies() => return None,
                _ => {}
            }
        }
        Some(found)
    }
}

/// What is known of such a request.
struct HalfRoute<'a> {
    /// Its facts, with an empty value for the missing half.
    facts: Facts<'a>,
    /// Otherwise it lacks the path.
    lacks_method: bool,
    /// The route sets that it may or may not be in, as bits.
    open_sets: Vec<u64>,
    limits: &'a [Limit],
}

impl HalfRoute<'_> {
    fn holds_unless(&self, when: Option<&Matcher>, unless: &Matcher) -> Option<bool> {
        let when = when.map_or(Some(true), |when| self.holds(when));
        all([when, self.holds(unless).map(|holds| !holds)])
    }

    fn holds(&self, matcher: &Matcher) -> Option<bool> {
        let conditions = matcher.conditions.iter();
        let conditions = conditions.map(|of| all(of.tests.iter().map(|test| self.passes(test))));
        any(conditions.chain([self.is_in(&matcher.sets)]))
    }

    fn passes(&self, test: &Clause) -> Option<bool> {
        match test {
            Clause::Routes(sets) => self.is_in(sets),
            Clause::Method(_) if self.lacks_method => None,
            Clause::Path(_) if !self.lacks_method => None,
            // These limits name no others, so the recursion ends.
            Clause::Limits(numbers) => {
                let named = self.limits.iter().filter(|limit| numbers.has(limit.number));
                any(named.map(|limit| {
                    let applies = self.holds_unless(limit.on.as_ref(), &limit.except);
                    let is_known = applies.is_some() && !self.is_read_by_tables(limit);
                    all([applies, is_known.then(|| limit.is_for(&self.facts))])
                }))
            }
            _ => Some(test.holds(&self.facts)),
        }
    }

    fn is_in(&self, sets: &BitSet) -> Option<bool> {
        let is_in = |set| Router::is_in(set, self.facts.matched);
        any(sets.ids().map(|set| (!Router::is_in(set, &self.open_sets)).then(|| is_in(set))))
    }

    fn is_read_by_tables(&self, limit: &Limit) -> bool {
        limit.quotas.sets().chain(limit.costs.sets()).any(|set| Router::is_in(set, &self.open_sets))
    }

    fn is_in_key(&self, limit: &Limit) -> bool {
        limit.per.iter().any(|part| match part {
            KeyPart::Endpoint => true,
            KeyPart::Method => self.lacks_method,
            KeyPart::Path => !self.lacks_method,
            part => part.sets().into_iter().any(|set| Router::is_in(set, &self.open_sets)),
        })
    }
}

pub(super) fn any(each: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let mut found = Some(false);
    for holds in each {
        match holds {
            Some(true) => return holds,
            Some(false) => {}
            None => found = None,
        }
    }
    found
}

pub(super) fn all(each: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    any(each.into_iter().map(|holds| holds.map(|holds| !holds))).map(|fails| !fails)
}
