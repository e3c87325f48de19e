//! Clears: deletions of all keys that start with a prefix.
//!
//! A clear takes effect immediately, because every access tests whether an unfinished clear covers
//! the key. The keys are freed and counted later, a few pages at a time, and no reply depends on
//! when that happens.
//!
//! For example, after a clear of `user:`, the key `user:1` reads as missing although it is still in
//! its page. If the key is written again, the new value survives.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use core::task::Poll;

use crate::time::Timestamp;

use super::DATABASES;
use super::call::ClearId;
use super::effects::ALL_DATABASES;
use super::entry::StoreEntry;

/// The maximum number of unfinished clears, and of finished clears whose counts are retained.
pub(super) const CLEARS_MAX: usize = 256;

/// Returns whether a clear of `prefix` in the database `cleared` deletes the key `name` in
/// `database`.
///
/// Clients use the databases `0..DATABASES`. Database `DATABASES` holds the texts of scripts, and
/// survives a clear of `ALL_DATABASES`.
pub fn is_cleared(cleared: u8, prefix: &[u8], database: u8, name: &[u8]) -> bool {
    let is_of_clients = database < DATABASES;
    let covers_database = cleared == database || (cleared == ALL_DATABASES && is_of_clients);
    covers_database && name.starts_with(prefix)
}

#[derive(Clone)]
struct Clear {
    id: ClearId,
    database: u8,
    prefix: Arc<[u8]>,
    at: Timestamp,
    /// The number of pages still to be swept. At least 1 while the clear is unfinished.
    pages_left: usize,
    /// The number of keys freed so far that were live when the clear started.
    deleted: i64,
}

impl Clear {
    /// Returns whether this clear deletes `entry`. A key written after the clear started survives,
    /// because its `last_clear` is at least this clear's id.
    fn covers(&self, entry: &StoreEntry) -> bool {
        self.id.is_after(entry.last_clear)
            && is_cleared(self.database, &self.prefix, entry.database(), entry.name())
    }
}

/// A store's unfinished and recently finished clears, each oldest first.
#[derive(Clone, Default)]
pub(super) struct Clears {
    pub(super) latest: ClearId,
    unfinished: VecDeque<Clear>,
    /// Each finished clear, with the number of keys that it deleted.
    finished: Arc<VecDeque<(ClearId, i64)>>,
}

impl Clears {
    /// Starts a clear, which finishes once `pages_left` pages have been swept.
    pub(super) fn begin(
        &mut self,
        database: u8,
        prefix: &[u8],
        at: Timestamp,
        pages_left: usize,
    ) -> ClearId {
        debug_assert!(self.unfinished.len() < CLEARS_MAX, "the oldest clear must finish first");

        self.latest = ClearId(self.latest.0.wrapping_add(1));
        let id = self.latest;
        let prefix = prefix.into();
        self.unfinished.push_back(Clear { id, database, prefix, at, pages_left, deleted: 0 });
        id
    }

    pub(super) fn unfinished(&self) -> usize {
        self.unfinished.len()
    }

    pub(super) fn have_deleted(&self, entry: &StoreEntry) -> bool {
        self.unfinished.iter().any(|clear| clear.covers(entry))
    }

    /// Returns whether a clear of a whole database has deleted `entry`.
    pub(super) fn have_emptied_database_of(&self, entry: &StoreEntry) -> bool {
        self.unfinished.iter().any(|clear| clear.prefix.is_empty() && clear.covers(entry))
    }

    /// Counts an entry that is leaving its page towards the oldest clear that covers it, unless the
    /// entry had expired when that clear started.
    pub(super) fn count_if_deleted(&mut self, entry: &StoreEntry) {
        if let Some(first) = self.unfinished.iter_mut().find(|clear| clear.covers(entry))
            && entry.is_live(first.at)
        {
            first.deleted += 1;
        }
    }

    pub(super) fn record_page_swept(&mut self) {
        // Every clear starts with `PAGES` pages left, so the oldest reaches 0 first, and the second
        // loop removes it before `pages_left` can underflow.
        for clear in &mut self.unfinished {
            clear.pages_left -= 1;
        }

        while let Some(clear) = self.unfinished.pop_front_if(|clear| clear.pages_left == 0) {
            let finished = Arc::make_mut(&mut self.finished);
            if finished.len() == CLEARS_MAX {
                finished.pop_front();
            }
            finished.push_back((clear.id, clear.deleted));
        }
    }

    /// Returns how many keys a clear deleted. `Ready(None)` means that the count was discarded,
    /// because `CLEARS_MAX` later clears have finished or a snapshot was loaded.
    ///
    /// `Pending` registers no waker. The caller must poll again while `Store::free_cleared` makes
    /// progress.
    pub(super) fn deleted_by(&self, id: ClearId) -> Poll<Option<i64>> {
        if self.unfinished.iter().any(|clear| clear.id == id) {
            return Poll::Pending;
        }
        let finished = self.finished.iter().find(|(clear, _)| *clear == id);
        Poll::Ready(finished.map(|(_, deleted)| *deleted))
    }
}
