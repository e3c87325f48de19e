//! What a command has done to the keys, once its [`StagedWrites`](crate::staged_writes::StagedWrites) is finished.

use tollkeeper_engine::store::effects::{encode_delete, encode_put};
use tollkeeper_engine::store::{Location, Store, StoreEntry, is_cleared};

/// A changed key of a finished draft.
pub(super) struct KeyChange {
    pub(super) location: Location,
    /// Its new value. If it is deleted, this has its name and no items.
    pub(super) entry: StoreEntry,
    pub(super) is_deleted: bool,
    /// `None`: it did not exist.
    pub(super) previous: Option<PreviousState>,
    /// The edits that turn its old items into the new ones, encoded for the log. If this is `None`,
    /// the log gets the whole value.
    pub(super) splices: Option<Vec<u8>>,
}

impl KeyChange {
    /// Appends the change as an effect.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if self.is_deleted {
            encode_delete(out, self.entry.database(), self.entry.name());
        } else {
            encode_put(out, &self.entry, self.splices.as_deref());
        }
    }

    /// Makes the change on a node without a cluster.
    pub(super) fn apply(self, store: &mut Store) {
        if self.is_deleted {
            _ = store.remove(self.location, self.entry.database(), self.entry.name());
        } else {
            store.put(self.location, self.entry);
        }
    }
}

/// A key as it was before a change.
#[derive(Clone, Copy)]
pub(super) struct PreviousState {
    pub(super) bytes: u64,
    pub(super) expires_at: i64,
}

/// Deletes all keys with a prefix, in one database or in all.
#[derive(Clone)]
pub(super) struct Clear {
    pub(super) database: u8,
    pub(super) prefix: Vec<u8>,
}

impl Clear {
    /// Whether it deletes this key.
    pub(super) fn covers(&self, entry: &StoreEntry) -> bool {
        is_cleared(self.database, &self.prefix, entry.database(), entry.name())
    }
}
