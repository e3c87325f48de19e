//! The arithmetic of changes that are never denied: amendments, refunds and [overruns](super#debt).

use crate::amend::{Amend, PastCharge};
use crate::time::{Nanos, Now, SECOND, Timestamp, UtcTime, WindowTime};

use super::quota::{Align, Quota};
use super::{DEBT_FACTOR, Fill, USED_MAX};

impl Quota {
    /// Applies `amend` to `fill`. An addition builds at most one extra quota of debt, and a
    /// subtraction stops at a fresh counter. `cost` is the charge's cost. See `refunded` for
    /// `wall_time_step`.
    pub(crate) fn amended(
        &self,
        fill: Fill,
        amend: Amend,
        cost: u64,
        wall_time_step: Nanos,
        now: Now,
    ) -> Fill {
        let limit = self.limit();
        let used_max = limit.saturating_mul(DEBT_FACTOR);
        match (self, fill, amend) {
            (_, _, Amend::AddCost) => {
                self.amended(fill, Amend::Add(cost), cost, wall_time_step, now)
            }
            (_, _, Amend::Late(at)) => {
                let window = self.window_at(at);
                let is_current = window.is_some() && window == self.window_at(now.into());
                if is_current { self.overrun(fill, cost) } else { fill }
            }
            (
                Self::Calendar(_),
                Fill::Window { opened, .. },
                Amend::Refund { units, charged_second: Some(second), .. },
            ) => {
                let counted = if opened <= second.get().into() { units } else { 0 };
                self.map_used(fill, |used| used.saturating_sub(counted))
            }
            (_, _, Amend::Refund { units, charged_at: at, .. }) => self.refunded(
                fill,
                units,
                PastCharge { units, at, window: None },
                wall_time_step,
                now,
            ),
            (Self::Bucket(bucket), Fill::Bucket { backlog }, Amend::Add(units)) => {
                Fill::Bucket { backlog: bucket.with_debt(backlog, units) }
            }
            (Self::Bucket(bucket), Fill::Bucket { backlog }, Amend::Subtract(units)) => {
                Fill::Bucket { backlog: backlog.saturating_sub(bucket.ticks(units)) }
            }
            (Self::Bucket(bucket), Fill::Bucket { .. }, Amend::Set(units)) => {
                Fill::Bucket { backlog: bucket.ticks(units.min(limit)) }
            }
            (_, _, Amend::Add(units)) => {
                self.map_used(fill, |used| used.max(used.saturating_add(units).min(used_max)))
            }
            (_, _, Amend::Subtract(units)) => {
                self.map_used(fill, |used| used.saturating_sub(units))
            }
            // A level reflects actual usage, even above its quota.
            (Self::Level(_), Fill::Level { .. }, Amend::Set(units)) => Fill::Level { used: units },
            (_, _, Amend::Set(units)) => self.map_used(fill, |_| units.min(limit)),
        }
    }

    /// Returns the start of the clock-aligned or calendar window that contains `at`, or `None` for
    /// other kinds.
    pub(crate) fn window_at(&self, at: WindowTime) -> Option<UtcTime> {
        match self {
            Self::Fixed(fixed) if fixed.align() == Align::Clock => {
                let nanos = at.aligned.as_nanos();
                Some(UtcTime::from_nanos(nanos - nanos % fixed.window().get()))
            }
            Self::Calendar(calendar) => {
                let now = Now::new(Timestamp::default(), at.calendar);
                // The quota describes two windows. A later time must match neither.
                Some(if calendar.is_stale(now) { at.calendar } else { calendar.opened_at(now) })
            }
            _ => None,
        }
    }

    /// Charges all of `units`, as debt if they exceed the limit.
    pub(crate) fn overrun(&self, fill: Fill, units: u64) -> Fill {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Fill::Bucket { backlog: bucket.overrun(backlog, units) }
            }
            _ => self.map_used(fill, |used| used.max(used.saturating_add(units).min(USED_MAX))),
        }
    }

    /// Refunds up to `units` of the charge `past`.
    ///
    /// Only units that still count against the limit are returned, because other requests may have
    /// used the rest. `wall_time_step` is how far wall time has stepped forward since the charge,
    /// and matters only if `past` does not name its window.
    pub(crate) fn refunded(
        &self,
        fill: Fill,
        units: u64,
        past: PastCharge,
        wall_time_step: Nanos,
        now: Now,
    ) -> Fill {
        let age = now.time.since(past.at);
        // The earliest wall time at which the charge can have been made.
        let earliest = |now: u64| {
            now.saturating_sub(age.max_wall_elapsed().get()).saturating_sub(wall_time_step.get())
        };

        let still_counts = match (self, fill, past.window) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }, _) => {
                let refund = bucket.ticks(units).min(bucket.unrefilled_ticks(past.units, age));
                return Fill::Bucket { backlog: backlog.saturating_sub(refund) };
            }
            (_, Fill::Window { opened, .. }, Some(window)) => opened == window,
            (Self::Fixed(fixed), Fill::Window { opened, .. }, None) => match fixed.align() {
                Align::First => opened <= past.at.as_nanos(),
                Align::Clock => opened <= earliest(now.aligned().as_nanos()) / fixed.window().get(),
            },
            (_, Fill::Window { opened, .. }, None) => {
                opened <= earliest(now.calendar().as_nanos()) / SECOND
            }
            _ => true,
        };

        if still_counts { self.map_used(fill, |used| used.saturating_sub(units)) } else { fill }
    }
}
