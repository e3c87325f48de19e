//! The store: counters with a name and an expiry, for limiters that were written for Redis.
//!
//! Such a limiter sends plain commands or a Lua script. Each of them is a [`Program`] here, and
//! gives the reply that Redis would give. Only cluster time decides, never a client's clock.
//!
//! | file | owns |
//! | --- | --- |
//! | `call` | a program with its arguments, and its reply |
//! | `entry` | what a key holds |
//! | `clears` | deletions of many keys, which are freed later |
//! | `commands` | Redis' own commands on one key |
//! | `scripts` | the scripts, made of these commands |
//!
//! The store has one lock, so that a transaction is atomic. Its keys are spread over pages. A clone
//! shares these pages until one of them changes, so a snapshot begins without a copy.
//!
//! An expired or cleared key counts as a missing one, also for the memory limit. So replicas decide
//! alike, no matter when each of them sweeps.

mod call;

mod entry;

mod clears;

mod commands;

mod scripts;

#[cfg(all(test, not(table_model)))]
mod tests;

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::task::Poll;

use super::key::{Key, KeySpace, Seed};
use super::time::{Now, Timestamp};

pub use call::{
    Call, CallOutcome, ClearId, Program, QuotaUsage, ReplyField, StoreError, StoreReply, option,
};
pub use entry::StoreEntry;

use clears::{CLEARS_MAX, Clears};
use commands::OpenKey;

/// The most bytes of a key's name.
pub const NAME_BYTES_MAX: usize = 1024;

/// The most projects whose keys are counted apart.
pub const PROJECTS_MAX: usize = 32;

/// How many pages a store has. With a million keys, a page is copied in some microseconds.
pub const PAGES: usize = 4096;

/// The bytes that a page takes as soon as it has one key.
const PAGE_BYTES: u64 = 1024;

/// About how many keys one step of a clear reads. A store with no more keys is cleared at once.
const STEP_KEYS: usize = 1024;

/// All counters of Redis clients.
#[derive(Clone)]
pub struct Store {
    space: KeySpace,
    /// Empty until the first key comes.
    pages: Vec<StorePage>,
    /// All that is in the pages.
    size: Size,
    /// The part of `size` that a clear of all keys has deleted.
    flushed: Size,
    clears: Clears,
    /// The time of the last call. Threads may get the lock in another order than they read the
    /// clock.
    latest: Timestamp,
    next_swept: usize,
    next_cleared: usize,
    /// No entry of any page expires before this millisecond.
    earliest: i64,
}

#[derive(Clone, Default)]
struct StorePage {
    entries: Arc<BTreeMap<Key, StoreEntry>>,
    /// No entry expires before this millisecond.
    earliest: i64,
}

/// The keys of one page, which can be read without the store's lock.
pub struct PageKeys {
    entries: Arc<BTreeMap<Key, StoreEntry>>,
    clears: Clears,
}

impl PageKeys {
    /// The entries that have neither expired nor been cleared.
    pub fn live(&self, now: Timestamp) -> impl Iterator<Item = (&Key, &StoreEntry)> {
        self.entries.iter().filter(move |(_, of)| of.is_live(now) && !self.clears.cover(of))
    }
}

/// How much a store holds, with expired keys that were not swept yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// About the memory that the keys take. All machines count the same.
    pub bytes: u64,
    /// The keys of each project.
    pub keys: [u64; PROJECTS_MAX],
}

impl Size {
    fn remove(&mut self, entry: &StoreEntry) {
        self.bytes -= entry.bytes();
        self.keys[usize::from(entry.project())] -= 1;
    }
}

/// From this size on, the store refuses a call that adds keys if none of its keys exists yet. The
/// remaining room is for calls that have a key already.
pub const fn bytes_for_new_keys(bytes_max: u64) -> u64 {
    bytes_max - bytes_max / 8
}

fn micros(time: Timestamp) -> i64 {
    (time.as_nanos() / 1000) as i64
}

fn millis(time: Timestamp) -> i64 {
    micros(time) / 1000
}

impl Store {
    /// An empty store.
    pub fn new(seed: &Seed) -> Self {
        let space = KeySpace::derive(seed, [&b"store"[..]]);
        let (pages, size, latest, next_swept, earliest) = Default::default();
        let (flushed, clears, next_cleared) = Default::default();
        Self { space, pages, size, flushed, clears, latest, next_swept, next_cleared, earliest }
    }

    /// Performs a call. It adds nothing if the live keys take `bytes_max` already.
    pub fn perform(&mut self, call: &Call<'_>, now: Now, bytes_max: u64) -> CallOutcome {
        self.latest = self.latest.max(now.time);
        let now = Now { time: self.latest, ..now };
        if call.program == Program::Clear {
            return CallOutcome { reply: Ok(self.clear(call.names[0])), usage: None };
        }
        let count = call.program.keys();
        let keys = [0, 1].map(|at| (at < count).then(|| self.key(call.names[at])));
        let mut open = [0, 1].map(|at| {
            OpenKey::new(call.names[at], keys[at].and_then(|key| self.take(key)), now.time)
        });
        let found = || open.iter().filter_map(|key| key.entry.as_ref());
        let room = match found().count() {
            _ if !call.program.adds_keys() => u64::MAX,
            0 => bytes_for_new_keys(bytes_max),
            found if found < count || scripts::grows(call, &open[0], now) => bytes_max,
            _ => u64::MAX,
        };
        let mut usage = None;
        let reply = match self.is_below(room.saturating_sub(found().map(StoreEntry::bytes).sum())) {
            true => scripts::run(call, &mut open, now, &mut usage),
            false => Err(StoreError::Full { bytes_max }),
        };
        for (key, open) in keys.into_iter().zip(open) {
            if let (Some(key), Some(mut entry)) = (key, open.entry) {
                if reply.is_ok() && !call.program.only_reads() {
                    entry.label(call.project, usage);
                }
                self.put(key, entry);
            }
        }
        CallOutcome { reply, usage }
    }

    /// Adds an entry of a snapshot.
    pub fn load(&mut self, entry: StoreEntry) {
        self.put(self.key(entry.name()), entry);
    }

    /// Frees the expired keys of the next pages. No later call may have a time before `now`.
    pub fn sweep(&mut self, now: Timestamp, pages: usize) {
        for _ in 0..pages.min(self.pages.len()) {
            self.next_swept = (self.next_swept + 1) % PAGES;
            if self.pages[self.next_swept].earliest < millis(now) {
                self.sweep_page(self.next_swept, now);
            }
        }
    }

    /// Frees some keys that were cleared. Returns whether there is more to do.
    pub fn free_cleared(&mut self) -> bool {
        let mut keys = 0;
        while keys < STEP_KEYS && self.clears.unfinished() > 0 {
            keys += self.clear_next_page();
        }
        self.clears.unfinished() > 0
    }

    /// How many keys a clear has deleted, once [`Store::free_cleared`] has come to all of them.
    /// `None`: the count is forgotten, because many clears or a snapshot came after it.
    pub fn deleted_by(&self, clear: ClearId) -> Poll<Option<i64>> {
        self.clears.deleted_by(clear)
    }

    /// How much it holds. Keys that were cleared by their prefix count until they are freed.
    pub fn size(&self) -> Size {
        let keys = core::array::from_fn(|at| self.size.keys[at] - self.flushed.keys[at]);
        Size { bytes: self.size.bytes - self.flushed.bytes, keys }
    }

    /// An upper bound of the memory that it takes. All machines count the same for the same keys,
    /// but keys that have expired or were cleared count until they are freed.
    pub fn bytes(&self) -> u64 {
        let pages = self.size.keys.iter().sum::<u64>().min(PAGES as u64);
        // `Size` has what keys usually take. Half as much again covers the emptiest trees and lists.
        self.size.bytes + self.size.bytes / 2 + pages * PAGE_BYTES
    }

    /// A [`Size::bytes`] up to which [`Store::bytes`] stays within `bytes`.
    pub fn size_within(bytes: u64) -> u64 {
        // While there are few keys, each may have a page of its own.
        (bytes.saturating_sub(PAGES as u64 * PAGE_BYTES) / 3 * 2).max(bytes / 8)
    }

    /// The key with this name.
    pub fn key(&self, name: &[u8]) -> Key {
        self.space.key_of_one(name)
    }

    /// One of the [`PAGES`].
    pub fn page(&self, index: usize) -> Option<PageKeys> {
        let entries = Arc::clone(&self.pages.get(index)?.entries);
        Some(PageKeys { entries, clears: self.clears.clone() })
    }

    /// The entries that have neither expired nor been cleared.
    pub fn live(&self, now: Timestamp) -> impl Iterator<Item = &StoreEntry> {
        let all = self.pages.iter().flat_map(|page| page.entries.values());
        all.filter(move |entry| entry.is_live(now) && !self.clears.cover(entry))
    }

    /// A hash of the live entries, by which replicas compare them. 0 if there are none.
    pub fn hash(&self, now: Timestamp) -> u64 {
        let mut bytes = Vec::new();
        self.live(now).fold(0, |sum, entry| {
            bytes.clear();
            entry.encode(&mut bytes);
            sum.wrapping_add(self.key(&bytes).short())
        })
    }

    /// Whether the live keys take less than this. Sweeps until that is known.
    fn is_below(&mut self, bytes: u64) -> bool {
        while self.size.bytes >= bytes && self.clears.unfinished() > 0 {
            self.clear_next_page();
        }
        if self.size.bytes >= bytes && self.earliest < millis(self.latest) {
            for _ in 0..self.pages.len() {
                self.sweep(self.latest, 1);
                if self.size.bytes < bytes {
                    return true;
                }
            }
            // With this bound, a flood of new keys does not walk all pages for each refusal.
            self.earliest = self.pages.iter().map(|page| page.earliest).min().unwrap_or_default();
        }
        self.size.bytes < bytes
    }

    /// Deletes the keys whose names begin with `prefix`.
    fn clear(&mut self, prefix: &[u8]) -> StoreReply {
        if self.size().bytes == 0 {
            return 0.into();
        }
        let id = self.begin_clear(prefix);
        if self.size.keys.iter().sum::<u64>() <= STEP_KEYS as u64 {
            while self.free_cleared() {}
        }
        match self.deleted_by(id) {
            Poll::Ready(Some(deleted)) => deleted.into(),
            _ => StoreReply::Clearing(id),
        }
    }

    fn begin_clear(&mut self, prefix: &[u8]) -> ClearId {
        while self.clears.unfinished() >= CLEARS_MAX {
            self.clear_next_page();
        }
        if prefix.is_empty() {
            self.flushed = self.size;
        }
        self.clears.begin(prefix, self.latest, self.pages.len())
    }

    /// Does the work of all unfinished clears on one page. Returns how many keys the page had.
    fn clear_next_page(&mut self) -> usize {
        self.next_cleared = (self.next_cleared + 1) % PAGES;
        let keys = self.pages[self.next_cleared].entries.len();
        self.sweep_page(self.next_cleared, Timestamp::default());
        self.clears.note_page();
        keys
    }

    /// Frees the keys of a page that were cleared, or had expired at `now`.
    fn sweep_page(&mut self, page: usize, now: Timestamp) {
        let Self { pages, size, flushed, clears, .. } = self;
        let StorePage { entries, earliest } = &mut pages[page];
        *earliest = entry::NEVER;
        if entries.is_empty() {
            return;
        }
        Arc::make_mut(entries).retain(|_, entry| {
            let is_kept = entry.is_live(now) && !clears.cover(entry);
            match is_kept {
                true => {
                    (*earliest, entry.survived) = (entry.expires_at.min(*earliest), clears.latest)
                }
                false => note_removed(entry, size, flushed, clears),
            }
            is_kept
        });
    }

    /// Removes a key. Returns it unless it was cleared.
    fn take(&mut self, key: Key) -> Option<StoreEntry> {
        let page = self.pages.get_mut(key.short() as usize % PAGES)?;
        let entry = Arc::make_mut(&mut page.entries).remove(&key)?;
        note_removed(&entry, &mut self.size, &mut self.flushed, &mut self.clears);
        (!self.clears.cover(&entry)).then_some(entry)
    }

    fn put(&mut self, key: Key, mut entry: StoreEntry) {
        if self.pages.is_empty() {
            self.pages.resize(PAGES, StorePage { earliest: entry::NEVER, ..StorePage::default() });
        }
        entry.survived = self.clears.latest;
        self.earliest = self.earliest.min(entry.expires_at);
        self.size.bytes += entry.bytes();
        self.size.keys[usize::from(entry.project())] += 1;
        let page = &mut self.pages[key.short() as usize % PAGES];
        page.earliest = page.earliest.min(entry.expires_at);
        if let Some(old) = Arc::make_mut(&mut page.entries).insert(key, entry) {
            note_removed(&old, &mut self.size, &mut self.flushed, &mut self.clears);
        }
    }
}

/// Notes that an entry has left its page.
fn note_removed(entry: &StoreEntry, size: &mut Size, flushed: &mut Size, clears: &mut Clears) {
    size.remove(entry);
    if clears.have_flushed(entry) {
        flushed.remove(entry);
    }
    clears.count(entry);
}
