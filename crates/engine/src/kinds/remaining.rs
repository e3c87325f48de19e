//! What a [`Fill`] means to a caller: how many units remain, and when more come back.

use crate::time::Nanos;

use super::quota::Quota;
use super::{Fill, MISMATCH, UNLIMITED};

/// When one more unit fits than now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextUnit {
    /// All units fit already.
    All,
    /// After this time, if nobody charges meanwhile.
    After(Nanos),
    /// Time alone makes none available.
    Unknown,
}

/// How many units of a quota can still be charged, and of how many.
#[derive(Clone, Copy)]
pub(crate) struct FractionLeft {
    pub(crate) remaining: u64,
    pub(crate) limit: u64,
}

impl FractionLeft {
    /// Compares two fractions exactly, without a division.
    #[inline]
    pub(crate) fn is_less_than(self, other: Self) -> bool {
        u128::from(self.remaining) * u128::from(other.limit)
            < u128::from(other.remaining) * u128::from(self.limit)
    }
}

impl Quota {
    /// Units that can still be charged now. [`UNLIMITED`] if any number can.
    pub fn remaining(&self, fill: Fill) -> u64 {
        self.fraction_left(&fill).remaining
    }

    /// Units that can still be charged now, and of how many: [`Quota::remaining`] and
    /// [`Quota::limit`].
    #[inline]
    pub(crate) fn fraction_left(&self, fill: &Fill) -> FractionLeft {
        let (units, used) = match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                return FractionLeft {
                    remaining: bucket.remaining(*backlog),
                    limit: bucket.burst(),
                };
            }
            (Self::Fixed(fixed), Fill::Window { used, .. }) => (fixed.units(), *used),
            (_, Fill::Stateless) => (self.limit(), 0),
            (
                _,
                Fill::Window { used, .. }
                | Fill::Sliding { used, .. }
                | Fill::Level { used }
                | Fill::Permits { used, .. },
            ) => (self.limit(), *used),
            _ => unreachable!("{MISMATCH}"),
        };
        let remaining = if units == UNLIMITED { UNLIMITED } else { units.saturating_sub(used) };
        FractionLeft { remaining, limit: units }
    }

    /// How long until `cost` fits if nobody else charges, exact to the nanosecond. For a sliding
    /// window, `cost` must be the one for which the fill was read. `None`: time alone does not make
    /// it fit. The cost must not exceed [`Quota::limit`].
    pub fn fits_after(&self, fill: Fill, cost: u64) -> Option<Nanos> {
        if self.fits(fill, cost) {
            return Some(Nanos::ZERO);
        }
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Some(bucket.fits_after(backlog, cost))
            }
            (_, Fill::Window { ends_after, .. }) => Some(ends_after),
            (_, Fill::Sliding { fits_after, .. }) => Some(fits_after),
            _ => None,
        }
    }

    /// When one more unit fits than now.
    pub fn next_unit(&self, fill: Fill) -> NextUnit {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                bucket.next_unit_after(backlog).map_or(NextUnit::All, NextUnit::After)
            }
            _ if self.limit() == UNLIMITED => NextUnit::All,
            (_, Fill::Window { used: 0, .. } | Fill::Sliding { used: 0, .. }) => NextUnit::All,
            (_, Fill::Window { ends_after, .. }) => NextUnit::After(ends_after),
            (_, Fill::Sliding { next_unit_after, .. }) => NextUnit::After(next_unit_after),
            (_, Fill::Permits { used: 0, .. }) => NextUnit::All,
            (_, Fill::Permits { expires_after, .. }) => {
                expires_after.map_or(NextUnit::Unknown, NextUnit::After)
            }
            _ => NextUnit::Unknown,
        }
    }

    /// How long until the whole quota is available again: the bucket is refilled, the window has
    /// ended, or nothing of a sliding window counts any more. `None`: time alone does not bring it
    /// back.
    pub fn refilled_after(&self, fill: Fill) -> Option<Nanos> {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Some(bucket.refilled_after(backlog))
            }
            (_, Fill::Window { ends_after, .. }) => Some(ends_after),
            (_, Fill::Sliding { refilled_after, .. }) => Some(refilled_after),
            _ => None,
        }
    }
}
