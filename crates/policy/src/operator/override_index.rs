//! Keeps the compiled overrides in sync with the override records.
//!
//! An operator sets an override by name, such as "500/min on the limit `search` for `user=ann`".
//! Requests look overrides up by limit id and hashed key, both of which depend on the policy.
//! Changing one override recompiles only that override.
//!
//! If a new policy has no limit `search`, the record is *incompatible*: it is kept, but has no
//! effect.

use std::collections::BTreeSet;

use crate::compile::overrides::OverrideError;
use crate::compiled::Policy;
use crate::runtime::overrides::{Override, Overrides};
use crate::runtime::trie::Trie;

use super::override_records::{
    OverrideId, OverrideRecord, OverrideRecords, StoredOverride, layer_id, override_id,
    sequence_key,
};

/// Override records together with their compiled form for one policy. Every method must be passed
/// that same policy.
#[derive(Clone, Debug, Default)]
pub struct OverrideIndex {
    records: OverrideRecords,
    compiled: Overrides,
    /// The records that do not compile against the policy, by sequence number.
    incompatible: Trie<OverrideId>,
    /// Overrides whose keys are not canonical, such as `2001:DB8::1` for `2001:db8::1`, by the id
    /// that the canonical key would have. Data format 3 can contain such overrides.
    noncanonical: Trie<OverrideId>,
}

impl OverrideIndex {
    pub fn new(records: &OverrideRecords, policy: &Policy) -> Self {
        let mut index = Self::default();
        index.sync_to(records, policy);
        index
    }

    /// Replaces the records with a later version, and recompiles only those that differ.
    pub fn sync_to(&mut self, records: &OverrideRecords, policy: &Policy) {
        let before = core::mem::replace(&mut self.records, records.clone());
        before.for_each_difference(records, |stored| _ = self.deactivate(&stored, policy));
        records.for_each_difference(&before, |new| {
            _ = self.activate(new.sequence, &new.record, policy)
        });
    }

    /// Sets an override, replacing any for the same limit, key and layer, and returns its
    /// [`OverrideRecord::counter_count`]. If two different overrides target one counter, the later
    /// one wins.
    ///
    /// # Errors
    ///
    /// Fails if the override is incompatible with the policy. The override is recorded anyway.
    pub fn set(
        &mut self,
        record: &OverrideRecord,
        policy: &Policy,
    ) -> Result<usize, OverrideError> {
        let (sequence, before) = self.records.put(record);
        if let Some(before) = before {
            self.deactivate(&before, policy);
        }
        self.activate(sequence, record, policy)
    }

    /// Removes an override and returns its number of counters, or `None` if it does not exist.
    pub fn remove(&mut self, id: OverrideId, policy: &Policy) -> Option<usize> {
        let removed = self.records.remove(id)?;
        Some(self.deactivate(&removed, policy))
    }

    /// Compiles a stored override, and returns its number of counters.
    fn activate(
        &mut self,
        sequence: u64,
        record: &OverrideRecord,
        policy: &Policy,
    ) -> Result<usize, OverrideError> {
        if let Some(canonical) = canonical_id(record, policy) {
            let all =
                [self.noncanonical.get(canonical).unwrap_or_default(), &[record.id()]].concat();
            self.noncanonical.insert(canonical, &all);
        }

        let targets = record.targets(policy);
        let targets = targets
            .inspect_err(|_| self.incompatible.insert(sequence_key(sequence), &[record.id()]))?;
        for target in &targets {
            let value = Override { is_stacked: record.layer > 0, ..target.value };
            self.compiled.set(target, sequence, Some(value));
        }
        if let Some(api) = allowed_api(record, policy) {
            self.compiled.set_allow(api, sequence, Some(Override::allow(record.until)));
        }
        Ok(targets.len())
    }

    fn deactivate(
        &mut self,
        StoredOverride { sequence, record }: &StoredOverride,
        policy: &Policy,
    ) -> usize {
        if let Some(canonical) = canonical_id(record, policy) {
            let mut others = self.noncanonical.get(canonical).unwrap_or_default().to_vec();
            others.retain(|id| *id != record.id());
            if others.is_empty() {
                self.noncanonical.remove(canonical)
            } else {
                self.noncanonical.insert(canonical, &others)
            }
        }

        let targets = record
            .targets(policy)
            .inspect_err(|_| self.incompatible.remove(sequence_key(*sequence)));
        let targets = targets.unwrap_or_default();
        for target in &targets {
            self.compiled.set(target, *sequence, None);
        }
        if let Some(api) = allowed_api(record, policy) {
            self.compiled.set_allow(api, *sequence, None);
        }
        targets.len()
    }

    pub fn records(&self) -> &OverrideRecords {
        &self.records
    }

    #[inline]
    pub fn compiled(&self) -> &Overrides {
        &self.compiled
    }

    /// Returns why `stored` has no effect: it is incompatible with the policy, or a later override
    /// has another spelling of the same key. Returns `None` otherwise.
    pub fn inactive_reason(&self, stored: &StoredOverride, policy: &Policy) -> Option<String> {
        if self.incompatible.get(sequence_key(stored.sequence)).is_some() {
            return stored.record.counter_count(policy).err().map(|error| error.to_string());
        }

        let canonical = canonical_id(&stored.record, policy).unwrap_or_else(|| stored.record.id());
        let has_other_spellings = self.noncanonical.get(canonical).is_some();
        if !has_other_spellings {
            return None;
        }

        // A later override that covers fewer windows does not fully supersede this one.
        let later = self.noncanonical_aliases(canonical).chain(self.records.get(canonical)).find(
            |candidate| {
                candidate.sequence > stored.sequence
                    && windows(candidate, policy).is_superset(&windows(stored, policy))
            },
        )?;
        Some(format!("the later override for {} has the same key", later.record.describe_key()))
    }

    /// Returns the number of incompatible overrides, and the overrides themselves, oldest first.
    pub fn incompatible(&self) -> (usize, impl Iterator<Item = StoredOverride>) {
        let incompatible =
            self.incompatible.iter_from(0).filter_map(|(_, id)| self.records.get(*id.first()?));
        (self.incompatible.len(), incompatible)
    }

    /// Returns the overrides whose keys are other spellings of the key with the id `canonical`.
    pub fn noncanonical_aliases(
        &self,
        canonical: OverrideId,
    ) -> impl Iterator<Item = StoredOverride> {
        self.noncanonical
            .get(canonical)
            .into_iter()
            .flatten()
            .filter_map(|id| self.records.get(*id))
    }

    /// Returns an upper bound on memory use, which depends only on the records and the policy.
    pub fn bytes(&self) -> u64 {
        self.records.bytes()
            + self.compiled.bytes()
            + self.incompatible.bytes()
            + self.noncanonical.bytes()
    }

    /// Returns an upper bound on what an override with `counters` counters adds to [`Self::bytes`].
    pub fn bytes_of(record: &OverrideRecord, counters: usize) -> u64 {
        OverrideRecords::bytes_of(record) + counters as u64 * Overrides::COUNTER_BYTES
    }
}

/// Returns the number of the API, if `record` is an `allow` override.
fn allowed_api(record: &OverrideRecord, policy: &Policy) -> Option<usize> {
    if !record.is_allow() {
        return None;
    }
    Some(policy.find_handle(&record.api, None)?.api_number())
}

/// Returns the limit ids of the windows that an override targets.
fn windows(stored: &StoredOverride, policy: &Policy) -> BTreeSet<u16> {
    stored.record.targets(policy).iter().flatten().map(|target| target.limit.0).collect()
}

/// Returns the id that `record` would have with a canonical key, or `None` if its key is already
/// canonical.
fn canonical_id(record: &OverrideRecord, policy: &Policy) -> Option<OverrideId> {
    let OverrideRecord { api, limit, key, .. } = record;
    let canonical = policy.canonical_key(api, limit, key.as_deref()?);
    (key.as_ref() != Some(&canonical))
        .then(|| layer_id(override_id(api, limit, Some(&canonical)), record.layer))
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
