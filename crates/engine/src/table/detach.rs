//! Frees the number of a removed limit from the counters that still have it.
//!
//! For example, limit number 7 is removed while it has 1,000 counters. They get the number
//! [`LimitId::INLINE`], so that they do not count against the cap of a later limit with number 7.
//!
//! A counter is found by its key, and the number only says against whose cap it counts. So each
//! node changes the numbers by itself, on any thread, and replicas do not compare them.

use alloc::collections::BTreeSet;

use crate::charge::LimitId;
use crate::quota::Kind;
use crate::sync::Ordering;

use super::Table;
use super::slot::{SlotKind, Word, WordState};

impl Table {
    /// Sets whether the hash includes the counters' limits, as that of 0.4.0 does. It does not in a
    /// new table. Replicas must switch between the same two commands.
    pub fn set_hashes_limits(&self, hashes: bool) {
        // Relaxed, here and below: only the thread that applies commands depends on the moment.
        self.hashes_limits.store(hashes, Ordering::Relaxed);
    }

    pub(crate) fn hashes_limits(&self) -> bool {
        self.hashes_limits.load(Ordering::Relaxed)
    }

    /// Counts the counters of these limits as inline ones. If there are any, it reads the whole
    /// table. It leaves permits, which end with their leases, and counters that a thread is using.
    pub fn detach_limits(&self, limits: impl Iterator<Item = LimitId>) {
        let limits: BTreeSet<LimitId> = limits.filter(|limit| self.keys_of(*limit) > 0).collect();
        if limits.is_empty() {
            return;
        }

        self.for_each_slot(|_, slot| {
            let word = slot.word();
            if let WordState::Live(payload) = word.state()
                && matches!(slot.meta().slot_kind(), SlotKind::Counter(kind) if kind != Kind::Concurrent)
                && limits.contains(&slot.meta().limit())
                && slot.compare_and_swap(word, Word::locked(payload))
            {
                self.counts.remove(slot.meta().limit());
                self.counts.restore(LimitId::INLINE, 1);
                slot.set_limit(LimitId::INLINE);
                slot.unlock(word);
            }
            // Go on to the next slot, even if this one could not be locked.
            true
        });
    }
}
