//! Quotas that are multiplied by an attribute, such as the number of seats.

use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::quota::{Quota, UNITS_MAX};

use crate::range::parse_unsigned;
use crate::runtime::attributes::request::{BadSlot, Facts, ValueProblem};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scale {
    pub(crate) slot: u16,
    /// The factor if the attribute is missing or empty.
    pub(crate) default: u64,
    /// Larger factors are clamped to this. The compiler has checked that every quota can be scaled
    /// by it.
    pub(crate) max: u64,
}

impl Scale {
    /// Multiplies `quota` by the request's factor. A recorded value takes precedence over the
    /// request's own.
    #[inline(never)]
    pub(in crate::runtime) fn apply(
        &self,
        quota: Quota,
        facts: &Facts<'_>,
    ) -> Result<Quota, BadSlot> {
        let invalid = BadSlot { slot: self.slot, problem: ValueProblem::Invalid };
        let factor = match facts.recorded_value(self.slot).or_else(|| facts.value(self.slot)) {
            None | Some([]) => self.default,
            Some(value) => parse_unsigned(value).ok_or(invalid)?,
        };
        scale_quota(quota, factor.min(self.max)).ok_or(invalid)
    }
}

/// Multiplies `quota` by `factor`, including a bucket's rate. Returns `None` if the result is out
/// of range.
pub(crate) fn scale_quota(quota: Quota, factor: u64) -> Option<Quota> {
    if quota.limit() == UNLIMITED {
        return Some(quota);
    }
    if factor == 0 {
        return Some(Quota::Blocked(quota.kind()));
    }

    let units = quota.limit().checked_mul(factor).filter(|units| *units <= UNITS_MAX)?;
    let scaled = match quota {
        Quota::Bucket(bucket) => {
            let (rate, window) = bucket.rate();
            Quota::bucket(rate.checked_mul(factor)?, window, units)
        }
        Quota::Sliding(sliding) => Quota::lockout(units, sliding.window(), sliding.block()),
        Quota::Fixed(fixed) => Quota::fixed(units, fixed.window(), fixed.align()),
        Quota::Calendar(calendar) => {
            Quota::calendar(units, calendar.period(), calendar.boundaries())
        }
        Quota::Concurrent(permits) => Quota::concurrent(units, permits.lease()),
        Quota::Level(_) => Quota::level(units),
        Quota::Cap(_) => Quota::cap(units),
        Quota::Prepaid(_) | Quota::Unlimited(_) | Quota::Blocked(_) => Ok(quota),
    };
    scaled.ok()
}
