//! Clears: deletions of all keys of the [store](super) that begin with a prefix.
//!
//! A clear takes effect at once, because each access asks whether one covers the key. The keys are
//! freed and counted later, a few pages at a time. No reply depends on when that happens.
//!
//! For example, after a clear of `user:`, the key `user:1` reads as missing though it is still in
//! its [page](crate::page). If it is written again, the new value stays.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use core::task::Poll;

use crate::time::Timestamp;

use super::DATABASES;
use super::call::ClearId;
use super::effects::ALL_DATABASES;
use super::entry::StoreEntry;

/// The most clears that are unfinished. Also the most finished ones whose counts are remembered.
pub(super) const CLEARS_MAX: usize = 256;

/// Whether a clear of `prefix` in the database `cleared` deletes the key `name` in `database`.
///
/// Clients have the databases `0..DATABASES`. Number `DATABASES` is the last, and has the texts of
/// scripts, which a clear of `ALL_DATABASES` keeps.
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
    /// How many pages must still be swept. It is at least 1 while the clear is unfinished.
    pages_left: usize,
    /// How many of the keys that it has freed were live when it began.
    deleted: i64,
}

impl Clear {
    /// Whether this clear deletes the key. `entry.survived` is the id of the clear that was the
    /// latest when the key was last written or swept, so a key written after this clear stays.
    fn covers(&self, entry: &StoreEntry) -> bool {
        self.id.is_after(entry.last_clear)
            && is_cleared(self.database, &self.prefix, entry.database(), entry.name())
    }
}

/// The clears of a store. Both lists begin with the oldest.
#[derive(Clone, Default)]
pub(super) struct Clears {
    pub(super) latest: ClearId,
    unfinished: VecDeque<Clear>,
    /// Each finished clear with the number of keys that it has deleted.
    finished: Arc<VecDeque<(ClearId, i64)>>,
}

impl Clears {
    /// Begins a clear that is finished once `pages_left` pages were swept.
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

    /// Whether a clear has deleted this key.
    pub(super) fn have_deleted(&self, entry: &StoreEntry) -> bool {
        self.unfinished.iter().any(|clear| clear.covers(entry))
    }

    /// Whether a clear of a whole database has deleted this key.
    pub(super) fn have_emptied_database_of(&self, entry: &StoreEntry) -> bool {
        self.unfinished.iter().any(|clear| clear.prefix.is_empty() && clear.covers(entry))
    }

    /// Adds a key that leaves its page to `deleted` of the oldest clear that covers it, unless the
    /// key had expired when that clear began.
    pub(super) fn count_if_deleted(&mut self, entry: &StoreEntry) {
        if let Some(first) = self.unfinished.iter_mut().find(|clear| clear.covers(entry))
            && entry.is_live(first.at)
        {
            first.deleted += 1;
        }
    }

    /// Notes that the next page was swept.
    pub(super) fn record_page_swept(&mut self) {
        // Every clear begins with `PAGES` pages left. So clears reach 0 oldest first, and the
        // second loop removes each before `pages_left` could underflow.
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

    /// How many keys a clear has deleted. `Ready(None)`: the count is forgotten, because
    /// `CLEARS_MAX` later clears have finished or a snapshot was loaded.
    ///
    /// `Pending` registers no waker. The caller asks again while `Store::free_cleared` goes on.
    pub(super) fn deleted_by(&self, id: ClearId) -> Poll<Option<i64>> {
        if self.unfinished.iter().any(|clear| clear.id == id) {
            return Poll::Pending;
        }
        let finished = self.finished.iter().find(|(clear, _)| *clear == id);
        Poll::Ready(finished.map(|(_, deleted)| *deleted))
    }
}
