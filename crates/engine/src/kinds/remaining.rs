//! Computes a counter's remaining units, and when more become available.

use core::hint::cold_path;

use crate::time::Nanos;

use super::quota::Quota;
use super::{Fill, MISMATCH, NextUnit, Numbers, UNLIMITED};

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
    /// Passes all numbers of a counter to `convert`. Each common kind gets its own copy of `convert`,
    /// and computes only the numbers that `convert` reads.
    #[inline(always)]
    pub fn with_numbers<R>(&self, fill: &Fill, convert: impl Fn(Numbers) -> R) -> R {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog })
                if let Some(numbers) = bucket.narrow_numbers(*backlog) =>
            {
                convert(numbers)
            }
            (Self::Calendar(calendar), &Fill::Window { used, ends_after, .. })
                if used > 0 && calendar.units() != UNLIMITED =>
            {
                convert(Numbers {
                    limit: calendar.units(),
                    remaining: calendar.units().saturating_sub(used),
                    next_unit: NextUnit::After(ends_after),
                    refilled_after: Some(ends_after),
                })
            }
            _ => {
                cold_path();
                convert(self.numbers(fill))
            }
        }
    }

    /// Returns all numbers of a counter of any kind.
    #[inline(never)]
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

    #[inline]
    pub(crate) fn fraction_left(&self, fill: &Fill) -> FractionLeft {
        self.with_numbers(fill, |Numbers { remaining, limit, .. }| FractionLeft {
            remaining,
            limit,
        })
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kinds::{Boundaries, Period};

    proptest! {
        #[test]
        fn a_bucket_has_the_same_numbers_on_the_fast_path(
            units in prop_oneof![1..100_u64, 1..1_000_000_000_u64],
            secs in 1..100_000_u64,
            burst in prop_oneof![1..10_u64, 1..1_000_000_u64],
            used in 0..12_u64,
            offset in -2..3_i128,
        ) {
            let quota = Quota::bucket(units, Nanos::from_secs(secs), burst).unwrap();
            let Quota::Bucket(bucket) = quota else { unreachable!() };
            // The numbers change at the boundaries between units.
            let backlog = bucket.with_debt(0, used).saturating_add_signed(offset);
            let fill = Fill::Bucket { backlog };
            prop_assert_eq!(quota.with_numbers(&fill, |numbers| numbers), quota.numbers(&fill));
        }

        #[test]
        fn a_calendar_has_the_same_numbers_on_the_fast_path(units in 1..5_u64, used in 0..7_u64) {
            let day = Boundaries { opens_at: 0, ends_at: 86_400, next_ends_at: 2 * 86_400 };
            let quota = Quota::calendar(units, Period::Day, day).unwrap();
            let fill = Fill::Window { used, opened: 0, ends_after: Nanos::from_secs(7) };
            prop_assert_eq!(quota.with_numbers(&fill, |numbers| numbers), quota.numbers(&fill));
        }
    }
}
