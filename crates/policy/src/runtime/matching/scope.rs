//! The set of requests that a limit applies to, compiled from its `on`, `except` and `missing`
//! settings.

use crate::runtime::attributes::request::Facts;

use super::matcher::Matcher;

#[derive(Clone)]
pub(crate) struct Scope {
    /// Whether a request that lacks a required attribute skips the limit instead of being denied.
    pub(crate) skip_missing: bool,
    /// `None` matches every request.
    pub(crate) on: Option<Matcher>,
    pub(crate) except: Matcher,
}

impl Scope {
    #[inline]
    pub(crate) fn includes(&self, facts: &Facts<'_>) -> bool {
        self.on.as_ref().is_none_or(|on| on.matches(facts)) && !self.except.matches(facts)
    }

    /// Returns whether some request with the matched routes of `facts` may be in the scope.
    pub(crate) fn may_include_routes(&self, facts: &Facts<'_>) -> bool {
        self.on.as_ref().is_none_or(|on| !on.conditions.is_empty() || facts.is_in(&on.sets))
            && !facts.is_in(&self.except.sets)
    }

    /// Returns whether the scope depends on more than the matched routes.
    pub(crate) fn has_conditions(&self) -> bool {
        self.on.iter().chain([&self.except]).any(|matcher| !matcher.conditions.is_empty())
    }
}
