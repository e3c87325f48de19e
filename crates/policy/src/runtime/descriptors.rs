//! What a handle says about the calls of Envoy's rate limit service. A call has several requests,
//! its descriptors.

use std::collections::BTreeSet;

use crate::text::words::{CountedDescriptors, DescriptorKeys, Mode};

use super::charge::Context;
use super::handle::Handle;
use super::resolve::{RequestPart, RouteBuffers};

impl Handle {
    /// Whether the key of a descriptor is only a key: `envoy.keys = "plain"`.
    pub fn has_plain_keys(&self) -> bool {
        self.envoy.keys == DescriptorKeys::Plain
    }

    /// Whether only the first descriptor of a call counts: `envoy.descriptors = "first"`.
    pub fn counts_only_first_descriptor(&self) -> bool {
        self.envoy.descriptors == CountedDescriptors::First
    }

    /// Whether some limit or rule replaces another: `envoy.replaces`.
    pub fn has_replacements(&self) -> bool {
        !self.envoy.replaces.is_empty()
    }

    /// The names of what is for a request: the code of the rule that answers it, or else the name of
    /// each limit, once for each of its windows. So the request has at most that many charges.
    pub fn names_for(&self, part: &RequestPart<'_>, context: &Context<'_>) -> Vec<&str> {
        let mut buffers = RouteBuffers::default();
        let facts = self.facts(&part.request, context, &mut buffers);
        let facts = facts.unwrap_or_else(|_| self.subject_facts(&part.request, context));
        let rule = self.rule_for(&facts).ok().flatten();
        if let Some(rule) = rule.and_then(|at| self.rules.get(usize::from(at))) {
            return vec![&rule.code];
        }
        let limits = self.limits.iter().zip(0..).filter(|(limit, index)| {
            part.limits.map_or_else(|| limit.is_for(&facts), |named| named.contains(index))
                && limit.mode_for(&facts, context) != Mode::Off
        });
        limits.map(|(limit, _)| &*limit.name).collect()
    }

    /// The names of the limits and rules that these replace.
    pub fn replaced_by(&self, names: &BTreeSet<&str>) -> BTreeSet<&str> {
        let replacing = self.envoy.replaces.iter().filter(|(name, _)| names.contains(&*name.value));
        replacing.flat_map(|(_, replaced)| replaced).map(|name| name.value.as_str()).collect()
    }
}
