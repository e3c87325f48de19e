//! Requests that have a method and no path, or a path and no method.
//!
//! Such a request can be decided if the missing half makes no difference. `GET *` needs no path, and
//! `POST /login` needs no method if the path is another.

use crate::text::words::{Mode, RuleEffect};

use super::charge::Context;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::partly_known::{PartlyKnown, Unknown};
use super::request::{Request, ValueProblem};
use super::resolve::{RequestPart, RouteBuffers};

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
        let unknown = match lacks_method {
            true => Unknown::Method(router.depending_on_method(facts.path)),
            false => Unknown::Path(router.depending_on_path(facts.method)),
        };
        let half = PartlyKnown { handle: self, facts: &facts, unknown };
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
                None if limit.is_fallback => Some(false),
                None => half.applies(limit),
            };
            let denies =
                || limit.mode_despite(ValueProblem::Missing, &facts, context) == Mode::Enforce;
            match applies {
                Some(false) => {}
                Some(true) if !half.has_open_routes(limit) && !is_in_key(&half, limit) => {
                    found.push(index)
                }
                _ if denies() => return None,
                _ => {}
            }
        }
        Some(found)
    }
}

/// Whether the key of a limit depends on the missing half.
fn is_in_key(half: &PartlyKnown<'_>, limit: &Limit) -> bool {
    limit.per.iter().any(|part| match part {
        KeyPart::Endpoint => true,
        KeyPart::Method => matches!(half.unknown, Unknown::Method(_)),
        KeyPart::Path => matches!(half.unknown, Unknown::Path(_)),
        part => part.sets().into_iter().any(|set| half.is_set_open(set)),
    })
}
