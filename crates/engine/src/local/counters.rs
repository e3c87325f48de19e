//! All [private counters] of a node, within their part of its memory.
//!
//! While a node answers by itself, its [admissions] add a counter for each new key. A sweep frees
//! [fresh counters], which loses nothing. If memory is still short, the 32 least used of the next
//! 256 counters are dropped, and their keys can then be admitted those units again.
//!
//! [private counters]: crate::local
//! [fresh counters]: crate::kinds#fresh-counters
//! [admissions]: crate::local::Admission

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::key::Key;
use crate::kinds::Fill;
use crate::time::Now;

use super::counter::PrivateCounter;
use super::{LocalTime, Part};

/// How many counters one sweep looks at.
const SWEEP_COUNTERS: usize = 4096;

/// If memory is short, the least used in a sample of this many counters are dropped. Every request
/// that waits for a local answer waits for that too, so not all are looked at.
const SAMPLE_COUNTERS: usize = 256;

/// One counter is dropped for every this many in the sample.
const SAMPLE_PER_DROPPED: usize = 8;

/// Names a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CounterId {
    key: Key,
    kind: u8,
}

impl CounterId {
    const FIRST: Self = Self { key: Key::from_words([0, 0]), kind: 0 };

    pub(super) fn of(charge: &Charge) -> Self {
        Self { key: charge.key, kind: charge.quota.kind() as u8 }
    }
}

/// A counter that could be dropped. The least used sort first, and among those the oldest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    uses: u32,
    serial: u64,
    id: CounterId,
}

pub(super) struct Counters {
    by_id: BTreeMap<CounterId, PrivateCounter>,
    bytes: u64,
    bytes_max: u64,
    /// Where the next sweep or sample begins.
    cursor: CounterId,
    dropped: u64,
}

impl Counters {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { by_id: BTreeMap::new(), bytes: 0, bytes_max, cursor: CounterId::FIRST, dropped: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.by_id.len() as u64
    }

    /// How many counters were dropped for lack of memory.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// The fill of the table's counter and the private one together. This counts as a use of the
    /// private counter, and brings it up to `time`.
    pub(super) fn read(&mut self, part: &Part, time: LocalTime) -> Fill {
        let Some(counter) = self.by_id.get_mut(&CounterId::of(&part.charge)) else {
            return part.known.fill;
        };
        counter.uses = counter.uses.saturating_add(1);
        counter.catch_up(part.charge.quota, time);
        counter.read(part, time.now)
    }

    /// See [`PrivateCounter::add`]. Returns the new fill.
    pub(super) fn add(
        &mut self,
        part: &Part,
        before: Fill,
        after: Fill,
        time: LocalTime,
        serial: u64,
    ) -> Fill {
        let counter = self.by_id.entry(CounterId::of(&part.charge)).or_insert_with(|| {
            let counter = PrivateCounter::new(part.charge.quota, time, serial);
            self.bytes += counter.bytes();
            counter
        });
        counter.add(part.charge.on, before, after, time);
        counter.read(part, time.now)
    }

    /// The counter that has the units of an admission, unless it was dropped or reset since.
    pub(super) fn of_admission(
        &mut self,
        charge: &Charge,
        serial: u64,
    ) -> Option<&mut PrivateCounter> {
        self.by_id.get_mut(&CounterId::of(charge)).filter(|counter| counter.serial <= serial)
    }

    pub(super) fn remove(&mut self, id: CounterId) {
        if let Some(counter) = self.by_id.remove(&id) {
            self.bytes -= counter.bytes();
        }
        debug_assert_eq!(
            self.bytes == 0,
            self.by_id.is_empty(),
            "only stored counters take memory"
        );
    }

    pub(super) fn sweep(&mut self, now: Now) {
        self.free_fresh_among_next(SWEEP_COUNTERS, now);
    }

    /// Drops the counters that were used least, until the others fit their memory.
    pub(super) fn free_capacity(&mut self, now: Now) {
        while self.bytes > self.bytes_max {
            let mut sample = self.free_fresh_among_next(SAMPLE_COUNTERS, now);
            if self.bytes <= self.bytes_max {
                break;
            }

            sample.sort_unstable();
            for candidate in &sample[..sample.len().div_ceil(SAMPLE_PER_DROPPED)] {
                self.remove(candidate.id);
                self.dropped += 1;
            }
        }
    }

    /// Looks at the next `count` counters, frees those that are fresh, and returns the others.
    fn free_fresh_among_next(&mut self, count: usize, now: Now) -> Vec<Candidate> {
        let mut next = self.by_id.range(self.cursor..).chain(self.by_id.range(..self.cursor));
        let mut fresh = Vec::new();
        let mut candidates = Vec::new();
        for (&id, counter) in next.by_ref().take(count) {
            if counter.is_fresh(now) {
                fresh.push(id);
            } else {
                candidates.push(Candidate { uses: counter.uses, serial: counter.serial, id });
            }
        }
        self.cursor = next.next().map_or(CounterId::FIRST, |(id, _)| *id);

        for id in fresh {
            self.remove(id);
        }
        candidates
    }
}
