//! The compiled `per` of a limit.
//!
//! With `per = ["user", "method"]`, each pair of a user and a method has its own counter. Each
//! entry becomes a [`KeyPart`], and the [`Key`] of a counter is a hash of their values in the
//! [`LimitSpace`] of the limit.

use tollkeeper_engine::key::{Key, LimitSpace};

use crate::maxima::OVERRIDE_COUNTERS_MAX;
use crate::runtime::attributes::address::TEXT_BYTES;
use crate::runtime::attributes::request::Facts;
use crate::runtime::collections::bytes::lossy_text;

use super::entries::Entries;
use super::key::{self, KeyPart, matches_name};

/// How a limit makes the keys of its counters.
#[derive(Clone)]
pub struct KeyScheme {
    /// The parts of its key that the history names, one bit each.
    pub shown_parts: u16,
    /// What makes the key.
    pub(crate) parts: Box<[KeyPart]>,
    /// The positions in `per` of the parts that name a customer. Empty if customers may share a
    /// counter.
    pub(crate) customer_parts: Box<[usize]>,
    /// Whether none of those parts is sure to name a customer.
    pub is_customer_guessed: bool,
    /// Limits of one handle in the same group have the same `per`, so they need only one hash.
    pub(crate) group: u16,
    /// The entries of `per`, as the policy names them.
    pub(crate) names: Box<[Box<str>]>,
    /// A fingerprint of these names.
    pub(crate) fingerprint: u64,
    pub(crate) space: LimitSpace,
}

impl KeyScheme {
    /// The entries of `per`, as the policy names them.
    pub fn names(&self) -> &[Box<str>] {
        &self.names
    }

    /// The entries of `per` that name a customer. If there is none, customers are not shown its
    /// counters.
    pub fn customer_names(&self) -> impl Iterator<Item = &str> {
        self.customer_parts.iter().map(|position| &*self.names[*position])
    }

    /// The parts of its key that are entries of tables.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entries> {
        self.parts.iter().filter_map(KeyPart::entries)
    }

    /// The values of a request, once for each counter that it may mean. With `model/entry` in `per`
    /// and a table with three entries, a request without `model` gives three copies. Each has the
    /// name of one entry as its model.
    pub(in crate::runtime) fn expand_entries<'v>(
        &'v self,
        values: &[Option<&'v [u8]>],
    ) -> Vec<Vec<Option<&'v [u8]>>> {
        let mut all = vec![values.to_vec()];
        for entries in self.entries() {
            let slot = usize::from(entries.slot);
            let names = entries.all();
            if values.get(slot).is_some_and(Option::is_some) {
                continue;
            }

            let pairs = all.iter().flat_map(|values| names.iter().map(move |name| (values, name)));
            let mut filled = Vec::new();
            for (values, name) in pairs.take(OVERRIDE_COUNTERS_MAX) {
                let mut values = values.clone();
                values.resize(values.len().max(slot + 1), None);
                values[slot] = Some(*name);
                filled.push(values);
            }
            all = filled;
        }
        all
    }

    /// The key of the request's counter. `None` if a value is missing or wrong.
    pub(crate) fn key_for(&self, facts: &Facts<'_>) -> Option<Key> {
        Some(self.space.key(key::hash_parts(&self.space, &self.parts, facts)?))
    }

    /// The names in `per`, each with its value in a request, or `?`.
    pub(crate) fn named_values(&self, facts: &Facts<'_>) -> Vec<(String, String)> {
        let parts = self.parts.iter().zip(&self.names);
        let shown = parts.map(|(part, name)| {
            let value = part.value(facts).unwrap_or(b"?");
            (name.to_string(), lossy_text(part.canonical_value(value, &mut [0; TEXT_BYTES])))
        });
        shown.collect()
    }

    /// Whether its counters belong to customers, and not to all callers of a tier or a route.
    pub fn is_per_customer(&self) -> bool {
        self.parts.iter().any(|part| part.slot().is_some() && !matches!(part, KeyPart::Tier { .. }))
    }

    /// The parts that an operator means by a name.
    pub(crate) fn parts_named(&self, name: &str) -> impl Iterator<Item = &KeyPart> + Clone {
        let parts = self.parts.iter().zip(&self.names);
        parts.filter(move |(_, entry)| matches_name(entry, name)).map(|(part, _)| part)
    }
}
