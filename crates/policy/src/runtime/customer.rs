//! Names the customer of a request, such as `user=ann`, for the report of a replay of logs. Unlike
//! a server, a replay has the values of all attributes, and may show them.

use tollkeeper_engine::key::Key;

use super::address::{self, IP, IPV4_BITS, TEXT_BYTES};
use super::charge::Context;
use super::handle::Handle;
use super::key::{KeyPart, attribute_in};
use super::key_scheme::KeyScheme;
use super::limit::Limit;
use super::name::append;
use super::request::{Facts, Request};
use super::resolved::Resolved;

impl Handle {
    /// Writes the [name](crate::name_attributes) of the customer at a limit. Without a limit, or if
    /// all callers share its counter, that is the name at any other limit, or else the address.
    pub fn write_customer(
        &self,
        limit: Option<&Limit>,
        request: &Request<'_>,
        context: &Context<'_>,
        ip: Option<&[u8]>,
        name: &mut Vec<u8>,
    ) {
        let facts = self.subject_facts(request, context);
        for limit in limit.into_iter().chain(&self.limits) {
            if limit.keys.write_customer(&facts, name) {
                return;
            }
        }

        name.clear();
        if let Some(ip) = ip {
            append(name, 0, IP, address::usual(ip, &mut [0; TEXT_BYTES]));
        }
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
        let Some(overrides) = context.overrides else { return false };

        let facts = self.subject_facts(request, context);
        let found = limit.find_override(overrides, key, &facts, context.now);
        found.is_some_and(|found| found.quota.is_some())
    }
}

impl KeyScheme {
    /// Writes the attributes of the caller that its key has. `false` if it has none, or the request
    /// lacks one.
    fn write_customer(&self, facts: &Facts<'_>, name: &mut Vec<u8>) -> bool {
        name.clear();
        for (part, attribute) in self.parts.iter().zip(&self.names) {
            let (KeyPart::Slot(slot) | KeyPart::Ip(slot) | KeyPart::Address { slot, .. }) = part
            else {
                continue;
            };
            let Some(value) = facts.value(*slot) else { return false };
            let attribute = attribute_in(attribute);

            match part {
                KeyPart::Address { bits, .. }
                    if (bits.v4 < IPV4_BITS || value.contains(&b':'))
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
