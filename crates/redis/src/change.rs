//! The changes that an evaluation makes to the store. A standalone node applies them directly, and
//! a leader encodes them as effects for the log.

use tollkeeper_engine::store::effects::{encode_delete, encode_put};
use tollkeeper_engine::store::{Location, Store, StoreEntry, is_cleared};

/// The final state of a key that an evaluation modified.
pub(super) struct KeyChange {
    pub(super) location: Location,
    /// For a deleted key, only the database and the name are meaningful.
    pub(super) entry: StoreEntry,
    pub(super) is_deleted: bool,
    /// `None` if the key did not exist.
    pub(super) previous: Option<PreviousState>,
    /// The encoded edits that turn the old value into the new one. `None` if the log must carry the
    /// whole value.
    pub(super) splices: Option<Vec<u8>>,
}

impl KeyChange {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if self.is_deleted {
            encode_delete(out, self.entry.database(), self.entry.name());
        } else {
            encode_put(out, &self.entry, self.splices.as_deref());
        }
    }

    pub(super) fn apply(self, store: &mut Store) {
        if self.is_deleted {
            _ = store.remove(self.location, self.entry.database(), self.entry.name());
        } else {
            store.put(self.location, self.entry);
        }
    }
}

/// A key's size and expiry before the evaluation.
#[derive(Clone, Copy)]
pub(super) struct PreviousState {
    pub(super) bytes: u64,
    pub(super) expires_at: i64,
}

/// A deletion of all keys whose names start with a prefix, in one database or in all.
#[derive(Clone)]
pub(super) struct Clear {
    pub(super) database: u8,
    pub(super) prefix: Vec<u8>,
}

impl Clear {
    pub(super) fn covers(&self, entry: &StoreEntry) -> bool {
        is_cleared(self.database, &self.prefix, entry.database(), entry.name())
    }
}
