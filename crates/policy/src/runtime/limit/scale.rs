//! A quota from an attribute: the limit's own, multiplied by a number such as the customer's seats.

use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::quota::{Quota, UNITS_MAX};

use crate::range::parse_unsigned;
use crate::runtime::attributes::request::{BadSlot, Facts, ValueProblem};

/// The `scale` of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scale {
    /// The slot of the attribute.
    pub(crate) slot: u16,
    /// The factor of a request without a value.
    pub(crate) default: u64,
    /// The largest factor. The compiler has checked that each quota can have it.
    pub(crate) max: u64,
}

impl Scale {
    /// The quota of a request. What is recorded for its account wins over what it says.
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

/// A quota with `factor` times the units and the burst. `None` if no quota can have so many.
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
