//! A part of a key such as `model/entry`: the entry of a table to which a request falls.
//!
//! Its value is the entry's key as the policy writes it, such as `haiku-*`. So a counter does not
//! depend on the other entries, or on their order.

use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;

use crate::runtime::attributes::request::Facts;
use crate::runtime::matching::values::Values;
use crate::text::value_tree::DEFAULT_KEY;

/// Follows the attribute and a `/` in `per`.
pub(crate) const ENTRY_SUFFIX: &str = "entry";

/// The entries of a limit's tables by one attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entries {
    /// The slot of the attribute.
    pub(crate) slot: u16,
    /// The limit's tables, with the name of the entry in place of each value.
    pub(crate) names: Values<Arc<[u8]>>,
}

impl Entries {
    /// The name of the entry for a request.
    #[inline(never)]
    pub(crate) fn name_for(&self, facts: &Facts<'_>) -> &[u8] {
        self.names.find(facts).ok().flatten().map_or(DEFAULT_KEY.as_bytes(), |name| name)
    }

    /// The names of all entries, sorted, but with `*` last.
    pub(crate) fn all(&self) -> Vec<&[u8]> {
        let mut names: Vec<&[u8]> = self.names.all().iter().map(|name| &**name).collect();
        names.cold_sort_by_key(|name| (*name == DEFAULT_KEY.as_bytes(), *name));
        names.dedup();
        names
    }

    /// The entry that an operator means by a text: the one with this name, or else the one to which
    /// this value falls in every table.
    pub(crate) fn resolve_name(&self, text: &[u8]) -> Option<Vec<u8>> {
        if self.names.all().iter().any(|name| **name == *text) {
            return Some(text.to_vec());
        }
        let mut found = self.names.keys_for(self.slot, text);
        // A name with `*` is meant as an entry, which the tables may have lost.
        let first = found.next().filter(|_| !text.ends_with(DEFAULT_KEY.as_bytes()))?;
        found.all(|other| other == first).then_some(first)
    }
}
