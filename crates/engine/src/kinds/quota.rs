//! Quotas: the numbers of a limit. A quota with an impossible number cannot be built.

use crate::time::Nanos;

use super::{
    Boundaries, Bucket, Calendar, Cap, Concurrent, Fixed, Level, Period, Sliding, UNLIMITED,
};

pub use super::{WINDOW_MIN, fixed::Align};

/// The most units of a quota, and the highest cost of one check: 2^53. Every JSON reader keeps
/// integers up to there exact.
pub const UNITS_MAX: u64 = 1 << 53;

/// The longest window: a leap year.
pub const WINDOW_MAX: Nanos = Nanos::from_secs(366 * 86_400);

/// The kinds of limits. Their numbers are part of keys, slots, logs and the wire protocol, so they
/// never change their meaning. The protocol also numbers kinds that are yet to come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// Token bucket, stored as its theoretical arrival time (GCRA).
    Bucket = 1,
    /// At most N units in any window of a given length, wherever it begins.
    Sliding = 2,
    /// At most N units in each window. Windows follow one another without overlap.
    Fixed = 3,
    /// At most N units in each day, week, month, quarter or year of a time zone.
    Calendar = 4,
    /// At most N units in use at the same time, by permits that expire.
    Concurrent = 5,
    /// An amount that is used now. It goes up and down, to at most N.
    Level = 6,
    /// At most N units in one request. There is no counter.
    Cap = 7,
    /// A balance of [credits](crate::billing::credits). The wire protocol shows it as a level.
    Prepaid = 15,
}

/// Added to the code of a kind if the limit is switched off.
const UNLIMITED_CODE: u8 = 0x80;

/// Added to the code of a kind if the limit has no units.
const BLOCKED_CODE: u8 = 0x40;

impl Kind {
    /// The kind with this code.
    pub const fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Bucket,
            2 => Self::Sliding,
            3 => Self::Fixed,
            4 => Self::Calendar,
            5 => Self::Concurrent,
            6 => Self::Level,
            7 => Self::Cap,
            15 => Self::Prepaid,
            _ => return None,
        })
    }

    /// Whether counters of this kind have sub-windows.
    pub(crate) const fn has_ring(self) -> bool {
        matches!(self, Self::Sliding)
    }

    /// The word for this kind in a policy.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bucket => "bucket",
            Self::Sliding => "sliding",
            Self::Fixed => "fixed",
            Self::Calendar => "calendar",
            Self::Concurrent => "concurrent",
            Self::Level => "level",
            Self::Cap => "cap",
            Self::Prepaid => "prepaid",
        }
    }
}

/// The kind and the numbers of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// At most `burst` units at one instant, refilled at a rate of units per window.
    Bucket(Bucket),
    /// At most N units in any window of a given length.
    Sliding(Sliding),
    /// At most N units in each window.
    Fixed(Fixed),
    /// At most N units in each period of the calendar.
    Calendar(Calendar),
    /// At most N units in use at the same time.
    Concurrent(Concurrent),
    /// At most N units used at the same time.
    Level(Level),
    /// At most N units in one request.
    Cap(Cap),
    /// A balance of [credits](crate::billing::credits), with the windows of its totals. The table
    /// has no counter for it. In a charge this quota has no units, so only the state can let it
    /// pay. In a reading it has the units of the [grants](crate::billing::credits::Grant) that have
    /// not ended, and the fill of a level.
    Prepaid(Calendar),
    /// A limit of this kind that allows everything and keeps no counter. Windows and levels can
    /// also count without a limit: then their units are [`UNLIMITED`].
    Unlimited(Kind),
    /// A limit of this kind without any units. It denies all checks that cost something, keeps no
    /// counter, and leaves the one of an earlier quota as it is.
    Blocked(Kind),
}

impl Quota {
    /// Whether it is for a calendar quarter or year, which the release of format 3 does not know.
    #[inline]
    pub fn has_long_period(&self) -> bool {
        matches!(self, Self::Calendar(calendar) if calendar.period().is_long())
    }

    /// A token bucket that holds `burst` units and refills `units` per `window`.
    ///
    /// # Errors
    /// A number is out of range: units and burst `1..=UNITS_MAX`, window
    /// `WINDOW_MIN..=WINDOW_MAX`.
    pub fn bucket(units: u64, window: Nanos, burst: u64) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        check_range("burst", burst, 1, UNITS_MAX)?;
        check_window(window)?;
        Ok(Self::Bucket(Bucket::new(units, window, burst)))
    }

    /// At most `units` in any window of length `window`, wherever it begins.
    ///
    /// # Errors
    /// A number is out of range, as for [`Quota::bucket`].
    pub fn sliding(units: u64, window: Nanos) -> Result<Self, QuotaError> {
        Self::lockout(units, window, Nanos::ZERO)
    }

    /// Like [`Quota::sliding`], but the charge that takes the last unit begins a block: no unit
    /// comes back until `block` has passed, and then all do. Zero means no block.
    ///
    /// # Errors
    /// A number is out of range, as for [`Quota::bucket`]. A block has the range of a window.
    pub fn lockout(units: u64, window: Nanos, block: Nanos) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        check_window(window)?;
        if block != Nanos::ZERO {
            check_range("block_ns", block.get(), WINDOW_MIN.get(), WINDOW_MAX.get())?;
        }
        Ok(Self::Sliding(Sliding::new(units, window, block)))
    }

    /// At most `units` in each window of length `window`; [`UNLIMITED`] counts and never denies.
    ///
    /// # Errors
    /// A number is out of range, as for [`Quota::bucket`].
    pub fn fixed(units: u64, window: Nanos, align: Align) -> Result<Self, QuotaError> {
        check_units_or_unlimited(units)?;
        check_window(window)?;
        Ok(Self::Fixed(Fixed::new(units, window, align)))
    }

    /// At most `units` in each `period`. `at` says when the current one begins and ends.
    /// [`UNLIMITED`] counts and never denies.
    ///
    /// # Errors
    /// A number is out of range, as for [`Quota::bucket`], or the boundaries are not in order, or
    /// are further apart than a period can last.
    pub fn calendar(units: u64, period: Period, at: Boundaries) -> Result<Self, QuotaError> {
        check_units_or_unlimited(units)?;

        let longest = period.max_length().as_secs_ceil() as u32;
        let Boundaries { opens_at, ends_at, next_ends_at } = at;
        check_boundary("ends_at", opens_at, ends_at, longest)?;
        check_boundary("next_ends_at", ends_at, next_ends_at, longest)?;

        Ok(Self::Calendar(Calendar::new(units, period, at)))
    }

    /// At most `units` in use at the same time, by permits that expire after `lease` unless they
    /// are renewed.
    ///
    /// # Errors
    /// A number is out of range: units `1..=UNITS_MAX`, lease `WINDOW_MIN..=WINDOW_MAX`.
    pub fn concurrent(units: u64, lease: Nanos) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        check_lease(lease)?;
        Ok(Self::Concurrent(Concurrent::new(units, lease)))
    }

    /// At most `units` used at the same time. [`UNLIMITED`] counts and never denies.
    ///
    /// # Errors
    /// Units are outside `1..=UNITS_MAX`.
    pub fn level(units: u64) -> Result<Self, QuotaError> {
        check_units_or_unlimited(units)?;
        Ok(Self::Level(Level::new(units)))
    }

    /// At most `units` in one request.
    ///
    /// # Errors
    /// Units are outside `1..=UNITS_MAX`.
    pub fn cap(units: u64) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        Ok(Self::Cap(Cap::new(units)))
    }

    /// A balance whose totals have these windows.
    ///
    /// # Errors
    /// As for [`Quota::calendar`].
    pub fn prepaid(period: Period, at: Boundaries) -> Result<Self, QuotaError> {
        Self::calendar(1, period, at)?;
        Ok(Self::Prepaid(Calendar::new(0, period, at)))
    }

    /// The kind of this quota.
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Bucket(_) => Kind::Bucket,
            Self::Sliding(_) => Kind::Sliding,
            Self::Fixed(_) => Kind::Fixed,
            Self::Calendar(_) => Kind::Calendar,
            Self::Concurrent(_) => Kind::Concurrent,
            Self::Level(_) => Kind::Level,
            Self::Cap(_) => Kind::Cap,
            Self::Prepaid(_) => Kind::Prepaid,
            Self::Unlimited(kind) | Self::Blocked(kind) => *kind,
        }
    }

    /// The most units that one check can ever take: a bucket's burst, otherwise N. Response headers
    /// show this number as the limit. [`UNLIMITED`] if there is none.
    #[inline]
    pub const fn limit(&self) -> u64 {
        match self {
            Self::Bucket(bucket) => bucket.burst(),
            Self::Sliding(sliding) => sliding.units(),
            Self::Fixed(fixed) => fixed.units(),
            Self::Calendar(calendar) | Self::Prepaid(calendar) => calendar.units(),
            Self::Concurrent(concurrent) => concurrent.units(),
            Self::Level(level) => level.units(),
            Self::Cap(cap) => cap.units(),
            Self::Unlimited(_) => UNLIMITED,
            Self::Blocked(_) => 0,
        }
    }

    /// The quota in a fixed layout, for logs: a code and three words. Equal quotas have equal
    /// words.
    #[inline]
    pub fn to_words(&self) -> (u8, [u64; 3]) {
        let pair = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
        match *self {
            Self::Bucket(bucket) => {
                let (units, window) = bucket.rate();
                (Kind::Bucket as u8, [units, window.get(), bucket.burst()])
            }
            Self::Sliding(sliding) => {
                let block = sliding.block().get();
                (Kind::Sliding as u8, [sliding.units(), sliding.window().get(), block])
            }
            Self::Fixed(fixed) => {
                (Kind::Fixed as u8, [fixed.units(), fixed.window().get(), fixed.align() as u64])
            }
            Self::Calendar(calendar) | Self::Prepaid(calendar) => {
                let Boundaries { opens_at, ends_at, next_ends_at } = calendar.boundaries();
                let words = [
                    calendar.units(),
                    pair(opens_at, ends_at),
                    pair(next_ends_at, calendar.period() as u32),
                ];
                (self.kind() as u8, words)
            }
            Self::Concurrent(concurrent) => {
                (Kind::Concurrent as u8, [concurrent.units(), concurrent.lease().get(), 0])
            }
            Self::Level(level) => (Kind::Level as u8, [level.units(), 0, 0]),
            Self::Cap(cap) => (Kind::Cap as u8, [cap.units(), 0, 0]),
            Self::Unlimited(kind) => (kind as u8 | UNLIMITED_CODE, [0; 3]),
            Self::Blocked(kind) => (kind as u8 | BLOCKED_CODE, [0; 3]),
        }
    }

    /// The quota with these words, as [`Quota::to_words`] returned them. `None`: no quota has such
    /// words.
    pub fn from_words(code: u8, words: [u64; 3]) -> Option<Self> {
        let kind = Kind::from_code(code & !(UNLIMITED_CODE | BLOCKED_CODE))?;
        match code & (UNLIMITED_CODE | BLOCKED_CODE) {
            0 => {}
            UNLIMITED_CODE => return Some(Self::Unlimited(kind)),
            BLOCKED_CODE => return Some(Self::Blocked(kind)),
            _ => return None,
        }

        let [first, second, third] = words;
        let low = |word: u64| word as u32;
        let high = |word: u64| (word >> 32) as u32;
        match kind {
            Kind::Bucket => Self::bucket(first, Nanos::new(second), third).ok(),
            Kind::Sliding => Self::lockout(first, Nanos::new(second), Nanos::new(third)).ok(),
            Kind::Fixed => {
                let align = match third {
                    1 => Align::Clock,
                    2 => Align::First,
                    _ => return None,
                };
                Self::fixed(first, Nanos::new(second), align).ok()
            }
            Kind::Calendar | Kind::Prepaid => {
                let period = Period::from_number(high(third).into())?;
                let at = Boundaries {
                    opens_at: low(second),
                    ends_at: high(second),
                    next_ends_at: low(third),
                };
                match kind {
                    Kind::Prepaid => Self::prepaid(period, at).ok(),
                    _ => Self::calendar(first, period, at).ok(),
                }
            }
            Kind::Concurrent => Self::concurrent(first, Nanos::new(second)).ok(),
            Kind::Level => Self::level(first).ok(),
            Kind::Cap => Self::cap(first).ok(),
        }
    }
}

/// Checks the length of a lease.
///
/// # Errors
/// It is outside `WINDOW_MIN..=WINDOW_MAX`.
pub fn check_lease(lease: Nanos) -> Result<(), QuotaError> {
    check_range("lease_ns", lease.get(), WINDOW_MIN.get(), WINDOW_MAX.get())
}

fn check_units_or_unlimited(units: u64) -> Result<(), QuotaError> {
    if units == UNLIMITED { Ok(()) } else { check_range("units", units, 1, UNITS_MAX) }
}

fn check_range(field: &'static str, found: u64, min: u64, max: u64) -> Result<(), QuotaError> {
    if (min..=max).contains(&found) { Ok(()) } else { Err(QuotaError { field, found, min, max }) }
}

/// Checks that a calendar window lasts at least one second, and at most `longest` seconds.
#[inline]
fn check_boundary(
    number: &'static str,
    opens_at: u32,
    ends_at: u32,
    longest: u32,
) -> Result<(), QuotaError> {
    let latest = opens_at.saturating_add(longest);
    check_range(number, ends_at.into(), u64::from(opens_at) + 1, latest.into())
}

fn check_window(window: Nanos) -> Result<(), QuotaError> {
    check_range("window_ns", window.get(), WINDOW_MIN.get(), WINDOW_MAX.get())
}

/// A number of a quota is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{field}` must be between {min} and {max}, but is {found}")]
pub struct QuotaError {
    /// Which number: `units`, `burst`, `window_ns`, `block_ns`, `lease_ns`, `ends_at` or
    /// `next_ends_at`.
    pub field: &'static str,
    /// Its value.
    pub found: u64,
    /// The lowest value allowed.
    pub min: u64,
    /// The highest value allowed.
    pub max: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_with_a_number_out_of_range_cannot_be_built() {
        let second = Nanos::from_secs(1);
        let error = Quota::bucket(0, second, 1).unwrap_err();
        assert_eq!((error.field, error.found, error.min), ("units", 0, 1));
        assert_eq!(Quota::bucket(1, second, 0).unwrap_err().field, "burst");
        assert_eq!(Quota::fixed(1, Nanos::ZERO, Align::Clock).unwrap_err().field, "window_ns");
        let error = Quota::fixed(UNITS_MAX + 1, second, Align::First).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("`units` must be between 1 and {UNITS_MAX}, but is {}", UNITS_MAX + 1)
        );
        assert!(Quota::bucket(1, WINDOW_MAX, UNITS_MAX).is_ok());
    }
}
