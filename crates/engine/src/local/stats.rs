//! Statistics of local fallback.

use crate::charge::Charge;
use crate::decision::Refusal;

/// The reason why locally admitted units were not charged through the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnchargedReason {
    /// The limit is neither a calendar nor a clock-aligned fixed window, so its units just expire.
    UnalignedWindow,
    /// The client may have retried the request at another node.
    Retried,
    /// The log may already have charged the units.
    UnknownOutcome,
    WindowEnded,
    /// The table had no capacity for the counter.
    NoCapacity,
    /// The queue of corrections was full.
    Dropped,
    /// The counter was set or reset before the units were charged.
    Reset,
}

impl UnchargedReason {
    /// All reasons, in discriminant order.
    pub const ALL: [Self; 7] = [
        Self::UnalignedWindow,
        Self::Retried,
        Self::UnknownOutcome,
        Self::WindowEnded,
        Self::NoCapacity,
        Self::Dropped,
        Self::Reset,
    ];

    /// Returns the reason for the log's refusal of a late charge.
    pub(super) const fn from_refusal(refusal: Refusal) -> Self {
        if matches!(refusal, Refusal::TableFull { .. }) {
            Self::NoCapacity
        } else {
            Self::WindowEnded
        }
    }

    /// Returns the metric label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::UnalignedWindow => "kind",
            Self::Retried => "retried",
            Self::UnknownOutcome => "unknown_outcome",
            Self::WindowEnded => "window_ended",
            Self::NoCapacity => "no_room",
            Self::Dropped => "dropped",
            Self::Reset => "reset",
        }
    }
}

/// The local fallback statistics of one incarnation. Each admitted unit is charged, uncharged or
/// pending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalStats {
    /// Checks allowed locally.
    pub allowed: u64,
    /// Checks denied locally.
    pub denied: u64,
    /// Locally admitted units that the log has charged, with the request or afterwards.
    pub charged: u64,
    /// Units that will never be charged, indexed by [`UnchargedReason`].
    pub uncharged: [u64; UnchargedReason::ALL.len()],
    /// Units that are waiting to be charged.
    pub pending: u64,
    /// Units of locally denied requests that the log charged and may not have refunded.
    pub unrefunded: u64,
    /// The current number of fallback counters.
    pub counters: u64,
    /// Fallback counters evicted while their units still counted.
    pub evicted: u64,
}

impl LocalStats {
    pub(super) fn count_unrefunded(&mut self, charges: &[Charge]) {
        for charge in charges {
            self.unrefunded = self.unrefunded.saturating_add(charge.cost);
        }
    }

    pub(super) fn count_uncharged(&mut self, reason: UnchargedReason, charges: &[Charge]) {
        let count = &mut self.uncharged[reason as usize];
        for charge in charges {
            *count = count.saturating_add(charge.cost);
        }
    }
}
