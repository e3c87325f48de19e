//! The changes that a seller makes to prepaid credits, with their outcomes and errors.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::{NAME_BYTES_MAX, SeriesId};
use crate::key::Key;
use crate::quota::UNITS_MAX;

use super::balance::Balance;

/// The maximum number of unexpired grants with units left that one customer may have.
pub const OPEN_GRANTS_MAX: usize = 100;

/// The maximum number of retained grants per customer. Applies only to the entries of release
/// 0.4.0.
pub const GRANTS_MAX: usize = 10_000;

/// The maximum length of a grant's id, and of its reason.
pub const TEXT_BYTES_MAX: usize = 255;

/// A change to the credits of one limit. Grants and revocations are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreditChange {
    Grant(NewGrant),
    /// Revokes what is left of the grant with this id, or voids the grant if it has not arrived
    /// yet.
    Revoke(SeriesId, Box<str>),
    /// Revokes part of a grant, even before the grant arrives. Does not end the grant.
    RevokePart {
        series: SeriesId,
        id: Box<str>,
        /// The cumulative number of units that the seller has refunded. The largest value wins, so
        /// partial revocations may be repeated and reordered.
        refunded: u64,
    },
    /// Deletes all balances and grant ids of a limit.
    DeleteBalances(SeriesId),
    /// Deletes only the balances with these keys, so that a large deletion can be done in steps.
    DeleteSomeBalances(SeriesId, Vec<Key>),
}

/// A request to grant credits. A repeat of the request ignores `used`, `debt` and `reason`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewGrant {
    pub series: SeriesId,
    /// The key that the customer's requests have on the limit.
    pub key: Key,
    /// The customer's name.
    pub name: Box<[u8]>,
    /// Chosen by the seller, and unique within the limit.
    pub id: Box<str>,
    /// At least 1.
    pub amount: u64,
    /// For an import, the units that were already used elsewhere. Any excess over `amount` is debt.
    pub used: u64,
    /// Additional imported debt, which `used` cannot express if the grant is partially revoked.
    pub debt: u64,
    /// The first second in which the grant pays nothing.
    pub expires_at: Option<u32>,
    pub reason: Box<str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreditChangeOutcome {
    Applied,
    /// The same change was applied before, so nothing changed. The grant may have ended since.
    Replayed,
    /// The grant's id was revoked before the grant arrived, so nothing was granted.
    Void,
    /// No grant has the id. The revocation is remembered, in case the grant arrives late.
    UnknownId,
    /// The grant to revoke had already ended.
    Expired,
}

/// The reason why a [`CreditChange`] was refused. Nothing has changed.
///
/// The operator must resolve `TooManyOpen` and `TooManyRetained`, and the caller all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CreditChangeError {
    #[error("an id must have 1 to {TEXT_BYTES_MAX} bytes, but has {0}")]
    BadId(usize),
    #[error("a reason may have at most {TEXT_BYTES_MAX} bytes, but has {0}")]
    ReasonTooLong(usize),
    #[error("a customer's name may have at most {NAME_BYTES_MAX} bytes, but has {0}")]
    NameTooLong(usize),
    #[error("an amount must be between 1 and {UNITS_MAX}, but is {0}")]
    BadAmount(u64),
    #[error("`refunded` must be between 1 and {UNITS_MAX}, but is {0}")]
    BadRefund(u64),
    #[error("this id belongs to a grant for another customer")]
    CustomerMismatch,
    #[error("this id belongs to a grant of another amount, {0}")]
    AmountMismatch(u64),
    #[error("this id belongs to a grant with another expiry")]
    ExpiryMismatch,
    #[error(
        "a customer may have at most {OPEN_GRANTS_MAX} open grants; revoke one, or wait until \
         one is used up or expires"
    )]
    TooManyOpen,
    #[error("a customer may have at most {GRANTS_MAX} retained grants")]
    TooManyRetained,
    /// A larger sum would not be exact in JSON.
    #[error("a customer's credits may add up to at most {UNITS_MAX}")]
    TooManyUnits,
}

impl CreditChange {
    pub fn series(&self) -> SeriesId {
        match self {
            Self::Grant(NewGrant { series, .. })
            | Self::Revoke(series, _)
            | Self::RevokePart { series, .. }
            | Self::DeleteBalances(series)
            | Self::DeleteSomeBalances(series, _) => *series,
        }
    }

    /// Returns `true` if release 0.4.0 cannot decode the change.
    pub fn needs_format_7(&self) -> bool {
        match self {
            Self::Grant(grant) => grant.debt > 0,
            Self::RevokePart { .. } | Self::DeleteSomeBalances(..) => true,
            Self::Revoke(..) | Self::DeleteBalances(_) => false,
        }
    }

    /// Returns an upper bound on what the change adds to
    /// [`Credits::bytes`](crate::billing::credits::Credits::bytes).
    pub fn bytes_max(&self) -> u64 {
        let texts = match self {
            Self::Grant(grant) => grant.name.len() + grant.id.len() + grant.reason.len(),
            Self::Revoke(_, id) | Self::RevokePart { id, .. } => id.len(),
            Self::DeleteBalances(_) | Self::DeleteSomeBalances(..) => return 0,
        };
        Balance::BYTES + Balance::GRANT_BYTES + texts as u64
    }

    /// Checks the lengths and ranges of the fields.
    ///
    /// # Errors
    ///
    /// Reports the first field that is out of range.
    pub fn validate(&self) -> Result<(), CreditChangeError> {
        match self {
            Self::Grant(NewGrant { id, .. })
            | Self::Revoke(_, id)
            | Self::RevokePart { id, .. }
                if !(1..=TEXT_BYTES_MAX).contains(&id.len()) =>
            {
                Err(CreditChangeError::BadId(id.len()))
            }
            Self::Grant(grant) if grant.reason.len() > TEXT_BYTES_MAX => {
                Err(CreditChangeError::ReasonTooLong(grant.reason.len()))
            }
            Self::Grant(grant) if grant.name.len() > NAME_BYTES_MAX => {
                Err(CreditChangeError::NameTooLong(grant.name.len()))
            }
            Self::Grant(grant) if !(1..=UNITS_MAX).contains(&grant.amount) => {
                Err(CreditChangeError::BadAmount(grant.amount))
            }
            Self::Grant(grant) if grant.used > UNITS_MAX => {
                Err(CreditChangeError::BadAmount(grant.used))
            }
            Self::Grant(grant) if grant.debt > UNITS_MAX => {
                Err(CreditChangeError::BadAmount(grant.debt))
            }
            Self::RevokePart { refunded, .. } if !(1..=UNITS_MAX).contains(refunded) => {
                Err(CreditChangeError::BadRefund(*refunded))
            }
            _ => Ok(()),
        }
    }
}
