//! Detaches counters from the id of a removed limit, so that the id can be reused.
//!
//! If limit 7 is removed while it has 1,000 counters, they would count against the cap of the next
//! limit with id 7. They are therefore reassigned to [`LimitId::INLINE`].
//!
//! Counters are found by key, and the limit id only selects the cap. Each node can therefore
//! reassign ids independently and on any thread, and replicas do not compare them.

use alloc::collections::BTreeSet;

use crate::charge::LimitId;
use crate::quota::Kind;

use super::Table;
use super::slot::{SlotKind, Word, WordState};

impl Table {
    /// Reassigns the counters of `limits` to [`LimitId::INLINE`], keeping their state.
    ///
    /// Walks the whole table if there are any such counters. Skips counters that another thread is
    /// using, and permits, which expire with their leases.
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
                self.counts.add_unchecked(LimitId::INLINE, 1);
                slot.set_limit(LimitId::INLINE);
                slot.unlock(word);
            }
            // Continue with the next slot even if this one could not be locked.
            true
        });
    }
}
