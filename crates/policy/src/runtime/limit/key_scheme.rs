//! How a limit derives counter keys from requests.
//!
//! With `per = ["user", "method"]`, each pair of user and method has its own counter. Each element
//! of `per` becomes a [`KeyPart`], and a counter's [`Key`] is a hash of their values in the limit's
//! [`LimitSpace`].

use tollkeeper_engine::key::{Key, LimitSpace};

use crate::maxima::OVERRIDE_COUNTERS_MAX;
use crate::runtime::attributes::address::TEXT_BYTES;
use crate::runtime::attributes::request::Facts;
use crate::runtime::collections::bytes::lossy_text;

use super::entries::Entries;
use super::key::{self, KeyPart, matches_name};

/// The compiled form of a limit's `per`.
#[derive(Clone)]
pub struct KeyScheme {
    /// A bit for each part whose value may be stored in a customer's name.
    pub shown_parts: u16,
    pub(crate) parts: Box<[KeyPart]>,
    /// The positions of the parts that identify the customer. Empty if customers may share a
    /// counter.
    pub(crate) customer_parts: Box<[usize]>,
    /// Whether none of those parts is certain to identify a customer.
    pub is_customer_guessed: bool,
    /// Limits of one handle in the same group have the same `per`, so a request hashes their values
    /// once.
    pub(crate) group: u16,
    /// The name of each part, as in `per`.
    pub(crate) names: Box<[Box<str>]>,
    /// A fingerprint of `names`.
    pub(crate) fingerprint: u64,
    pub(crate) space: LimitSpace,
}

impl KeyScheme {
    pub fn names(&self) -> &[Box<str>] {
        &self.names
    }

    /// Returns the elements of `per` that identify a customer. If there are none, the limit's
    /// counters are not shown to customers.
    pub fn customer_names(&self) -> impl Iterator<Item = &str> {
        self.customer_parts.iter().map(|position| &*self.names[*position])
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entries> {
        self.parts.iter().filter_map(KeyPart::entries)
    }

    /// Returns a copy of `values` for each counter that they could select, up to
    /// [`OVERRIDE_COUNTERS_MAX`].
    ///
    /// With `model/entry` in `per` and a table of three entries, a request without `model` gives
    /// three copies, each with an entry's name as its model.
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

    /// Returns `None` if a value is missing or invalid.
    pub(crate) fn key_for(&self, facts: &Facts<'_>) -> Option<Key> {
        Some(self.space.key(key::hash_parts(&self.space, &self.parts, facts)?))
    }

    /// Returns the name and value of each part, with `?` for an unusable value.
    pub(crate) fn named_values(&self, facts: &Facts<'_>) -> Vec<(String, String)> {
        let parts = self.parts.iter().zip(&self.names);
        let shown = parts.map(|(part, name)| {
            let value = part.value(facts).unwrap_or(b"?");
            (name.to_string(), lossy_text(part.canonical_value(value, &mut [0; TEXT_BYTES])))
        });
        shown.collect()
    }

    /// Returns whether counters belong to customers, rather than to all callers of a tier or route.
    pub fn is_per_customer(&self) -> bool {
        self.parts.iter().any(|part| part.slot().is_some() && !matches!(part, KeyPart::Tier { .. }))
    }

    pub(crate) fn parts_named(&self, name: &str) -> impl Iterator<Item = &KeyPart> + Clone {
        let parts = self.parts.iter().zip(&self.names);
        parts.filter(move |(_, entry)| matches_name(entry, name)).map(|(part, _)| part)
    }
}
