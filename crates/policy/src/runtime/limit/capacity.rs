//! The quotas and windows of a limit.

use tollkeeper_engine::billing::totals::Window;
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::datetime;
use crate::datetime::month::Month;
use crate::runtime::matching::values::Values;
use crate::text::quota::{QuotaContext, WindowKind};

use super::calendar::{CalendarWindow, Setting};
use super::scale::{Scale, scale_quota};

#[derive(Clone)]
pub struct Capacity {
    /// A `None` value means that this window does not apply to the request.
    pub(crate) quotas: Values<Option<Quota>>,
    pub(crate) scale: Option<Scale>,
    /// The slot of `tier`, if any value depends on the tier.
    pub(crate) tier_slot: u16,
    pub(crate) calendar: Option<CalendarWindow>,
    pub(crate) window_kind: WindowKind,
    /// Identifies the window's counters across policy changes, together with the kind and `per`.
    pub(crate) window_identity: Box<str>,
    /// How to parse and format this limit's quotas, such as those of overrides.
    pub(crate) quota_context: QuotaContext,
}

impl Capacity {
    pub(in crate::runtime) fn is_scaled_by(&self, slot: u16) -> bool {
        self.scale.is_some_and(|scale| scale.slot == slot)
    }

    /// Returns the largest quota at the maximum scale.
    pub(crate) fn largest_quota(&self) -> Option<Quota> {
        let largest = *self.quotas.all().iter().flatten().max_by_key(|quota| quota.limit())?;
        self.scale.map_or(Some(largest), |scale| scale_quota(largest, scale.max))
    }

    /// Returns the unscaled quota if it is the same for all requests.
    pub fn common_quota(&self) -> Option<Quota> {
        self.quotas.as_constant().copied().flatten()
    }

    /// Returns the units of the largest quota that keeps a counter, at the maximum scale, or 0 if
    /// there is none.
    pub fn units_max(&self) -> u64 {
        let units = self.counted_quotas().map(Quota::limit).max().unwrap_or_default();
        self.scale.map_or(units, |scale| units.saturating_mul(scale.max))
    }

    pub(super) fn counted_quotas(&self) -> impl Iterator<Item = &Quota> {
        self.quotas.all().iter().flatten().filter(|quota| keeps_counter(quota))
    }

    /// Returns an upper bound on the length of a calendar window, or `None` without a calendar.
    pub fn longest_window(&self) -> Option<Nanos> {
        Some(self.calendar.as_ref()?.period.max_length())
    }

    /// Returns the calendar window at `now`, if it is the same for all customers.
    pub fn common_window(&self, now: UtcTime) -> Option<Boundaries> {
        let calendar = self.calendar.as_ref()?;
        let Setting::Fixed(zone) = &calendar.zone else { return None };
        let Setting::Fixed(anchor) = &calendar.anchor else { return None };

        let window = datetime::boundaries(zone, calendar.period, *anchor, now)?;
        Quota::calendar(1, calendar.period, window).is_ok().then_some(window)
    }

    /// Returns the bounds of `month` in the limit's time zone, if that zone is fixed.
    pub fn month_in_zone(&self, month: Month) -> Option<Window> {
        let Setting::Fixed(zone) = &self.calendar.as_ref()?.zone else { return None };
        month.in_zone(zone)
    }
}

pub(in crate::runtime) fn keeps_counter(quota: &Quota) -> bool {
    !matches!(quota, Quota::Cap(_) | Quota::Unlimited(_) | Quota::Blocked(_))
}
