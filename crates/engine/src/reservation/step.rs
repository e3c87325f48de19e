//! What clients ask about reservations, and what they are told.

use alloc::vec::Vec;
use core::fmt;

use crate::hex;
use crate::sip::Sip;
use crate::time::Nanos;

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

/// A hash of a meter's name. It does not depend on the policy, which may change before the
/// reservation is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meter(pub u64);

impl Meter {
    /// The meter with this name.
    pub fn named(name: &[u8]) -> Self {
        Self(Sip::new([0; 16]).hash(name).0)
    }
}

/// An amount of a meter, such as 4,000 tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amount {
    /// The meter.
    pub meter: Meter,
    /// How much the client wants, or has used.
    pub amount: u64,
    /// The least that the client accepts. If less than `amount` is left, it takes what is left.
    pub at_least: u64,
}

impl Amount {
    /// An amount that is granted whole or not at all.
    pub const fn exactly(meter: Meter, amount: u64) -> Self {
        Self { meter, amount, at_least: amount }
    }
}

/// What a limit does with the units of a reservation that expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsettled {
    /// They stay charged, because the client may have used them.
    Kept,
    /// They come back, as if the client had cancelled.
    Returned,
}

/// How one limit takes part in a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// The limit's meter, as an index in the reservation's amounts.
    pub meter: u8,
    /// The units that the limit charges for each unit of the meter.
    pub each: u64,
    /// What happens at the expiry.
    pub unsettled: Unsettled,
}

/// A step in the life of a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Charges an estimate on all limits, or on none.
    Reserve {
        /// The estimate, for every meter that later steps may name.
        amounts: Vec<Amount>,
        /// The terms for each charge of the command. The cost comes from them, not from the charge.
        terms: Vec<Terms>,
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
