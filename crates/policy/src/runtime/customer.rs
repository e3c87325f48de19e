//! Whose request it is, for a replay of logs. Unlike the server, that has all values and may show them.

use tollkeeper_engine::key::Key;

use crate::path::normalize;

use super::address::{self, TEXT_BYTES};
use super::charge::Context;
use super::handle::Handle;
use super::key::{KeyPart, write_endpoint};
use super::limit::Limit;
use super::name::append;
use super::request::{Facts, Request};
use super::resolve::Resolved;

impl Limit {
    /// Writes the attributes of the caller that its key has. `false` if it has none, or the request lacks one.
    fn write_customer(&self, facts: &Facts<'_>, name: &mut Vec<u8>) -> bool {
        name.clear();
        for (part, attribute) in self.per.iter().zip(&self.per_names) {
            let (KeyPart::Slot(slot) | KeyPart::Ip(slot) | KeyPart::Address { slot, .. }) = part
            else {
                continue;
            };
            let Some(value) = facts.value(*slot) else { return false };
            // The attribute of `ip/64` is `ip`.
            let attribute = attribute.split('/').next().unwrap_or_default();
            match part {
                KeyPart::Address { bits, .. }
                    if (bits.v4 < 32 || value.contains(&b':'))
                        && let Some(address) = address::parse(value) =>
                {
                    append(name, 0, attribute, address::network_text(address, *bits).as_bytes());
                }
                _ => append(name, 0, attribute, part.spelled(value, &mut [0; TEXT_BYTES])),
            }
        }
        !name.is_empty()
    }
}

impl Handle {
    /// Writes the [name](crate::name_attributes) of the customer at a limit. Without a limit, or if all callers
    /// share its counter, that is the name at any other limit, or else the address.
    pub fn write_customer(
        &self,
        limit: Option<&Limit>,
        request: &Request<'_>,
        context: &Context<'_>,
        ip: Option<&[u8]>,
        name: &mut Vec<u8>,
    ) {
        let facts = self.subject_facts(request, context);
        if !limit.into_iter().chain(&self.limits).any(|limit| limit.write_customer(&facts, name)) {
            name.clear();
            ip.inspect(|ip| append(name, 0, "ip", address::usual(ip, &mut [0; TEXT_BYTES])));
        }
    }

    /// Whether a condition of a limit looks at an attribute.
    pub fn is_condition(&self, limit: &Limit, attribute: &str) -> bool {
        let mut slots = limit.matchers().flat_map(|matcher| matcher.attributes());
        slots.any(|slot| Some(slot.into()) == self.slot(attribute))
    }

    /// The tier of a request.
    pub fn tier_name(&self, resolved: &Resolved) -> Option<&str> {
        self.tiers().nth(resolved.tier?.into())
    }

    /// Whether an override gives the request's counter at a limit another quota.
    pub fn is_overridden(
        &self,
        limit: &Limit,
        key: Key,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> bool {
        let find =
            |all| limit.find_override(all, key, &self.subject_facts(request, context), context.now);
        context.overrides.and_then(find).is_some_and(|found| found.quota.is_some())
    }

    /// The method and the path in normal form, with `:id` for each segment that looks like an id.
    pub fn endpoint(&self, method: &[u8], path: &[u8]) -> Vec<u8> {
        let mut endpoint = Vec::new();
        write_endpoint(
            self.normal_method(method),
            normalize(path, &mut Vec::new()),
            self.endpoint_case,
            &mut endpoint,
        );
        endpoint
    }
}
