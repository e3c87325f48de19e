//! Changes to a counter that need no decision: adjustments, refunds, resets and late charges.

use core::num::NonZeroU32;

#[cfg(not(table_model))]
use super::rules::{self, RulesVersion};
use super::time::{Timestamp, WindowTime};

/// An earlier charge, described well enough to tell how much of it can still be refunded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PastCharge {
    /// The units that were charged and have not been refunded.
    pub units: u64,
    pub at: Timestamp,
    /// The fixed or calendar window that was charged, if known.
    pub window: Option<u64>,
}

/// A change to a counter, made after the fact or by an operator. It is never denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Amend {
    /// Adds units. Debt grows to at most one extra quota.
    Add(u64),
    /// Like [`Amend::Add`], with each charge's own cost. Resets the counter of a charge with
    /// [`ChargeOn::Clear`](crate::charge::ChargeOn::Clear).
    AddCost,
    /// Adds each charge's whole cost, for a request that local fallback admitted at this time. Only
    /// counters whose calendar or clock-aligned window still contains that time are changed.
    Late(WindowTime),
    /// Subtracts units, down to zero. If the units no longer count against the limit, this frees
    /// other units instead, and can over-admit by that many.
    Subtract(u64),
    /// Refunds those units of an earlier charge that still count against the limit.
    Refund {
        /// The maximum to refund.
        units: u64,
        /// The time of the charge, in cluster time.
        charged_at: Timestamp,
        /// The time of the charge in calendar seconds. If known, it determines the window to
        /// refund.
        charged_second: Option<NonZeroU32>,
        /// Whether a node undoes a charge that the log has applied. Unlike a caller's refund, such
        /// a refund never precedes its charge. Requires `charged_second`.
        is_correction: bool,
    },
    /// Sets the number of used units. The number is clamped to the quota, except for a level, which
    /// must reflect actual usage.
    Set(u64),
}

impl Amend {
    pub const fn refund(units: u64, charged_at: Timestamp) -> Self {
        Self::dated_refund(units, charged_at, None)
    }

    pub const fn dated_refund(
        units: u64,
        charged_at: Timestamp,
        charged_second: Option<NonZeroU32>,
    ) -> Self {
        Self::Refund { units, charged_at, charged_second, is_correction: false }
    }

    /// Returns a node's refund of a charge that the log has applied.
    #[cfg(not(table_model))]
    pub(crate) fn correction(
        units: u64,
        charged_at: Timestamp,
        charged_second: Option<NonZeroU32>,
        version: RulesVersion,
    ) -> Self {
        let is_correction = charged_second.is_some() && version >= rules::MARKED_CORRECTIONS;
        Self::Refund { units, charged_at, charged_second, is_correction }
    }

    /// Returns whether the usage changes by a number of units that the caller has specified.
    pub const fn is_adjustment(self) -> bool {
        matches!(self, Self::Add(_) | Self::Subtract(_) | Self::Refund { .. })
    }
}
