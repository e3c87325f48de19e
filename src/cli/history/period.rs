//! Converts the short forms of `--from` and `--to` into the timestamps that servers accept. No I/O.
//!
//! Times without an offset are in UTC, as are all times that `history` prints.

use crate::engine::time::{SECOND, UtcTime};
use crate::policy::{parse_duration, parse_time};

const DAY_NANOS: u64 = 86_400 * SECOND;

/// Parses a short form: `14:03`, `2027-01-02 14:03`, or a duration before `now` such as `10min`.
///
/// A time of day is its first occurrence after `start`, or without `start` its latest occurrence.
pub(super) fn parse_short_time(
    text: &str,
    start: Option<UtcTime>,
    now: UtcTime,
) -> Option<UtcTime> {
    if let Ok(ago) = parse_duration(text) {
        return Some(UtcTime::from_nanos(now.as_nanos().saturating_sub(ago.get())));
    }
    if let Some((date, time)) = text.split_once([' ', 'T']) {
        return parse_date_and_time(date, time);
    }

    let time_of_day = parse_date_and_time("1970-01-01", text)?.as_nanos();
    let after = start.map_or(now.as_nanos().saturating_sub(DAY_NANOS), UtcTime::as_nanos);
    let same_day = after - after % DAY_NANOS + time_of_day;
    Some(UtcTime::from_nanos(if same_day > after { same_day } else { same_day + DAY_NANOS }))
}

fn parse_date_and_time(date: &str, time: &str) -> Option<UtcTime> {
    let (hour, rest) = time.split_once(':')?;
    parse_time(&format!("{date}T{hour:0>2}:{rest}Z"))
}

#[cfg(test)]
mod tests {
    use crate::policy::format_time;

    use super::*;

    fn parse(text: &str, start: Option<&str>) -> Option<String> {
        let now = parse_time("2027-01-03T14:05:00Z").unwrap();
        parse_short_time(text, start.and_then(parse_time), now).map(format_time)
    }

    #[test]
    fn short_forms_are_in_utc_and_in_the_past() {
        for (text, time) in [
            ("14:03", "2027-01-03T14:03:00Z"),
            ("14:05", "2027-01-03T14:05:00Z"),
            ("14:06", "2027-01-02T14:06:00Z"),
            ("9:03:30", "2027-01-03T09:03:30Z"),
            ("2027-01-02 14:03", "2027-01-02T14:03:00Z"),
            ("2027-01-02T14:03:09", "2027-01-02T14:03:09Z"),
            ("10min", "2027-01-03T13:55:00Z"),
            ("2 hours", "2027-01-03T12:05:00Z"),
            ("99999day", "1970-01-01T00:00:00Z"),
        ] {
            assert_eq!(parse(text, None).as_deref(), Some(time), "{text}");
        }
        for text in ["", "14", "25:00", "14:3", "-5min", "yesterday", "2027-02-30 14:03"] {
            assert_eq!(parse(text, None), None, "{text}");
        }
    }

    #[test]
    fn the_end_of_a_period_follows_its_start() {
        let end = |text, start| parse(text, Some(start)).unwrap();
        assert_eq!(end("14:10", "2027-01-03T14:03:00Z"), "2027-01-03T14:10:00Z");
        assert_eq!(end("00:10", "2026-12-30T23:50:00Z"), "2026-12-31T00:10:00Z");
    }
}
