//! Loading: puts the counters of a snapshot into a table that no one else uses yet.
//!
//! Every counter is checked first, and refused if it has a value that no counter can have. The caps
//! on the number of counters do not apply: a key that is in debt stays in the table even if its
//! limit now has a lower cap.
//!
//! See also [narrow and wide counters] and [generations].
//!
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [generations]: crate::kinds::generation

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

/// The loader pins the table again after this many loads, so that memory can be freed.
const LOADS_PER_PIN: u32 = 1024;

/// The most loaded counters that their shard has not counted. A shard that grows chooses the size
/// of its next array by its count.
const UNCOUNTED_MAX: u32 = (SEGMENT_SLOTS as u32).div_ceil(16);

/// Why a counter cannot be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidCounter(pub &'static str);

/// Loads counters into a table. Several loaders may work at the same time, each with its own
/// counters.
pub struct Loader<'t> {
    pinned: Pinned<'t>,
    limits: &'t [LimitId],
    /// For each window of the snapshot: its length, and its number in this table if it got one.
    windows: Vec<(Nanos, Option<u16>)>,
    /// How many counters were loaded for each limit, to be added to the table's counts at the end.
    loaded: Box<[u64]>,
    /// The last shard that got counters.
    shard: usize,
    /// How many counters are not in that shard's count yet. Snapshots are ordered by shard, so this
    /// saves most updates of the counts.
    uncounted: u32,
    /// A number above those of all permits that were loaded.
    next_permit: u64,
    loads: u32,
}

impl Table {
    /// Allocates slots for `keys` counters, so that the table need not grow while they are loaded.
    /// The table must be empty.
    pub fn reserve(&mut self, keys: u64) {
        let shards = self.shards.len() as u64;
        let per_shard = keys.div_ceil(shards);
        // Keys spread evenly: one shard in 30,000 gets more than four standard deviations above the
        // average.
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
    /// Begins to load into `table`. Both lists are indexed by the numbers in the snapshot: `limits`
    /// has each limit's number in this table, and `windows` has each window's length. Counters of a
    /// limit that is not in `limits` are counted as inline ones.
    ///
    /// # Errors
    /// A window's length is out of range, or there are more windows than any table has.
    pub fn new(
        table: &'t Table,
        limits: &'t [LimitId],
        windows: &[Nanos],
    ) -> Result<Self, InvalidCounter> {
        if windows.len() > WindowLengths::MAX {
            return Err(InvalidCounter("more lengths of windows than a table can have"));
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

    /// Loads a counter, or a [stake](crate::permit::Permit) of a permit. Returns `false` if it is
    /// in the table already.
    ///
    /// # Errors
    /// The counter is invalid. Do not use the table then.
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

    /// The metadata of the counter's slot. Also the length of its window, if the table knows it.
    fn meta(
        &self,
        counter: &Counter<'_>,
        limit: LimitId,
    ) -> Result<(Meta, Option<Nanos>), InvalidCounter> {
        let Counter { key, kind, detail, .. } = *counter;
        match kind {
            Kind::Bucket if Generation(detail).is_valid() => {
                let has_rates = &self.pinned.table.has_loaded_rates;
                // Read first: other loaders share this word.
                if Generation(detail).is_rate() && !has_rates.load(Ordering::Relaxed) {
                    has_rates.store(true, Ordering::Relaxed);
                }
                Ok((Meta::bucket(key, limit, Generation(detail)), None))
            }
            Kind::Bucket => {
                Err(InvalidCounter("a bucket's generation that is no hash and no rate"))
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

    /// Inserts a counter. Returns `false` if the key has one already.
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

    /// Counts a loaded counter here. The table gets these counts later, see `uncounted`.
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

    /// Adds the uncounted counters to their shard's count.
    fn count_live(&mut self) {
        self.pinned.table.shards[self.shard].add_live(self.uncounted);
        self.uncounted = 0;
    }

    /// Loads a stake: takes a record and a slot for it, and adds it to its counter's heap.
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
            return Err(InvalidCounter("a share that its permit does not have"));
        }
        if !(1..=UNITS_MAX).contains(&units) || !(WINDOW_MIN..=WINDOW_MAX).contains(&lease) {
            return Err(InvalidCounter("a permit's share whose units or lease are out of range"));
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
        // A node that runs alone goes on while a snapshot begins. So the snapshot may have a permit
        // that was numbered just after it noted the next number.
        self.pinned.table.set_next_permit(self.next_permit);
        for (limit, loaded) in self.loaded.iter().enumerate().filter(|(_, loaded)| **loaded > 0) {
            self.pinned.table.counts.restore(LimitId(limit as u16), *loaded);
        }
    }
}

/// Locks a counter. If there is none, inserts a fresh one and returns `true` with it. The table is
/// new, so no slot is dead.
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

/// The length that counters of calendar years have. It is above [`WINDOW_MAX`].
const YEAR: Nanos = Period::Year.max_length();

/// Refuses a cell whose words its kind cannot have. `Quota::wide` writes them.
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
    // Even with sub-windows of one nanosecond, an instance takes 292 years to get to this number.
    let is_possible = ring.newest < u64::MAX / 2;
    if kind != Kind::Sliding || !is_possible || ring.sub_ns == 0 || total != Some(ring.total) {
        return Err(InvalidCounter("sub-windows that no sliding window can have"));
    }
    if ring.total == 0 {
        return Err(InvalidCounter("a sliding window without any units"));
    }
    Ok(())
}
