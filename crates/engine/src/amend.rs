//! Changes of a counter after the fact.

use core::num::NonZeroU32;

use super::time::{Timestamp, WindowTime};

/// An earlier charge, of which units may be refunded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PastCharge {
    /// What was charged and not refunded yet.
    pub units: u64,
    /// When it was charged.
    pub at: Timestamp,
    /// The fixed or calendar window that counted it, if that is known.
    pub window: Option<u64>,
}

/// A change of a counter after the fact or by an operator. It is never refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Amend {
    /// Adds units. Debt grows to at most one further quota.
    Add(u64),
    /// Like [`Amend::Add`], with as many units as each charge costs. It empties the counter of a
    /// charge with [`ChargeOn::Clear`](super::charge::ChargeOn::Clear).
    AddCost,
    /// Adds the whole cost of each charge, if its window by the calendar or the clock is still the
    /// one of this time. Other counters stay as they are.
    Late(WindowTime),
    /// Gives units back, until none is used. If the units have stopped counting since their charge,
    /// this frees other units, and so can admit that many too much.
    Subtract(u64),
    /// Gives back the units of an earlier charge that still count.
    Refund {
        /// The most units to give back.
        units: u64,
        /// When they were charged, in cluster time.
        charged_at: Timestamp,
        /// The time of the charge as a second of the calendar, if known. It then decides which
        /// window has the units.
        charged_second: Option<NonZeroU32>,
    },
    /// Sets the units used. More than the limit counts as the whole limit, except for a level,
    /// which is set to what is really used.
    Set(u64),
}

impl Amend {
    /// A refund for a charge that is known by its cluster time.
    pub const fn refund(units: u64, charged_at: Timestamp) -> Self {
        Self::Refund { units, charged_at, charged_second: None }
    }

    /// Whether it changes the used units by a number that a caller has named.
    pub const fn is_adjustment(self) -> bool {
        matches!(self, Self::Add(_) | Self::Subtract(_) | Self::Refund { .. })
    }
}
