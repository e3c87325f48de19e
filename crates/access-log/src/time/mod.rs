//! Parses timestamps and durations as gateways, databases and spreadsheets write them, without
//! being told the format.

pub(crate) mod zones;

use jiff::civil::DateTime;
use tollkeeper_engine::time::SECOND;

use crate::error::LineError;

use zones::Zone;

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// 2100-01-01 UTC. Later times are rejected, so that sums of times cannot overflow.
const NANOS_MAX: u64 = 4_102_444_800 * SECOND;

/// The start of 1991, the year of the first public web server. An earlier time was probably
/// misread.
const PLAUSIBLE_NANOS_MIN: u64 = 662_688_000 * SECOND;

/// No zone is further from UTC.
const OFFSET_HOURS_MAX: u64 = 14;

const DAY_MAX: u64 = 31;

const MONTH_MAX: u64 = 12;

/// One year, in nanoseconds.
const DURATION_MAX: u64 = 366 * 86_400 * SECOND;

pub(super) const MILLISECOND: u64 = 1_000_000;
pub(super) const MICROSECOND: u64 = 1_000;
pub(super) const NANOSECOND: u64 = 1;

const FRACTION_DIGITS: usize = 9;

/// The interpretation of a date such as `01/02/2027`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DateOrder {
    DayFirst,
    MonthFirst,
}

#[derive(Clone, Copy)]
pub(super) struct LogTime {
    /// Nanoseconds since the Unix epoch.
    pub(super) nanos: u64,
    /// The resolution of the logged time: 60, 1, or 0 if finer than a second.
    pub(super) resolution_secs: u8,
    /// Whether UTC was assumed because neither the log nor the user gave a zone.
    pub(super) lacks_zone: bool,
}

impl LogTime {
    pub(super) fn is_plausible(self) -> bool {
        self.nanos >= PLAUSIBLE_NANOS_MIN
    }
}

struct TimeOfDay {
    hour: u64,
    minute: u64,
    second: Option<u64>,
    billionths: Option<u64>,
}

impl TimeOfDay {
    fn resolution_secs(&self) -> u8 {
        match (self.second, self.billionths) {
            (None, _) => 60,
            (Some(_), None) => 1,
            (Some(_), Some(_)) => 0,
        }
    }
}

struct Date {
    /// `None` if the year follows the time of day, as in `Sun Dec 27 08:00:00 2026`.
    year: Option<u64>,
    month: u64,
    day: u64,
}

/// A timestamp parser for one file.
pub(super) struct TimeReader {
    /// The zone of times that have none.
    zone: Option<Zone>,
    /// The order of ambiguous numeric dates. Unless the user gave it, the first such date decides.
    order: Option<DateOrder>,
    is_month_first_confirmed: bool,
    /// The last two distinct texts and their results, since consecutive lines often repeat a time.
    recent: [(Vec<u8>, Option<LogTime>); 2],
}

/// Parses a Unix time, in the largest unit from seconds to nanoseconds that puts it before 2100.
fn parse_unix_time(text: &[u8]) -> Option<LogTime> {
    let mut scanner = Scanner::new(text);
    let count = scanner.number()?;
    let fraction = scanner.fraction();
    if !scanner.rest.is_empty() {
        return None;
    }

    let units = [SECOND, MILLISECOND, MICROSECOND, NANOSECOND];
    let unit = units.into_iter().find(|unit| count < NANOS_MAX / unit)?;
    let resolution_secs = u8::from(unit == SECOND && fraction.is_none());
    Some(LogTime {
        nanos: to_nanos(count, fraction.unwrap_or(0), unit)?,
        resolution_secs,
        lacks_zone: false,
    })
}

/// Rewrites `YYYYMMDDhhmmss` with separators. Read as a Unix time, the number would fall in 1970.
fn expand_compact_time(text: &[u8]) -> Option<String> {
    let has_length = text.len() == "YYYYMMDDhhmmss".len();
    if !has_length || !text.starts_with(b"20") || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let digits = str::from_utf8(text).ok()?;
    let [year, month, day, hour, minute, second] =
        [2, 4, 6, 8, 10, 12].map(|at| &digits[at..at + 2]);
    Some(format!("20{year}-{month}-{day} {hour}:{minute}:{second}"))
}

impl TimeReader {
    pub(super) fn new(zone: Option<Zone>, order: Option<DateOrder>) -> Self {
        Self { zone, order, is_month_first_confirmed: false, recent: Default::default() }
    }

    /// Returns whether dates were read month first without any date confirming that order.
    pub(super) fn has_guessed_date_order(&self) -> bool {
        self.order == Some(DateOrder::MonthFirst) && !self.is_month_first_confirmed
    }

    pub(super) fn read(&mut self, text: &[u8]) -> Result<LogTime, LineError> {
        if let Some((_, Some(log_time))) = self.recent.iter().find(|(recent, _)| recent == text) {
            return Ok(*log_time);
        }

        let log_time = if let Some(expanded) = expand_compact_time(text) {
            self.read_date_and_time(&mut Scanner::new(expanded.as_bytes()))?
        } else if let Some(log_time) = parse_unix_time(text) {
            log_time
        } else {
            self.read_date_and_time(&mut Scanner::new(text))?
        };

        self.recent.swap(0, 1);
        let (last_text, last_time) = &mut self.recent[0];
        text.clone_into(last_text);
        *last_time = Some(log_time);
        Ok(log_time)
    }

    fn read_date_and_time(&mut self, scanner: &mut Scanner<'_>) -> Result<LogTime, LineError> {
        let mut date = self.read_date(scanner)?;
        let time_of_day = read_time_of_day(scanner).ok_or(LineError::Time)?;
        let zone_name = scanner.word();
        scanner.skip_spaces();
        if date.year.is_none() {
            date.year = scanner.number();
            scanner.skip_spaces();
        }
        let civil = to_civil(&date, &time_of_day).ok_or(LineError::Time)?;

        let zone = self.read_zone(zone_name, scanner, civil)?;
        let time = zone.as_ref().unwrap_or(&Zone::UTC).timestamp(civil).ok_or(LineError::Time)?;
        let seconds = u64::try_from(time.as_second()).map_err(|_| LineError::Time)?;
        let nanos = to_nanos(seconds, time_of_day.billionths.unwrap_or(0), SECOND);
        Ok(LogTime {
            nanos: nanos.filter(|nanos| *nanos < NANOS_MAX).ok_or(LineError::Time)?,
            resolution_secs: time_of_day.resolution_secs(),
            lacks_zone: zone.is_none(),
        })
    }

    /// Reads the offset that follows, or resolves the zone `name`. Returns `None` if neither the
    /// text nor the user gives a zone.
    fn read_zone(
        &self,
        name: &[u8],
        scanner: &mut Scanner<'_>,
        civil: DateTime,
    ) -> Result<Option<Zone>, LineError> {
        match scanner.rest {
            [b'+' | b'-', ..] if !name.contains(&b'/') => {
                let zone = read_offset(scanner).and_then(Zone::fixed);
                // Go, Java and JavaScript append a zone name to the offset.
                let is_at_end = matches!(scanner.rest, [] | [b' ' | b'[' | b']', ..])
                    && !scanner.rest.contains(&b':');
                zone.filter(|_| is_at_end).map(Some).ok_or(LineError::Time)
            }
            b"" | b"]" if name.is_empty() => Ok(self.zone.clone()),
            b"" | b"]" | b"[UTC]" | b"[GMT]" | b"[Etc/UTC]" => {
                Zone::from_name(name, civil, self.zone.as_ref())
                    .map(Some)
                    .ok_or(LineError::UnknownZone)
            }
            _ => Err(LineError::Time),
        }
    }

    fn read_date(&mut self, scanner: &mut Scanner<'_>) -> Result<Date, LineError> {
        scanner.take_while(|byte| b" [".contains(byte));
        // Skip a leading weekday.
        let mut after_word = Scanner::new(scanner.rest);
        if parse_month(after_word.take_while(u8::is_ascii_alphabetic)).is_none() {
            *scanner = after_word;
        }

        let mut parts = [0; 3];
        let mut month_name_index = None;
        let mut has_dots = false;
        for index in 0..parts.len() {
            let separator = scanner.take_while(|byte| b" ,./-".contains(byte));
            has_dots |= separator == b".";
            let is_at_time_of_day = separator == b" " && starts_with_time_of_day(scanner.rest);
            if index == 2 && is_at_time_of_day {
                let date = Date { year: None, month: parts[0], day: parts[1] };
                return if month_name_index == Some(0) { Ok(date) } else { Err(LineError::Time) };
            }

            let part = match scanner.take_while(u8::is_ascii_alphabetic) {
                [] => scanner.number(),
                word => {
                    month_name_index = Some(index);
                    parse_month(word)
                }
            };
            parts[index] = part.ok_or(LineError::Time)?;
            skip_ordinal_suffix(scanner);
        }

        // Text without a time of day is no timestamp, and must not decide the date order.
        read_time_of_day(&mut Scanner::new(scanner.rest)).ok_or(LineError::Time)?;

        let [first, second, third] = parts;
        if first > DAY_MAX {
            return Ok(Date { year: Some(first), month: second, day: third });
        }

        let order = match month_name_index {
            Some(1) => DateOrder::DayFirst,
            Some(_) => DateOrder::MonthFirst,
            None if has_dots => DateOrder::DayFirst,
            None => self.resolve_date_order(first)?,
        };
        self.is_month_first_confirmed |= second > MONTH_MAX;

        let year = Some(if third < 100 { third + 2000 } else { third });
        Ok(match order {
            DateOrder::DayFirst => Date { year, month: second, day: first },
            DateOrder::MonthFirst => Date { year, month: first, day: second },
        })
    }

    /// Returns the order of a numeric date. Fails if the day must be first, but earlier dates were
    /// read month first.
    fn resolve_date_order(&mut self, first_number: u64) -> Result<DateOrder, LineError> {
        if first_number <= MONTH_MAX {
            return Ok(*self.order.get_or_insert(DateOrder::MonthFirst));
        }
        match self.order.get_or_insert(DateOrder::DayFirst) {
            DateOrder::DayFirst => Ok(DateOrder::DayFirst),
            DateOrder::MonthFirst => Err(LineError::DayFirst),
        }
    }
}

fn parse_month(word: &[u8]) -> Option<u64> {
    let start = word.get(..3)?;
    let index = MONTHS.iter().position(|month| start.eq_ignore_ascii_case(month.as_bytes()))?;
    Some(index as u64 + 1)
}

fn to_civil(date: &Date, time_of_day: &TimeOfDay) -> Option<DateTime> {
    let second = match time_of_day.second {
        // `jiff` cannot represent a leap second.
        Some(60) => 59,
        second => second.unwrap_or(0),
    };

    let year = date.year?.try_into().ok()?;
    let month = date.month.try_into().ok()?;
    let day = date.day.try_into().ok()?;
    let hour = time_of_day.hour.try_into().ok()?;
    let minute = time_of_day.minute.try_into().ok()?;
    DateTime::new(year, month, day, hour, minute, second.try_into().ok()?, 0).ok()
}

/// Reads a time such as `08:00`, `08:00:00.25` or `8:00 PM`.
fn read_time_of_day(scanner: &mut Scanner<'_>) -> Option<TimeOfDay> {
    scanner.take_while(|byte| b" ,:Tt@-_".contains(byte));
    let mut hour = scanner.number()?;
    scanner.skip(b":")?;
    let minute = scanner.number()?;
    let second = scanner.skip(b":").and_then(|_| scanner.number());
    let billionths = scanner.fraction();

    let mut after = Scanner::new(scanner.rest);
    let word = after.word();
    let is_afternoon = word.eq_ignore_ascii_case(b"pm");
    if is_afternoon || word.eq_ignore_ascii_case(b"am") {
        hour = if is_afternoon { hour % 12 + 12 } else { hour % 12 };
        *scanner = after;
    }
    Some(TimeOfDay { hour, minute, second, billionths })
}

/// Reads an offset such as `+0100`, `+01:00` or `+1`, and returns it in seconds east of UTC.
fn read_offset(scanner: &mut Scanner<'_>) -> Option<i32> {
    let sign = if scanner.skip(b"+-")? == b'-' { -1 } else { 1 };
    let digits = scanner.take_while(u8::is_ascii_digit);
    let (hours, minutes) = match digits.split_at_checked(2) {
        Some((hours, minutes @ [_, _])) => (parse_unsigned(hours)?, parse_unsigned(minutes)?),
        _ => (
            parse_unsigned(digits)?,
            scanner.skip(b":").and_then(|_| scanner.number()).unwrap_or(0),
        ),
    };
    (hours <= OFFSET_HOURS_MAX && minutes < 60).then(|| sign * (hours * 3600 + minutes * 60) as i32)
}

pub(super) fn starts_with_time_of_day(text: &[u8]) -> bool {
    matches!(text, [_, b':', ..] | [_, _, b':', ..])
}

fn skip_ordinal_suffix(scanner: &mut Scanner<'_>) {
    if let Some((b"st" | b"nd" | b"rd" | b"th", after)) = scanner.rest.split_at_checked(2) {
        scanner.rest = after;
    }
}

/// Parses a duration such as `0.25`, `9.5e-05` or `250ms` into nanoseconds. A bare number is in
/// units of `unit` nanoseconds. Returns `Ok(None)` for a negative duration.
pub(super) fn parse_duration(text: &[u8], unit: u64) -> Result<Option<u64>, LineError> {
    let mut scanner = Scanner::new(text);
    if scanner.skip(b"+-") == Some(b'-') {
        return Ok(None);
    }

    let count = scanner.number();
    let fraction = scanner.fraction().unwrap_or(0);
    let in_unit = |unit| to_nanos(count?, fraction, unit);

    let nanos = match scanner.rest.trim_ascii_start() {
        b"" => in_unit(unit),
        b"s" => in_unit(SECOND),
        b"ms" => in_unit(MILLISECOND),
        // `\xc2\xb5` is `µ` in UTF-8.
        b"us" | b"\xc2\xb5s" => in_unit(MICROSECOND),
        b"ns" => in_unit(NANOSECOND),
        [b'm', seconds @ .., b's'] if !seconds.contains(&b'm') => {
            count.and_then(|minutes| parse_minutes_and_seconds(minutes, seconds))
        }
        _ => parse_scientific(text, unit),
    };
    nanos.filter(|nanos| *nanos <= DURATION_MAX).map(Some).ok_or(LineError::Duration)
}

/// Completes a duration in Go's notation, such as `1m2.5s`.
fn parse_minutes_and_seconds(minutes: u64, seconds: &[u8]) -> Option<u64> {
    let nanos = parse_duration(seconds, SECOND).ok().flatten()?;
    minutes.checked_mul(60 * SECOND)?.checked_add(nanos)
}

fn parse_scientific(text: &[u8], unit: u64) -> Option<u64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    number.is_finite().then_some((number * unit as f64) as u64)
}

pub(super) struct Scanner<'t> {
    pub(super) rest: &'t [u8],
}

impl<'t> Scanner<'t> {
    pub(super) fn new(text: &'t [u8]) -> Self {
        Self { rest: text }
    }

    pub(super) fn take_while(&mut self, fits: impl Fn(&u8) -> bool) -> &'t [u8] {
        let (prefix, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| fits(byte)).count());
        self.rest = rest;
        prefix
    }

    /// Consumes and returns the next byte if it is one of `bytes`.
    pub(super) fn skip(&mut self, bytes: &[u8]) -> Option<u8> {
        let (first, rest) = self.rest.split_first().filter(|(first, _)| bytes.contains(first))?;
        self.rest = rest;
        Some(*first)
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        parse_unsigned(self.take_while(u8::is_ascii_digit))
    }

    /// Reads a decimal point or comma and the digits after it, as billionths.
    fn fraction(&mut self) -> Option<u64> {
        self.skip(b".,")?;
        let digits = self.take_while(u8::is_ascii_digit);
        let padded = digits.iter().chain(&[b'0'; FRACTION_DIGITS]).take(FRACTION_DIGITS);
        Some(padded.fold(0, |all, digit| all * 10 + u64::from(digit - b'0')))
    }

    fn skip_spaces(&mut self) {
        self.take_while(|byte| !byte.is_ascii_graphic());
    }

    /// Skips spaces and reads a word, which may be a zone name such as `America/New_York`.
    fn word(&mut self) -> &'t [u8] {
        self.skip_spaces();
        self.take_while(|byte| byte.is_ascii_alphabetic() || b"/_".contains(byte))
    }
}

/// Returns `None` on empty input or overflow. `digits` must contain only ASCII digits.
fn parse_unsigned(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }

    let mut number: u64 = 0;
    for digit in digits {
        number = number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
    }
    Some(number)
}

/// Converts a decimal number of units to nanoseconds, or returns `None` on overflow. For `1.5ms`,
/// `count` is 1, `billionths` is 500,000,000 and `unit` is [`MILLISECOND`].
fn to_nanos(count: u64, billionths: u64, unit: u64) -> Option<u64> {
    count.checked_mul(unit)?.checked_add(billionths * unit / SECOND)
}
