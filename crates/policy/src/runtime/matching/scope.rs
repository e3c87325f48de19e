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
}
