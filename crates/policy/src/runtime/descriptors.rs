//! What a handle says about the calls of Envoy's rate limit service. A call has several requests,
//! its descriptors.

use crate::text::words::Mode;

use super::charge::Context;
use super::handle::Handle;
use super::resolve::RequestPart;
use super::scratch::RouteBuffers;

impl Handle {
    /// The code of the rule that answers a request, or else the names of the limits that apply to
    /// it. A limit is named once for each window, so the request has at most that many charges.
    pub fn names_for(&self, part: &RequestPart<'_>, context: &Context<'_>) -> Vec<&str> {
        let mut buffers = RouteBuffers::default();
        let facts = self.facts(&part.request, context, &mut buffers);
        let facts = facts.unwrap_or_else(|_| self.subject_facts(&part.request, context));

        let rule = self.rules.rule_for(&facts).ok().flatten();
        if let Some(rule) = rule.and_then(|at| self.rules.get(usize::from(at))) {
            return vec![&rule.code];
        }

        let mut names = Vec::new();
        for (index, limit) in (0..).zip(&self.limits) {
            let is_for_request = match part.limits {
                Some(named) => named.contains(&index),
                None => limit.is_for(&facts),
            };
            if is_for_request && limit.mode_for(&facts, context) != Mode::Off {
                names.push(&*limit.name);
            }
        }
        names
    }
}
