//! Formats limits as structured fields (RFC 9651), following the IETF drafts on rate limit headers.

use core::fmt::{self, Write};

use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::kinds::{NextUnit, Period, UNLIMITED, gcd};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, SECOND};

use crate::maxima::HEADER_VALUE_BYTES_MAX;
use crate::runtime::limit::Limit;
use crate::text::field::Field;
use crate::text::presets::{ItemKeys, PolicyForm};

use super::quantities::write_number;

/// The largest integer in a structured field. Parsers discard a whole field that contains a larger
/// one. No duration in seconds comes close.
const INTEGER_MAX: u64 = 999_999_999_999_999;

/// The space for the integer, comma and space that precede the list in Envoy's form.
const BEFORE_LIST_BYTES_MAX: usize = INTEGER_MAX.ilog10() as usize + 3;

/// A quota expressed as units per whole number of seconds, as the headers require.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AdvertisedQuota {
    units: u64,
    window_secs: Option<u64>,
}

impl AdvertisedQuota {
    #[inline]
    fn from_quota(quota: &Quota) -> Self {
        let units = quota.limit();
        let window = match quota {
            Quota::Bucket(bucket) => bucket.refill_time(),
            Quota::Sliding(sliding) => sliding.window(),
            Quota::Fixed(fixed) => fixed.window(),
            _ => return Self { units, window_secs: window_secs(quota) },
        };

        if window.get().is_multiple_of(SECOND) || units == UNLIMITED {
            return Self { units, window_secs: Some(window.get() / SECOND) };
        }
        Self::from_fractional_window(quota, window)
    }

    /// Scales the quota to the next whole second at which the units are whole too, because rounding
    /// only the window would understate the rate. The result is at least the quota, and so never
    /// less than the remaining units.
    ///
    /// If those numbers are too large, rounds the window up and the units down.
    fn from_fractional_window(quota: &Quota, window: Nanos) -> Self {
        let (rate_units, rate_span) = match quota {
            Quota::Bucket(bucket) => bucket.rate(),
            _ => (quota.limit(), window),
        };
        let numerator = u128::from(rate_units) * u128::from(SECOND);
        let denominator = u128::from(rate_span.get());

        // The fewest seconds in which the rate yields a whole number of units.
        let step = rate_span.get() / gcd(rate_span.get(), (numerator % denominator) as u64);
        let exact_secs = window.as_secs_ceil().next_multiple_of(step);
        let exact_units = numerator.saturating_mul(exact_secs.into()) / denominator;
        if exact_units.max(exact_secs.into()) <= INTEGER_MAX.into() {
            return Self { units: exact_units as u64, window_secs: Some(exact_secs) };
        }

        let secs = window.as_secs_ceil();
        let units = (numerator * u128::from(secs) / denominator).min(INTEGER_MAX.into());
        Self { units: units as u64, window_secs: Some(secs) }
    }
}

/// Writes the remaining units for [`Field::Remaining`], and otherwise the quota. Returns false if
/// unlimited.
///
/// Clients find a limit in the list of policies by its quota, so this must be the
/// [`AdvertisedQuota`].
pub(crate) fn write_units(
    field: Field,
    reading: &Reading,
    out: &mut impl Write,
) -> Result<bool, fmt::Error> {
    let units = if field == Field::Remaining {
        reading.remaining()
    } else {
        AdvertisedQuota::from_quota(&reading.quota).units
    };
    if units != UNLIMITED {
        write_number(units.min(INTEGER_MAX), out)?;
    }
    Ok(units != UNLIMITED)
}

/// Writes an item such as `"api";r=5;t=30`: the remaining units, and the seconds until there are
/// more. Returns false if the limit is unlimited.
pub(crate) fn write_item(
    keys: ItemKeys,
    limit: &Limit,
    reading: &Reading,
    out: &mut impl Write,
) -> Result<bool, fmt::Error> {
    if reading.remaining() == UNLIMITED {
        return Ok(false);
    }

    write_name(limit, out)?;
    write_parameter(keys.units, reading.remaining().min(INTEGER_MAX), out)?;
    if let NextUnit::After(after) = reading.next_unit() {
        write_parameter(keys.seconds, after.as_secs_ceil(), out)?;
    }
    Ok(true)
}

/// Writes a parameter such as `;r=5`.
fn write_parameter(key: u8, value: u64, out: &mut impl Write) -> fmt::Result {
    [';', key.into(), '='].into_iter().try_for_each(|c| out.write_char(c))?;
    write_number(value, out)
}

/// Writes the list of limits that have a window or cap concurrent requests, and returns false if
/// the list is empty.
///
/// The list ends before the first item that would exceed the maximum header size, because a
/// truncated item would invalidate the field.
pub(crate) fn write_policies<'a>(
    form: PolicyForm,
    limits: impl Iterator<Item = (&'a Limit, &'a Reading)>,
    out: &mut impl Write,
) -> Result<bool, fmt::Error> {
    let mut any = false;
    let mut byte_counter =
        ByteCounter(if form == PolicyForm::Envoy { BEFORE_LIST_BYTES_MAX } else { 0 });

    for (limit, reading) in limits {
        let AdvertisedQuota { units, window_secs } = AdvertisedQuota::from_quota(&reading.quota);
        let is_concurrent =
            matches!(reading.quota, Quota::Concurrent(_)) && form == PolicyForm::Named;
        if units == UNLIMITED || (window_secs.is_none() && !is_concurrent) {
            continue;
        }

        let item = PolicyItem {
            limit,
            quota: units.min(INTEGER_MAX),
            window_secs,
            is_concurrent,
            needs_separator: any,
        };
        item.write(form, &mut byte_counter)?;
        if byte_counter.0 > HEADER_VALUE_BYTES_MAX {
            break;
        }

        item.write(form, out)?;
        any = true;
    }
    Ok(any)
}

struct PolicyItem<'a> {
    limit: &'a Limit,
    quota: u64,
    window_secs: Option<u64>,
    is_concurrent: bool,
    needs_separator: bool,
}

impl PolicyItem<'_> {
    fn write(&self, form: PolicyForm, mut out: &mut dyn Write) -> fmt::Result {
        if self.needs_separator {
            out.write_str(", ")?;
        }

        match form {
            PolicyForm::Named => {
                write_name(self.limit, &mut out)?;
                write_parameter(b'q', self.quota, &mut out)?;
            }
            PolicyForm::Plain | PolicyForm::Envoy => write_number(self.quota, &mut out)?,
        }

        if let Some(window) = self.window_secs {
            write_parameter(b'w', window, &mut out)?;
        }
        if self.is_concurrent {
            out.write_str(";qu=\"concurrent-requests\"")?;
        }
        if form == PolicyForm::Envoy {
            out.write_str(";name=")?;
            write_name(self.limit, &mut out)?;
        }
        Ok(())
    }
}

struct ByteCounter(usize);

impl Write for ByteCounter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0 += text.len();
        Ok(())
    }
}

/// Writes the name in quotes. Valid names contain nothing that needs escaping.
fn write_name(limit: &Limit, out: &mut impl Write) -> fmt::Result {
    out.write_char('"')?;
    out.write_str(&limit.name)?;
    if !limit.window.is_empty() {
        out.write_char('.')?;
        out.write_str(&limit.window)?;
    }
    out.write_char('"')
}

/// Returns the seconds in which the whole quota is restored, rounded up, or `None` if the quota has
/// no window. Calendar periods have nominal lengths.
pub fn window_secs(quota: &Quota) -> Option<u64> {
    const DAY: u64 = 86_400;

    match quota {
        Quota::Bucket(bucket) => Some(bucket.refill_time().as_secs_ceil()),
        Quota::Sliding(sliding) => Some(sliding.window().as_secs_ceil()),
        Quota::Fixed(fixed) => Some(fixed.window().as_secs_ceil()),
        Quota::Calendar(calendar) => Some(match calendar.period() {
            Period::Day => DAY,
            Period::Week => 7 * DAY,
            Period::Month => 30 * DAY,
            Period::Quarter => 90 * DAY,
            Period::Year => 365 * DAY,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::quota::Align;

    use super::*;

    #[test]
    fn the_announced_rate_is_exact_in_the_shortest_window_that_holds_the_quota() {
        for units in [1, 2, 3, 7, 90, 100, 1_001, 250_000] {
            for millis in [1, 100, 333, 1_000, 1_500, 60_000, 3_600_000] {
                let window = Nanos::from_millis(millis);
                let buckets = [1, 5, 10, 150].map(|burst| Quota::bucket(units, window, burst));
                let windows =
                    [Quota::sliding(units, window), Quota::fixed(units, window, Align::Clock)];

                for quota in buckets.into_iter().chain(windows).map(Result::unwrap) {
                    let mut long_enough = (quota.limit() * millis).div_ceil(units * 1000)..;
                    let secs =
                        long_enough.find(|secs| (secs * 1000 * units).is_multiple_of(millis));
                    let units = secs.unwrap() * 1000 * units / millis;
                    assert_eq!(
                        AdvertisedQuota::from_quota(&quota),
                        AdvertisedQuota { units, window_secs: secs }
                    );
                }
            }
        }
    }

    #[test]
    fn a_rate_whose_exact_numbers_are_too_large_is_rounded_down() {
        let quota = Quota::bucket(2_000_000_000_000_001, Nanos::from_secs(100), 1).unwrap();
        let expected = AdvertisedQuota { units: 20_000_000_000_000, window_secs: Some(1) };
        assert_eq!(AdvertisedQuota::from_quota(&quota), expected);
    }
}
