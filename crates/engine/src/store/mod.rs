//! The store of Redis clients' keys, each with a value and an expiry.
//!
//! The `redis` crate evaluates commands and scripts, and the store receives only their effects.
//!
//! | module | contents |
//! | --- | --- |
//! | `items` | the sequence of byte strings that represents every value |
//! | `entry` | a key with its value |
//! | `effects` | the encoding of writes for the log |
//! | `clears` | bulk deletions, whose keys are freed later |
//! | `call` | calls of built-in programs, and their replies |
//! | `legacy` | values in data format 3, and the programs that operate on them |
//!
//! The store is behind a single lock, which makes transactions atomic. Keys are hashed into
//! copy-on-write pages, so a snapshot can start from a clone without copying any keys.
//!
//! An expired or cleared key counts as missing, even for the memory limit. Replicas therefore make
//! the same decisions, regardless of when each one sweeps.
//!
//! A *project* is the label under which operators see a key, such as the limiter library that wrote
//! it. Expiry times are milliseconds of cluster time.

mod call;

pub mod legacy;

mod items;

mod entry;

pub mod effects;

mod clears;

#[cfg(all(test, not(table_model)))]
mod tests;

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use core::task::Poll;

use super::key::{Key, KeySpace, Seed};
use super::time::{Now, Timestamp};

pub use call::{
    CALL_NAME_BYTES_MAX, Call, CallOutcome, ClearId, KeyLabel, Program, QuotaUsage, ReplyField,
    StoreError, StoreReply, option,
};
pub use clears::is_cleared;
pub use entry::{StoreEntry, Value, ValueKind};
pub use items::{ITEMS_MAX, Items, REPEATED_BYTES_MAX, RepeatedItem};

use clears::{CLEARS_MAX, Clears};
use effects::{EffectsRecord, StoreEffect};
use legacy::format_3::{self, LegacyEntry, OpenKey};

pub const NAME_BYTES_MAX: usize = u16::MAX as usize;

/// The number of client databases. The database with this index holds the texts of scripts.
pub const DATABASES: u8 = 16;

/// The expiry time of a key that does not expire.
pub const NEVER: i64 = i64::MAX;

/// The maximum number of projects whose keys are counted separately.
pub const PROJECTS_MAX: usize = 32;

/// The number of pages in a store. With a million keys, copying a page takes a few microseconds.
pub const PAGES: usize = 4096;

/// The memory overhead of a page that has at least one key.
const PAGE_BYTES: u64 = 512;

/// Roughly how many keys one step of a clear visits. A store with at most this many keys is cleared
/// immediately.
const STEP_KEYS: usize = 1024;

/// A replaced value that is larger than this is freed by the next sweep, so that the request that
/// replaced it does not wait.
const RETIRED_BYTES_MIN: u64 = 1 << 20;

/// The maximum number of values retired between sweeps. Further values mostly share their items
/// with those already retired.
const RETIRED_MAX: usize = 16;

/// All keys of Redis clients.
#[derive(Clone)]
pub struct Store {
    space: KeySpace,
    /// Allocated on first use.
    pages: Vec<StorePage>,
    sizes: StoreSizes,
    /// The serial number of the last effects record applied. While it is 0, a cluster's log may
    /// still contain calls.
    serial: u64,
    /// The serial number of the last record that this node refused. Not saved in snapshots.
    refused: u64,
    clears: Clears,
    /// The time of the latest change. Threads may acquire the lock in a different order than they
    /// read the clock.
    latest: Timestamp,
    /// The next sweep resumes after this page.
    next_swept: usize,
    /// Unfinished clears resume after this page.
    next_cleared: usize,
    /// A lower bound on the expiry times in all pages.
    earliest_expiry: i64,
    /// Large replaced values that are waiting to be freed.
    retired: Vec<StoreEntry>,
}

#[derive(Clone, Default)]
struct StorePage {
    /// Sorted by `order`.
    entries: Arc<Vec<StoreEntry>>,
    /// A lower bound on the expiry times in this page.
    earliest_expiry: i64,
}

/// The keys of one page, which can be read without the store's lock.
pub struct PageKeys {
    entries: Arc<Vec<StoreEntry>>,
    clears: Clears,
}

impl PageKeys {
    /// Returns the entries that have neither expired nor been cleared.
    pub fn live(&self, now: Timestamp) -> impl Iterator<Item = &StoreEntry> {
        self.entries
            .iter()
            .filter(move |entry| entry.is_live(now) && !self.clears.have_deleted(entry))
    }
}

/// The serial numbers of the last [`EffectsRecord`]s that a store applied and refused, or 0 for
/// none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Serials {
    pub applied: u64,
    pub refused: u64,
}

/// The size of a store, including expired keys that have not been swept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSize {
    /// The approximate memory usage of the keys.
    pub bytes: u64,
    /// The number of keys in each project.
    pub keys: [u64; PROJECTS_MAX],
    /// The number of keys without an expiry.
    pub persistent_keys: u64,
}

impl StoreSize {
    fn add(&mut self, entry: &StoreEntry) {
        self.bytes += entry.bytes();
        if entry.expires_at == NEVER {
            self.persistent_keys += 1;
        }
        self.keys[usize::from(entry.project())] += 1;
    }

    fn remove(&mut self, entry: &StoreEntry) {
        self.bytes -= entry.bytes();
        if entry.expires_at == NEVER {
            self.persistent_keys -= 1;
        }
        self.keys[usize::from(entry.project())] -= 1;
    }
}

#[derive(Clone, Default)]
struct StoreSizes {
    /// Everything in the pages, including cleared keys that have not been freed.
    all: StoreSize,
    /// The size of each database, excluding keys deleted by a clear of the whole database.
    databases: Box<[StoreSize; DATABASES as usize + 1]>,
}

impl StoreSizes {
    fn remove(&mut self, entry: &StoreEntry, clears: &mut Clears) {
        self.all.remove(entry);
        if !clears.have_emptied_database_of(entry) {
            self.databases[usize::from(entry.database())].remove(entry);
        }
        clears.count_if_deleted(entry);
    }
}

/// A 64-bit keyed hash that determines a key's page and its order in that page.
///
/// The hash is wide enough to identify a key among the few that are being changed at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location(pub u64);

impl Location {
    const PAGE_SHIFT: u32 = u64::BITS - PAGES.ilog2();

    pub fn page(self) -> usize {
        (self.0 >> Self::PAGE_SHIFT) as usize
    }

    /// Returns the locations that map to the page `index`.
    pub fn page_range(index: usize) -> RangeInclusive<Self> {
        let first = (index as u64) << Self::PAGE_SHIFT;
        Self(first)..=Self(first | u64::MAX >> PAGES.ilog2())
    }

    fn order(self) -> u32 {
        (self.0 >> (Self::PAGE_SHIFT - u32::BITS)) as u32
    }

    /// Returns the key's index in its page, or the index at which to insert it.
    fn search(self, entries: &[StoreEntry], database: u8, name: &[u8]) -> Result<usize, usize> {
        // Orders are uniformly distributed, so interpolation gives a nearby index.
        let mut index = ((u64::from(self.order()) * entries.len() as u64) >> 32) as usize;
        index -=
            entries[..index].iter().rev().take_while(|entry| entry.order >= self.order()).count();
        index += entries[index..].iter().take_while(|entry| entry.order < self.order()).count();

        let mut same_order =
            entries[index..].iter().take_while(|entry| entry.order == self.order());
        match same_order.position(|entry| entry.name() == name && entry.database() == database) {
            Some(offset) => Ok(index + offset),
            None => Err(index),
        }
    }
}

/// New keys must leave the store's size limit divided by this free.
const NEW_KEYS_DIVISOR: u64 = 8;

/// Returns the size from which the store refuses calls that would only add new keys. The remaining
/// headroom is for calls that use an existing key.
pub const fn bytes_for_new_keys(bytes_max: u64) -> u64 {
    bytes_max - bytes_max / NEW_KEYS_DIVISOR
}

/// Returns a limit under which new keys are accepted up to `size`: the inverse of
/// [`bytes_for_new_keys`], rounded down.
pub(crate) const fn limit_for_new_keys(size: u64) -> u64 {
    size / (NEW_KEYS_DIVISOR - 1) * NEW_KEYS_DIVISOR
}

/// Returns the size up to which an existing key may grow by a few bytes, so that a counter in a
/// full store can gain a digit.
pub const fn bytes_for_small_growth(bytes_max: u64) -> u64 {
    bytes_max.saturating_add(bytes_max / 16)
}

/// Returns a limit under which a store of this size accepts [small growth](bytes_for_small_growth),
/// but no other growth.
pub(crate) const fn limit_for_small_growth_only(size: u64) -> u64 {
    size - size / 32
}

/// Converts cluster time to microseconds.
pub fn micros(time: Timestamp) -> i64 {
    (time.as_nanos() / 1000) as i64
}

/// Converts cluster time to milliseconds.
pub fn millis(time: Timestamp) -> i64 {
    micros(time) / 1000
}

impl Store {
    pub fn new(seed: &Seed) -> Self {
        Self {
            space: KeySpace::derive(seed, [&b"store"[..]]),
            pages: Vec::new(),
            sizes: StoreSizes::default(),
            serial: 0,
            refused: 0,
            clears: Clears::default(),
            latest: Timestamp::default(),
            next_swept: 0,
            next_cleared: 0,
            earliest_expiry: 0,
            retired: Vec::new(),
        }
    }

    /// Takes the large values that have been replaced. Freeing them can take many milliseconds, so
    /// the caller should do so without the store's lock, on a thread that no check waits for.
    pub fn take_retired(&mut self) -> Vec<StoreEntry> {
        core::mem::take(&mut self.retired)
    }

    fn retire(retired: &mut Vec<StoreEntry>, old: &StoreEntry) {
        if old.bytes() > RETIRED_BYTES_MIN && retired.len() < RETIRED_MAX {
            retired.push(old.clone());
        }
    }

    pub fn serials(&self) -> Serials {
        Serials { applied: self.serial, refused: self.refused }
    }

    /// Restores the serial number from a snapshot.
    pub fn load_serial(&mut self, serial: u64) {
        self.serial = serial;
    }

    /// Applies a record, which must be valid. Returns false if the record does not follow the last
    /// one applied, or if its `valid_until` has passed.
    pub fn apply(&mut self, record: &EffectsRecord<'_>, now: Timestamp) -> bool {
        self.advance(now);
        if record.previous_serial != self.serial || record.valid_until < millis(now) {
            self.refused = record.serial;
            return false;
        }
        self.serial = record.serial;

        let mut effects = record.effects;
        let scratch = &mut Vec::new();
        while let Some(effect) = StoreEffect::decode(&mut effects) {
            self.apply_effect(effect, now, scratch);
        }
        true
    }

    #[inline]
    fn apply_effect(&mut self, effect: StoreEffect<'_>, now: Timestamp, scratch: &mut Vec<u8>) {
        match effect {
            StoreEffect::Put { database, name, mut value, packed } => {
                value.items = Items::from_packed(packed).unwrap_or_default();
                self.insert(StoreEntry::new(database, name, value, scratch));
            }
            StoreEffect::Splice { database, name, mut value, splices } => {
                let old = self.remove(self.location(database, name), database, name);
                if let Some(old) = old.filter(|old| old.is_live(now)) {
                    value.items = old.value().map(|old| old.items).unwrap_or_default();
                }
                effects::splice_all(&mut value.items, splices);
                self.insert(StoreEntry::new(database, name, value, scratch));
            }
            StoreEffect::Delete { database, name } => {
                self.remove(self.location(database, name), database, name);
            }
            StoreEffect::Clear { database, prefix } => {
                self.clear(database, prefix);
            }
        }
    }

    /// Runs a call under the rules of data format 3. The call adds nothing if the live keys already
    /// use `bytes_max`.
    pub fn apply_call(&mut self, call: &Call<'_>, now: Now, bytes_max: u64) -> CallOutcome {
        self.advance(now.time);
        let now = Now { time: self.latest, ..now };
        if call.program == Program::Clear {
            let id = self.clear(0, call.names[0]);
            let reply = match self.deleted_by(id) {
                Poll::Ready(Some(deleted)) => deleted.into(),
                _ => StoreReply::Clearing(id),
            };
            return CallOutcome { reply: Ok(reply), usage: None };
        }

        // The call's keys are removed from the store while it runs, and reinserted afterwards.
        let count = call.program.key_count();
        let mut labels = [KeyLabel::default(); 2];
        let mut open = [OpenKey::new(None, now.time), OpenKey::new(None, now.time)];
        let mut live_keys = 0;
        let mut added_bytes = 0;
        for (index, name) in call.names.into_iter().enumerate().take(count) {
            let entry = self.remove(self.location(0, name), 0, name);
            let Some(entry) = entry.filter(|entry| entry.is_live(now.time)) else { continue };
            live_keys += 1;
            added_bytes += entry.bytes();
            labels[index] = entry.label();

            let expires_at = entry.expires_at;
            let old = entry.into_legacy().map(|value| LegacyEntry { value, expires_at });
            open[index] = OpenKey::new(old, now.time);
        }

        // `u64::MAX` means no limit: a call that adds nothing runs even in a full store.
        let capacity = if !call.program.adds_keys() {
            u64::MAX
        } else if live_keys == 0 {
            bytes_for_new_keys(bytes_max)
        } else if live_keys < count || format_3::grows(call, &open[0], now) {
            bytes_max
        } else {
            u64::MAX
        };
        let mut usage = None;
        let reply = if self.is_below(capacity.saturating_sub(added_bytes)) {
            format_3::run(call, &mut open, now, &mut usage)
        } else {
            Err(StoreError::Full { bytes_max })
        };

        for ((name, mut label), open) in call.names.into_iter().zip(labels).zip(open).take(count) {
            if reply.is_ok() && !call.program.is_read_only() {
                if call.project != 0 {
                    label.project = call.project;
                }
                if let Some(usage) = usage {
                    label.quota = Some(usage.quota as u64);
                }
            }
            if let Some(LegacyEntry { value, expires_at }) = open.entry {
                self.insert(StoreEntry::from_legacy(name, value, expires_at, label));
            }
        }
        CallOutcome { reply, usage }
    }

    /// Advances the store's time. No later change happens before `now`.
    #[inline]
    pub fn advance(&mut self, now: Timestamp) {
        self.latest = self.latest.max(now);
    }

    /// Inserts or replaces a key.
    pub fn insert(&mut self, entry: StoreEntry) {
        self.put(self.location(entry.database(), entry.name()), entry);
    }

    #[inline]
    pub fn location(&self, database: u8, name: &[u8]) -> Location {
        Location(self.key(name).short().wrapping_add(database.into()))
    }

    /// Returns a key unless it was cleared. The entry may have expired.
    pub fn get(&self, location: Location, database: u8, name: &[u8]) -> Option<&StoreEntry> {
        let entries = &self.pages.get(location.page())?.entries;
        let entry = &entries[location.search(entries, database, name).ok()?];
        (!self.clears.have_deleted(entry)).then_some(entry)
    }

    /// Returns the id of the most recently started clear, for [`Store::deleted_by`].
    pub fn last_clear(&self) -> ClearId {
        self.clears.latest
    }

    /// Frees the expired keys in the next `pages` pages. No later call may pass a time before
    /// `now`.
    pub fn sweep(&mut self, now: Timestamp, pages: usize) {
        for _ in 0..pages.min(self.pages.len()) {
            self.next_swept = (self.next_swept + 1) % PAGES;
            if self.pages[self.next_swept].earliest_expiry < millis(now) {
                self.sweep_page(self.next_swept, now);
            }
        }
    }

    /// Frees some cleared keys. Returns true if more remain.
    pub fn free_cleared(&mut self) -> bool {
        let mut keys = 0;
        while keys < STEP_KEYS && self.clears.unfinished() > 0 {
            keys += self.clear_next_page();
        }
        self.clears.unfinished() > 0
    }

    /// Returns how many keys a clear deleted, once [`Store::free_cleared`] has reached them all.
    /// The count is `None` if it was discarded, after many later clears or a snapshot load.
    pub fn deleted_by(&self, clear: ClearId) -> Poll<Option<i64>> {
        self.clears.deleted_by(clear)
    }

    /// Returns the number of clients' keys, and their bytes plus those of scripts. Keys that were
    /// cleared by prefix count until they are freed.
    pub fn size(&self) -> StoreSize {
        let mut total = StoreSize { bytes: self.size_of(DATABASES).bytes, ..StoreSize::default() };
        for database in &self.sizes.databases[..DATABASES.into()] {
            total.bytes += database.bytes;
            total.persistent_keys += database.persistent_keys;
            for (sum, keys) in total.keys.iter_mut().zip(&database.keys) {
                *sum += keys;
            }
        }
        total
    }

    /// Like [`Store::size`], for one database.
    pub fn size_of(&self, database: u8) -> StoreSize {
        self.sizes.databases.get(usize::from(database)).copied().unwrap_or_default()
    }

    /// Returns the size that [`Store::is_below`] compares, including keys that are not swept yet.
    pub(crate) fn size_in_bytes(&self) -> u64 {
        self.sizes.all.bytes
    }

    /// Returns an upper bound on memory usage. The same keys give the same result on every machine,
    /// but expired and cleared keys count until they are freed.
    pub fn bytes(&self) -> u64 {
        let pages = self.sizes.all.keys.iter().sum::<u64>().min(PAGES as u64);
        // `StoreSize` has the typical size. An extra half covers the sparsest trees and lists.
        self.sizes.all.bytes + self.sizes.all.bytes / 2 + pages * PAGE_BYTES
    }

    /// Returns a [`StoreSize::bytes`] up to which [`Store::bytes`] stays within `bytes`.
    pub fn size_within(bytes: u64) -> u64 {
        // In a small store, each key may occupy its own page.
        (bytes.saturating_sub(PAGES as u64 * PAGE_BYTES) / 3 * 2).max(bytes / 8)
    }

    /// Returns the keyed hash of `name`.
    pub fn key(&self, name: &[u8]) -> Key {
        self.space.key_of_one(name)
    }

    pub fn page(&self, index: usize) -> Option<PageKeys> {
        let entries = Arc::clone(&self.pages.get(index)?.entries);
        Some(PageKeys { entries, clears: self.clears.clone() })
    }

    /// Returns the entries that have neither expired nor been cleared.
    pub fn live(&self, now: Timestamp) -> impl Iterator<Item = &StoreEntry> {
        let entries = self.pages.iter().flat_map(|page| page.entries.iter());
        entries.filter(move |entry| entry.is_live(now) && !self.clears.have_deleted(entry))
    }

    /// Returns a hash of the live entries, for comparing replicas. It is 0 if there are none.
    pub fn hash(&self, now: Timestamp) -> u64 {
        let mut bytes = Vec::new();
        let mut sum: u64 = 0;
        for entry in self.live(now) {
            bytes.clear();
            entry.encode(&mut bytes);
            sum = sum.wrapping_add(self.key(&bytes).short());
        }
        sum
    }

    /// Returns whether the live keys use less than `bytes`, sweeping as far as is needed to find
    /// out.
    pub fn is_below(&mut self, bytes: u64) -> bool {
        while self.sizes.all.bytes >= bytes && self.clears.unfinished() > 0 {
            self.clear_next_page();
        }

        if self.sizes.all.bytes >= bytes && self.earliest_expiry < millis(self.latest) {
            for _ in 0..self.pages.len() {
                self.sweep(self.latest, 1);
                if self.sizes.all.bytes < bytes {
                    return true;
                }
            }
            // This bound keeps a flood of new keys from scanning all pages on every refusal.
            self.earliest_expiry =
                self.pages.iter().map(|page| page.earliest_expiry).min().unwrap_or_default();
        }
        self.sizes.all.bytes < bytes
    }

    /// Deletes the keys in `database` whose names start with `prefix`.
    pub fn clear(&mut self, database: u8, prefix: &[u8]) -> ClearId {
        let id = self.begin_clear(database, prefix);
        if self.sizes.all.keys.iter().sum::<u64>() <= STEP_KEYS as u64 {
            while self.free_cleared() {}
        }
        id
    }

    fn begin_clear(&mut self, database: u8, prefix: &[u8]) -> ClearId {
        while self.clears.unfinished() >= CLEARS_MAX {
            self.clear_next_page();
        }

        // A clear that covers the empty name covers the whole database.
        for (number, size) in (0..).zip(self.sizes.databases.iter_mut()) {
            if is_cleared(database, prefix, number, b"") {
                *size = StoreSize::default();
            }
        }

        self.allocate_pages();
        self.clears.begin(database, prefix, self.latest, PAGES)
    }

    /// Advances all unfinished clears by one page. Returns how many keys the page had.
    fn clear_next_page(&mut self) -> usize {
        self.next_cleared = (self.next_cleared + 1) % PAGES;
        let keys = self.pages[self.next_cleared].entries.len();
        self.sweep_page(self.next_cleared, Timestamp::default());
        self.clears.record_page_swept();
        keys
    }

    /// Frees the keys in a page that were cleared, or had expired by `now`.
    fn sweep_page(&mut self, page: usize, now: Timestamp) {
        let Self { pages, sizes, clears, .. } = self;
        let StorePage { entries, earliest_expiry } = &mut pages[page];
        *earliest_expiry = NEVER;
        if entries.is_empty() {
            return;
        }

        let entries = Arc::make_mut(entries);
        entries.retain_mut(|entry| {
            let is_kept = entry.is_live(now) && !clears.have_deleted(entry);
            if is_kept {
                *earliest_expiry = entry.expires_at.min(*earliest_expiry);
                entry.last_clear = clears.latest;
            } else {
                sizes.remove(entry, clears);
            }
            is_kept
        });

        if entries.capacity() > entries.len() + entries.len() / 4 {
            entries.shrink_to(entries.len() + entries.len() / 8);
        }
    }

    /// Removes a key, and returns it unless it was cleared.
    pub fn remove(&mut self, location: Location, database: u8, name: &[u8]) -> Option<StoreEntry> {
        let entries = &mut self.pages.get_mut(location.page())?.entries;
        let index = location.search(entries, database, name).ok()?;
        let entry = Arc::make_mut(entries).remove(index);

        self.sizes.remove(&entry, &mut self.clears);
        Self::retire(&mut self.retired, &entry);
        (!self.clears.have_deleted(&entry)).then_some(entry)
    }

    /// Like [`Store::insert`], for a caller that already has the key's location.
    pub fn put(&mut self, location: Location, mut entry: StoreEntry) {
        self.allocate_pages();
        entry.order = location.order();
        entry.last_clear = self.clears.latest;

        self.earliest_expiry = self.earliest_expiry.min(entry.expires_at);
        self.sizes.all.add(&entry);
        self.sizes.databases[usize::from(entry.database())].add(&entry);

        let page = &mut self.pages[location.page()];
        page.earliest_expiry = page.earliest_expiry.min(entry.expires_at);
        let entries = Arc::make_mut(&mut page.entries);
        match location.search(entries, entry.database(), entry.name()) {
            Ok(index) => {
                let old = core::mem::replace(&mut entries[index], entry);
                self.sizes.remove(&old, &mut self.clears);
                Self::retire(&mut self.retired, &old);
            }
            Err(index) => {
                if entries.len() == entries.capacity() {
                    entries.reserve_exact(entries.len() / 8 + 4);
                }
                debug_assert!(
                    entries.get(index).is_none_or(|next| entry.order <= next.order),
                    "a page must stay sorted"
                );
                entries.insert(index, entry);
            }
        }
    }

    fn allocate_pages(&mut self) {
        if self.pages.is_empty() {
            self.pages.resize(PAGES, StorePage { earliest_expiry: NEVER, ..StorePage::default() });
        }
    }
}
