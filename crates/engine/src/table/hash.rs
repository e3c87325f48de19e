//! A hash of all counters, by which replicas compare their tables. Equal counters give equal
//! hashes, wherever they are in the table. It is taken from a snapshot (`snapshot.rs`), so checks
//! go on.

use alloc::collections::BTreeSet;
use core::ops::Deref;

use crate::charge::LimitId;
use crate::sync::SpinWait;
use crate::time::{Nanos, Now};

use super::Table;
use super::snapshot::{Counter, CounterState, PreparedSnapshot, Snapshot, WalkProgress};

/// How many slots are read between two chances to give up.
const SLOTS_PER_STEP: usize = 4096;

impl Table {
    /// The hash of the counters that are not fresh at `now`. The caller must not have entered the
    /// table. Returns `None` if a snapshot is in progress.
    pub fn hash(&self, now: Now) -> Option<u64> {
        self.advance_to(now);
        PreparedSnapshot::try_new(self)?.begin(u64::MAX).hash(
            now,
            self.hashes_limits(),
            &mut || true,
        )
    }
}

impl<T: Deref<Target = Table>> Snapshot<T> {
    /// [`Table::hash`] as of the snapshot's instant. It calls `goes_on` before each step. `None`:
    /// that has said no, or the snapshot has become void.
    pub(crate) fn hash(
        mut self,
        now: Now,
        hashes_limits: bool,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Option<u64> {
        let mut backoff = SpinWait::new();
        while !self.can_walk() {
            goes_on().then_some(())?;
            backoff.wait();
        }

        // A sum, since counters come in no fixed order. One that moves or changes while its shard
        // is read may come twice.
        let mut sum = 0_u64;
        let mut seen_in_shard = BTreeSet::new();
        let mut seen_entries = BTreeSet::new();
        let windows = self.windows();
        while goes_on() {
            let shard = self.shard();
            let progress = self.walk(SLOTS_PER_STEP, |_, counter| {
                let is_new = match counter.state {
                    CounterState::PermitEntry(permit_entry) => {
                        seen_entries.insert((permit_entry.serial, permit_entry.number))
                    }
                    _ => seen_in_shard.insert(counter.key.short() ^ counter.kind as u64),
                };
                let window = windows.get(counter.detail as usize).copied().unwrap_or(Nanos::ZERO);
                if is_new && !counter.is_fresh(window, now) {
                    let limit = if hashes_limits { counter.limit } else { LimitId::INLINE };
                    sum = sum.wrapping_add(Counter { limit, ..*counter }.hash(now));
                }
            });
            if progress.ok()? == WalkProgress::Complete {
                return Some(sum);
            }
            if self.shard() != shard {
                seen_in_shard.clear();
            }
        }
        None
    }
}

impl Counter<'_> {
    /// A hash of what the counter stores at `now`. It is not secret, and not good enough for hash
    /// tables: it only shows whether replicas differ.
    fn hash(&self, now: Now) -> u64 {
        let mut mixer = Mixer::new();
        let [high, low] = self.key.to_words();
        mixer.add(high).add(low).add(self.kind as u64).add(self.limit.0.into());
        match self.state {
            CounterState::Narrow(value) => {
                mixer.add(value);
            }
            CounterState::Cell(cell) => {
                for word in cell {
                    mixer.add(word);
                }
            }
            CounterState::Ring(ring) => {
                let live = ring.live(now);
                mixer.add(live.weighted).add(live.total);
            }
            CounterState::PermitEntry(permit_entry) => {
                mixer
                    .add(permit_entry.serial)
                    .add(permit_entry.units)
                    .add(permit_entry.expires_at.as_nanos());
            }
        }
        mixer.finish()
    }
}

/// Hashes word by word, by multiplying and folding (Steele and Vigna, the mixer of SplitMix64).
struct Mixer(u64);

impl Mixer {
    const fn new() -> Self {
        Self(0x9E37_79B9_7F4A_7C15)
    }

    fn add(&mut self, word: u64) -> &mut Self {
        let mixed = (self.0 ^ word).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        self.0 = (mixed ^ mixed >> 29).wrapping_add(0x9E37_79B9_7F4A_7C15);
        self
    }

    fn finish(&self) -> u64 {
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ mixed >> 31) | 1
    }
}
