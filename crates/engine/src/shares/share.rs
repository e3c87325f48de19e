//! Computes the size of a limit's share from its quotas.
//!
//! A write-off costs a share until the window ends, so long windows get smaller shares. A quota of
//! 25,600 per minute has a share of 1,600, but 25,600 per day has a share of 100.

use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::kinds::SUB_WINDOWS;
use crate::quota::{Align, Quota, WINDOW_MAX};
use crate::time::Nanos;

/// A share is at most the quota divided by this.
const SHARE_DIVISOR: u64 = 16;

/// The divisor for quotas that take longer than `SHORT_WINDOW_MAX` to refill, where a write-off
/// lasts longer.
const LONG_WINDOW_DIVISOR: u64 = 256;

const SHORT_WINDOW_MAX: Nanos = Nanos::from_secs(300);

/// The maximum units in one share.
pub const SHARE_MAX: u64 = 1 << 40;

/// The units that one holder may have pending on each counter of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    pub limit: LimitId,
    /// In `1..=SHARE_MAX`.
    pub units: u64,
    /// The longest time that an admitted unit counts against the limit.
    pub lifetime: Nanos,
    /// True for a bucket, which may pay a write-off up to `lifetime` after it was made. Never set
    /// in entries before apply version 7.
    pub is_paid_late: bool,
}

impl Share {
    /// Returns the share for a limit whose tiers have `quotas`: that of the smallest tier that is
    /// large enough, or `None` if there is no such tier.
    ///
    /// The share is also at most half of any smaller tier, because a write-off counts against every
    /// tier under the rules before apply version 7. For example, tiers of 160 and 1,600 per
    /// minute give a share of 10. Adding a tier of 8 per minute lowers the share to 4.
    pub fn for_limit<'q>(
        limit: LimitId,
        quotas: impl IntoIterator<Item = &'q Quota>,
    ) -> Option<Self> {
        let quotas: Vec<&Quota> =
            quotas.into_iter().filter(|quota| unit_lifetime(quota).is_some()).collect();
        let units_max = quotas.iter().map(|quota| (quota.limit() / 2).clamp(1, SHARE_MAX)).min()?;

        let tiers = quotas.into_iter().filter_map(|quota| Self::for_tier(limit, quota, units_max));
        tiers.reduce(Self::combine)
    }

    fn for_tier(limit: LimitId, quota: &Quota, units_max: u64) -> Option<Self> {
        let units = (quota.limit() / Self::quota_min(quota)?).min(units_max);
        let is_paid_late = matches!(quota, Quota::Bucket(_));
        (units > 0).then_some(Self { limit, units, lifetime: unit_lifetime(quota)?, is_paid_late })
    }

    /// Returns a share that is safe for both tiers.
    fn combine(self, other: Self) -> Self {
        Self {
            units: self.units.min(other.units),
            lifetime: self.lifetime.max(other.lifetime),
            ..self
        }
    }

    /// Returns the smallest quota of this kind and period that has a share, or `None` if no number
    /// of units is enough.
    pub fn quota_min(quota: &Quota) -> Option<u64> {
        refill_time_and_lifetime(quota).map(|(refill_time, _)| share_divisor(refill_time))
    }

    /// Returns the largest share that applies to `quota`, or 0 if none does.
    ///
    /// A larger share admits nothing under this quota, so the quota's requests neither leave room
    /// for it nor pay its write-off.
    pub fn units_max(quota: &Quota) -> u64 {
        Self::quota_min(quota).map_or(0, |parts| quota.limit() / parts)
    }

    /// Returns whether a request with `quota` may be admitted from this share. An override may be
    /// too small, or so slow to refill that its units would outlast a write-off.
    #[inline]
    pub(super) fn applies_to(&self, quota: &Quota) -> bool {
        refill_time_and_lifetime(quota).is_some_and(|(refill_time, lifetime)| {
            lifetime <= self.lifetime && self.units * share_divisor(refill_time) <= quota.limit()
        })
    }
}

fn share_divisor(refill_time: Nanos) -> u64 {
    if refill_time > SHORT_WINDOW_MAX { LONG_WINDOW_DIVISOR } else { SHARE_DIVISOR }
}

fn unit_lifetime(quota: &Quota) -> Option<Nanos> {
    refill_time_and_lifetime(quota).map(|(_, lifetime)| lifetime)
}

/// Returns how long the quota takes to refill and how long a unit counts, or `None` if the quota
/// does not support shares.
#[inline]
fn refill_time_and_lifetime(quota: &Quota) -> Option<(Nanos, Nanos)> {
    let (refill_time, lifetime) = match quota {
        Quota::Bucket(bucket) => (bucket.refill_time(), bucket.refill_time()),
        Quota::Sliding(sliding) if sliding.block() == Nanos::ZERO => {
            (sliding.window(), Nanos::new(sliding.sub_window_length().get() * SUB_WINDOWS as u64))
        }
        Quota::Fixed(fixed) if fixed.align() == Align::Clock => (fixed.window(), fixed.window()),
        Quota::Calendar(calendar) => {
            (calendar.period().max_length(), calendar.period().max_length())
        }
        _ => return None,
    };
    (refill_time <= WINDOW_MAX || matches!(quota, Quota::Calendar(_)))
        .then_some((refill_time, lifetime))
}
