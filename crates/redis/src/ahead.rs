//! What a leader has evaluated and not applied yet. Later commands see it in place of the store.

use std::collections::BTreeMap;

use tollkeeper_engine::store::{Location, StoreEntry, is_cleared};

/// The changes that are on their way through the log. A single node has none.
#[derive(Default)]
pub(super) struct Ahead {
    /// Each with the link of its record. `None`: the key is deleted.
    keys: BTreeMap<Location, (u64, Option<StoreEntry>)>,
    /// The link, the database and the prefix of each clear.
    clears: Vec<(u64, u8, Vec<u8>)>,
    /// By how many bytes each record makes the store larger.
    growth: Vec<(u64, u64)>,
    /// The sum of those bytes.
    growth_bytes: u64,
    applied: u64,
}

impl Ahead {
    /// `None`: the key has no change of its own.
    pub(super) fn get(&self, location: Location) -> Option<Option<&StoreEntry>> {
        self.keys.get(&location).map(|(_, entry)| entry.as_ref())
    }

    /// The changed keys of a page.
    pub(super) fn page(
        &self,
        index: usize,
    ) -> impl Iterator<Item = (Location, Option<&StoreEntry>)> {
        self.keys
            .range(Location::of_page(index))
            .map(|(location, (_, entry))| (*location, entry.as_ref()))
    }

    /// Whether a key of the store is about to be cleared.
    pub(super) fn clears(&self, entry: &StoreEntry) -> bool {
        self.clears.iter().any(|(_, database, prefix)| {
            is_cleared(*database, prefix, entry.database(), entry.name())
        })
    }

    /// The bytes that the store is about to gain.
    pub(super) fn growth(&self) -> u64 {
        self.growth_bytes
    }

    pub(super) fn put(&mut self, link: u64, location: Location, entry: Option<StoreEntry>) {
        self.keys.insert(location, (link, entry));
    }

    pub(super) fn clear(&mut self, link: u64, database: u8, prefix: &[u8]) {
        for (_, entry) in self.keys.values_mut() {
            entry.take_if(|entry| is_cleared(database, prefix, entry.database(), entry.name()));
        }
        self.clears.push((link, database, prefix.to_vec()));
    }

    pub(super) fn grow(&mut self, link: u64, bytes: u64) {
        self.growth_bytes += bytes;
        match self.growth.last_mut() {
            Some((last, sum)) if *last == link => *sum += bytes,
            _ if bytes > 0 => self.growth.push((link, bytes)),
            _ => {}
        }
    }

    /// Forgets what the store has, now that it has applied the record with this link.
    pub(super) fn note_applied(&mut self, link: u64) {
        if core::mem::replace(&mut self.applied, link) != link {
            self.keys.retain(|_, (changed_in, _)| *changed_in > link);
            self.clears.retain(|(changed_in, ..)| *changed_in > link);
            self.growth.retain(|(changed_in, _)| *changed_in > link);
            self.growth_bytes = self.growth.iter().map(|(_, bytes)| bytes).sum();
        }
    }
}
