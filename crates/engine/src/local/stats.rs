//! What a node counts about its [local answers].
//!
//! [local answers]: crate::local

use crate::charge::Charge;
use crate::decision::Refusal;

/// Why units that a node admitted by itself were not charged in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnchargedReason {
    /// Their limit has no window by the calendar or the clock. Such units only expire.
    UnalignedWindow,
    /// The client may have sent the request to another node too.
    Retried,
    /// Nobody knows whether the log has charged them.
    UnknownOutcome,
    /// Their window ended first.
    WindowEnded,
    /// The table had no capacity for their counter.
    NoCapacity,
    /// The node had no memory to keep them.
    Dropped,
    /// An operator has set or reset their counter.
    Reset,
}

impl UnchargedReason {
    /// All reasons, in the order of their numbers.
    pub const ALL: [Self; 7] = [
        Self::UnalignedWindow,
        Self::Retried,
        Self::UnknownOutcome,
        Self::WindowEnded,
        Self::NoCapacity,
        Self::Dropped,
        Self::Reset,
    ];

    /// The reason why the log has refused a [late charge](crate::charge::Amend::Late).
    pub(super) const fn from_refusal(refusal: Refusal) -> Self {
        if matches!(refusal, Refusal::TableFull { .. }) {
            Self::NoCapacity
        } else {
            Self::WindowEnded
        }
    }

    /// The value of the label in metrics.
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

/// The local answers of one run of a node. Each admitted unit is charged, uncharged or open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalStats {
    /// Checks that the node has allowed by itself.
    pub allowed: u64,
    /// Checks that it has denied by itself.
    pub denied: u64,
    /// Units that it admitted, and that the log has charged, with the request or afterwards.
    pub charged: u64,
    /// Units that will never be charged, in the order of [`UnchargedReason::ALL`].
    pub uncharged: [u64; UnchargedReason::ALL.len()],
    /// Units that still wait for the log.
    pub pending: u64,
    /// Units of requests that it denied, which the log has charged and may not have refunded.
    pub unrefunded: u64,
    /// How many private counters it has.
    pub counters: u64,
    /// How many it has dropped for lack of memory, while their units still counted.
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
