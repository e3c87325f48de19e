//! The quotas of a limit, and their window.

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

/// How many units a limit allows, and in which window.
#[derive(Clone)]
pub struct Capacity {
    /// The quota for each request. `None` where the tables leave this window out.
    pub(crate) quotas: Values<Option<Quota>>,
    /// What multiplies that quota.
    pub(crate) scale: Option<Scale>,
    /// Slot of the attribute `tier`, if values depend on it.
    pub(crate) tier_slot: u16,
    /// For calendar limits, how the windows lie.
    pub(crate) calendar: Option<CalendarWindow>,
    /// Which window of the limit it is.
    pub(crate) window_kind: WindowKind,
    /// What tells the window's counters from others, besides the kind and `per`.
    pub(crate) window_identity: Box<str>,
    /// What the text of a quota means for this limit. Overrides need it.
    pub(crate) quota_context: QuotaContext,
}

impl Capacity {
    /// Whether the attribute in a slot multiplies its quota.
    pub(in crate::runtime) fn is_scaled_by(&self, slot: u16) -> bool {
        self.scale.is_some_and(|scale| scale.slot == slot)
    }

    /// The largest quota that the policy gives a request.
    pub(crate) fn largest_quota(&self) -> Option<Quota> {
        let largest = *self.quotas.all().iter().flatten().max_by_key(|quota| quota.limit())?;
        self.scale.map_or(Some(largest), |scale| scale_quota(largest, scale.max))
    }

    /// The quota of all requests. `None` if it depends on the request.
    pub fn common_quota(&self) -> Option<Quota> {
        self.quotas.as_constant().copied().flatten()
    }

    /// The units of its largest quota that keeps a counter, or zero.
    pub fn units_max(&self) -> u64 {
        let units = self.counted_quotas().map(Quota::limit).max().unwrap_or_default();
        self.scale.map_or(units, |scale| units.saturating_mul(scale.max))
    }

    /// Those of its quotas that keep a counter.
    pub(super) fn counted_quotas(&self) -> impl Iterator<Item = &Quota> {
        self.quotas.all().iter().flatten().filter(|quota| keeps_counter(quota))
    }

    /// Longer than any of its calendar windows.
    pub fn longest_window(&self) -> Option<Nanos> {
        Some(self.calendar.as_ref()?.period.max_length())
    }

    /// Its calendar window at `now`, unless that depends on the request.
    pub fn common_window(&self, now: UtcTime) -> Option<Boundaries> {
        let calendar = self.calendar.as_ref()?;
        let Setting::Fixed(zone) = &calendar.zone else { return None };
        let Setting::Fixed(anchor) = &calendar.anchor else { return None };

        let window = datetime::boundaries(zone, calendar.period, *anchor, now)?;
        Quota::calendar(1, calendar.period, window).is_ok().then_some(window)
    }

    /// When a month begins and ends in its time zone, unless that depends on the request.
    pub fn month_in_zone(&self, month: Month) -> Option<Window> {
        let Setting::Fixed(zone) = &self.calendar.as_ref()?.zone else { return None };
        month.in_zone(zone)
    }
}

pub(in crate::runtime) fn keeps_counter(quota: &Quota) -> bool {
    !matches!(quota, Quota::Cap(_) | Quota::Unlimited(_) | Quota::Blocked(_))
}
