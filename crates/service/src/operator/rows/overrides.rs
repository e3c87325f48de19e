//! Plans the rows that set and remove overrides.
//!
//! Overrides for one limit and key form a stack of *layers*. Layer 0 is the base, and higher layers
//! hold stacked overrides (`--on-top`). The override that was set last takes precedence.

use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::maxima::LAYERS_MAX;
use tollkeeper_policy::{
    OperatorChange, OverrideIndex, OverrideRecord, StoredOverride, override_id,
};

use crate::operator::record_rules::{check_override, check_size};

use super::{LayerSelector, PlanMode, RowEffect, RowError, RowPlan, RowReport};

impl RowPlan<'_> {
    /// Returns the unexpired overrides for the limit and key of `record`, oldest first.
    fn active_layers(&self, record: &OverrideRecord) -> Vec<StoredOverride> {
        let index = self.loaded.overrides();
        let id = override_id(&record.api, &record.limit, record.key.as_deref());
        let mut layers: Vec<_> =
            index.records().layers(id).chain(index.noncanonical_aliases(id)).collect();
        layers.retain(|stored| !stored.record.is_expired(record.set_at));
        layers.sort_unstable_by_key(|stored| stored.sequence);
        layers
    }

    pub(super) fn set_override(
        &mut self,
        mut record: OverrideRecord,
        layer_selector: LayerSelector,
    ) -> Result<RowReport, RowError> {
        let policy = &*self.loaded.policy;
        record.key = record.key.map(|key| policy.canonical_key(&record.api, &record.limit, &key));
        let others = self.active_layers(&record);
        if layer_selector == LayerSelector::Top {
            let is_free = |layer: &u8| others.iter().all(|other| other.record.layer != *layer);
            record.layer = (1..=LAYERS_MAX).find(is_free).ok_or(RowError::NoFreeLayer)?;
        }

        check_override(&record)?;
        check_size(&record)?;
        let counters = record.counter_count(policy)?;

        let id = record.id();
        let mut warning = record.warning(policy, &others);
        if self.mode == PlanMode::All
            && let Some(note) =
                record.precedence_warning(policy, self.loaded.overrides().compiled())
        {
            warning = Some(warning.map_or(note.clone(), |first| format!("{first}; {note}")));
        }
        let author = record.author.clone();
        let is_lowest = record.layer == 0;
        if layer_selector == LayerSelector::All {
            let differs = |other: &&StoredOverride| {
                other.record.layer > 0 || !is_same(&other.record, &record)
            };
            self.replaced.extend(others.iter().filter(differs).cloned());
        }

        let effect = self.put_override(record, counters);
        for StoredOverride { record, .. } in
            others.into_iter().filter(|other| other.record.layer > 0)
        {
            match layer_selector {
                LayerSelector::All => self.push_removal(record, &author),
                // Set the stacked overrides again, so that they keep their precedence over the new
                // base.
                LayerSelector::Own
                    if is_lowest
                        && self.overrides.contains(&id)
                        && !self.overrides.contains(&record.id()) =>
                {
                    // An override that no longer matches the policy cannot be set again.
                    if let Ok(counters) = record.counter_count(policy) {
                        self.push(OperatorChange::SetOverride(record), counters);
                    }
                }
                _ => {}
            }
        }
        Ok(RowReport { id: format!("{id:032x}"), account_id: None, effect, warning })
    }

    fn put_override(&mut self, record: OverrideRecord, counters: usize) -> RowEffect {
        let policy = &*self.loaded.policy;
        let index = self.loaded.overrides();
        let id = record.id();
        let before = index.records().get(id).map(|stored| stored.record);
        let noncanonical: Vec<_> =
            index.noncanonical_aliases(id).map(|stored| stored.record).collect();

        // Of two overrides for one counter, the later wins. So once one override for this API and
        // key is set, those after it must be set again.
        let subject = override_id(&record.api, "", record.key.as_deref());
        let keeps_position = !self.subjects.contains(&subject);
        let effect = match &before {
            _ if !noncanonical.is_empty() => RowEffect::Changed,
            Some(before) if keeps_position && is_same(before, &record) => RowEffect::Unchanged,
            Some(before) if !before.is_expired(record.set_at) => RowEffect::Changed,
            _ => RowEffect::New,
        };

        if effect != RowEffect::Unchanged
            || self.mode == PlanMode::All
            || self.overrides.contains(&id)
        {
            self.subjects.insert(subject);
            let is_first = self.overrides.insert(id);
            if is_first && before.is_none() {
                self.growth.overrides += 1;
            }
            let bytes_before = before.map_or(0, |before| {
                OverrideIndex::bytes_of(&before, before.counter_count(policy).unwrap_or_default())
            });
            self.growth.bytes +=
                OverrideIndex::bytes_of(&record, counters).saturating_sub(bytes_before);

            let author = record.author.clone();
            self.push(OperatorChange::SetOverride(record), counters);
            for record in noncanonical {
                self.push_removal(record, &author);
            }
        }
        effect
    }

    pub(super) fn remove_override(
        &mut self,
        mut named: OverrideRecord,
        layer_selector: LayerSelector,
    ) -> Result<RowReport, RowError> {
        let policy = &*self.loaded.policy;
        let index = self.loaded.overrides();
        named.key = named.key.map(|key| policy.canonical_key(&named.api, &named.limit, &key));
        check_size(&named)?;

        let mut stacked = self.active_layers(&named);
        stacked.retain(|stored| stored.record.layer > 0);
        match layer_selector {
            LayerSelector::Own => stacked.clear(),
            LayerSelector::All => {}
            // If nothing is stacked, this selects an empty layer and removes nothing.
            LayerSelector::Top => {
                named.layer = stacked.drain(..).next_back().map_or(1, |stored| stored.record.layer)
            }
        }

        let id = named.id();
        let author = named.author.clone();
        let exact = index.records().get(id);
        let is_planned = exact.is_none() && self.overrides.contains(&id);
        let removed: Vec<_> = index.noncanonical_aliases(id).chain(exact).chain(stacked).collect();
        let effect = if removed.is_empty() { RowEffect::Absent } else { RowEffect::Removed };
        let is_requested = is_planned || (removed.is_empty() && self.mode == PlanMode::All);

        if self.mode == PlanMode::All {
            self.replaced.extend(removed.iter().cloned());
        }
        for stored in removed {
            self.push_removal(stored.record, &author);
        }
        if is_requested {
            self.push_removal(named, &author);
        }
        Ok(RowReport { id: format!("{id:032x}"), account_id: None, effect, warning: None })
    }

    fn push_removal(&mut self, record: OverrideRecord, author: &str) {
        let counters = record.counter_count(&self.loaded.policy).unwrap_or_default();
        self.overrides.insert(record.id());
        let OverrideRecord { api, limit, key, layer, .. } = record;
        let author = author.to_owned();
        self.push(OperatorChange::RemoveOverride { api, limit, key, author, layer }, counters);
    }
}

/// Returns whether two overrides for one limit and key are equivalent. Expiry times are compared in
/// whole seconds, as listings show them.
fn is_same(a: &OverrideRecord, b: &OverrideRecord) -> bool {
    let until = |record: &OverrideRecord| record.until.map(|until| until.as_nanos() / SECOND);
    a.quota == b.quota && a.mode == b.mode && until(a) == until(b) && a.reason == b.reason
}
