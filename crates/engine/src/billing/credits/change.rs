//! What a seller can do to credits, and what comes of it.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::{NAME_BYTES_MAX, SeriesId};
use crate::key::Key;
use crate::quota::UNITS_MAX;

use super::balance::Balance;

/// The most grants of a customer that have something left.
pub const OPEN_GRANTS_MAX: usize = 100;

/// The most grants of a customer that are remembered, while a member of the cluster runs 0.4.0.
pub const GRANTS_MAX: usize = 10_000;

/// The most bytes of a grant's id, and of its reason.
pub const TEXT_BYTES_MAX: usize = 255;

/// A seller's change of the credits of one limit. To repeat a grant or a revocation changes
/// nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreditChange {
    /// Gives a customer credits.
    Grant(NewGrant),
    /// Takes back what is left of the grant with this id, or voids it before it comes.
    Revoke(SeriesId, Box<str>),
    /// Takes back a part of a grant, also before it comes. The grant does not end.
    RevokePart {
        /// The limit.
        series: SeriesId,
        /// The id of the grant.
        id: Box<str>,
        /// The units whose price the seller has paid back, in all so far. The largest number
        /// counts, so these orders may come twice and in any order.
        refunded: u64,
    },
    /// Drops all balances and ids of a limit.
    DeleteBalances(SeriesId),
    /// The same for the balances of these keys alone, so that many can be dropped in steps.
    DeleteSomeBalances(SeriesId, Vec<Key>),
}

/// A grant as it is ordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewGrant {
    /// The limit.
    pub series: SeriesId,
    /// The key that the customer's requests have on that limit.
    pub key: Key,
    /// See [`Balance::name`].
    pub name: Box<[u8]>,
    /// The seller's id for the grant. It is unique within the limit.
    pub id: Box<str>,
    /// The units to grant, at least 1.
    pub amount: u64,
    /// What it has paid elsewhere, if it is imported. More than `amount` is debt. A repeat ignores
    /// this.
    pub used: u64,
    /// Further debt that an import brings. `used` cannot say that if a part is revoked. A repeat
    /// ignores this.
    pub debt: u64,
    /// The first second in which it pays nothing.
    pub expires_at: Option<u32>,
    /// Why it is given. A repeat ignores this.
    pub reason: Box<str>,
}

/// What came of an [`CreditChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreditChangeOutcome {
    /// The order has changed something.
    Applied,
    /// It was done before. A grant may have ended since.
    Replayed,
    /// The grant was revoked before it came, and gives nothing.
    Void,
    /// No grant has the revoked id. The revocation applies to one that comes later.
    UnknownId,
    /// The grant had expired, so nothing was left to revoke.
    Expired,
}

/// Why an [`CreditChange`] was refused. It has changed nothing. Each variant begins with who can mend it:
/// the caller that sent the order, or the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CreditChangeError {
    /// Caller: the id is empty or too long.
    #[error("an id must have 1 to {TEXT_BYTES_MAX} bytes, but has {0}")]
    BadId(usize),
    /// Caller: the reason is too long.
    #[error("a reason may have at most {TEXT_BYTES_MAX} bytes, but has {0}")]
    ReasonTooLong(usize),
    /// Caller: the customer's name is too long.
    #[error("a customer's name may have at most {NAME_BYTES_MAX} bytes, but has {0}")]
    NameTooLong(usize),
    /// Caller: an amount is out of range.
    #[error("an amount must be between 1 and {UNITS_MAX}, but is {0}")]
    BadAmount(u64),
    /// Caller: the units of a partial revocation are out of range.
    #[error("`refunded` must be between 1 and {UNITS_MAX}, but is {0}")]
    BadRefund(u64),
    /// Caller: a grant for another customer has the id.
    #[error("this id belongs to a grant for another customer")]
    CustomerMismatch,
    /// Caller: a grant of another amount has the id.
    #[error("this id belongs to a grant of another amount, {0}")]
    AmountMismatch(u64),
    /// Caller: a grant with another expiry has the id.
    #[error("this id belongs to a grant with another expiry")]
    ExpiryMismatch,
    /// Operator: see [`OPEN_GRANTS_MAX`].
    #[error(
        "a customer may have at most {OPEN_GRANTS_MAX} open grants; revoke one, or wait until \
         one is used up or expires"
    )]
    TooManyOpen,
    /// Operator: see [`GRANTS_MAX`].
    #[error(
        "a customer may have at most {GRANTS_MAX} grants that are remembered, until all \
         nodes are upgraded"
    )]
    TooManyRetained,
    /// Caller: the sum would not be exact in JSON.
    #[error("a customer's credits may add up to at most {UNITS_MAX}")]
    TooManyUnits,
}

impl CreditChange {
    /// The limit whose credits the order changes.
    pub fn series(&self) -> SeriesId {
        match self {
            Self::Grant(NewGrant { series, .. })
            | Self::Revoke(series, _)
            | Self::RevokePart { series, .. }
            | Self::DeleteBalances(series)
            | Self::DeleteSomeBalances(series, _) => *series,
        }
    }

    /// Whether release 0.4.0 cannot read it.
    pub fn needs_format_7(&self) -> bool {
        match self {
            Self::Grant(grant) => grant.debt > 0,
            Self::RevokePart { .. } | Self::DeleteSomeBalances(..) => true,
            Self::Revoke(..) | Self::DeleteBalances(_) => false,
        }
    }

    /// The most that it adds to [`Credits::bytes`](super::Credits::bytes).
    pub fn bytes_max(&self) -> u64 {
        let texts = match self {
            Self::Grant(grant) => grant.name.len() + grant.id.len() + grant.reason.len(),
            Self::Revoke(_, id) | Self::RevokePart { id, .. } => id.len(),
            Self::DeleteBalances(_) | Self::DeleteSomeBalances(..) => return 0,
        };
        Balance::BYTES + Balance::GRANT_BYTES + texts as u64
    }

    /// Checks its texts and numbers.
    ///
    /// # Errors
    /// The first that is out of range.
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
