//! Refuses a policy that lets customers choose their own tier, account or quota.
//!
//! If `tier` comes from a header, anybody can send `pro` in it. So the policy must declare that the
//! gateway verifies the header.
//!
//! Earlier releases accept a tier or a table's entry from a query or a cookie, so those still load.

use crate::runtime::identities::ACCOUNT;
use crate::text::attribute::{Origin, VERIFIED};
use crate::text::code::ErrorCode;
use crate::text::document::LimitText;

use super::per::has_table_by;
use super::windows::OF_ATTRIBUTE;
use super::{Compiler, TIER};

impl Compiler<'_> {
    pub(super) fn check_trust(&mut self) {
        let text = self.text;
        for attribute in text.attributes.iter().filter(|attribute| !attribute.is_verified) {
            let Some(origin) = &attribute.origin else { continue };
            let name = attribute.name.value.as_str();
            let is_header = matches!(origin, Origin::Header(_));

            let limit = text.limits.iter().find(|limit| {
                let scales = limit.scale.as_ref().is_some_and(|scale| scale.by.value == name);
                scales || (is_header && chooses_quota(name, limit))
            });
            let what = match limit {
                Some(limit) => format!("quota of limit `{}`", limit.name.value),
                None if is_header && [TIER, ACCOUNT].contains(&name) => name.to_owned(),
                None => continue,
            };

            let message = format!("customers send {origin}, so they could choose their own {what}");
            let help = if is_header {
                format!("have the gateway set or remove it, and then add `{VERIFIED} = true`")
            } else {
                format!("write `account = true`, or a `claim` or `header` with `{VERIFIED} = true`")
            };
            self.errors.push_with_help(ErrorCode::Missing, attribute.name.span, message, help);
        }
    }
}

/// Whether an attribute chooses among a limit's quotas, or moves its windows and so renews one.
fn chooses_quota(attribute: &str, limit: &LimitText) -> bool {
    let mut calendar = limit.tz.iter().chain(&limit.anchor);
    has_table_by(&limit.quotas, attribute)
        || calendar.any(|text| text.value.strip_prefix(OF_ATTRIBUTE) == Some(attribute))
}
