//! Loads the counters of a snapshot into a table that is not in use yet.
//!
//! Every counter is validated, and rejected if it has an impossible value. The caps on the number
//! of counters do not apply, so a key keeps its usage even if its limit now has a lower cap.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::key::Key;
use crate::kinds::{Cell, Generation, Period, Ring, VALUE_BITS};
use crate::permit::PermitSerial;
use crate::quota::{Align, Kind, UNITS_MAX, WINDOW_MAX, WINDOW_MIN};
use crate::sync::Ordering;
use crate::time::Nanos;

use super::locked::LockedCounter;
use super::permit_entries::PermitEntry;
use super::segment::SEGMENT_SLOTS;
use super::shard::{KeySlot, Shard};
use super::slot::{Meta, Payload, SlotKind, Word};
use super::snapshot::{Counter, CounterState, SavedPermitEntry};
use super::{LIMITS_MAX, Pinned, Table, WindowLengths, probe};

/// The number of loads after which the loader repins, so that replaced arrays can be freed.
const LOADS_PER_PIN: u32 = 1024;

/// The maximum number of loaded counters that may be missing from their shard's count. A growing
/// shard sizes its next array from that count.
const UNCOUNTED_MAX: u32 = (SEGMENT_SLOTS as u32).div_ceil(16);

/// The reason why a saved counter cannot be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidCounter(pub &'static str);

/// A bulk loader of saved counters. Several loaders may run concurrently on disjoint counters.
///
/// The table's key counts are updated when the loader is dropped.
pub struct Loader<'t> {
    pinned: Pinned<'t>,
    /// Maps the snapshot's limit ids to current ones.
    limits: &'t [LimitId],
    /// The length of each of the snapshot's windows, and its number in this table if it could be
    /// registered.
    windows: Vec<(Nanos, Option<u16>)>,
    /// The number of counters loaded for each limit.
    loaded: Box<[u64]>,
    /// The shard that received the last counter.
    shard: usize,
    /// The number of counters not yet added to the count of `shard`. Snapshots are ordered by
    /// shard, so this saves most atomic updates.
    uncounted: u32,
    /// One more than the highest permit number loaded.
    next_permit: u64,
    loads: u32,
}

impl Table {
    /// Allocates slots for `keys` counters, so that the table need not grow during loading. The
    /// table must be empty.
    pub fn reserve(&mut self, keys: u64) {
        let shards = self.shards.len() as u64;
        let per_shard = keys.div_ceil(shards);
        // Allow four standard deviations above the mean, which only one shard in 30,000 exceeds.
        let per_shard = (per_shard + 4 * per_shard.isqrt()).min(u32::MAX.into()) as u32;

        for shard in &mut self.shards {
            if probe::slots_to_load(per_shard, shard.initial_slots) > shard.initial_slots {
                let pool = alloc::sync::Arc::clone(&shard.pool);
                *shard = Shard::for_keys(per_shard, shard.initial_slots, &pool);
            }
        }
    }
}

impl<'t> Loader<'t> {
    /// Creates a loader for `table`.
    ///
    /// `limits` and `windows` are indexed by the numbers used in the snapshot. `limits` gives each
    /// limit's id in this table, and `windows` each window's length. Counters of a limit that is
    /// not in `limits` are counted as inline.
    ///
    /// # Errors
    ///
    /// Fails if a window length is out of range, or if there are more windows than a table can
    /// have.
    pub fn new(
        table: &'t Table,
        limits: &'t [LimitId],
        windows: &[Nanos],
    ) -> Result<Self, InvalidCounter> {
        if windows.len() > WindowLengths::MAX {
            return Err(InvalidCounter("more window lengths than a table can have"));
        }

        let mut numbered = Vec::with_capacity(windows.len());
        for &length in windows {
            if !(WINDOW_MIN..=WINDOW_MAX).contains(&length) && length != YEAR {
                return Err(InvalidCounter("a window whose length is out of range"));
            }
            numbered.push((length, table.window_lengths.number(length)));
        }

        Ok(Self {
            pinned: table.pin(),
            limits,
            windows: numbered,
            loaded: vec![0; LIMITS_MAX].into(),
            shard: 0,
            uncounted: 0,
            next_permit: 0,
            loads: 0,
        })
    }

    /// Loads a counter or a permit entry. Returns `false` if it is already in the table.
    ///
    /// # Errors
    ///
    /// Fails if the counter is invalid. The table must then be discarded.
    pub fn load(&mut self, counter: &Counter<'_>) -> Result<bool, InvalidCounter> {
        self.loads += 1;
        if self.loads.is_multiple_of(LOADS_PER_PIN) {
            self.pinned.guard.repin();
        }

        let limit = self.limits.get(usize::from(counter.limit.0)).copied();
        let limit = limit.unwrap_or(LimitId::INLINE);
        let (meta, window) = self.meta(counter, limit)?;
        let table = self.pinned.table;

        match counter.state {
            CounterState::PermitEntry(permit_entry) => {
                self.load_permit_entry(counter.key, meta, limit, permit_entry)
            }
            CounterState::Narrow(value) => {
                validate_narrow(counter.kind, value, window)?;
                Ok(self.insert(counter.key, meta, limit, Payload::narrow(value)))
            }
            CounterState::Cell(words) => {
                validate_cell(counter.kind, words)?;
                let cell = table.cells.alloc();
                table.cells.write(cell, words);
                let is_new = self.insert(counter.key, meta, limit, Payload::wide(cell));
                if !is_new {
                    table.cells.free(cell);
                }
                Ok(is_new)
            }
            CounterState::Ring(ring) => {
                validate_ring(counter.kind, ring)?;
                let id = table.rings.alloc_copy(ring);
                let is_new = self.insert(counter.key, meta, limit, Payload::ring(id));
                if !is_new {
                    table.rings.free(id);
                }
                Ok(is_new)
            }
        }
    }

    /// Returns the metadata for the counter's slot, and its window length if that is registered.
    fn meta(
        &self,
        counter: &Counter<'_>,
        limit: LimitId,
    ) -> Result<(Meta, Option<Nanos>), InvalidCounter> {
        let Counter { key, kind, detail, .. } = *counter;
        match kind {
            Kind::Bucket if Generation(detail).is_valid() => {
                let has_rates = &self.pinned.table.has_loaded_rates;
                // Load before storing, because other loaders share this cache line.
                if Generation(detail).is_rate() && !has_rates.load(Ordering::Relaxed) {
                    has_rates.store(true, Ordering::Relaxed);
                }
                Ok((Meta::bucket(key, limit, Generation(detail)), None))
            }
            Kind::Bucket => {
                Err(InvalidCounter("a bucket generation that is neither a hash nor a rate"))
            }
            Kind::Cap => Err(InvalidCounter("a counter of a cap, but caps have no counters")),
            _ => match self.windows.get(detail as usize) {
                Some(&(length, Some(number))) => {
                    Ok((Meta::counter(key, kind, limit, number), Some(length)))
                }
                _ => Ok((Meta::counter(key, kind, limit, Meta::NO_WINDOW), None)),
            },
        }
    }

    /// Returns `false` if the key already has a counter.
    fn insert(&mut self, key: Key, meta: Meta, limit: LimitId, payload: Payload) -> bool {
        let table = self.pinned.table;
        let shard = table.shard(key);
        shard.help_move(table.layout, &self.pinned.guard);
        let mut search = shard.search(meta.slot_id(key), table.layout, &self.pinned.guard);
        loop {
            match search.locate() {
                KeySlot::Found(_) => return false,
                KeySlot::Vacant(slot) => {
                    if search.insert(slot, meta, Word::live(payload)) {
                        break;
                    }
                }
            }
        }

        self.count_loaded(key, limit);
        true
    }

    /// Counts a loaded counter locally. `count_live` and `drop` flush the counts to the table.
    fn count_loaded(&mut self, key: Key, limit: LimitId) {
        let shard = probe::shard(key.high, self.pinned.table.layout.shard_bits);
        if shard != self.shard || self.uncounted >= UNCOUNTED_MAX {
            self.count_live();
            self.shard = shard;
        }
        self.uncounted += 1;

        let index = usize::from(limit.0);
        self.loaded[if index < LIMITS_MAX { index } else { 0 }] += 1;
    }

    fn count_live(&mut self) {
        self.pinned.table.shards[self.shard].add_live(self.uncounted);
        self.uncounted = 0;
    }

    /// Allocates a record and a slot for a permit entry, and adds the entry to its counter's heap.
    fn load_permit_entry(
        &mut self,
        counter: Key,
        meta: Meta,
        limit: LimitId,
        permit_entry: SavedPermitEntry,
    ) -> Result<bool, InvalidCounter> {
        let SavedPermitEntry { serial, number, units, expires_at, lease } = permit_entry;
        let serial = PermitSerial::from_word(serial);
        if meta.slot_kind() != SlotKind::Counter(Kind::Concurrent) || number >= serial.entry_count()
        {
            return Err(InvalidCounter("an entry that its permit does not have"));
        }
        if !(1..=UNITS_MAX).contains(&units) || !(WINDOW_MIN..=WINDOW_MAX).contains(&lease) {
            return Err(InvalidCounter("a permit entry whose units or lease are out of range"));
        }

        let table = self.pinned.table;
        let key = table.permits.key(serial, number);
        if self.pinned.find_entry(key).is_some() {
            return Ok(false);
        }
        let record_id = table.permit_entries.alloc(&PermitEntry {
            counter,
            serial,
            number,
            units,
            expires_at,
            lease,
        });
        if !self.insert(key, Meta::permit_entry(key, limit), limit, Payload::wide(record_id)) {
            table.permit_entries.free(record_id);
            return Ok(false);
        }

        let (mut locked, is_new) = lock_or_insert(&self.pinned, counter, meta);
        let mut heap = self.pinned.heap(&locked);
        heap.add(table, record_id, units);
        self.pinned.write_heap(&mut locked, heap);
        self.pinned.unlock(&locked, counter);
        if is_new {
            self.count_loaded(counter, limit);
        }

        self.next_permit = self.next_permit.max(serial.number() + 1);
        if heap.used > UNITS_MAX {
            return Err(InvalidCounter("permits that hold more units than any limit has"));
        }
        Ok(true)
    }
}

impl Drop for Loader<'_> {
    fn drop(&mut self) {
        self.count_live();
        // A standalone node keeps serving while a snapshot begins, so the snapshot may contain a
        // permit that was numbered after the next permit number was recorded.
        self.pinned.table.set_next_permit(self.next_permit);
        for (limit, loaded) in self.loaded.iter().enumerate().filter(|(_, loaded)| **loaded > 0) {
            self.pinned.table.counts.add_unchecked(LimitId(limit as u16), *loaded);
        }
    }
}

/// Locks a counter, inserting a fresh one if necessary, and returns whether it was inserted. The
/// table is new, so there are no dead slots to handle.
fn lock_or_insert<'g>(pinned: &'g Pinned<'_>, key: Key, meta: Meta) -> (LockedCounter<'g>, bool) {
    let table = pinned.table;
    let id = meta.slot_id(key);
    loop {
        if let Some(locked) = pinned.lock_existing(id) {
            return (locked, false);
        }
        let mut search = table.shard(key).search(id, table.layout, &pinned.guard);
        if let KeySlot::Vacant(slot) = search.locate()
            && search.insert(slot, meta, Word::locked(Payload::FRESH))
        {
            return (LockedCounter::new(slot, Payload::FRESH), true);
        }
    }
}

fn validate_narrow(kind: Kind, value: u64, window: Option<Nanos>) -> Result<(), InvalidCounter> {
    if value == 0 || value >> VALUE_BITS != 0 {
        return Err(InvalidCounter("a narrow value that is zero or has more than 61 bits"));
    }
    match kind {
        Kind::Bucket | Kind::Level => Ok(()),
        Kind::Fixed | Kind::Calendar if window.is_some() => Ok(()),
        Kind::Fixed | Kind::Calendar => Err(InvalidCounter("a narrow window without its length")),
        _ => Err(InvalidCounter("a narrow counter of a kind that is always wide")),
    }
}

/// The window length of calendar-year counters, which exceeds [`WINDOW_MAX`].
const YEAR: Nanos = Period::Year.max_length();

/// Rejects words that `Quota::wide` could not have written for `kind`.
fn validate_cell(kind: Kind, words: Cell) -> Result<(), InvalidCounter> {
    let is_window = |nanos| (WINDOW_MIN.get()..=WINDOW_MAX.get()).contains(&nanos);
    let fits = match (kind, words) {
        (Kind::Bucket, [low, high, ticks, per_ns]) => {
            let ahead = u128::from(high) << 64 | u128::from(low);
            let ahead = ahead.checked_mul(per_ns.into()).filter(|ticks| *ticks < 1 << 121);
            ahead.is_some() && ticks < per_ns
        }
        (Kind::Fixed, [opened, _, window, align]) => {
            let is_align = align == Align::Clock as u64 || align == Align::First as u64;
            opened < u64::MAX && is_window(window) && is_align
        }
        (Kind::Calendar, [_, _, longest, _]) => is_window(longest) || longest == YEAR.get(),
        (Kind::Level, _) => true,
        _ => return Err(InvalidCounter("a cell for a kind that uses none")),
    };
    if fits { Ok(()) } else { Err(InvalidCounter("a cell with numbers that its kind cannot have")) }
}

fn validate_ring(kind: Kind, ring: &Ring) -> Result<(), InvalidCounter> {
    let total = ring.counts.iter().try_fold(0_u64, |total, count| total.checked_add(*count));
    // Even with sub-windows of one nanosecond, reaching this number takes 292 years.
    let is_possible = ring.newest < u64::MAX / 2;
    if kind != Kind::Sliding || !is_possible || ring.sub_ns == 0 || total != Some(ring.total) {
        return Err(InvalidCounter("sub-windows that no sliding window can have"));
    }
    if ring.total == 0 {
        return Err(InvalidCounter("a sliding window without any units"));
    }
    Ok(())
}
