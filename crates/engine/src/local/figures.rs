//! What a node counts about its local answers.

use alloc::collections::BTreeMap;

use crate::charge::{Charge, LimitId};
use crate::decision::Refusal;
use crate::time::Now;
use crate::totals::{Gap, Window, seconds_of};

/// Why units that a node admitted by itself were not charged in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uncharged {
    /// Their limit has no window by the calendar or the clock. Such units only expire.
    Kind,
    /// The client may have sent the request to another node too.
    Retried,
    /// Nobody knows whether the log has charged them.
    UnknownOutcome,
    /// Their window ended first.
    WindowEnded,
    /// The table had no room for their counter.
    NoRoom,
    /// The node had no room to remember them.
    Dropped,
    /// An operator has set or reset their counter.
    Reset,
}

impl Uncharged {
    /// All reasons, in the order of their numbers.
    pub const ALL: [Self; 7] = [
        Self::Kind,
        Self::Retried,
        Self::UnknownOutcome,
        Self::WindowEnded,
        Self::NoRoom,
        Self::Dropped,
        Self::Reset,
    ];

    /// The reason why the log has refused a late charge.
    pub(super) const fn of_refusal(refusal: Refusal) -> Self {
        if matches!(refusal, Refusal::TableFull { .. }) { Self::NoRoom } else { Self::WindowEnded }
    }

    /// The value of the label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kind => "kind",
            Self::Retried => "retried",
            Self::UnknownOutcome => "unknown_outcome",
            Self::WindowEnded => "window_ended",
            Self::NoRoom => "no_room",
            Self::Dropped => "dropped",
            Self::Reset => "reset",
        }
    }
}

/// The local answers of one run of a node. Each admitted unit is charged, uncharged or open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalFigures {
    /// Checks that the node has allowed by itself.
    pub allowed: u64,
    /// Checks that it has denied by itself.
    pub denied: u64,
    /// Units that it admitted, and that the log has charged, with the request or afterwards.
    pub charged: u64,
    /// Units that will never be charged, in the order of [`Uncharged::ALL`].
    pub uncharged: [u64; Uncharged::ALL.len()],
    /// Units that still wait for the log.
    pub open: u64,
    /// Units of requests that it denied, which the log has charged and may not have refunded.
    pub unrefunded: u64,
    /// How many private counters it has.
    pub counters: u64,
    /// How many it has dropped for lack of room, while their units still counted.
    pub dropped: u64,
}

/// The figures, and what totals will miss because of the units in them.
#[derive(Default)]
pub(super) struct Books {
    pub(super) figures: LocalFigures,
    /// For each calendar limit, when units were admitted that the log will never have.
    pub(super) gaps: BTreeMap<LimitId, Gap>,
}

impl LocalFigures {
    pub(super) fn count_uncharged(&mut self, reason: Uncharged, charges: &[Charge]) {
        let count = &mut self.uncharged[reason as usize];
        *count = charges.iter().fold(*count, |sum, charge| sum.saturating_add(charge.cost));
    }
}

impl Books {
    /// Counts units that were admitted at this time, and that the log will never have.
    pub(super) fn count_lost(&mut self, reason: Uncharged, charges: &[Charge], at: Now) {
        self.figures.count_uncharged(reason, charges);
        self.note_gap(charges, seconds_of(at.calendar()));
    }

    pub(super) fn note_gap(&mut self, charges: &[Charge], second: u32) {
        let counts = |charge: &&Charge| charge.cost > 0 && Window::first(charge).is_some();
        for charge in charges.iter().filter(counts) {
            self.join_gap(charge.limit, Gap::at(second));
        }
    }

    pub(super) fn join_gap(&mut self, limit: LimitId, gap: Gap) {
        let known = self.gaps.entry(limit).or_insert(gap);
        *known = known.joined(gap);
    }
}
