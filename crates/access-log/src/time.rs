//! Reads times and durations, as gateways, databases and spreadsheets write them.

use jiff::civil::DateTime;
use tollkeeper_engine::time::SECOND;

use super::error::LineError;
use super::zones::Zone;

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// The year 2100. No log is later, and so sums of times cannot overflow.
const NANOS_MAX: u64 = 4_102_444_800 * SECOND;

/// The longest duration of a request: a year.
const DURATION_MAX: u64 = 366 * 86_400 * SECOND;

/// The year 1991, in which the first web server became public.
const PLAUSIBLE_NANOS_MIN: u64 = 662_688_000 * SECOND;

/// A time in a log.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    /// Since 1970.
    pub(super) nanos: u64,
    /// The seconds to which it was cut: 1, 60, or 0 if it has a fraction.
    pub(super) grain: u8,
    /// Whether it was taken for UTC, because neither the log nor the user names a zone.
    pub(super) lacks_zone: bool,
}

impl Moment {
    pub(super) fn is_plausible(self) -> bool {
        self.nanos >= PLAUSIBLE_NANOS_MIN
    }
}

/// A time of the day.
struct Clock {
    hour: u64,
    minute: u64,
    second: Option<u64>,
    billionths: Option<u64>,
}

/// A date. In `Sun Dec 27 08:00:00 2026`, the year comes later.
struct Date {
    year: Option<u64>,
    month: u64,
    day: u64,
}

/// Reads the times of one file.
pub(super) struct TimeReader {
    zone: Option<Zone>,
    /// The order in dates such as `01/02/2027`, once one was read.
    is_day_first: Option<bool>,
    /// Whether some date has shown that the month is first.
    has_late_day: bool,
    /// The last two times with their texts. The next line often has one of them too.
    recent: [(Vec<u8>, Option<Moment>); 2],
}

/// The rest of a text.
struct Rest<'t>(&'t [u8]);

impl<'t> Rest<'t> {
    fn take(&mut self, fits: impl Fn(&u8) -> bool) -> &'t [u8] {
        let (taken, rest) = self.0.split_at(self.0.iter().take_while(|byte| fits(byte)).count());
        self.0 = rest;
        taken
    }

    /// Skips one of these bytes.
    fn skip(&mut self, bytes: &[u8]) -> Option<u8> {
        let (first, rest) = self.0.split_first().filter(|(first, _)| bytes.contains(first))?;
        self.0 = rest;
        Some(*first)
    }

    fn number(&mut self) -> Option<u64> {
        whole(self.take(u8::is_ascii_digit))
    }

    /// The billionths that follow a decimal point or comma.
    fn fraction(&mut self) -> Option<u64> {
        self.skip(b".,")?;
        let digits = self.take(u8::is_ascii_digit).iter().chain(&[b'0'; 9]).take(9);
        Some(digits.fold(0, |all, digit| all * 10 + u64::from(digit - b'0')))
    }

    fn skip_spaces(&mut self) {
        self.take(|byte| !byte.is_ascii_graphic());
    }

    /// The next word, after any spaces. It may be the name of a zone, such as `America/New_York`.
    fn word(&mut self) -> &'t [u8] {
        self.skip_spaces();
        self.take(|byte| byte.is_ascii_alphabetic() || b"/_".contains(byte))
    }

    /// `08:00`, `08:00:00.25` or `8:00 PM`.
    fn clock(&mut self) -> Option<Clock> {
        self.take(|byte| b" ,:Tt@-_".contains(byte));
        let mut hour = self.number()?;
        self.skip(b":")?;
        let minute = self.number()?;
        let second = self.skip(b":").and_then(|_| self.number());
        let billionths = self.fraction();

        let mut after = Rest(self.0);
        let word = after.word();
        if let Some(half) = [b"am", b"pm"].iter().position(|half| word.eq_ignore_ascii_case(*half))
        {
            hour = hour % 12 + 12 * half as u64;
            *self = after;
        }
        Some(Clock { hour, minute, second, billionths })
    }

    /// Seconds east of UTC, such as `+01:00`.
    fn offset(&mut self) -> Option<i32> {
        let sign = if self.skip(b"+-")? == b'-' { -1 } else { 1 };
        let digits = self.take(u8::is_ascii_digit);
        let (hours, minutes) = match digits.split_at_checked(2) {
            Some((hours, minutes @ [_, _])) => (whole(hours)?, whole(minutes)?),
            _ => (whole(digits)?, self.skip(b":").and_then(|_| self.number()).unwrap_or(0)),
        };
        (hours <= 14 && minutes < 60).then(|| sign * (hours * 3600 + minutes * 60) as i32)
    }
}

fn whole(digits: &[u8]) -> Option<u64> {
    let add = |all: u64, digit: &u8| all.checked_mul(10)?.checked_add(u64::from(digit - b'0'));
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// So many of a unit, in nanoseconds.
fn in_nanos(count: u64, billionths: u64, unit: u64) -> Option<u64> {
    count.checked_mul(unit)?.checked_add(billionths * unit / SECOND)
}

/// Seconds, milliseconds, microseconds or nanoseconds since 1970. The size of the number tells which.
fn since_1970(text: &[u8]) -> Option<Moment> {
    let mut rest = Rest(text);
    let count = rest.number()?;
    let fraction = rest.fraction();
    let units = [SECOND, 1_000_000, 1_000, 1];
    let unit = units.into_iter().find(|unit| rest.0.is_empty() && count < NANOS_MAX / unit)?;
    let grain = u8::from(unit == SECOND && fraction.is_none());
    Some(Moment { nanos: in_nanos(count, fraction.unwrap_or(0), unit)?, grain, lacks_zone: false })
}

/// `2026-12-27 08:00:00` for `20261227080000`. As a count since 1970, it would be in that year.
fn with_separators(text: &[u8]) -> Option<String> {
    if text.len() != 14 || !text.starts_with(b"20") || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let digits = str::from_utf8(text).ok()?;
    let [year, month, day, hour, minute, second] =
        [2, 4, 6, 8, 10, 12].map(|at| &digits[at..at + 2]);
    Some(format!("20{year}-{month}-{day} {hour}:{minute}:{second}"))
}

/// Reads `0.25`, `9.5e-05` or `250ms`. `unit` is for a number without one. A negative number is no duration.
pub(super) fn duration(text: &[u8], unit: u64) -> Result<Option<u64>, LineError> {
    let mut rest = Rest(text);
    if rest.skip(b"+-") == Some(b'-') {
        return Ok(None);
    }
    let count = rest.number();
    let fraction = rest.fraction().unwrap_or(0);
    let exact = |unit| in_nanos(count?, fraction, unit);
    let nanos = match rest.0.trim_ascii_start() {
        b"" => exact(unit),
        b"s" => exact(SECOND),
        b"ms" => exact(1_000_000),
        b"us" | b"\xc2\xb5s" => exact(1_000),
        // Go writes `1m2.5s`.
        [b'm', seconds @ .., b's'] if !seconds.contains(&b'm') => exact(1).and_then(|minutes| {
            minutes.checked_mul(60 * SECOND)?.checked_add(duration(seconds, SECOND).ok()??)
        }),
        b"ns" => exact(1),
        _ => {
            let number = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
            number.filter(|number| number.is_finite()).map(|number| (number * unit as f64) as u64)
        }
    };
    nanos.filter(|nanos| *nanos <= DURATION_MAX).map(Some).ok_or(LineError::Duration)
}

impl TimeReader {
    /// `zone` is for times that name none.
    pub(super) fn new(zone: Option<Zone>, is_day_first: Option<bool>) -> Self {
        Self { zone, is_day_first, has_late_day: false, recent: Default::default() }
    }

    /// Whether all dates could also have the day first.
    pub(super) fn has_guessed_order(&self) -> bool {
        self.is_day_first == Some(false) && !self.has_late_day
    }

    pub(super) fn read(&mut self, text: &[u8]) -> Result<Moment, LineError> {
        if let Some((_, Some(moment))) = self.recent.iter().find(|(recent, _)| recent == text) {
            return Ok(*moment);
        }
        let moment = match since_1970(text) {
            _ if let Some(spelled) = with_separators(text) => {
                self.date_and_time(&mut Rest(spelled.as_bytes()))?
            }
            Some(moment) => moment,
            None => self.date_and_time(&mut Rest(text))?,
        };

        self.recent.swap(0, 1);
        let (last_text, last_moment) = &mut self.recent[0];
        text.clone_into(last_text);
        *last_moment = Some(moment);
        Ok(moment)
    }

    fn date_and_time(&mut self, rest: &mut Rest<'_>) -> Result<Moment, LineError> {
        let mut date = self.date(rest)?;
        let clock = rest.clock().ok_or(LineError::Time)?;
        let zone_name = rest.word();
        rest.skip_spaces();
        if date.year.is_none() {
            date.year = rest.number();
            rest.skip_spaces();
        }
        let civil = civil(&date, &clock).ok_or(LineError::Time)?;

        let zone = self.zone(zone_name, rest, civil)?;
        let time = zone.as_ref().unwrap_or(&Zone::UTC).timestamp(civil).ok_or(LineError::Time)?;
        let seconds = u64::try_from(time.as_second()).map_err(|_| LineError::Time)?;
        let nanos = in_nanos(seconds, clock.billionths.unwrap_or(0), SECOND);
        Ok(Moment {
            nanos: nanos.filter(|nanos| *nanos < NANOS_MAX).ok_or(LineError::Time)?,
            grain: if clock.second.is_none() { 60 } else { u8::from(clock.billionths.is_none()) },
            lacks_zone: zone.is_none(),
        })
    }

    /// Reads what is left after the time and the name of its zone, which may be empty.
    fn zone(
        &self,
        name: &[u8],
        rest: &mut Rest<'_>,
        civil: DateTime,
    ) -> Result<Option<Zone>, LineError> {
        match rest.0 {
            [b'+' | b'-', ..] if !name.contains(&b'/') => {
                let zone = rest.offset().and_then(Zone::fixed);
                // Go, Java and JavaScript add a name to the offset.
                let is_over =
                    matches!(rest.0, [] | [b' ' | b'[' | b']', ..]) && !rest.0.contains(&b':');
                zone.filter(|_| is_over).map(Some).ok_or(LineError::Time)
            }
            b"" | b"]" if name.is_empty() => Ok(self.zone.clone()),
            b"" | b"]" | b"[UTC]" | b"[GMT]" | b"[Etc/UTC]" => {
                Zone::named(name, civil, self.zone.as_ref()).map(Some).ok_or(LineError::Zone)
            }
            _ => Err(LineError::Time),
        }
    }

    fn date(&mut self, rest: &mut Rest<'_>) -> Result<Date, LineError> {
        rest.take(|byte| b" [".contains(byte));
        let mut after_word = Rest(rest.0);
        if month(after_word.take(u8::is_ascii_alphabetic)).is_none() {
            // Any other word is the day of the week.
            *rest = after_word;
        }

        let mut parts = [0; 3];
        let mut named_month = None;
        let mut has_dots = false;
        for index in 0..parts.len() {
            let separator = rest.take(|byte| b" ,./-".contains(byte));
            has_dots |= separator == b".";
            let is_at_clock =
                separator == b" " && matches!(rest.0, [_, b':', ..] | [_, _, b':', ..]);
            if index == 2 && is_at_clock {
                let date = Date { year: None, month: parts[0], day: parts[1] };
                return if named_month == Some(0) { Ok(date) } else { Err(LineError::Time) };
            }
            let part = match rest.take(u8::is_ascii_alphabetic) {
                [] => rest.number(),
                word => {
                    named_month = Some(index);
                    month(word)
                }
            };
            parts[index] = part.ok_or(LineError::Time)?;
            if let [b's', b't', after @ ..]
            | [b'n' | b'r', b'd', after @ ..]
            | [b't', b'h', after @ ..] = rest.0
            {
                rest.0 = after;
            }
        }
        // What is no time must not decide the order in the dates that follow.
        Rest(rest.0).clock().ok_or(LineError::Time)?;

        let [first, second, third] = parts;
        let is_day_first = match (named_month, self.is_day_first) {
            _ if first > 31 => return Ok(Date { year: Some(first), month: second, day: third }),
            (Some(index), _) => index == 1,
            _ if has_dots => true,
            (None, Some(false)) if first > 12 => return Err(LineError::DayFirst),
            (None, _) => *self.is_day_first.get_or_insert(first > 12),
        };
        self.has_late_day |= second > 12;

        let year = Some(if third < 100 { third + 2000 } else { third });
        let [month, day] = if is_day_first { [second, first] } else { [first, second] };
        Ok(Date { year, month, day })
    }
}

/// The number of the month whose name begins like this word, from 1.
fn month(word: &[u8]) -> Option<u64> {
    let start = word.get(..3)?;
    let index = MONTHS.iter().position(|month| start.eq_ignore_ascii_case(month.as_bytes()))?;
    Some(index as u64 + 1)
}

fn civil(date: &Date, clock: &Clock) -> Option<DateTime> {
    // The last second of a minute stands for a leap second.
    let second = clock.second.map_or(0, |second| second - u64::from(second == 60));
    let [month, day, hour, minute, second] =
        [date.month, date.day, clock.hour, clock.minute, second]
            .map(|part| i8::try_from(part).unwrap_or(-1));
    DateTime::new(date.year?.try_into().ok()?, month, day, hour, minute, second, 0).ok()
}
