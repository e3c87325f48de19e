//! Detects limit ids that have been reused.
//!
//! Once ids become scarce, each new policy starts a new *epoch*, and may give the ids of removed
//! limits to new ones. Old data must not be attributed to the new limit, so code that stores a
//! limit id outside the state must store its epoch too.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use crate::charge::{Charge, LimitId};

/// The number of policy changes since limit ids became scarce. No id is reused in epoch 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitIdEpoch(pub u32);

/// One policy's epoch, and the id reuse up to that policy.
#[derive(Clone, Debug, Default)]
pub struct LimitNumbering {
    pub epoch: LimitIdEpoch,
    /// The epoch in which each id was last reused. Ids that were never reused have no entry.
    pub reused_in: Arc<BTreeMap<LimitId, LimitIdEpoch>>,
}

impl LimitNumbering {
    /// Returns whether `limit` was given to another limit after the epoch `since`.
    pub fn is_reused(&self, limit: LimitId, since: LimitIdEpoch) -> bool {
        self.reused_in.get(&limit).is_some_and(|epoch| *epoch > since)
    }

    pub fn reused(&self, since: LimitIdEpoch) -> impl Iterator<Item = LimitId> {
        self.reused_in.keys().copied().filter(move |limit| self.is_reused(*limit, since))
    }

    /// Translates an id from the epoch `since`.
    ///
    /// A reused id becomes [`LimitId::INLINE`]. The old limit's keys then still find their counters
    /// and totals, but create no new totals.
    pub fn current_id(&self, limit: LimitId, since: LimitIdEpoch) -> LimitId {
        if self.is_reused(limit, since) { LimitId::INLINE } else { limit }
    }

    /// Applies [`Self::current_id`] to charges that were resolved in the epoch `since`.
    pub fn renumber(&self, charges: &mut [Charge], since: LimitIdEpoch) {
        for charge in charges {
            charge.limit = self.current_id(charge.limit, since);
        }
    }
}
