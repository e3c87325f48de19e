//! Writes limits as structured fields (RFC 9651), as the IETF's drafts on rate limit headers have
//! them.

use core::fmt::{self, Write};

use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::kinds::{Fill, NextUnit, Period, UNLIMITED};
use tollkeeper_engine::quota::Quota;

use crate::maxima::HEADER_VALUE_BYTES_MAX;
use crate::text::field::Field;
use crate::text::presets::{ItemKeys, PolicyForm};

use super::limit::Limit;

/// The largest integer of a structured field. A parser drops a whole field that has a larger one.
/// No time in seconds comes near it.
const INTEGER_MAX: u64 = 999_999_999_999_999;

/// The most bytes before a list of the form [`PolicyForm::Envoy`]: an integer, a comma and a space.
const BEFORE_LIST_BYTES_MAX: usize = INTEGER_MAX.ilog10() as usize + 3;

/// The units that remain if `field` names them, or else the quota.
pub(crate) fn write_units(
    field: Field,
    reading: &Reading,
    out: &mut impl Write,
) -> Result<bool, fmt::Error> {
    let units = if field == Field::Remaining { reading.remaining() } else { reading.limit() };
    if units != UNLIMITED {
        write!(out, "{}", units.min(INTEGER_MAX))?;
    }
    Ok(units != UNLIMITED)
}

/// `"name";r=50;t=30`: the units that remain, and the seconds until there are more.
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
    write!(out, ";{}={}", char::from(keys.units), reading.remaining().min(INTEGER_MAX))?;
    if let NextUnit::After(after) = reading.next_unit() {
        write!(out, ";{}={}", char::from(keys.seconds), after.as_secs_ceil())?;
    }
    Ok(true)
}

/// A list of all limits that have a window, or that limit concurrent requests. It ends before the
/// first one that does not fit a header, because a list that is cut within an item is invalid.
pub(crate) fn write_policies<'a>(
    form: PolicyForm,
    limits: impl Iterator<Item = (&'a Limit, &'a Reading)>,
    out: &mut impl Write,
) -> Result<bool, fmt::Error> {
    let mut any = false;
    let mut length = Length(if form == PolicyForm::Envoy { BEFORE_LIST_BYTES_MAX } else { 0 });
    for (limit, reading) in limits {
        let window = window_secs(&reading.quota);
        let at_once = matches!(reading.quota, Quota::Concurrent(_)) && form == PolicyForm::Named;
        if reading.limit() == UNLIMITED || (window.is_none() && !at_once) {
            continue;
        }
        let quota = reading.limit().min(INTEGER_MAX);
        let write_policy = |mut out: &mut dyn Write| {
            if any {
                out.write_str(", ")?;
            }
            match form {
                PolicyForm::Named => {
                    write_name(limit, &mut out)?;
                    write!(out, ";q={quota}")?;
                }
                PolicyForm::Plain | PolicyForm::Envoy => write!(out, "{quota}")?,
            }
            if let Some(window) = window {
                write!(out, ";w={window}")?;
            }
            if at_once {
                out.write_str(";qu=\"concurrent-requests\"")?;
            }
            if form == PolicyForm::Envoy {
                out.write_str(";name=")?;
                write_name(limit, &mut out)?;
            }
            Ok(())
        };
        write_policy(&mut length)?;
        if length.0 > HEADER_VALUE_BYTES_MAX {
            break;
        }
        write_policy(out)?;
        any = true;
    }
    Ok(any)
}

/// Counts the bytes that are written.
struct Length(usize);

impl Write for Length {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0 += text.len();
        Ok(())
    }
}

/// Names contain nothing that needs an escape.
fn write_name(limit: &Limit, out: &mut impl Write) -> fmt::Result {
    match &*limit.window {
        "" => write!(out, "\"{}\"", limit.name),
        window => write!(out, "\"{}.{window}\"", limit.name),
    }
}

/// The seconds in which the whole quota returns, rounded up. For a bucket it is the time from empty
/// to full, for a calendar month 30 days, for a quarter 90, and for a year 365.
pub fn window_secs(quota: &Quota) -> Option<u64> {
    match quota {
        Quota::Bucket(bucket) => {
            let empty = quota.charged(Fill::Bucket { backlog: 0 }, bucket.burst());
            quota.full_after(empty).map(|span| span.as_secs_ceil())
        }
        Quota::Sliding(sliding) => Some(sliding.window().as_secs_ceil()),
        Quota::Fixed(fixed) => Some(fixed.window().as_secs_ceil()),
        Quota::Calendar(calendar) => Some(match calendar.period() {
            Period::Day => 86_400,
            Period::Week => 7 * 86_400,
            Period::Month => 30 * 86_400,
            Period::Quarter => 90 * 86_400,
            Period::Year => 365 * 86_400,
        }),
        _ => None,
    }
}
