//! How much of a counter one node may admit from memory.
//!
//! A [write-off] costs a share for as long as the window lasts. So long windows get smaller shares:
//! 25,600 a minute gives a share of 1,600, and 25,600 a day one of 100.
//!
//! [write-off]: crate::memory

use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::kinds::SUB_WINDOWS;
use crate::quota::{Align, Quota, WINDOW_MAX};
use crate::time::Nanos;

/// A share is one of this many parts of a quota.
const SHARE_DIVISOR: u64 = 16;

/// Like [`SHARE_DIVISOR`], for a quota that takes longer than [`SHORT_WINDOW_MAX`] to come back. A crash costs a
/// share until then.
const LONG_WINDOW_DIVISOR: u64 = 256;

const SHORT_WINDOW_MAX: Nanos = Nanos::from_secs(300);

/// The most units of a share.
pub const SHARE_MAX: u64 = 1 << 40;

/// What one node may admit from memory on each counter of a limit, before the log has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The limit on whose counters the share applies.
    pub limit: LimitId,
    /// The units, `1..=SHARE_MAX`.
    pub units: u64,
    /// For how long such units count at most.
    pub lifetime: Nanos,
    /// Whether the limit is a bucket, which pays a write-off up to `lasts` after it was made. It is
    /// not set while a member of the cluster runs an older release.
    pub is_paid_late: bool,
}

impl Share {
    /// The share of a limit whose tiers have these quotas: that of the smallest one that has any.
    /// It is at most half of a tier that has none, because a write-off counts against every tier
    /// while a member of the cluster runs an older release.
    ///
    /// For example, tiers of 160 and 1,600 a minute give a share of 10. A further tier of 8 a
    /// minute is too small for a share, and lowers that of the others to 4.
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

    /// The share that one tier's quota allows, if any.
    fn for_tier(limit: LimitId, quota: &Quota, units_max: u64) -> Option<Self> {
        let units = (quota.limit() / Self::quota_min(quota)?).min(units_max);
        let is_paid_late = matches!(quota, Quota::Bucket(_));
        Some(Self { limit, units, lifetime: unit_lifetime(quota)?, is_paid_late })
            .filter(|_| units > 0)
    }

    /// The share that is safe for both tiers.
    fn combine(self, other: Self) -> Self {
        Self {
            units: self.units.min(other.units),
            lifetime: self.lifetime.max(other.lifetime),
            ..self
        }
    }

    /// The fewest units that a quota of this kind and window needs to have a share. `None`: no
    /// number is enough.
    pub fn quota_min(quota: &Quota) -> Option<u64> {
        refill_time_and_lifetime(quota).map(|(length, _)| share_divisor(length))
    }

    /// The largest share that concerns a quota. A larger one admits nothing under that quota, so
    /// its requests leave no headroom for it, and do not pay for its loss.
    pub fn units_max(quota: &Quota) -> u64 {
        Self::quota_min(quota).map_or(0, |parts| quota.limit() / parts)
    }

    /// Whether a [shareholder](crate::memory::Shareholder) may admit units of this quota. An
    /// override may be too small for that, or slower than all tiers, so that it would outlast a
    /// write-off.
    #[inline]
    pub(super) fn applies_to(&self, quota: &Quota) -> bool {
        refill_time_and_lifetime(quota).is_some_and(|(length, lasts)| {
            lasts <= self.lifetime && self.units * share_divisor(length) <= quota.limit()
        })
    }
}

/// Into how many shares a quota divides that comes back within `length`.
fn share_divisor(length: Nanos) -> u64 {
    if length > SHORT_WINDOW_MAX { LONG_WINDOW_DIVISOR } else { SHARE_DIVISOR }
}

/// For how long a unit counts at most. `None`: the quota can have no share.
fn unit_lifetime(quota: &Quota) -> Option<Nanos> {
    refill_time_and_lifetime(quota).map(|(_, lasts)| lasts)
}

/// The time in which the whole quota comes back, and for how long a unit counts at most.
#[inline]
fn refill_time_and_lifetime(quota: &Quota) -> Option<(Nanos, Nanos)> {
    let (length, lasts) = match quota {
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
    (length <= WINDOW_MAX || matches!(quota, Quota::Calendar(_))).then_some((length, lasts))
}
