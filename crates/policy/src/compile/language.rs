//! Finds the version of the policy language that an API needs.
//! [`Policy::language`](crate::Policy::language) lists what each version adds.

use tollkeeper_engine::charge::ChargeOn;

use crate::runtime::reply::ReplyTemplates;
use crate::text;
use crate::text::document::{ApiText, LimitText};
use crate::text::limit::HIDDEN_BY_LIMITS;
use crate::text::words::WhenUnavailable;

use super::Compiler;

/// The version that the keys and names in an API's text need.
pub(super) fn of_text(api: &ApiText) -> u8 {
    if api.limits.iter().any(needs_language_8) {
        8
    } else if api.limits.iter().any(needs_language_7) {
        7
    } else if needs_language_6(api) {
        6
    } else if api.names_answer() || !api.attributes.is_empty() {
        5
    } else if needs_language_4(api) {
        4
    } else {
        1
    }
}

impl Compiler<'_> {
    /// The version that the compiled limits, routes and replies need.
    pub(super) fn language_needed(&self, reply: &ReplyTemplates) -> u8 {
        let limits = &self.text.limits;
        let notifies = limits.iter().any(|limit| !limit.notify.is_empty());

        if self.needs_language_5() {
            5
        } else if limits.iter().any(needs_language_3) {
            3
        } else if self.routes.are_ordered_by_path || notifies || reply.needs_language_2() {
            2
        } else {
            1
        }
    }

    fn needs_language_5(&self) -> bool {
        let mut limits = self.limits.iter().map(|compiled| &compiled.limit);
        let has_free_requests = limits.clone().any(|limit| limit.pricing.costs.all().contains(&0));
        let has_entry_keys = limits.any(|limit| limit.keys.entries().next().is_some());
        let delays = self.text.limits.iter().any(|limit| limit.delay.is_some());

        has_free_requests
            || has_entry_keys
            || delays
            || self.routes.router().names_head
            || self.tests_absence
    }
}

fn needs_language_3(limit: &LimitText) -> bool {
    limit.unsettled.is_some() || limit.charge == ChargeOn::PastUse
}

/// Whether an API has `envoy`, or a name that is reserved up to version 3 of the language.
fn needs_language_4(api: &ApiText) -> bool {
    api.envoy.span.is_some()
        || text::api::is_reserved(&api.name.value)
        || api.limits.iter().any(|limit| HIDDEN_BY_LIMITS.contains(&&*limit.name.value))
}

fn needs_language_6(api: &ApiText) -> bool {
    let mut limits = api.limits.iter();
    api.attributes.iter().any(|attribute| attribute.needs_language_6)
        || api.headers.preset.is_some_and(|preset| preset.name == "ietf-12")
        || limits.any(|limit| {
            limit.when_unavailable == Some(WhenUnavailable::Local)
                || limit.clears.is_some()
                || limit.keep.is_some()
                || limit.otherwise.is_some()
        })
}

fn needs_language_7(limit: &LimitText) -> bool {
    limit.final_after.is_some()
        || !limit.parts.is_empty()
        || limit.is_payment()
        || limit.payment.names_split
}

fn needs_language_8(limit: &LimitText) -> bool {
    limit.is_payment() && limit.charge == ChargeOn::Report
}
