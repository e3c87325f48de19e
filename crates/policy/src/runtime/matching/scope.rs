//! The conditions of a limit: `on`, `except` and `missing`.

use crate::runtime::attributes::request::Facts;

use super::matcher::Matcher;

/// Which requests a limit is for.
#[derive(Clone)]
pub(crate) struct Scope {
    /// Whether the limit ignores requests that lack one of its attributes. Otherwise they are
    /// denied.
    pub(crate) skip_missing: bool,
    /// Which requests it is for; `None` is all of them.
    pub(crate) on: Option<Matcher>,
    /// Which of them it leaves out.
    pub(crate) except: Matcher,
}

impl Scope {
    /// Whether the limit is for this request.
    #[inline]
    pub(crate) fn includes(&self, facts: &Facts<'_>) -> bool {
        self.on.as_ref().is_none_or(|on| on.matches(facts)) && !self.except.matches(facts)
    }
}
