//! Reservation commands and their results.

use alloc::vec::Vec;
use core::fmt;

use crate::billing::totals::SeriesId;
use crate::charge::LimitId;
use crate::decision::Reading;
use crate::hex;
use crate::key::Key;
use crate::quota::UNITS_MAX;
use crate::time::Nanos;

use super::amount::{Amount, Meter};
use super::weights::{WeightedPart, Weights};

/// The maximum number of meters in one reservation.
pub const METERS_MAX: usize = 16;

/// An unguessable reservation id, displayed as 32 hex digits. Anyone who knows the id can settle
/// the reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationId(pub [u8; 16]);

impl ReservationId {
    pub fn parse(text: &[u8]) -> Option<Self> {
        hex::parse(text).map(Self)
    }
}

impl fmt::Display for ReservationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// What a limit does with the estimate if a reservation expires unsettled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsettledAction {
    /// The estimate is charged, because the client may have used it.
    Kept,
    /// The estimate is refunded, as if the client had cancelled.
    Returned,
}

/// The rule that converts a reservation's amounts into units of one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationTerms {
    /// An index into the reservation's amounts.
    pub meter: u8,
    /// The limit's units for each unit of the meter.
    pub unit_cost: u64,
    pub unsettled: UnsettledAction,
    /// If the meter is a weighted sum, its terms, which include the meter itself. Otherwise empty.
    pub weights: Weights,
}

impl ReservationTerms {
    /// Creates terms without weights.
    pub fn plain(meter: u8, unit_cost: u64, unsettled: UnsettledAction) -> Self {
        Self { meter, unit_cost, unsettled, weights: Weights::default() }
    }

    /// Prevents a weighted sum and its terms from both being counted.
    ///
    /// If the settlement has `named` only the sum, the terms' estimates are dropped. If it has
    /// named only terms, the sum's estimate is dropped.
    pub(super) fn choose_sum_or_parts(&mut self, amounts: &mut [Amount], named: &[Amount]) {
        let names_sum = is_named(self.meter, amounts, named);

        // A per-request fee applies in both cases.
        let requests =
            amounts.iter().position(|known| known.meter == Meter::from_name(b"requests"));
        let is_part =
            |part: &WeightedPart| part.meter != self.meter && Some(part.meter.into()) != requests;
        let names_part = self
            .weights
            .parts()
            .iter()
            .any(|part| is_part(part) && is_named(part.meter, amounts, named));

        if names_sum && !names_part {
            // Drop the weights instead of the amounts, which other limits may still need.
            let other_parts = self.weights.parts().iter().copied().filter(|part| !is_part(part));
            self.weights = Weights::new(other_parts.collect());
        } else if names_part
            && !names_sum
            && let Some(sum) = amounts.get_mut(usize::from(self.meter))
        {
            sum.amount = 0;
        }
    }

    /// Reduces `amounts` so that this limit's amount is at most `amount_max`, but none below its
    /// `at_least`.
    pub(super) fn fit(&self, amounts: &mut [Amount], amount_max: u64) {
        if !self.weights.is_empty() {
            self.weights.fit(amounts, amount_max);
        } else if let Some(requested) = amounts.get_mut(usize::from(self.meter)) {
            requested.amount = requested.amount.min(amount_max.max(requested.at_least));
        }
    }

    /// Returns the limit's cost for `amounts`.
    pub(super) fn units(&self, amounts: &[Amount]) -> u64 {
        self.amount(amounts, |requested| requested.amount)
            .saturating_mul(self.unit_cost)
            .min(UNITS_MAX)
    }

    /// Returns this limit's amount, before `unit_cost` is applied. `pick` selects the field of each
    /// [`Amount`].
    pub fn amount(&self, amounts: &[Amount], pick: impl Fn(&Amount) -> u64) -> u64 {
        if self.weights.is_empty() {
            return amounts.get(usize::from(self.meter)).map_or(0, pick);
        }
        self.weights.sum(amounts, pick)
    }
}

/// Returns whether `named` includes the meter of `amounts[position]`.
fn is_named(position: u8, amounts: &[Amount], named: &[Amount]) -> bool {
    let Some(known) = amounts.get(usize::from(position)) else { return false };
    named.iter().any(|new| new.meter == known.meter)
}

/// A command that creates or changes a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Sets units aside on all of the command's limits, or on none.
    Reserve {
        /// The estimate. Must include every meter that later steps may name.
        amounts: Vec<Amount>,
        /// One entry for each of the command's charges. The terms determine the cost, not the
        /// charge.
        terms: Vec<ReservationTerms>,
        /// `None` means [`LEASE_DEFAULT`](super::LEASE_DEFAULT).
        lease: Option<Nanos>,
    },
    /// Renews the lease, and raises the amounts on all limits or on none.
    Prolong {
        id: ReservationId,
        /// The new amounts, not increments, so that the step is idempotent. Lower amounts are
        /// ignored. Unrelated to billing totals.
        totals: Vec<Amount>,
        /// `None` means the reservation's original lease.
        lease: Option<Nanos>,
    },
    /// Closes the reservation at its actual cost.
    Settle {
        id: ReservationId,
        /// A meter that is not listed is settled at its estimate.
        amounts: Vec<Amount>,
    },
    /// Closes the reservation and returns its units.
    Cancel(ReservationId),
}

impl Step {
    pub fn has_weights(&self) -> bool {
        let Self::Reserve { terms, .. } = self else { return false };
        terms.iter().any(|terms| !terms.weights.is_empty())
    }
}

/// A reservation's state after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub id: ReservationId,
    pub state: ReservationState,
    /// The reserved or settled amount of each meter.
    pub granted: Vec<(Meter, u64)>,
    /// Zero unless the reservation is still open.
    pub expires_after: Nanos,
    /// The links that paid for a settlement's holds.
    pub paid: Vec<PaidLink>,
}

/// The units that one link of a split chain paid for a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PaidLink {
    pub limit: LimitId,
    /// The limit's series, which survives a rename.
    pub series: SeriesId,
    pub key: Key,
    pub units: u64,
    /// Everything that is now booked on the link. `None` if the reservation's window has ended.
    pub reading: Option<Reading>,
}

impl Receipt {
    /// Returns the granted amount, or 0 if the meter was not reserved.
    pub fn amount(&self, meter: Meter) -> u64 {
        self.granted.iter().find(|(known, _)| *known == meter).map_or(0, |(_, amount)| *amount)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationState {
    Open,
    /// The extension was denied. The reservation keeps its previous amounts, but its lease is
    /// renewed.
    Denied,
    /// This step settled or cancelled the reservation.
    Closed,
    /// The lease had ended before this step. An expired reservation can be settled or cancelled,
    /// but not extended.
    Expired,
    /// The reservation never existed, is already closed, or expired too long ago. Nothing was
    /// changed.
    Unknown,
}

impl ReservationState {
    /// Returns the name used in responses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Denied => "denied",
            Self::Closed => "closed",
            Self::Expired => "expired",
            Self::Unknown => "unknown",
        }
    }
}
