//! A checksum of the table's logical state, with which replicas detect divergence.
//!
//! The checksum does not depend on where counters are stored. It is computed from a snapshot, so
//! checks continue meanwhile.

use alloc::collections::BTreeSet;
use core::ops::Deref;

use crate::charge::LimitId;
use crate::sync::SpinWait;
use crate::time::{Nanos, Now};

use super::Table;
use super::snapshot::{Counter, CounterState, PreparedSnapshot, Snapshot, WalkProgress};

/// The number of slots read between cancellation checks.
const SLOTS_PER_STEP: usize = 4096;

impl Table {
    /// Returns the checksum of the counters that are not fresh at `now`, or `None` if a snapshot is
    /// in progress.
    ///
    /// The calling thread must not be pinned, because the snapshot waits for all pinned threads.
    pub fn hash(&self, now: Now) -> Option<u64> {
        self.advance_to(now);
        let hashes_limits = false;
        PreparedSnapshot::try_new(self)?.begin(u64::MAX).hash(now, hashes_limits, &mut || true)
    }
}

impl<T: Deref<Target = Table>> Snapshot<T> {
    /// Like [`Table::hash`], but as of this snapshot's instant.
    ///
    /// Calls `should_continue` before each step. Returns `None` if `should_continue` returns
    /// `false` or the snapshot becomes void.
    pub(crate) fn hash(
        mut self,
        now: Now,
        hashes_limits: bool,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Option<u64> {
        let mut backoff = SpinWait::new();
        while !self.can_walk() {
            should_continue().then_some(())?;
            backoff.wait();
        }

        // A sum is independent of the order of the counters. A counter that moves or changes while
        // its shard is read may be visited twice, so duplicates are filtered out.
        let mut sum = 0_u64;
        let mut seen_in_shard = BTreeSet::new();
        let mut seen_entries = BTreeSet::new();
        let windows = self.windows();
        while should_continue() {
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
    /// Hashes the counter's state at `now`. The hash is unkeyed and only good for comparing
    /// replicas, not for hash tables.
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

/// A word-by-word, multiply-and-xorshift hasher, based on the SplitMix64 mixer (Steele and Vigna).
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
