//! The `allow` override, which stops all denials of an API.
//!
//! `off` and `shadow` yield to more specific overrides, and do not affect rules. `allow` takes
//! precedence over both, and keeps counting whatever can be counted:
//!
//! | what could deny | under `allow` |
//! | --- | --- |
//! | a deny rule | is skipped, so the limits count the request |
//! | an enforced limit | is in shadow mode, with the quota that it would otherwise have |
//! | a fallback chain | only its last link is in shadow mode, so the links pay as usual |
//! | a block | becomes `unlimited`. A blocked fallback is left out of its chain |
//! | a missing or invalid attribute | the limit is skipped, and its totals get a gap |

use crate::runtime::attributes::request::Facts;
use crate::runtime::attributes::resolved::ResolveError;
use crate::runtime::handle::Handle;
use crate::runtime::limit::charge::Context;

impl Handle {
    /// Returns whether an `allow` override is active for the API.
    pub fn allows_all(&self, context: &Context<'_>) -> bool {
        context.overrides.is_some_and(|all| all.allows_api(self.api_number(), context.now))
    }

    /// Returns the index of the rule that decides the request.
    #[inline]
    pub(crate) fn rule_for(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<Option<u16>, ResolveError> {
        match self.rules.first_match(facts) {
            Ok(Some(_)) | Err(_) if self.allows_all(context) => Ok(self.rules.first_bypass(facts)),
            found => found,
        }
    }
}
