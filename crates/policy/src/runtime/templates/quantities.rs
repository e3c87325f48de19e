//! Formats the numbers and times that placeholders show.
//!
//! A [`Field`] selects a number from a [`Reading`], and its format. If a quota refills in 1.25
//! seconds, `reset_s` is `2`, `reset_ms` is `1250` and `reset_go` is `1.25s`.

use core::fmt::{self, Write};

use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::kinds::{Fill, NextUnit, UNLIMITED, finite};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, Now};

use crate::datetime;
use crate::text::field::{Field, TimeFormat};

const NANOS_PER_MILLI: u64 = 1_000_000;

const MILLIS_PER_MINUTE: u64 = 60_000;

impl Field {
    /// Returns the value of a field that [is an integer](Self::is_integer), or `None` if `reading`
    /// has no such value. An unlimited number is absent.
    #[inline(always)]
    pub(crate) fn integer(self, reading: &Reading, now: Now) -> Option<u64> {
        match self {
            Self::Limit => finite(reading.limit()),
            Self::Remaining => finite(reading.remaining()),
            Self::Used => used(reading).and_then(finite),
            Self::Cost => Some(reading.cost),
            Self::Reset(time_format) | Self::Next(time_format) => {
                Some(time_format.integer(self.duration(reading)?, now))
            }
            Self::Rate(_) => None,
        }
    }

    /// Returns the duration that a time field shows.
    #[inline(always)]
    fn duration(self, reading: &Reading) -> Option<Nanos> {
        match self {
            Self::Reset(_) if reading.limit() != UNLIMITED => reading.refilled_after(),
            Self::Next(_) if let NextUnit::After(after) = reading.next_unit() => Some(after),
            _ => None,
        }
    }

    /// Writes this field of `reading`. Returns false, and writes nothing, if the field has no
    /// value.
    pub(crate) fn write(
        self,
        reading: &Reading,
        now: Now,
        out: &mut impl Write,
    ) -> Result<bool, fmt::Error> {
        let written = match (self, &reading.quota) {
            (Self::Rate(time), Quota::Bucket(bucket)) => {
                let (units, window) = bucket.rate();
                let thousandths = u128::from(units) * u128::from(time.get()) * 1000;
                Some(write_thousandths(thousandths / u128::from(window.get()), out))
            }
            (Self::Reset(time_format) | Self::Next(time_format), _) => {
                self.duration(reading).map(|after| time_format.write(after, now, out))
            }
            _ => self.integer(reading, now).map(|number| write_number(number, out)),
        };
        Ok(written.transpose()?.is_some())
    }
}

/// Writes a number in decimal, without the overhead of `write!`.
#[inline]
pub(crate) fn write_number(number: u64, out: &mut impl Write) -> fmt::Result {
    out.write_str(itoa::Buffer::new().format(number))
}

fn used(reading: &Reading) -> Option<u64> {
    match reading.fill {
        Fill::Bucket { .. } => Some(reading.limit().saturating_sub(reading.remaining())),
        fill => fill.used(),
    }
}

impl TimeFormat {
    /// Returns the duration `after`, or the time that is `after` from `now`, in the smallest unit
    /// that this format shows. Rounds up, so that a client never retries too early.
    #[inline(always)]
    pub(crate) fn integer(self, after: Nanos, now: Now) -> u64 {
        let at = now.utc.after(after);
        match self {
            Self::Seconds => after.as_secs_ceil(),
            Self::Epoch | Self::Rfc3339 | Self::HttpDate => at.as_secs_ceil(),
            Self::Millis | Self::Decimal | Self::Go => after.get().div_ceil(NANOS_PER_MILLI),
            Self::EpochMillis | Self::EpochDecimal => at.as_nanos().div_ceil(NANOS_PER_MILLI),
        }
    }

    /// Writes the result of [`Self::integer`] in this format.
    pub(crate) fn write(self, after: Nanos, now: Now, out: &mut impl Write) -> fmt::Result {
        let value = self.integer(after, now);
        match self {
            Self::Seconds | Self::Millis | Self::Epoch | Self::EpochMillis => {
                write_number(value, out)
            }
            Self::Decimal | Self::EpochDecimal => write_thousandths(value.into(), out),
            Self::Rfc3339 => datetime::write_rfc3339(value, out),
            Self::Go => write_go_duration(value, out),
            Self::HttpDate => datetime::write_http_date(value, out),
        }
    }
}

/// Writes a duration as Go's `Duration.String` does, such as `250ms` or `6m0s`.
fn write_go_duration(millis: u64, out: &mut impl Write) -> fmt::Result {
    if (1..1000).contains(&millis) {
        return write!(out, "{millis}ms");
    }

    let minutes = millis / MILLIS_PER_MINUTE;
    let hours = minutes / 60;
    if hours > 0 {
        write!(out, "{hours}h")?;
    }
    if minutes > 0 {
        write!(out, "{}m", minutes % 60)?;
    }
    write_thousandths((millis % MILLIS_PER_MINUTE).into(), out)?;
    out.write_char('s')
}

/// Writes `thousandths / 1000` as a decimal without trailing zeros.
fn write_thousandths(thousandths: u128, out: &mut impl Write) -> fmt::Result {
    write!(out, "{}", thousandths / 1000)?;
    match thousandths % 1000 {
        0 => Ok(()),
        rest if rest % 100 == 0 => write!(out, ".{}", rest / 100),
        rest if rest % 10 == 0 => write!(out, ".{:02}", rest / 10),
        rest => write!(out, ".{rest:03}"),
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::charge::Effect;
    use tollkeeper_engine::time::UtcTime;

    use super::*;

    #[test]
    fn a_rate_is_exact_in_its_own_unit_and_never_too_high_in_others() {
        for (units, window, shown) in [
            (50, 1, ["50", "3000", "180000", "4320000"]),
            (100, 60, ["1.666", "100", "6000", "144000"]),
            (10, 86_400, ["0", "0.006", "0.416", "10"]),
        ] {
            let reading = Reading {
                max_delay: Default::default(),
                quota: Quota::bucket(units, Nanos::from_secs(window), 1).unwrap(),
                fill: Fill::Bucket { backlog: 0 },
                cost: 1,
                fits: true,
                is_drained: false,
                effect: Effect::Enforce,
            };
            for (field, expected) in
                ["rate_s", "rate_min", "rate_hour", "rate_day"].into_iter().zip(shown)
            {
                let mut out = String::new();
                let field = Field::from_name(field).unwrap();
                assert!(field.write(&reading, Now::default(), &mut out).unwrap());
                assert_eq!(out, expected);
            }
        }
    }

    #[test]
    fn a_date_in_a_header_is_rounded_up() {
        let mut out = String::new();
        let now = Now { utc: UtcTime::from_nanos(1_714_750_100_000_000_001), ..Now::default() };
        TimeFormat::HttpDate.write(Nanos::ZERO, now, &mut out).unwrap();
        assert_eq!(out, "Fri, 03 May 2024 15:28:21 GMT");
    }

    #[test]
    fn durations_are_written_as_go_does() {
        for (millis, expected) in [
            (0, "0s"),
            (1, "1ms"),
            (17, "17ms"),
            (1_000, "1s"),
            (1_500, "1.5s"),
            (1_050, "1.05s"),
            (1_005, "1.005s"),
            (360_000, "6m0s"),
            (3_600_000, "1h0m0s"),
            (90_061_000, "25h1m1s"),
        ] {
            let mut out = String::new();
            write_go_duration(millis, &mut out).unwrap();
            assert_eq!(out, expected);
        }
    }
}
