//! The set of fallback counters, with a memory limit.
//!
//! Reclaiming fresh counters loses nothing. If memory is still short, the least used counters of a
//! sample are evicted (approximate LFU), and their keys can use those units again. A flood of new
//! keys therefore does not displace a heavily used key.

use alloc::vec::Vec;
use core::hash::{BuildHasherDefault, Hash, Hasher};

use hashbrown::HashMap;

use crate::charge::Charge;
use crate::key::{Key, LastWordHasher};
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

/// One round evicts up to this many counters if each was used only once. Most counters are like that
/// in a flood of new keys, where sampling would otherwise take half of the CPU time.
const SINGLE_USE_EVICTIONS_MAX: usize = SAMPLE_COUNTERS / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CounterId {
    key: Key,
    kind: u8,
}

impl CounterId {
    pub(super) fn for_charge(charge: &Charge) -> Self {
        Self { key: charge.key, kind: charge.quota.kind() as u8 }
    }
}

impl Hash for CounterId {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key.hash(hasher);
    }
}

#[derive(Clone, Copy)]
struct EvictionCandidate {
    uses: u32,
    serial: u64,
    id: CounterId,
}

impl EvictionCandidate {
    /// Sorts the least used first, and then the oldest. One number compares without a branch.
    fn sort_key(&self) -> u128 {
        u128::from(self.uses) << 64 | u128::from(self.serial)
    }
}

pub(super) struct FallbackCounters {
    /// In random order, so that any range is a fair sample and is cheap to read.
    list: Vec<(CounterId, FallbackCounter)>,
    /// Each counter's index in `list`.
    indexes: HashMap<CounterId, usize, BuildHasherDefault<LastWordHasher>>,
    bytes: u64,
    bytes_max: u64,
    /// The index at which the next sweep or sample starts.
    cursor: usize,
    evicted: u64,
}

impl FallbackCounters {
    pub(super) fn new(bytes_max: u64) -> Self {
        let indexes = HashMap::default();
        Self { list: Vec::new(), indexes, bytes: 0, bytes_max, cursor: 0, evicted: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.list.len() as u64
    }

    #[inline]
    fn get_mut(&mut self, charge: &Charge) -> Option<&mut FallbackCounter> {
        let index = *self.indexes.get(&CounterId::for_charge(charge))?;
        Some(&mut self.list[index].1)
    }

    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Returns the sum of the table's fill and the fallback counter's, and counts a use.
    #[inline]
    pub(super) fn read(&mut self, local_charge: &LocalCharge, time: LocalTime) -> Fill {
        let Some(counter) = self.get_mut(&local_charge.charge) else {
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
        let id = CounterId::for_charge(&local_charge.charge);
        let index = self.indexes.get(&id).copied().unwrap_or_else(|| {
            self.insert(id, FallbackCounter::new(local_charge.charge.quota, time, serial))
        });

        let (_, counter) = &mut self.list[index];
        counter.add(local_charge.charge.on, before, after, time);
        counter.read(local_charge, time.now)
    }

    /// Stores a new counter at a random index, and returns that index.
    fn insert(&mut self, id: CounterId, counter: FallbackCounter) -> usize {
        self.bytes += counter.bytes();
        let last = self.list.len();
        if last == self.list.capacity() {
            // Doubling would exceed the memory estimate.
            self.list.reserve_exact(last / 4 + 1);
        }

        // A key is a keyed hash, so it serves as the random number.
        let index = (id.key.to_words()[0] % (last as u64 + 1)) as usize;
        self.indexes.insert(id, index);
        match self.list.get_mut(index) {
            Some(entry) => {
                let displaced = core::mem::replace(entry, (id, counter));
                self.list.push(displaced);
                self.update_index(last);
            }
            None => self.list.push((id, counter)),
        }
        index
    }

    /// Records the new position of the counter that has moved to `index`, if there is one.
    #[inline]
    fn update_index(&mut self, index: usize) {
        if let Some((id, _)) = self.list.get(index)
            && let Some(recorded) = self.indexes.get_mut(id)
        {
            *recorded = index;
        }
    }

    /// Returns the counter that the decision `serial` charged, or `None` if it has since been
    /// removed or recreated.
    pub(super) fn get_for_admission(
        &mut self,
        charge: &Charge,
        serial: u64,
    ) -> Option<&mut FallbackCounter> {
        self.get_mut(charge).filter(|counter| counter.serial <= serial)
    }

    pub(super) fn remove(&mut self, id: CounterId) {
        let Some(index) = self.indexes.remove(&id) else { return };
        let (_, counter) = self.list.swap_remove(index);
        self.bytes -= counter.bytes();
        self.update_index(index);
        debug_assert_eq!(self.bytes == 0, self.list.is_empty(), "only stored counters take memory");
    }

    pub(super) fn sweep(&mut self, now: Now) {
        self.sweep_next(SWEEP_COUNTERS, now);
        if self.list.len() < self.list.capacity() / 4 {
            self.list.shrink_to_fit();
            self.indexes.shrink_to_fit();
        }
    }

    #[inline]
    pub(super) fn evict_to_fit(&mut self, now: Now) {
        while self.bytes > self.bytes_max {
            let mut sample = self.sweep_next(SAMPLE_COUNTERS, now);
            if self.bytes <= self.bytes_max || sample.is_empty() {
                break;
            }

            let count = self.eviction_count(&sample);
            sample.select_nth_unstable_by_key(count - 1, EvictionCandidate::sort_key);
            for candidate in &sample[..count] {
                self.remove(candidate.id);
                self.evicted += 1;
            }
        }
    }

    /// Returns how many counters of `sample` to evict. A small set never loses a larger part at once.
    fn eviction_count(&self, sample: &[EvictionCandidate]) -> usize {
        let single_use = sample.iter().filter(|candidate| candidate.uses == 1).count();
        let single_use_max = SINGLE_USE_EVICTIONS_MAX.min(self.list.len() / SAMPLES_PER_EVICTION);
        sample.len().div_ceil(SAMPLES_PER_EVICTION).max(single_use.min(single_use_max))
    }

    /// Visits the next `count` counters, removes the fresh ones and returns the others.
    fn sweep_next(&mut self, count: usize, now: Now) -> Vec<EvictionCandidate> {
        let count = count.min(self.list.len());
        let (before, after) = self.list.split_at(self.cursor.min(self.list.len()));
        let mut fresh = Vec::new();
        let mut candidates = Vec::with_capacity(count);
        for (id, counter) in after.iter().chain(before).take(count) {
            if counter.is_fresh(now) {
                fresh.push(*id);
            } else {
                let FallbackCounter { uses, serial, .. } = *counter;
                candidates.push(EvictionCandidate { uses, serial, id: *id });
            }
        }
        self.cursor = (before.len() + count) % self.list.len().max(1);

        for id in fresh {
            self.remove(id);
        }
        candidates
    }
}
