//! Level: an amount that is used now. It goes up and down and is never reset. A charge never takes
//! it above the limit, and giving units back never takes it below zero.

use super::UNLIMITED;

/// The quota of a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    units: u64,
}

impl Level {
    /// `Quota::level` has checked that `units` is in `1..=UNITS_MAX` or unlimited.
    pub(crate) const fn new(units: u64) -> Self {
        Self { units }
    }

    /// The most units that charges may reach. [`UNLIMITED`] counts and never denies.
    pub const fn units(&self) -> u64 {
        self.units
    }

    /// A cost of zero always fits. So a client that is above its limit can still read and delete.
    #[inline]
    pub(super) fn fits(&self, used: u64, cost: u64) -> bool {
        cost == 0 || self.units == UNLIMITED || used.saturating_add(cost) <= self.units
    }
}
