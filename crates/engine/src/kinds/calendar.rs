//! Calendar windows: days, weeks, months, quarters and years in a time zone.
//!
//! The engine has no time zone data, so the node that resolves a charge puts the [`Boundaries`] of
//! the current and next window into its quota. A counter stores when its window opened, and the
//! units used. `opened`, `opens` and `ends` are Unix seconds.
//!
//! The [narrow](crate::kinds#narrow-and-wide) form is the opening minute above the count. The wide
//! form is `[opening second, count, longest window in ns, 0]`.

use crate::time::{Nanos, Now, SECOND, UtcTime};

use super::{Cell, Fill, NarrowCharge, VALUE_BITS, WindowState};

/// The length of a calendar window. The discriminants appear in files and log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Period {
    Day = 1,
    Week = 2,
    Month = 3,
    Quarter = 4,
    Year = 5,
}

impl Period {
    pub const ALL: [Self; 5] = [Self::Day, Self::Week, Self::Month, Self::Quarter, Self::Year];

    pub fn from_number(number: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|period| *period as u64 == number)
    }

    pub const fn is_long(self) -> bool {
        matches!(self, Self::Quarter | Self::Year)
    }

    /// Returns an upper bound on a window's length in any time zone. Clock changes are at most a
    /// few hours, and no zone has skipped more than a day.
    pub const fn max_length(self) -> Nanos {
        const HOUR: u64 = 3600;
        match self {
            Self::Day => Nanos::from_secs(50 * HOUR),
            Self::Week => Nanos::from_secs((7 * 24 + 26) * HOUR),
            Self::Month => Nanos::from_secs((31 * 24 + 26) * HOUR),
            Self::Quarter => Nanos::from_secs((92 * 24 + 26) * HOUR),
            Self::Year => Nanos::from_secs((366 * 24 + 26) * HOUR),
        }
    }
}

/// The boundaries of two consecutive windows, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Boundaries {
    pub opens_at: u32,
    pub ends_at: u32,
    pub next_ends_at: u32,
}

/// The parameters of a calendar limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calendar {
    units: u64,
    boundaries: Boundaries,
    period: Period,
}

/// A counter resets only for a window that opens at least this long after the counter's own. Every
/// day in every time zone has been longer.
const OPENING_INTERVAL_MIN_SECS: u64 = 20 * 3600;

/// The bits of a narrow value that hold the count. The rest hold minutes up to the year 2225.
const COUNT_BITS: u32 = 34;

const MINUTE_SECS: u64 = 60;

impl Calendar {
    /// Expects parameters that `Quota::calendar` has validated.
    pub(crate) fn new(units: u64, period: Period, boundaries: Boundaries) -> Self {
        Self { units, boundaries, period }
    }

    /// Replaces the boundaries, which must be valid for the period as `Quota::calendar` defines it.
    #[inline]
    pub fn move_to(&mut self, at: Boundaries) {
        self.boundaries = at;
    }

    pub const fn units(&self) -> u64 {
        self.units
    }

    pub const fn period(&self) -> Period {
        self.period
    }

    pub const fn boundaries(&self) -> Boundaries {
        self.boundaries
    }

    /// Whether the first of the two windows has ended.
    pub(crate) fn has_ended(&self, now: Now) -> bool {
        now.calendar() >= utc(self.boundaries.ends_at)
    }

    /// Whether both windows have ended.
    pub(crate) fn is_stale(&self, now: Now) -> bool {
        now.calendar() >= utc(self.boundaries.next_ends_at)
    }

    /// Whether `now` is in one of the two windows, or at most a minute before the first. False if
    /// the charge is too old, or was resolved before the clock was set.
    pub fn is_valid_at(&self, now: Now) -> bool {
        !self.is_stale(now) && utc(self.boundaries.opens_at.saturating_sub(60)) <= now.calendar()
    }

    pub(crate) fn is_narrow(&self) -> bool {
        self.units == super::UNLIMITED || self.units < 1 << COUNT_BITS
    }

    /// Returns the start and end of the window that applies at `now`, in Unix seconds.
    #[inline]
    fn current_bounds(&self, now: Now) -> (u64, u64) {
        let Boundaries { opens_at, ends_at, next_ends_at } = self.boundaries;
        let (opens, ends) = if now.calendar() < utc(ends_at) {
            (opens_at, ends_at)
        } else {
            (ends_at, next_ends_at)
        };
        debug_assert!(self.is_stale(now) || now.calendar() < utc(ends), "the window has not ended");
        (opens.into(), ends.into())
    }

    pub(crate) fn opened_at(&self, now: Now) -> UtcTime {
        let (opens, _) = self.current_bounds(now);
        UtcTime::from_nanos(opens * SECOND)
    }

    /// Returns the state at `now` of a counter that has `used` units in the window that began at
    /// `opened`.
    ///
    /// The counter keeps its own window, instead of moving to the charge's, in two cases:
    ///
    /// - Its window is later, because the clock moved backwards or another thread was ahead.
    /// - Its window opened slightly earlier, because the resolving nodes have different time zone
    ///   data. The first charge fixes the window, which would otherwise open twice.
    #[inline(always)]
    fn window(&self, opened: u64, used: u64, now: Now) -> WindowState {
        let (opens, ends) = self.current_bounds(now);
        let (opened, used, ends) = if opened == opens {
            (opens, used, ends)
        } else if opens.saturating_sub(opened) >= OPENING_INTERVAL_MIN_SECS {
            (opens, 0, ends)
        } else {
            (opened, used, self.resets_at(opened, opens, ends, now))
        };

        let ends_at = UtcTime::from_nanos(ends.saturating_mul(SECOND));
        WindowState { used, opened, ends_after: ends_at - now.utc }
    }

    /// Returns when a counter that keeps its own window resets: at the first boundary at least
    /// `OPENING_INTERVAL_MIN_SECS` after `opened`. `opens` and `ends` bound the charge's current
    /// window.
    #[cold]
    fn resets_at(&self, opened: u64, opens: u64, ends: u64, now: Now) -> u64 {
        let next_ends = if now.calendar() < utc(self.boundaries.ends_at) {
            u64::from(self.boundaries.next_ends_at)
        } else {
            ends.saturating_add(ends - opens)
        };

        let earliest = opened.saturating_add(OPENING_INTERVAL_MIN_SECS);
        if ends >= earliest {
            ends
        } else if next_ends >= earliest {
            next_ends
        } else {
            opened.saturating_add(ends - opens)
        }
    }

    #[inline]
    pub(super) fn window_narrow(&self, value: u64, now: Now) -> WindowState {
        let opened = (value >> COUNT_BITS) * MINUTE_SECS;
        let used = value & ((1 << COUNT_BITS) - 1);
        self.window(opened, used, now)
    }

    /// The fast path of [`Self::charge_narrow`], for a cost that fits in a counter that is already in
    /// the current window.
    #[inline(always)]
    pub(crate) fn add_narrow(&self, value: u64, cost: u64, now: Now) -> Option<NarrowCharge> {
        let opened = (value >> COUNT_BITS) * MINUTE_SECS;
        let used = (value & ((1 << COUNT_BITS) - 1)).checked_add(cost)?;
        let is_current = opened == u64::from(self.boundaries.opens_at) && !self.has_ended(now);
        (is_current && used <= self.units && self.units >> COUNT_BITS == 0).then(|| {
            let ends_after = utc(self.boundaries.ends_at) - now.utc;
            let fill = Fill::Window { used, opened, ends_after };
            NarrowCharge { value: value + cost, fill, fits: true }
        })
    }

    /// Returns `None` if the result has no narrow form.
    #[inline(always)]
    pub(crate) fn charge_narrow(&self, value: u64, cost: u64, now: Now) -> Option<NarrowCharge> {
        self.window_narrow(value, now).charge(
            value,
            cost,
            self.units(),
            #[inline(always)]
            |used, opened| self.narrow(used, opened),
        )
    }

    pub(super) fn fill_wide(&self, cell: Cell, now: Now) -> Fill {
        let [opened, used, ..] = cell;
        self.window(opened, used, now).fill()
    }

    #[inline]
    pub(super) fn narrow(&self, used: u64, opened: u64) -> Option<u64> {
        let fits = self.is_narrow() && used < 1 << COUNT_BITS && opened.is_multiple_of(MINUTE_SECS);
        let minute = opened / MINUTE_SECS;
        (fits && minute < 1 << (VALUE_BITS - COUNT_BITS)).then_some((minute << COUNT_BITS) | used)
    }

    pub(super) fn wide(&self, used: u64, opened: u64) -> Cell {
        [opened, used, self.period.max_length().get(), 0]
    }

    /// Moves a counter from a future window to the present, keeping its usage, after the clock has
    /// been set back.
    pub(crate) fn rewind_narrow(value: u64, now: Now) -> u64 {
        let opened = Self::rewound_opening((value >> COUNT_BITS) * MINUTE_SECS, now);
        (opened / MINUTE_SECS) << COUNT_BITS | value & ((1 << COUNT_BITS) - 1)
    }

    pub(crate) fn rewind_wide(cell: Cell, now: Now) -> Cell {
        let [opened, used, longest, _] = cell;
        [Self::rewound_opening(opened, now), used, longest, 0]
    }

    /// Returns a counter's opening after the clock has been set back to `now`.
    ///
    /// The start of the current window is unknown without a charge. But a counter keeps its window
    /// until one opens `OPENING_INTERVAL_MIN_SECS` later. An opening that long before the next
    /// minute therefore counts for the current window and no later one, in any zone and period.
    fn rewound_opening(opened: u64, now: Now) -> u64 {
        let next_minute = (now.calendar().as_nanos() / SECOND / MINUTE_SECS + 1) * MINUTE_SECS;
        if opened < next_minute {
            opened
        } else {
            next_minute.saturating_sub(OPENING_INTERVAL_MIN_SECS)
        }
    }

    /// Whether the counter's window has certainly ended, given that no window exceeds `longest`.
    pub(crate) fn narrow_is_fresh(value: u64, longest: Nanos, now: Now) -> bool {
        Self::has_window_ended((value >> COUNT_BITS) * MINUTE_SECS, longest.get(), now)
    }

    pub(crate) fn wide_is_fresh(cell: Cell, now: Now) -> bool {
        let [opened, _, longest_ns, _] = cell;
        Self::has_window_ended(opened, longest_ns, now)
    }

    fn has_window_ended(opened: u64, longest_ns: u64, now: Now) -> bool {
        opened.saturating_mul(SECOND).saturating_add(longest_ns) <= now.calendar().as_nanos()
    }
}

const fn utc(seconds: u32) -> UtcTime {
    UtcTime::from_nanos(seconds as u64 * SECOND)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quota::Quota;
    use crate::time::Timestamp;

    const DAY: u32 = 86_400;

    /// Charges of one unit. Each has the seconds since the last one, and says which of two nodes
    /// made it. The days of one node begin at midnight, those of the other later, by up to more
    /// than any two zones differ.
    fn charges() -> impl Strategy<Value = (u32, Vec<(u32, bool)>)> {
        let skew = prop_oneof![1..=3 * 60_u32, 1..24 * 60_u32].prop_map(|minutes| minutes * 60);
        (skew, prop::collection::vec((0..4 * 3600_u32, any::<bool>()), 1..120))
    }

    /// Two nodes disagree on when the day begins. However their charges mix, two openings are at
    /// least the shortest day apart, so the units are not admitted twice.
    fn windows_open_once((skew, charges): (u32, Vec<(u32, bool)>)) -> Result<(), TestCaseError> {
        const UNITS: u64 = 5;
        let mut second = 20_000 * DAY;
        let (mut value, mut opened_at) = (0, None);
        for (after, late) in charges {
            second += after;
            let shift = if late { skew } else { 0 };
            let find = |second: u32| {
                let opens_at = (second - shift) / DAY * DAY + shift;
                let (ends_at, next_ends_at) = (opens_at + DAY, opens_at + 2 * DAY);
                let at = Boundaries { opens_at, ends_at, next_ends_at };
                let quota = Quota::calendar(UNITS, Period::Day, at).expect("a quota");
                let utc = UtcTime::from_nanos(u64::from(second) * SECOND);
                let now = Now::new(Timestamp::from_nanos(0), utc);
                (quota, now, quota.fill_narrow(value, now))
            };
            let (quota, now, fill) = find(second);
            let Fill::Window { used, opened, ends_after } = fill else { unreachable!() };
            prop_assert!(ends_after > Nanos::ZERO);
            if used > 0 {
                // The reset time that clients are told is right: the units count until then, and
                // not after.
                let resets_at = second + ends_after.as_secs_ceil() as u32;
                let used_at = |second| find(second).2.used();
                prop_assert_eq!(
                    (used_at(resets_at - 1), used_at(resets_at)),
                    (Some(used), Some(0))
                );
            }
            if opened_at != Some(opened) {
                prop_assert_eq!(used, 0);
                if let Some(before) = opened_at.replace(opened) {
                    prop_assert!(
                        opened - before >= OPENING_INTERVAL_MIN_SECS,
                        "{before}, then {opened}"
                    );
                }
            }
            if quota.fits(fill, 1) {
                value = quota.narrow(quota.charged(fill, 1), now).expect("it is narrow");
            }
        }
        Ok(())
    }

    proptest! {
        #[test]
        fn nodes_with_different_zone_data_share_a_window(charges in charges()) {
            windows_open_once(charges)?;
        }
    }
}
