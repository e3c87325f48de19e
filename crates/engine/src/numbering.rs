//! Tells whether the number of a limit still means what it meant under an earlier policy.
//!
//! Once numbers get scarce, each new policy begins an *edition*, and may give the numbers of
//! removed limits to new ones. Whoever keeps a number outside the state keeps its edition too.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use crate::charge::{Charge, LimitId};

/// Counts the policies since numbers got scarce. In edition 0, no number was used twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitIdEpoch(pub u32);

/// Which numbers have passed from one limit to another, as of one policy.
#[derive(Clone, Debug, Default)]
pub struct LimitNumbering {
    /// The edition of that policy.
    pub epoch: LimitIdEpoch,
    /// When each of those numbers passed to its present limit.
    pub reused_in: Arc<BTreeMap<LimitId, LimitIdEpoch>>,
}

impl LimitNumbering {
    /// Whether a number has passed to another limit after an edition.
    pub fn is_reused(&self, limit: LimitId, since: LimitIdEpoch) -> bool {
        self.reused_in.get(&limit).is_some_and(|epoch| *epoch > since)
    }

    /// The numbers that have passed to another limit after an edition.
    pub fn reused(&self, since: LimitIdEpoch) -> impl Iterator<Item = LimitId> {
        self.reused_in.keys().copied().filter(move |limit| self.is_reused(*limit, since))
    }

    /// What a number of an earlier edition is now. A limit that has lost its number counts as
    /// inline: its keys still find its counters and totals, but it creates no total.
    pub fn current_id(&self, limit: LimitId, since: LimitIdEpoch) -> LimitId {
        if self.is_reused(limit, since) { LimitId::INLINE } else { limit }
    }

    /// Gives charges of an earlier edition their [current](LimitNumbering::current_id) numbers.
    pub fn renumber(&self, charges: &mut [Charge], since: LimitIdEpoch) {
        for charge in charges {
            charge.limit = self.current_id(charge.limit, since);
        }
    }
}
