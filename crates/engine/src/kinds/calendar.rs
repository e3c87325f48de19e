//! Calendar windows: at most N units in each day, week, month, quarter or year of a time zone.
//!
//! The engine knows no calendar. Every charge brings the boundaries of the current window and the
//! end of the next one. The counter stores when its window opened, and the units used in it.
//!
//! A charge is *resolved* when a node computes these boundaries for it. `opened`, `opens` and
//! `ends` are seconds since the epoch (UTC).
//!
//! See also [narrow and wide counters] and [fresh counters].
//!
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [fresh counters]: crate::kinds#fresh-counters

use crate::time::{Nanos, Now, SECOND, UtcTime};

use super::{Cell, Fill, VALUE_BITS, WindowState};

/// How long a calendar window is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Period {
    /// From midnight to midnight, or from another time of day that the policy sets.
    Day = 1,
    /// Seven days.
    Week = 2,
    /// From a day of a month to that day of the next.
    Month = 3,
    /// Three months.
    Quarter = 4,
    /// Twelve months.
    Year = 5,
}

impl Period {
    /// All periods, the shortest first.
    pub const ALL: [Self; 5] = [Self::Day, Self::Week, Self::Month, Self::Quarter, Self::Year];

    /// The period that files and log entries call by this number.
    pub fn from_number(number: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|period| *period as u64 == number)
    }

    /// Whether the period lasts several months.
    pub const fn is_long(self) -> bool {
        matches!(self, Self::Quarter | Self::Year)
    }

    /// Longer than any window of this period in any zone: clocks change by at most a few hours, and
    /// no zone has skipped more than a day.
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

/// When the current window begins and ends, and when the next one ends, in seconds since the epoch
/// (UTC).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Boundaries {
    /// When the current window opened.
    pub opens_at: u32,
    /// When it ends and the next one opens.
    pub ends_at: u32,
    /// When the next one ends.
    pub next_ends_at: u32,
}

/// The quota of a calendar window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calendar {
    units: u64,
    boundaries: Boundaries,
    period: Period,
}

/// The least time between two openings of one counter's window, in seconds. The shortest days of
/// any zone, after a change of its laws, were longer.
const OPENING_INTERVAL_MIN_SECS: u64 = 20 * 3600;

/// Bits of the narrow form that count units. The bits above hold the minute in which the window
/// opened, up to the year 2225.
const COUNT_BITS: u32 = 34;

const MINUTE_SECS: u64 = 60;

impl Calendar {
    /// The numbers are in the ranges that `Quota::calendar` checks.
    pub(crate) fn new(units: u64, period: Period, boundaries: Boundaries) -> Self {
        Self { units, boundaries, period }
    }

    /// Sets the boundaries of another window. They must be valid for the period, as
    /// `Quota::calendar` checks it.
    #[inline]
    pub fn move_to(&mut self, at: Boundaries) {
        self.boundaries = at;
    }

    /// Units allowed in each window. [`super::UNLIMITED`] counts and never denies.
    pub const fn units(&self) -> u64 {
        self.units
    }

    /// How long a window is.
    pub const fn period(&self) -> Period {
        self.period
    }

    /// The window that was current when the charge was resolved, and the one after it.
    pub const fn boundaries(&self) -> Boundaries {
        self.boundaries
    }

    /// Whether the window in which the charge was resolved is over.
    pub(crate) fn has_ended(&self, now: Now) -> bool {
        now.calendar() >= utc(self.boundaries.ends_at)
    }

    /// Whether `now` is after all windows that the charge knows, because it was resolved too long
    /// ago.
    pub(crate) fn is_stale(&self, now: Now) -> bool {
        now.calendar() >= utc(self.boundaries.next_ends_at)
    }

    /// Whether the charge was resolved at about `now`, and not before the clock was set. Its first
    /// window may open up to 60 seconds after `now`.
    pub fn is_valid_at(&self, now: Now) -> bool {
        !self.is_stale(now) && utc(self.boundaries.opens_at.saturating_sub(60)) <= now.calendar()
    }

    pub(crate) fn is_narrow(&self) -> bool {
        self.units == super::UNLIMITED || self.units < 1 << COUNT_BITS
    }

    /// When the window at `now` opens and ends, in seconds.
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

    /// When the window at `now` has opened.
    pub(crate) fn opened_at(&self, now: Now) -> UtcTime {
        let (opens, _) = self.current_bounds(now);
        UtcTime::from_nanos(opens * SECOND)
    }

    /// The counter's window at `now`. Usually it is the charge's. The counter stays in its own
    /// window in two cases:
    ///
    /// - Its window is later than the charge's. The clock has gone back, or another thread was
    ///   ahead.
    /// - Its window opened a little earlier than the charge's. The node that resolved the charge
    ///   has other time zone data. The first charge decides where the window lies. Otherwise nodes
    ///   with two versions of the data would open it twice.
    #[inline(always)]
    fn window(&self, opened: u64, used: u64, now: Now) -> WindowState {
        let (opens, ends) = self.current_bounds(now);
        let stays = (1..OPENING_INTERVAL_MIN_SECS).contains(&opens.saturating_sub(opened));
        let (opened, used, ends) = if stays {
            (opened, used, self.resets_at(opened, opens, ends, now))
        } else if opened <= opens {
            (opens, if opened == opens { used } else { 0 }, ends)
        } else {
            (opened, used, self.resets_at(opened, opens, ends, now))
        };

        let ends_at = UtcTime::from_nanos(ends.saturating_mul(SECOND));
        WindowState { used, opened, ends_after: ends_at - now.utc }
    }

    /// When a counter that stays in its own window begins the next one. That is the first boundary
    /// of the charge's windows that is at least [`OPENING_INTERVAL_MIN_SECS`] after `opened`. `opens` and
    /// `ends` are the boundaries of the charge's current window.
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

    /// Moves a narrow counter to the window at `now`, if its own is later.
    pub(crate) fn rewind_narrow(value: u64, now: Now) -> u64 {
        let opened = Self::rewound_opening((value >> COUNT_BITS) * MINUTE_SECS, now);
        (opened / MINUTE_SECS) << COUNT_BITS | value & ((1 << COUNT_BITS) - 1)
    }

    /// Moves a wide counter to the window at `now`, if its own is later.
    pub(crate) fn rewind_wide(cell: Cell, now: Now) -> Cell {
        let [opened, used, longest, _] = cell;
        [Self::rewound_opening(opened, now), used, longest, 0]
    }

    /// The opening that a counter gets when the clock is set back to `now`.
    ///
    /// Only charges know when the window at `now` has opened. But a counter stays in its own window
    /// until one opens [`OPENING_INTERVAL_MIN_SECS`] later. So if it has opened that long before the next
    /// minute, it counts for the window at `now` and for no later one, in any zone and period.
    fn rewound_opening(opened: u64, now: Now) -> u64 {
        let next_minute = (now.calendar().as_nanos() / SECOND / MINUTE_SECS + 1) * MINUTE_SECS;
        if opened < next_minute {
            opened
        } else {
            next_minute.saturating_sub(OPENING_INTERVAL_MIN_SECS)
        }
    }

    /// Whether a narrow counter's window has ended at `now` for certain. No window is longer than
    /// `longest`.
    pub(crate) fn narrow_is_fresh(value: u64, longest: Nanos, now: Now) -> bool {
        Self::has_window_ended((value >> COUNT_BITS) * MINUTE_SECS, longest.get(), now)
    }

    /// Whether a wide counter's window has ended at `now` for certain.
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
