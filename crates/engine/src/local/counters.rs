//! The set of fallback counters, with a memory limit.
//!
//! Reclaiming fresh counters loses nothing. If memory is still short, the least used counters of a
//! sample are evicted (approximate LFU), and their keys can use those units again. A flood of new
//! keys therefore does not displace a heavily used key.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::key::Key;
use crate::kinds::Fill;
use crate::time::Now;

use super::counter::FallbackCounter;
use super::{LocalCharge, LocalTime};

/// The counters that one sweep visits.
const SWEEP_COUNTERS: usize = 4096;

/// The counters that one round of eviction samples. A full scan would stall all local decisions.
const SAMPLE_COUNTERS: usize = 256;

/// One in this many sampled counters is evicted.
const SAMPLES_PER_EVICTION: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CounterId {
    key: Key,
    kind: u8,
}

impl CounterId {
    const FIRST: Self = Self { key: Key::from_words([0, 0]), kind: 0 };

    pub(super) fn for_charge(charge: &Charge) -> Self {
        Self { key: charge.key, kind: charge.quota.kind() as u8 }
    }
}

/// Sorts the least used first, and then the oldest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionCandidate {
    uses: u32,
    serial: u64,
    id: CounterId,
}

pub(super) struct FallbackCounters {
    by_id: BTreeMap<CounterId, FallbackCounter>,
    bytes: u64,
    bytes_max: u64,
    /// Where the next sweep or sample starts.
    cursor: CounterId,
    evicted: u64,
}

impl FallbackCounters {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { by_id: BTreeMap::new(), bytes: 0, bytes_max, cursor: CounterId::FIRST, evicted: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Returns the sum of the table's fill and the fallback counter's, and counts a use.
    pub(super) fn read(&mut self, local_charge: &LocalCharge, time: LocalTime) -> Fill {
        let Some(counter) = self.by_id.get_mut(&CounterId::for_charge(&local_charge.charge)) else {
            return local_charge.replicated.fill;
        };
        counter.uses = counter.uses.saturating_add(1);
        counter.update_quota(local_charge.charge.quota, time);
        counter.read(local_charge, time.now)
    }

    /// Adds the difference between `before` and `after`, and returns the new combined fill.
    pub(super) fn add(
        &mut self,
        local_charge: &LocalCharge,
        before: Fill,
        after: Fill,
        time: LocalTime,
        serial: u64,
    ) -> Fill {
        let counter =
            self.by_id.entry(CounterId::for_charge(&local_charge.charge)).or_insert_with(|| {
                let counter = FallbackCounter::new(local_charge.charge.quota, time, serial);
                self.bytes += counter.bytes();
                counter
            });
        counter.add(local_charge.charge.on, before, after, time);
        counter.read(local_charge, time.now)
    }

    /// Returns the counter that the decision `serial` charged, or `None` if it has since been
    /// removed or recreated.
    pub(super) fn get_for_admission(
        &mut self,
        charge: &Charge,
        serial: u64,
    ) -> Option<&mut FallbackCounter> {
        self.by_id
            .get_mut(&CounterId::for_charge(charge))
            .filter(|counter| counter.serial <= serial)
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
        self.sweep_next(SWEEP_COUNTERS, now);
    }

    pub(super) fn evict_to_fit(&mut self, now: Now) {
        while self.bytes > self.bytes_max {
            let mut sample = self.sweep_next(SAMPLE_COUNTERS, now);
            if self.bytes <= self.bytes_max {
                break;
            }

            sample.sort_unstable();
            for candidate in &sample[..sample.len().div_ceil(SAMPLES_PER_EVICTION)] {
                self.remove(candidate.id);
                self.evicted += 1;
            }
        }
    }

    /// Visits the next `count` counters, removes the fresh ones and returns the others.
    fn sweep_next(&mut self, count: usize, now: Now) -> Vec<EvictionCandidate> {
        let mut next = self.by_id.range(self.cursor..).chain(self.by_id.range(..self.cursor));
        let mut fresh = Vec::new();
        let mut candidates = Vec::new();
        for (&id, counter) in next.by_ref().take(count) {
            if counter.is_fresh(now) {
                fresh.push(id);
            } else {
                candidates.push(EvictionCandidate {
                    uses: counter.uses,
                    serial: counter.serial,
                    id,
                });
            }
        }
        self.cursor = next.next().map_or(CounterId::FIRST, |(id, _)| *id);

        for id in fresh {
            self.remove(id);
        }
        candidates
    }
}
