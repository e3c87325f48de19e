//! What a leader has evaluated and not applied yet. Later commands see it in place of the store.
//!
//! Each change has the serial number of the [`Record`](tollkeeper_engine::store::effects::Record)
//! that carries it.

use std::collections::BTreeMap;

use tollkeeper_engine::store::{Location, StoreEntry};

use super::change::Clear;

/// The changes that are on their way through the log. A single node has none.
#[derive(Default)]
pub(super) struct PendingEffects {
    keys: BTreeMap<Location, PendingKey>,
    clears: Vec<PendingClear>,
    growth: Vec<PendingGrowth>,
    /// The sum of the bytes in `growth`.
    growth_bytes: u64,
    /// The serial number of the last record that the store has applied.
    applied: u64,
}

/// What a key will be once the record with this serial number is applied.
pub(super) struct PendingKey {
    serial: u64,
    /// `None`: the key is deleted.
    pub(super) entry: Option<StoreEntry>,
}

struct PendingClear {
    serial: u64,
    clear: Clear,
}

/// By how many bytes a record makes the store larger.
struct PendingGrowth {
    serial: u64,
    bytes: u64,
}

impl PendingEffects {
    /// The last change of a key, if one is on its way. A [`Clear`] does not count as one.
    pub(super) fn get(&self, location: Location) -> Option<&PendingKey> {
        self.keys.get(&location)
    }

    /// The changed keys of a page.
    pub(super) fn page(
        &self,
        index: usize,
    ) -> impl Iterator<Item = (Location, Option<&StoreEntry>)> {
        self.keys
            .range(Location::page_range(index))
            .map(|(location, key)| (*location, key.entry.as_ref()))
    }

    /// Whether a key of the store is about to be cleared.
    pub(super) fn will_clear(&self, entry: &StoreEntry) -> bool {
        self.clears.iter().any(|pending| pending.clear.covers(entry))
    }

    /// The bytes that the store is about to gain.
    pub(super) fn growth(&self) -> u64 {
        self.growth_bytes
    }

    pub(super) fn put(&mut self, serial: u64, location: Location, entry: Option<StoreEntry>) {
        self.keys.insert(location, PendingKey { serial, entry });
    }

    pub(super) fn clear(&mut self, serial: u64, clear: &Clear) {
        for key in self.keys.values_mut() {
            key.entry.take_if(|entry| clear.covers(entry));
        }
        self.clears.push(PendingClear { serial, clear: clear.clone() });
    }

    pub(super) fn record_growth(&mut self, serial: u64, bytes: u64) {
        self.growth_bytes += bytes;
        match self.growth.last_mut() {
            Some(last) if last.serial == serial => last.bytes += bytes,
            _ if bytes > 0 => self.growth.push(PendingGrowth { serial, bytes }),
            _ => {}
        }
    }

    /// Forgets what the store has, now that it has applied the record with this serial number.
    pub(super) fn record_applied(&mut self, serial: u64) {
        if self.applied == serial {
            return;
        }

        self.applied = serial;
        self.keys.retain(|_, key| key.serial > serial);
        self.clears.retain(|clear| clear.serial > serial);
        self.growth.retain(|growth| growth.serial > serial);
        self.growth_bytes = self.growth.iter().map(|growth| growth.bytes).sum();
    }
}
