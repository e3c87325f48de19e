//! A worker's denials until they are collected. Counting a denial never allocates.
//!
//! Callers can make up keys, so a tally can fill up. Its last entries are reserved for *frequent*
//! keys, which a count-min sketch has seen often across all workers. A flood therefore does not
//! hide a customer who is denied repeatedly.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};

use tollkeeper_engine::billing::totals::NAME_BYTES_MAX;

use crate::observe::denial_log::Cause;

const ENTRIES_MAX: usize = 16_384;
const NAMES_BYTES_MAX: usize = 1 << 20;

/// The size of a tally's hash index, which is thus at most half full.
const SLOTS: usize = 2 * ENTRIES_MAX;

/// How many eighths of a tally rarely denied keys may fill. The rest is reserved for frequent keys.
const RARE_EIGHTHS: usize = 7;

/// A tally is collected early once it exceeds its capacity divided by this.
const NEARLY_FULL_DIVISOR: usize = 8;

/// How many causes have their own count of dropped denials. Further causes are added to the last.
const CAUSES_MAX: usize = 16;

const FREQUENT_DENIALS_MIN: u8 = 20;

/// The size of the sketch. Each key maps to two cells.
const CELLS: usize = 1 << 21;

/// The sketch's cells are halved after this many additions. Keys that occur only once then keep
/// each cell between 4 and 8.
const DECAY_AFTER: u32 = 2 * CELLS as u32;

/// A count-min sketch of denials per key, shared by all workers. All accesses are relaxed, and a
/// race may lose a count.
pub(super) struct Sketch {
    cells: Box<[AtomicU8]>,
    added: AtomicU32,
}

impl Sketch {
    pub(super) fn new() -> Self {
        Self { cells: (0..CELLS).map(|_| AtomicU8::new(0)).collect(), added: AtomicU32::new(0) }
    }

    /// Adds `denials`, and returns whether the key is now frequent.
    fn add(&self, id: u64, denials: u8) -> bool {
        let first = self.increment(id >> 16, denials);
        let second = self.increment(id >> 40, denials);
        first.min(second) >= FREQUENT_DENIALS_MIN
    }

    fn increment(&self, bits: u64, denials: u8) -> u8 {
        let cell = &self.cells[bits as usize % CELLS];
        let count = cell.load(Ordering::Relaxed).saturating_add(denials);
        cell.store(count, Ordering::Relaxed);
        count
    }

    /// Records `added` additions, and halves all cells when that is due.
    pub(super) fn decay(&self, added: u32) {
        if self.added.fetch_add(added, Ordering::Relaxed).saturating_add(added) >= DECAY_AFTER {
            self.added.store(0, Ordering::Relaxed);
            for cell in &self.cells {
                cell.store(cell.load(Ordering::Relaxed) / 2, Ordering::Relaxed);
            }
        }
    }
}

/// A single denial.
#[derive(Clone, Copy)]
pub(crate) struct DenialHit {
    pub(crate) cause: Cause,
    /// A hash that identifies the subject, and that callers cannot choose.
    pub(crate) key: u64,
    /// The policy version.
    pub(crate) policy: u64,
    /// Unix time in seconds.
    pub(crate) second: u32,
}

impl DenialHit {
    /// Returns a hash that is equal for all denials of one entry.
    #[inline]
    fn id(&self) -> u64 {
        let cause = match self.cause {
            Cause::Limit(limit) => u64::from(limit.0),
            Cause::Shadow(limit) => 1 << 16 | u64::from(limit.0),
            Cause::Rule(number) | Cause::Attribute(number) => 2 << 16 | u64::from(number),
        };
        self.key ^ self.policy ^ cause.wrapping_mul(0x9E37_79B9_7F4A_7C15)
    }
}

/// The denials of one key by one cause, within one tally.
pub(super) struct Entry {
    id: u64,
    pub(super) first: DenialHit,
    pub(super) last: u32,
    pub(super) count: u64,
    /// The subject's hash, as shown to operators. `None` if the subject has no key and is
    /// identified by its name.
    pub(super) subject: Option<u64>,
    is_frequent: bool,
    /// Where the name ends in `Tally::names`. The name starts where the previous one ends.
    name_end: u32,
}

impl Entry {
    /// Adds the denials after the first to `sketch`, and returns whether the key is frequent. Call
    /// it once.
    pub(super) fn finish(&self, sketch: &Sketch) -> bool {
        let later = u8::try_from(self.count - 1).unwrap_or(u8::MAX);
        (later > 0 && sketch.add(self.id, later)) || self.is_frequent
    }
}

/// A fixed-size hash table of denials.
pub(super) struct Tally {
    /// Positions in `entries` plus one, with linear probing. 0 marks an empty slot.
    index: [u16; SLOTS],
    entries: Vec<Entry>,
    names: Vec<u8>,
    /// For each cause, the first denial that did not fit, and the number of such denials.
    pub(super) dropped: Vec<(DenialHit, u64)>,
}

impl Tally {
    /// Creates an empty tally. The OS commits its memory only as it is used.
    pub(super) fn new() -> Box<Self> {
        Box::new(Self {
            index: [0; SLOTS],
            entries: Vec::with_capacity(ENTRIES_MAX),
            names: Vec::with_capacity(NAMES_BYTES_MAX + NAME_BYTES_MAX),
            dropped: Vec::with_capacity(CAUSES_MAX),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.entries.len() > ENTRIES_MAX / NEARLY_FULL_DIVISOR
            || self.names.len() > NAMES_BYTES_MAX / NEARLY_FULL_DIVISOR
    }

    /// Counts `hit` if it has an entry, and otherwise returns the empty slot for one.
    #[inline(always)]
    pub(super) fn count_existing(&mut self, hit: DenialHit) -> Result<(), usize> {
        let id = hit.id();
        let mut slot = id as usize % SLOTS;
        while let Some(entry) = self.entries.get_mut(usize::from(self.index[slot]).wrapping_sub(1))
        {
            if entry.id == id {
                entry.last = entry.last.max(hit.second);
                entry.count += 1;
                return Ok(());
            }
            slot = (slot + 1) % SLOTS;
        }
        Err(slot)
    }

    /// Counts `hit` in an existing entry, in a new entry, or as dropped. For a new entry,
    /// `describe` appends the name and returns [`Entry::subject`].
    pub(super) fn count(
        &mut self,
        hit: DenialHit,
        sketch: &Sketch,
        describe: &mut dyn FnMut(&mut Vec<u8>) -> Option<u64>,
    ) {
        let Err(slot) = self.count_existing(hit) else { return };

        let id = hit.id();
        let is_frequent = sketch.add(id, 1);
        let eighths = if is_frequent { 8 } else { RARE_EIGHTHS };
        if self.entries.len() < ENTRIES_MAX / 8 * eighths
            && self.names.len() < NAMES_BYTES_MAX / 8 * eighths
        {
            let subject = describe(&mut self.names);
            let last = hit.second;
            let name_end = self.names.len() as u32;
            self.entries.push(Entry {
                id,
                first: hit,
                last,
                count: 1,
                subject,
                is_frequent,
                name_end,
            });
            // The length is at most `ENTRIES_MAX`, which fits in 16 bits.
            self.index[slot] = self.entries.len() as u16;
            return;
        }

        let known = self.dropped.iter().position(|(first, _)| first.cause == hit.cause);
        match known {
            Some(index) => self.dropped[index].1 += 1,
            None if self.dropped.len() == CAUSES_MAX => self.dropped[CAUSES_MAX - 1].1 += 1,
            None => self.dropped.push((hit, 1)),
        }
    }

    /// Returns each entry with its name.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&Entry, &[u8])> {
        let mut start = 0;
        self.entries.iter().map(move |entry| {
            let end = entry.name_end as usize;
            (entry, &self.names[core::mem::replace(&mut start, end)..end])
        })
    }

    /// Returns how many additions this tally has made to the sketch.
    pub(super) fn sketch_count(&self) -> u32 {
        let dropped: u64 = self.dropped.iter().map(|(_, count)| count).sum();
        u32::try_from(dropped + self.entries.len() as u64).unwrap_or(DECAY_AFTER)
    }
}
