//! The writes that the leader has evaluated but not yet applied.
//!
//! The leader evaluates each command against the state that its earlier records will produce, so
//! these effects overlay the store. Each effect carries the serial number of its record, and is
//! dropped once that record is applied.

use std::collections::BTreeMap;

use tollkeeper_engine::store::{Location, StoreEntry};

use super::change::Clear;

/// An overlay of the writes that are in flight in the log. Always empty on a standalone node.
#[derive(Default)]
pub(super) struct PendingEffects {
    /// The latest pending write to each key.
    keys: BTreeMap<Location, PendingKey>,
    clears: Vec<PendingClear>,
    growth: Vec<PendingGrowth>,
    /// The sum of `growth`.
    growth_bytes: u64,
    /// The serial number of the last applied record.
    applied: u64,
}

pub(super) struct PendingKey {
    serial: u64,
    /// `None` if the key will be deleted.
    pub(super) entry: Option<StoreEntry>,
}

struct PendingClear {
    serial: u64,
    clear: Clear,
}

struct PendingGrowth {
    serial: u64,
    bytes: u64,
}

impl PendingEffects {
    /// Returns the latest pending write to a key. A pending [`Clear`] alone does not count as a
    /// write.
    pub(super) fn get(&self, location: Location) -> Option<&PendingKey> {
        self.keys.get(&location)
    }

    /// Returns the pending writes to one page of the store.
    pub(super) fn page(
        &self,
        index: usize,
    ) -> impl Iterator<Item = (Location, Option<&StoreEntry>)> {
        self.keys
            .range(Location::page_range(index))
            .map(|(location, key)| (*location, key.entry.as_ref()))
    }

    /// Returns whether a pending clear will delete the stored `entry`.
    pub(super) fn will_clear(&self, entry: &StoreEntry) -> bool {
        self.clears.iter().any(|pending| pending.clear.covers(entry))
    }

    /// Returns how many bytes the pending effects will add to the store.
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

    /// Drops the effects of the records up to and including `serial`.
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
