//! The numbers that a response reports for a counter: the remaining units, and when more become
//! available.

use crate::time::Nanos;

use super::quota::Quota;
use super::{Fill, MISMATCH, UNLIMITED};

/// When a counter's remaining units next increase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextUnit {
    /// All units are already available.
    All,
    /// After this time, provided that nothing is charged meanwhile.
    After(Nanos),
    /// Time alone frees no units.
    Unknown,
}

/// All the numbers that a response reports for a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Numbers {
    pub limit: u64,
    pub remaining: u64,
    pub next_unit: NextUnit,
    pub refilled_after: Option<Nanos>,
}

/// The fraction `remaining / limit`.
#[derive(Clone, Copy)]
pub(crate) struct FractionLeft {
    pub(crate) remaining: u64,
    pub(crate) limit: u64,
}

impl FractionLeft {
    /// Compares exactly, by cross-multiplication.
    #[inline]
    pub(crate) fn is_less_than(self, other: Self) -> bool {
        u128::from(self.remaining) * u128::from(other.limit)
            < u128::from(other.remaining) * u128::from(self.limit)
    }
}

impl Quota {
    /// Returns all numbers of a counter. A caller that needs only some pays only for those.
    #[inline(always)]
    pub fn numbers(&self, fill: &Fill) -> Numbers {
        if let (Self::Bucket(bucket), Fill::Bucket { backlog }) = (self, fill) {
            let remaining = bucket.remaining(*backlog);
            let next_unit = bucket.next_unit_after(*backlog, remaining);
            let refilled_after = Some(bucket.refilled_after(*backlog));
            return Numbers { limit: bucket.burst(), remaining, next_unit, refilled_after };
        }

        let limit = self.limit();
        let used = fill.used().unwrap_or(0);
        let remaining = if limit == UNLIMITED { UNLIMITED } else { limit.saturating_sub(used) };
        let (next_unit, refilled_after) = match *fill {
            Fill::Window { ends_after, .. } => (NextUnit::After(ends_after), Some(ends_after)),
            Fill::Sliding { next_unit_after, refilled_after, .. } => {
                (NextUnit::After(next_unit_after), Some(refilled_after))
            }
            Fill::Permits { expires_after, .. } => {
                (expires_after.map_or(NextUnit::Unknown, NextUnit::After), None)
            }
            Fill::Level { .. } | Fill::Stateless | Fill::Blocked { .. } => {
                let next_unit = if limit == UNLIMITED { NextUnit::All } else { NextUnit::Unknown };
                return Numbers { limit, remaining, next_unit, refilled_after: None };
            }
            Fill::Bucket { .. } => unreachable!("{MISMATCH}"),
        };
        let next_unit = if limit == UNLIMITED || used == 0 { NextUnit::All } else { next_unit };
        Numbers { limit, remaining, next_unit, refilled_after }
    }

    /// Returns the units that can still be charged, or [`UNLIMITED`].
    #[inline]
    pub fn remaining(&self, fill: Fill) -> u64 {
        self.fraction_left(&fill).remaining
    }

    #[inline(always)]
    pub(crate) fn fraction_left(&self, fill: &Fill) -> FractionLeft {
        let (units, used) = match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                return FractionLeft {
                    remaining: bucket.remaining(*backlog),
                    limit: bucket.burst(),
                };
            }
            (Self::Fixed(fixed), Fill::Window { used, .. }) => (fixed.units(), *used),
            (_, Fill::Stateless | Fill::Blocked { .. }) => (self.limit(), 0),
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

    /// Returns the exact time until `cost` fits if nothing else is charged, or `None` if time alone
    /// cannot make it fit.
    ///
    /// `cost` must not exceed [`Quota::limit`]. For a sliding window, it must be the cost for which
    /// `fill` was read.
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

    #[inline]
    pub fn next_unit(&self, fill: Fill) -> NextUnit {
        self.numbers(&fill).next_unit
    }

    /// Returns the time until the whole quota is available again, or `None` for kinds that do not
    /// refill over time.
    #[inline]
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
