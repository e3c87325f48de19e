//! What clients ask about [reservations], and what they are told.
//!
//! [reservations]: crate::reservation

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

/// The most meters of a reservation.
pub const METERS_MAX: usize = 16;

/// The id of a reservation: 16 bytes that nobody can guess. Whoever knows it may settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationId(pub [u8; 16]);

impl ReservationId {
    /// Reads an id as it is displayed: 32 hexadecimal digits.
    pub fn parse(text: &[u8]) -> Option<Self> {
        hex::parse(text).map(Self)
    }
}

impl fmt::Display for ReservationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// What a limit does with the units of a reservation that expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsettledAction {
    /// They stay charged, because the client may have used them.
    Kept,
    /// They come back, as if the client had cancelled.
    Returned,
}

/// How one limit takes part in a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationTerms {
    /// The limit's meter, as an index in the reservation's amounts.
    pub meter: u8,
    /// The units that the limit charges for each unit of the meter.
    pub unit_cost: u64,
    /// What happens at the expiry.
    pub unsettled: UnsettledAction,
    /// If the meter is a sum, its parts. The meter itself is one of them.
    pub weights: Weights,
}

impl ReservationTerms {
    /// The terms for a meter that is not a sum.
    pub fn plain(meter: u8, unit_cost: u64, unsettled: UnsettledAction) -> Self {
        Self { meter, unit_cost, unsettled, weights: Weights::default() }
    }

    /// Keeps a sum and its parts from being counted twice. If a settlement has `named` only the
    /// sum, the estimates of the parts no longer count. If it has named only parts, the estimate of
    /// the sum no longer counts.
    pub(super) fn choose_sum_or_parts(&mut self, amounts: &mut [Amount], named: &[Amount]) {
        let names_sum = is_named(self.meter, amounts, named);

        // A fee for each request comes on top of both.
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
            // The parts stay as they are for their own limits.
            let other_parts = self.weights.parts().iter().copied().filter(|part| !is_part(part));
            self.weights = Weights::new(other_parts.collect());
        } else if names_part
            && !names_sum
            && let Some(sum) = amounts.get_mut(usize::from(self.meter))
        {
            sum.amount = 0;
        }
    }

    /// Lowers the amount of the limit's meter to `amount_max`, but not below what the client needs.
    pub(super) fn fit(&self, amounts: &mut [Amount], amount_max: u64) {
        if !self.weights.is_empty() {
            self.weights.fit(amounts, amount_max);
        } else if let Some(requested) = amounts.get_mut(usize::from(self.meter)) {
            requested.amount = requested.amount.min(amount_max.max(requested.at_least));
        }
    }

    /// What the limit charges for these amounts.
    pub(super) fn units(&self, amounts: &[Amount]) -> u64 {
        self.amount(amounts, |requested| requested.amount)
            .saturating_mul(self.unit_cost)
            .min(UNITS_MAX)
    }

    /// The amount of the limit's meter. `pick` chooses the number that counts in each amount.
    pub fn amount(&self, amounts: &[Amount], pick: impl Fn(&Amount) -> u64) -> u64 {
        if self.weights.is_empty() {
            return amounts.get(usize::from(self.meter)).map_or(0, pick);
        }
        self.weights.sum(amounts, pick)
    }
}

/// Whether `named` has the meter that is at this position of `amounts`.
fn is_named(position: u8, amounts: &[Amount], named: &[Amount]) -> bool {
    let Some(known) = amounts.get(usize::from(position)) else { return false };
    named.iter().any(|new| new.meter == known.meter)
}

/// One request about a reservation: it reserves, prolongs, settles or cancels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Sets an estimate aside on all limits, or on none.
    Reserve {
        /// The estimate, for every meter that later steps may name.
        amounts: Vec<Amount>,
        /// The terms for each charge of the command. The cost comes from them, not from the charge.
        terms: Vec<ReservationTerms>,
        /// Time until the expiry. `None` is [`LEASE_DEFAULT`](super::LEASE_DEFAULT).
        lease: Option<Nanos>,
    },
    /// Renews the lease, and raises the estimate on all limits or on none.
    Prolong {
        /// The reservation.
        id: ReservationId,
        /// The new totals, so that a repeat changes nothing. Lower ones are ignored.
        totals: Vec<Amount>,
        /// Time until the expiry. `None` is the first lease again.
        lease: Option<Nanos>,
    },
    /// Replaces the estimate by what was used.
    Settle {
        /// The reservation.
        id: ReservationId,
        /// What was used. Other meters stay as they were reserved.
        amounts: Vec<Amount>,
    },
    /// Says that nothing was used.
    Cancel(ReservationId),
}

impl Step {
    /// Whether it reserves on a meter that is a weighted sum.
    pub fn has_weights(&self) -> bool {
        let Self::Reserve { terms, .. } = self else { return false };
        terms.iter().any(|terms| !terms.weights.is_empty())
    }
}

/// A reservation after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The reservation.
    pub id: ReservationId,
    /// What came of the step.
    pub state: ReservationState,
    /// The amount of each meter: what is reserved, or what was settled.
    pub granted: Vec<(Meter, u64)>,
    /// Time until the expiry. Zero unless the reservation is still open.
    pub expires_after: Nanos,
    /// After a settlement, the links of [split chains](crate::billing::payment) and the balances
    /// that have paid for it.
    pub paid: Vec<PaidLink>,
}

/// What one link has paid for a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PaidLink {
    /// The link.
    pub limit: LimitId,
    /// Its [series](crate::billing::totals::Series), which outlives a change of its name.
    pub series: SeriesId,
    /// The customer's key there.
    pub key: Key,
    /// Its part of the cost.
    pub units: u64,
    /// All that is booked on it now. `None`: the reservation's window has ended.
    pub reading: Option<Reading>,
}

impl Receipt {
    /// The amount of a meter. Zero if the reservation does not have it.
    pub fn amount(&self, meter: Meter) -> u64 {
        self.granted.iter().find(|(known, _)| *known == meter).map_or(0, |(_, amount)| *amount)
    }
}

/// The state of a reservation after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationState {
    /// It is reserved or prolonged.
    Open,
    /// A limit denied the new totals. It stays open with the old ones, and its lease is renewed.
    Denied,
    /// It is settled or cancelled now.
    Closed,
    /// It had expired. It can still be settled or cancelled, but not prolonged.
    Expired,
    /// It was closed before, expired long ago, or never existed. Nothing has changed.
    Unknown,
}

impl ReservationState {
    /// The word in replies.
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
