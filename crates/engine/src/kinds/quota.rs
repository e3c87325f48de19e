//! The validated parameters of a limit, and their encoding in log entries and snapshots.

use crate::time::Nanos;

use super::{
    Boundaries, Bucket, Calendar, Cap, Concurrent, Fixed, Level, Period, Sliding, UNLIMITED,
};

pub use super::{WINDOW_MIN, fixed::Align};

/// The largest quota, burst or cost. Every JSON parser represents integers up to 2^53 exactly.
pub const UNITS_MAX: u64 = 1 << 53;

pub const WINDOW_MAX: Nanos = Nanos::from_secs(366 * 86_400);

/// A limit's algorithm.
///
/// The discriminants appear in keys, slots, log entries and the wire protocol, so they must never
/// change. The protocol also reserves numbers for future kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// A token bucket (GCRA).
    Bucket = 1,
    /// At most N units in any interval of a given length.
    Sliding = 2,
    /// At most N units in each of a series of non-overlapping windows.
    Fixed = 3,
    /// At most N units per calendar period of a time zone.
    Calendar = 4,
    /// At most N units held by live permits.
    Concurrent = 5,
    /// A gauge that charges can raise to at most N.
    Level = 6,
    /// At most N units in a single request.
    Cap = 7,
    /// A balance of [credits](crate::billing::credits). The wire protocol reports it as a level.
    Prepaid = 15,
}

/// The flag in a kind code that marks [`Quota::Unlimited`].
const UNLIMITED_CODE: u8 = 0x80;

/// The flag in a kind code that marks [`Quota::Blocked`].
const BLOCKED_CODE: u8 = 0x40;

impl Kind {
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

    pub(crate) const fn has_ring(self) -> bool {
        matches!(self, Self::Sliding)
    }

    /// Returns the kind's name in the policy language.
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

/// A limit's kind and parameters.
///
/// The constructors return a [`QuotaError`] unless units and bursts are in `1..=UNITS_MAX`, and
/// windows, leases and lockouts in `WINDOW_MIN..=WINDOW_MAX`. Fixed windows, calendar windows and
/// levels also accept [`UNLIMITED`] units, and then count without denying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    Bucket(Bucket),
    Sliding(Sliding),
    Fixed(Fixed),
    Calendar(Calendar),
    Concurrent(Concurrent),
    Level(Level),
    Cap(Cap),
    /// A balance of [credits](crate::billing::credits), with the calendar windows of its totals. It
    /// has no counter in the table.
    ///
    /// In a charge this quota has 0 units, so only `State` can let it pay. In a reading it has the
    /// units of the unexpired grants, and the fill of a level.
    Prepaid(Calendar),
    /// Allows every request without counting.
    Unlimited(Kind),
    /// Denies every request that has a cost. Leaves the counter of an earlier quota untouched.
    Blocked(Kind),
}

impl Quota {
    /// Whether the period is a calendar quarter or year, which data format 3 does not support.
    #[inline]
    pub fn has_long_period(&self) -> bool {
        matches!(self, Self::Calendar(calendar) if calendar.period().is_long())
    }

    /// Returns a bucket that holds `burst` units and refills at `units` per `window`.
    pub fn bucket(units: u64, window: Nanos, burst: u64) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        check_range("burst", burst, 1, UNITS_MAX)?;
        check_window(window)?;
        Ok(Self::Bucket(Bucket::new(units, window, burst)))
    }

    pub fn sliding(units: u64, window: Nanos) -> Result<Self, QuotaError> {
        Self::lockout(units, window, Nanos::ZERO)
    }

    /// Returns a sliding window in which the charge that takes the last unit starts a lockout. No
    /// units return until `block` has passed, and then all do. A `block` of 0 means no lockout.
    pub fn lockout(units: u64, window: Nanos, block: Nanos) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        check_window(window)?;
        if block != Nanos::ZERO {
            check_range("block_ns", block.get(), WINDOW_MIN.get(), WINDOW_MAX.get())?;
        }
        Ok(Self::Sliding(Sliding::new(units, window, block)))
    }

    pub fn fixed(units: u64, window: Nanos, align: Align) -> Result<Self, QuotaError> {
        check_units_or_unlimited(units)?;
        check_window(window)?;
        Ok(Self::Fixed(Fixed::new(units, window, align)))
    }

    /// Returns a quota of `units` per `period`. The boundaries `at` must be increasing, and no
    /// further apart than the period can last.
    pub fn calendar(units: u64, period: Period, at: Boundaries) -> Result<Self, QuotaError> {
        check_units_or_unlimited(units)?;

        let longest = period.max_length().as_secs_ceil() as u32;
        let Boundaries { opens_at, ends_at, next_ends_at } = at;
        check_boundary("ends_at", opens_at, ends_at, longest)?;
        check_boundary("next_ends_at", ends_at, next_ends_at, longest)?;

        Ok(Self::Calendar(Calendar::new(units, period, at)))
    }

    pub fn concurrent(units: u64, lease: Nanos) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        check_lease(lease)?;
        Ok(Self::Concurrent(Concurrent::new(units, lease)))
    }

    pub fn level(units: u64) -> Result<Self, QuotaError> {
        check_units_or_unlimited(units)?;
        Ok(Self::Level(Level::new(units)))
    }

    pub fn cap(units: u64) -> Result<Self, QuotaError> {
        check_range("units", units, 1, UNITS_MAX)?;
        Ok(Self::Cap(Cap::new(units)))
    }

    /// Returns a balance whose totals use the given calendar windows.
    pub fn prepaid(period: Period, at: Boundaries) -> Result<Self, QuotaError> {
        Self::calendar(1, period, at)?;
        Ok(Self::Prepaid(Calendar::new(0, period, at)))
    }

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

    /// Returns the largest cost that can ever fit, which response headers report as the limit. That
    /// is the burst for a bucket, and [`UNLIMITED`] if there is no limit.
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

    /// Encodes the quota for the log, as a kind code and three words. Equal quotas have equal
    /// encodings.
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

    /// Decodes the result of [`Self::to_words`]. Returns `None` if it is invalid.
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

pub fn check_lease(lease: Nanos) -> Result<(), QuotaError> {
    check_range("lease_ns", lease.get(), WINDOW_MIN.get(), WINDOW_MAX.get())
}

fn check_units_or_unlimited(units: u64) -> Result<(), QuotaError> {
    if units == UNLIMITED { Ok(()) } else { check_range("units", units, 1, UNITS_MAX) }
}

fn check_range(field: &'static str, found: u64, min: u64, max: u64) -> Result<(), QuotaError> {
    if (min..=max).contains(&found) { Ok(()) } else { Err(QuotaError { field, found, min, max }) }
}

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

/// A quota parameter that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{field}` must be between {min} and {max}, but is {found}")]
pub struct QuotaError {
    pub field: &'static str,
    pub found: u64,
    pub min: u64,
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
