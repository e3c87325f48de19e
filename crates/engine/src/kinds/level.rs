//! Levels: gauge-style quotas, such as storage, which never reset. A charge never takes a level
//! above its quota, and a refund never below zero.

use super::UNLIMITED;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    units: u64,
}

impl Level {
    pub(crate) const fn new(units: u64) -> Self {
        Self { units }
    }

    pub const fn units(&self) -> u64 {
        self.units
    }

    /// A cost of 0 always fits, so that a client above its quota can still read and delete.
    #[inline]
    pub(super) fn fits(&self, used: u64, cost: u64) -> bool {
        cost == 0 || self.units == UNLIMITED || used.saturating_add(cost) <= self.units
    }
}
