//! A key part such as `model/entry`, which gives each entry of a limit's table its own counter.
//!
//! The part's value is the entry's key as written in the policy, such as `haiku-*`. A counter
//! therefore does not depend on the other entries or on their order.

use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;

use crate::runtime::attributes::request::Facts;
use crate::runtime::matching::values::Values;
use crate::text::value_tree::DEFAULT_KEY;

/// Follows the attribute and a `/` in `per`.
pub(crate) const ENTRY_SUFFIX: &str = "entry";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entries {
    /// The attribute that selects the entry.
    pub(crate) slot: u16,
    /// The limit's quota table, or its cost table if no quota table selects by the attribute, with
    /// each value replaced by the name of its entry.
    pub(crate) names: Values<Arc<[u8]>>,
}

impl Entries {
    #[inline(never)]
    pub(crate) fn name_for(&self, facts: &Facts<'_>) -> &[u8] {
        self.names.find(facts).ok().flatten().map_or(DEFAULT_KEY.as_bytes(), |name| name)
    }

    /// Returns the distinct entry names, sorted, with the default entry last.
    pub(crate) fn all(&self) -> Vec<&[u8]> {
        let mut names: Vec<&[u8]> = self.names.all().iter().map(|name| &**name).collect();
        names.cold_sort_by_key(|name| (*name == DEFAULT_KEY.as_bytes(), *name));
        names.dedup();
        names
    }

    /// Returns the entry that an operator means by `text`: the entry with that name, or else the
    /// one that this value selects in every table.
    pub(crate) fn resolve_name(&self, text: &[u8]) -> Option<Vec<u8>> {
        if self.names.all().iter().any(|name| **name == *text) {
            return Some(text.to_vec());
        }
        let mut found = self.names.keys_for(self.slot, text);
        // Text that ends in `*` names an entry, which the tables may no longer have.
        let first = found.next().filter(|_| !text.ends_with(DEFAULT_KEY.as_bytes()))?;
        found.all(|other| other == first).then_some(first)
    }
}
