//! Time zones, the boundaries of calendar windows, and parsing and formatting of times.
//!
//! This is the only module that uses `jiff`. The time zone database is bundled with the binary, so
//! nodes agree on it whatever their hosts have installed.

pub(crate) mod month;

use core::fmt::{self, Write};
use core::ops::RangeInclusive;
use jiff::civil::{Date, Weekday};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Span, Timestamp};

use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::time::{SECOND, UtcTime};

/// The exclusive upper bound for parsed times, in the year 2501.
const TIME_NANOS_MAX: u64 = 530 * 366 * 86_400 * SECOND;

/// Writes Unix seconds in the form `2024-05-03T15:28:20Z`.
pub(super) fn write_rfc3339(secs: u64, out: &mut impl Write) -> fmt::Result {
    write!(out, "{}", to_timestamp(secs))
}

/// Writes Unix seconds in the form `Fri, 03 May 2024 15:28:20 GMT`.
pub(super) fn write_http_date(secs: u64, out: &mut impl Write) -> fmt::Result {
    write!(out, "{}", to_timestamp(secs).strftime("%a, %d %b %Y %H:%M:%S GMT"))
}

fn to_timestamp(secs: u64) -> Timestamp {
    let secs = i64::try_from(secs).unwrap_or(i64::MAX);
    Timestamp::from_second(secs).unwrap_or(Timestamp::MAX)
}

/// Returns `None` if `text` is invalid, or the time is before 1970 or not below `TIME_NANOS_MAX`.
pub(super) fn parse_rfc3339(text: &str) -> Option<UtcTime> {
    let moment: Timestamp = text.parse().ok()?;
    let nanos = u64::try_from(moment.as_nanosecond()).ok()?;
    (nanos < TIME_NANOS_MAX).then(|| UtcTime::from_nanos(nanos))
}

/// Formats `at` as RFC 3339 in UTC, truncated to seconds.
pub fn format_time(at: UtcTime) -> String {
    let mut out = String::new();
    // Writing to a `String` cannot fail.
    let _ = write_rfc3339(at.as_nanos() / SECOND, &mut out);
    out
}

/// Parses an RFC 3339 time, or a date, which means midnight UTC.
pub fn parse_time(text: &str) -> Option<UtcTime> {
    let midnight = format!("{text}T00:00:00Z");
    parse_rfc3339(text).or_else(|| parse_rfc3339(&midnight))
}

/// An IANA time zone, such as `Europe/Berlin`.
#[derive(Clone, Debug)]
pub(super) struct Zone(TimeZone);

impl Zone {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        TimeZoneDatabase::bundled().get(name).ok().map(Self)
    }

    pub(super) fn names() -> Vec<String> {
        TimeZoneDatabase::bundled().available().map(|name| name.to_string()).collect()
    }
}

/// The point in a period at which a calendar window starts, in local time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Anchor {
    Hour(u8),
    /// Hour and minute.
    Minute(u8, u8),
    /// Monday is 1.
    Weekday(u8),
    /// The day of the month. A shorter month uses its last day.
    Day(u8),
    /// Month (January is 1) and day. A shorter month uses its last day.
    Date(u8, u8),
}

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

impl Anchor {
    pub(super) fn default_for(period: Period) -> Self {
        match period {
            Period::Day => Self::Hour(0),
            Period::Week => Self::Weekday(1),
            Period::Month => Self::Day(1),
            Period::Quarter | Period::Year => Self::Date(1, 1),
        }
    }

    pub(super) fn parse(period: Period, text: &str) -> Option<Self> {
        match period {
            Period::Day => match text.split_once(':') {
                None => parse_in_range(text, 0..=23).map(Self::Hour),
                Some((_, minute)) if minute.len() != 2 => None,
                Some((hour, minute)) => Some(Self::Minute(
                    parse_in_range(hour, 0..=23)?,
                    parse_in_range(minute, 0..=59)?,
                )),
            },
            Period::Week => {
                let index = WEEKDAYS.iter().position(|day| day.eq_ignore_ascii_case(text))?;
                Some(Self::Weekday(index as u8 + 1))
            }
            Period::Month => {
                parse_in_range(text, 1..=31).map(Self::Day).or_else(|| Self::parse_date(text))
            }
            // A bare number is rejected, because it could be a month or a day.
            Period::Quarter | Period::Year => Self::parse_date(text),
        }
    }

    /// Returns a text that is equal for anchors that give the same windows, and empty for the
    /// default.
    ///
    /// The text is part of counter keys, so its format must never change.
    pub(super) fn canonical_text(self, period: Period) -> String {
        let plain = match (self, period) {
            (Self::Minute(hour, 0), _) => Self::Hour(hour),
            (Self::Date(_, day), Period::Month) => Self::Day(day),
            (Self::Date(month, day), Period::Quarter) => Self::Date((month + 2) % 3 + 1, day),
            _ => self,
        };
        match plain {
            _ if plain == Self::default_for(period) => String::new(),
            Self::Hour(number) | Self::Weekday(number) | Self::Day(number) => number.to_string(),
            Self::Minute(hour, minute) => format!("{hour}:{minute:02}"),
            Self::Date(month, day) => format!("{month:02}-{day:02}"),
        }
    }

    /// Parses `15 March`, `March 15`, `2024-03-15`, `03-15` or `March`. The year is ignored.
    fn parse_date(text: &str) -> Option<Self> {
        // A leap year, so that February 29 is valid.
        const LEAP_YEAR: i16 = 2000;

        let (month, day) = match (text.split_once(' '), text.split_once('-')) {
            (Some((day, month)), _) if parse_month(month).is_some() => (parse_month(month)?, day),
            (Some((month, day)), _) => (parse_month(month)?, day),
            (None, Some((year, rest)))
                if year.len() == "YYYY".len() && rest.len() == "MM-DD".len() =>
            {
                let date: Date = text.parse().ok()?;
                return Some(Self::Date(date.month() as u8, date.day() as u8));
            }
            (None, Some((month, day))) => (parse_in_range(month, 1..=12)?, day),
            (None, None) => (parse_month(text)?, "1"),
        };

        let day = parse_in_range(day, 1..=31)?;
        Date::new(LEAP_YEAR, month as i8, day as i8).ok().map(|_| Self::Date(month, day))
    }
}

/// Parses a month's name or its first three letters. January is 1.
fn parse_month(name: &str) -> Option<u8> {
    let index = MONTHS.iter().position(|month| {
        month.eq_ignore_ascii_case(name) || month[..3].eq_ignore_ascii_case(name)
    })?;
    Some(index as u8 + 1)
}

fn parse_in_range(text: &str, range: RangeInclusive<u8>) -> Option<u8> {
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|number| is_digits && range.contains(number))
}

/// The current window starts at most this many periods after the one for today's date.
const PERIODS_AHEAD_MAX: i32 = 3;

/// Returns the start and end of the window that contains `now`, and the end of the next window.
///
/// An anchor that does not apply to `period` is ignored. Returns `None` if a boundary does not fit
/// a counter's `u32` of Unix seconds, which overflows in 2106.
pub(super) fn boundaries(
    zone: &Zone,
    period: Period,
    anchor: Anchor,
    now: UtcTime,
) -> Option<Boundaries> {
    let now_secs = i64::try_from(now.as_nanos() / SECOND).ok()?;
    let today = zone.0.to_datetime(Timestamp::from_second(now_secs).ok()?).date();
    let begins = |offset: i32| window_start(zone, period, anchor, today, offset);

    // Start in the past: depending on the anchor, today's window may not have opened yet.
    let mut offset = -2;
    let mut opens = begins(offset)?;
    let ends = loop {
        offset += 1;
        let next = begins(offset)?;
        if next > now_secs {
            break next;
        }
        if offset > PERIODS_AHEAD_MAX {
            return None;
        }
        opens = next;
    };

    // If the zone skipped a day, two windows start at the same instant. Skip the empty one.
    let mut next_ends = ends;
    while next_ends <= ends {
        offset += 1;
        next_ends = begins(offset)?;
    }

    let secs = |secs: i64| u32::try_from(secs.max(0)).ok();
    Some(Boundaries {
        opens_at: secs(opens)?,
        ends_at: secs(ends)?,
        next_ends_at: secs(next_ends)?,
    })
}

/// Returns when the window `offset` periods from `today` starts, in Unix seconds.
fn window_start(
    zone: &Zone,
    period: Period,
    anchor: Anchor,
    today: Date,
    offset: i32,
) -> Option<i64> {
    let date = match period {
        Period::Day => today.checked_add(Span::new().try_days(offset).ok()?).ok()?,
        Period::Week => first_day_of_week(anchor, today, offset)?,
        Period::Month => first_day_of_months(1, anchor, today, offset)?,
        Period::Quarter => first_day_of_months(3, anchor, today, offset)?,
        Period::Year => first_day_of_months(12, anchor, today, offset)?,
    };
    let (hour, minute) = match (period, anchor) {
        (Period::Day, Anchor::Hour(hour)) => (hour, 0),
        (Period::Day, Anchor::Minute(hour, minute)) => (hour, minute),
        _ => (0, 0),
    };

    // A local time in a DST gap moves forward by the length of the gap. A repeated local time
    // resolves to its first occurrence.
    let begins = date.at(hour as i8, minute as i8, 0, 0).to_zoned_datetime(zone.0.clone()).ok()?;
    Some(begins.timestamp().as_second())
}

fn first_day_of_week(anchor: Anchor, today: Date, offset: i32) -> Option<Date> {
    let weekday = if let Anchor::Weekday(weekday) = anchor { weekday } else { 1 };
    let weekday = Weekday::from_monday_one_offset(weekday as i8).ok()?;

    let back = i64::from(today.weekday().since(weekday));
    let days = i64::from(offset) * 7 - back;
    today.checked_add(Span::new().try_days(days).ok()?).ok()
}

/// Returns the first day of a window that lasts `months` months, `offset` windows from `today`.
fn first_day_of_months(months: i32, anchor: Anchor, today: Date, offset: i32) -> Option<Date> {
    let (month, day) = match anchor {
        Anchor::Day(day) => (1, day),
        Anchor::Date(month, day) => (month, day),
        _ => (1, 1),
    };

    let back = (i32::from(today.month()) - i32::from(month)).rem_euclid(months);
    let first = today.first_of_month();
    let first = first.checked_add(Span::new().try_months(offset * months - back).ok()?).ok()?;

    let day = (day as i8).min(first.days_in_month());
    Date::new(first.year(), first.month(), day).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_read_back_as_written() {
        let moment = parse_rfc3339("2024-05-03T15:28:20Z").unwrap();
        assert_eq!(moment, UtcTime::from_nanos(1_714_750_100 * SECOND));
        let mut text = String::new();
        write_rfc3339(1_714_750_100, &mut text).unwrap();
        assert_eq!(text, "2024-05-03T15:28:20Z");
        assert_eq!(parse_rfc3339("2024-05-03T17:28:20+02:00"), Some(moment));
    }

    #[test]
    fn invalid_times_are_refused_and_the_far_future_is_cut() {
        assert_eq!(parse_rfc3339("yesterday"), None);
        assert_eq!(parse_rfc3339("1969-12-31T23:59:59Z"), None);
        assert_eq!(parse_rfc3339("9999-01-01T00:00:00Z"), None);
        let mut text = String::new();
        write_rfc3339(u64::MAX, &mut text).unwrap();
        assert!(text.starts_with("9999-"), "{text}");
    }

    fn window(zone: &str, period: Period, anchor: &str, now: &str) -> [String; 3] {
        let anchor = Anchor::parse(period, anchor).unwrap_or(Anchor::default_for(period));
        let zone = Zone::from_name(zone).unwrap();
        let at = boundaries(&zone, period, anchor, parse_rfc3339(now).unwrap()).unwrap();
        [at.opens_at, at.ends_at, at.next_ends_at].map(|secs| {
            let mut out = String::new();
            write_rfc3339(secs.into(), &mut out).unwrap();
            out
        })
    }

    #[test]
    fn months_begin_on_the_anchor_or_on_the_last_day() {
        let month = |anchor, now| window("UTC", Period::Month, anchor, now);
        assert_eq!(
            month("", "2024-05-03T15:28:20Z"),
            ["2024-05-01T00:00:00Z", "2024-06-01T00:00:00Z", "2024-07-01T00:00:00Z"]
        );
        assert_eq!(
            month("31", "2024-02-28T23:59:59Z"),
            ["2024-01-31T00:00:00Z", "2024-02-29T00:00:00Z", "2024-03-31T00:00:00Z"]
        );
        assert_eq!(
            month("31", "2024-02-29T00:00:00Z"),
            ["2024-02-29T00:00:00Z", "2024-03-31T00:00:00Z", "2024-04-30T00:00:00Z"]
        );
        assert_eq!(
            month("15", "2023-12-14T23:59:59Z"),
            ["2023-11-15T00:00:00Z", "2023-12-15T00:00:00Z", "2024-01-15T00:00:00Z"]
        );
    }

    #[test]
    fn days_and_weeks_follow_the_clocks_of_their_zone() {
        // In Berlin the clocks went forward in the night to 31 March 2024.
        assert_eq!(
            window("Europe/Berlin", Period::Day, "", "2024-03-30T23:30:00Z"),
            ["2024-03-30T23:00:00Z", "2024-03-31T22:00:00Z", "2024-04-01T22:00:00Z"]
        );
        assert_eq!(
            window("Europe/Berlin", Period::Day, "6", "2024-03-31T03:59:59Z"),
            ["2024-03-30T05:00:00Z", "2024-03-31T04:00:00Z", "2024-04-01T04:00:00Z"]
        );
        assert_eq!(
            window("UTC", Period::Week, "", "2024-05-03T15:28:20Z"),
            ["2024-04-29T00:00:00Z", "2024-05-06T00:00:00Z", "2024-05-13T00:00:00Z"]
        );
        assert_eq!(
            window("UTC", Period::Week, "Saturday", "2024-05-03T15:28:20Z"),
            ["2024-04-27T00:00:00Z", "2024-05-04T00:00:00Z", "2024-05-11T00:00:00Z"]
        );
        // Samoa skipped 30 December 2011.
        assert_eq!(
            window("Pacific/Apia", Period::Day, "", "2011-12-29T12:00:00Z"),
            ["2011-12-29T10:00:00Z", "2011-12-30T10:00:00Z", "2011-12-31T10:00:00Z"]
        );
    }

    #[test]
    fn anchors_are_times_and_dates_that_exist() {
        for text in ["april 6", "6 April", "APR 06", "04-06", "4-6", "2023-04-06"] {
            assert_eq!(Anchor::parse(Period::Year, text), Some(Anchor::Date(4, 6)), "{text}");
        }
        assert_eq!(Anchor::parse(Period::Quarter, "feb"), Some(Anchor::Date(2, 1)));
        for text in "|4|april 31|02-30|13-01|2023-02-29|april |é|13:40|april may|-4".split('|') {
            assert_eq!(Anchor::parse(Period::Year, text), None, "{text}");
        }
        assert_eq!(Anchor::parse(Period::Day, "9:05"), Some(Anchor::Minute(9, 5)));
        for text in ["24:00", "13:60", "13:4", ":40", "13:+4", "13:40:00", "april"] {
            assert_eq!(Anchor::parse(Period::Day, text), None, "{text}");
        }
    }

    #[test]
    fn a_minute_that_the_clocks_skip_or_repeat_begins_one_window() {
        let day = |now| window("Europe/Berlin", Period::Day, "02:30", now);
        assert_eq!(
            day("2024-03-31T01:29:59Z"),
            ["2024-03-30T01:30:00Z", "2024-03-31T01:30:00Z", "2024-04-01T00:30:00Z"]
        );
        assert_eq!(
            day("2024-10-27T01:10:00Z"),
            ["2024-10-27T00:30:00Z", "2024-10-28T01:30:00Z", "2024-10-29T01:30:00Z"]
        );
    }

    /// Iterates over the days around `now`, and checks whether a window begins on each.
    fn plain(zone: &Zone, period: Period, anchor: Anchor, now: i64) -> [i64; 3] {
        let (months, reach) = match period {
            Period::Day => (0, 4),
            Period::Month => (1, 70),
            Period::Quarter => (3, 190),
            _ => (12, 740),
        };
        let begins = |date: Date| match anchor {
            Anchor::Minute(hour, minute) => Some(date.at(hour as i8, minute as i8, 0, 0)),
            Anchor::Date(month, day) if (date.month() - month as i8) % months == 0 => {
                let is_last = date.tomorrow().unwrap().day() == 1;
                let is_it = date.day() == day as i8 || (is_last && date.day() < day as i8);
                is_it.then(|| date.at(0, 0, 0, 0))
            }
            _ => None,
        };
        let mut all: Vec<i64> = (-reach..=reach)
            .map(|days| Timestamp::from_second(now + days * 86_400).unwrap())
            .filter_map(|at| begins(TimeZone::UTC.to_datetime(at).date()))
            .map(|civil| zone.0.to_timestamp(civil).unwrap().as_second())
            .collect();
        all.dedup();
        let open = all.iter().rposition(|at| *at <= now).unwrap();
        [all[open], all[open + 1], all[open + 2]]
    }

    #[test]
    fn windows_agree_with_a_walk_through_the_days_in_every_zone() {
        let mut state = 41_u64;
        let mut below = |end: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 31) % end
        };
        let mut names = Zone::names();
        names.sort();
        for name in names {
            let zone = Zone::from_name(&name).unwrap();
            for period in [Period::Day, Period::Day, Period::Month, Period::Quarter, Period::Year] {
                let day = [1, 28, 29, 30, 31, 1 + below(31)][below(6) as usize];
                let anchor = match period {
                    Period::Day => Anchor::Minute(below(24) as u8, below(60) as u8),
                    _ => Anchor::Date(1 + below(12) as u8, day as u8),
                };
                // From 1975 to 2102, and often around a change of the clocks.
                let mut now = 160_000_000 + below(4_000_000_000) as i64;
                let change = zone.0.following(Timestamp::from_second(now).unwrap()).next();
                if let Some(change) = change.filter(|_| below(2) == 0) {
                    now = change.timestamp().as_second() - 86_400 + below(2 * 86_400) as i64;
                }
                let expected = plain(&zone, period, anchor, now);
                for now in [now, expected[0], expected[1] - 1] {
                    let utc = UtcTime::from_nanos(now as u64 * SECOND);
                    let at = boundaries(&zone, period, anchor, utc).unwrap();
                    let found = [at.opens_at, at.ends_at, at.next_ends_at].map(i64::from);
                    assert_eq!(found, expected, "{name} {period:?} {anchor:?} {now}");
                    tollkeeper_engine::quota::Quota::calendar(1, period, at).unwrap();
                }
            }
        }
    }

    #[test]
    fn the_open_window_contains_now_and_the_next_one_follows() {
        for zone in ["UTC", "America/Sao_Paulo", "Asia/Kathmandu", "Australia/Lord_Howe"] {
            let zone = Zone::from_name(zone).unwrap();
            for (period, anchors) in
                [(Period::Day, 0..24), (Period::Week, 1..8), (Period::Month, 1..32)]
            {
                for anchor in anchors {
                    let anchor = match period {
                        Period::Day => Anchor::Hour(anchor),
                        Period::Week => Anchor::Weekday(anchor),
                        _ => Anchor::Day(anchor),
                    };
                    for step in 0..60u64 {
                        let secs = 1_500_000_000 + step * 7 * 86_311;
                        let now = UtcTime::from_nanos(secs * SECOND);
                        let at = boundaries(&zone, period, anchor, now).unwrap();
                        assert!(u64::from(at.opens_at) <= secs && secs < u64::from(at.ends_at));
                        let last = UtcTime::from_nanos(u64::from(at.ends_at) * SECOND - 1);
                        assert_eq!(boundaries(&zone, period, anchor, last), Some(at));
                        let next = UtcTime::from_nanos(u64::from(at.ends_at) * SECOND);
                        let after = boundaries(&zone, period, anchor, next).unwrap();
                        assert_eq!((after.opens_at, after.ends_at), (at.ends_at, at.next_ends_at));
                    }
                }
            }
        }
        let far = UtcTime::from_nanos(u64::MAX);
        let zone = Zone::from_name("UTC").unwrap();
        assert_eq!(boundaries(&zone, Period::Day, Anchor::Hour(0), far), None);
    }
}
