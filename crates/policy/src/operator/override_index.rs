//! The recorded overrides together with what they mean under one policy. A change of one override
//! compiles only that one.
//!
//! An operator records an override by names, such as "500/min on the limit `search` for
//! `user=ann`". Requests look it up by the id of a limit and a hashed key, which depend on the
//! policy. If a new policy has no limit `search`, the record stays but is *unfit*: not in force.

use std::collections::BTreeSet;

use crate::compile::overrides::OverrideError;
use crate::compiled::Policy;
use crate::runtime::overrides::{Override, Overrides};
use crate::runtime::trie::Trie;

use super::override_records::{
    OverrideId, OverrideRecord, OverrideRecords, StoredOverride, layer_id, override_id,
    sequence_key,
};

/// Overrides, compiled for a policy. Each method must get that same policy.
#[derive(Clone, Debug, Default)]
pub struct OverrideIndex {
    records: OverrideRecords,
    compiled: Overrides,
    /// The overrides that do not fit the policy, in the order in which they were set.
    incompatible: Trie<OverrideId>,
    /// The overrides that spell an address unusually, such as `2001:DB8::1` for `2001:db8::1`. Data
    /// of format 3 can have them. Each is found by the id that the usual spelling would give it.
    noncanonical: Trie<OverrideId>,
}

impl OverrideIndex {
    /// Compiles all records. Those that do not fit the policy stay, but are not in force.
    pub fn new(records: &OverrideRecords, policy: &Policy) -> Self {
        let mut index = Self::default();
        index.sync_to(records, policy);
        index
    }

    /// Replaces the records by a later version. Only what differs is compiled.
    pub fn sync_to(&mut self, records: &OverrideRecords, policy: &Policy) {
        let before = core::mem::replace(&mut self.records, records.clone());
        before.for_each_difference(records, |stored| _ = self.deactivate(&stored, policy));
        records.for_each_difference(&before, |new| {
            _ = self.activate(new.sequence, &new.record, policy)
        });
    }

    /// Sets an override, in place of the one for the same limit and key. If two others name the
    /// same counter, the later one counts. Returns [`OverrideRecord::counter_count`].
    ///
    /// # Errors
    /// Why it does not fit the policy. It is recorded all the same.
    pub fn set(
        &mut self,
        record: &OverrideRecord,
        policy: &Policy,
    ) -> Result<usize, OverrideError> {
        let (order, before) = self.records.put(record);
        if let Some(before) = before {
            self.deactivate(&before, policy);
        }
        self.activate(order, record, policy)
    }

    /// Removes an override. Returns the number of its counters, or `None` if there was none.
    pub fn remove(&mut self, id: OverrideId, policy: &Policy) -> Option<usize> {
        let removed = self.records.remove(id)?;
        Some(self.deactivate(&removed, policy))
    }

    /// Puts a recorded override in force. Returns the number of its counters.
    fn activate(
        &mut self,
        order: u64,
        record: &OverrideRecord,
        policy: &Policy,
    ) -> Result<usize, OverrideError> {
        if let Some(usual) = canonical_id(record, policy) {
            let all = [self.noncanonical.get(usual).unwrap_or_default(), &[record.id()]].concat();
            self.noncanonical.insert(usual, &all);
        }

        let targets = record.targets(policy);
        let targets = targets
            .inspect_err(|_| self.incompatible.insert(sequence_key(order), &[record.id()]))?;
        for target in &targets {
            let value = Override { is_stacked: record.layer > 0, ..target.value };
            self.compiled.set(target, order, Some(value));
        }
        Ok(targets.len())
    }

    /// Undoes [`Self::activate`].
    fn deactivate(
        &mut self,
        StoredOverride { sequence, record }: &StoredOverride,
        policy: &Policy,
    ) -> usize {
        if let Some(usual) = canonical_id(record, policy) {
            let mut others = self.noncanonical.get(usual).unwrap_or_default().to_vec();
            others.retain(|id| *id != record.id());
            if others.is_empty() {
                self.noncanonical.remove(usual)
            } else {
                self.noncanonical.insert(usual, &others)
            }
        }

        let targets = record
            .targets(policy)
            .inspect_err(|_| self.incompatible.remove(sequence_key(*sequence)));
        let targets = targets.unwrap_or_default();
        for target in &targets {
            self.compiled.set(target, *sequence, None);
        }
        targets.len()
    }

    /// The overrides as they were set.
    pub fn records(&self) -> &OverrideRecords {
        &self.records
    }

    /// The overrides as requests find them.
    #[inline]
    pub fn compiled(&self) -> &Overrides {
        &self.compiled
    }

    /// Why an override is not in force: it does not fit the policy, or a later one has its key in
    /// another spelling.
    pub fn inactive_reason(&self, stored: &StoredOverride, policy: &Policy) -> Option<String> {
        if self.incompatible.get(sequence_key(stored.sequence)).is_some() {
            return stored.record.counter_count(policy).err().map(|error| error.to_string());
        }

        let usual = canonical_id(&stored.record, policy).unwrap_or_else(|| stored.record.id());
        let has_other_spellings = self.noncanonical.get(usual).is_some();
        if !has_other_spellings {
            return None;
        }

        // The later one may be for fewer windows.
        let later =
            self.noncanonical_aliases(usual).chain(self.records.get(usual)).find(|candidate| {
                candidate.sequence > stored.sequence
                    && windows(candidate, policy).is_superset(&windows(stored, policy))
            })?;
        Some(format!("the later override for {} has the same key", later.record.describe_key()))
    }

    /// How many overrides do not fit the policy, and which.
    pub fn incompatible(&self) -> (usize, impl Iterator<Item = StoredOverride>) {
        let incompatible =
            self.incompatible.iter_from(0).filter_map(|(_, id)| self.records.get(*id.first()?));
        (self.incompatible.len(), incompatible)
    }

    /// The overrides that mean the same as the one with this id, but spell an address otherwise.
    pub fn noncanonical_aliases(&self, usual: OverrideId) -> impl Iterator<Item = StoredOverride> {
        self.noncanonical.get(usual).into_iter().flatten().filter_map(|id| self.records.get(*id))
    }

    /// The most memory that they take. The result is the same for equal records under the same
    /// policy.
    pub fn bytes(&self) -> u64 {
        self.records.bytes()
            + self.compiled.bytes()
            + self.incompatible.bytes()
            + self.noncanonical.bytes()
    }

    /// The most that an override with so many counters adds to [`OverrideIndex::bytes`].
    pub fn bytes_of(record: &OverrideRecord, counters: usize) -> u64 {
        OverrideRecords::bytes_of(record) + counters as u64 * Overrides::COUNTER_BYTES
    }
}

/// The numbers of the windows that an override is for.
fn windows(stored: &StoredOverride, policy: &Policy) -> BTreeSet<u16> {
    stored.record.targets(policy).iter().flatten().map(|target| target.limit.0).collect()
}

/// The id that an override would have with its addresses in their usual spelling, if that is
/// another.
fn canonical_id(record: &OverrideRecord, policy: &Policy) -> Option<OverrideId> {
    let OverrideRecord { api, limit, key, .. } = record;
    let usual = policy.canonical_key(api, limit, key.as_deref()?);
    (key.as_ref() != Some(&usual))
        .then(|| layer_id(override_id(api, limit, Some(&usual)), record.layer))
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::testing::compile_text;

    #[test]
    fn an_override_that_a_later_spelling_hides_is_not_in_force() {
        let mut records = OverrideRecords::default();
        let both = "2/min, 3/day";
        for (user, quota) in [
            ("bob", both),
            ("Bob", both),
            ("Ann", both),
            ("ANN", "2/min"),
            ("Eve", both),
            ("eve", both),
        ] {
            let (mode, until, set_at, author, reason) = Default::default();
            let (api, limit, quota) = ("a".into(), "l".into(), Some(quota.into()));
            let key = Some(vec![("u".into(), user.into())]);
            records.put(&OverrideRecord {
                api,
                limit,
                key,
                quota,
                mode,
                until,
                set_at,
                author,
                reason,
                layer: 0,
            });
        }
        let problems = |more: &str| -> Vec<String> {
            let limit = "limit.l = { per = ['u'], fixed = '1/min, 9/day' }";
            let policy = compile_text(&format!("schema = 1\n[api.a]\n{limit}\n{more}"));
            let index = OverrideIndex::new(&records, &policy);
            let line = |stored| {
                Some(format!(
                    "{1}: {0}",
                    index.inactive_reason(&stored, &policy)?,
                    stored.record.describe_key()
                ))
            };
            records.oldest_first().filter_map(line).collect()
        };
        assert!(problems("").is_empty());
        assert_eq!(
            problems("attribute.u.ignore_case = true"),
            [
                "u=bob: the later override for u=Bob has the same key",
                "u=Eve: the later override for u=eve has the same key"
            ]
        );
    }
}
