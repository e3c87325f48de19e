//! Requests that have a method and no path, or a path and no method.
//!
//! Such a request can be decided if the missing half makes no difference. `GET *` needs no path,
//! and `POST /login` needs no method if the path is another.

use crate::text::words::{Mode, RuleEffect};

use super::charge::Context;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::partly_known::{PartlyKnown, Truth, Unknown};
use super::request::{METHOD_SLOT, PATH_SLOT, Request, ValueProblem};
use super::resolve::RequestPart;
use super::rules::RuleScope;
use super::scratch::RouteBuffers;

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
        let router = self.routing.router.as_ref()?;
        let lacks_method = part.request.value(METHOD_SLOT).is_none();
        let missing_slot = if lacks_method { METHOD_SLOT } else { PATH_SLOT };
        let mut values = part.request.values.to_vec();
        *values.get_mut(usize::from(missing_slot))? = Some(&[]);

        let mut buffers = RouteBuffers::default();
        let request = Request { values: &values, ..part.request };
        let facts = self.facts(&request, context, &mut buffers).ok()?;

        let unknown = if lacks_method {
            Unknown::Method(router.depending_on_method(facts.path))
        } else {
            Unknown::Path(router.depending_on_path(facts.method))
        };
        let half = PartlyKnown { handle: self, facts: &facts, unknown };

        let rule_for_empty_value = self.rules.rule_for(&facts).ok()?.map(usize::from);
        for (index, RuleScope { when, unless }) in self.rules.scopes.iter().enumerate() {
            let denies = self.rules[index].effect == RuleEffect::Deny;
            match half.matches_unless(when.as_ref(), unless) {
                Truth::Yes => return Some(Vec::new()),
                // The request must neither evade a denial, nor bypass the limits by the empty
                // value.
                Truth::Maybe if denies || rule_for_empty_value == Some(index) => return None,
                Truth::No | Truth::Maybe => {}
            }
        }

        let mut found = Vec::new();
        for (limit, index) in self.limits.iter().zip(0..) {
            let applies = match part.limits {
                Some(named) => Truth::from(named.contains(&index)),
                None if limit.chain.is_fallback => Truth::No,
                None => half.applies(limit),
            };
            if applies == Truth::No {
                continue;
            }

            let needs_other_half = applies == Truth::Maybe
                || half.has_uncertain_routes(limit)
                || is_in_key(&half, limit);
            if !needs_other_half {
                found.push(index);
            } else if limit.mode_despite(ValueProblem::Missing, &facts, context) == Mode::Enforce {
                return None;
            }
        }
        Some(found)
    }
}

/// Whether the key of a limit depends on the missing half.
fn is_in_key(half: &PartlyKnown<'_>, limit: &Limit) -> bool {
    limit.keys.parts.iter().any(|part| match part {
        KeyPart::Endpoint => true,
        KeyPart::Method => matches!(half.unknown, Unknown::Method(_)),
        KeyPart::Path => matches!(half.unknown, Unknown::Path(_)),
        part => part.sets().into_iter().any(|set| half.is_set_uncertain(set)),
    })
}
