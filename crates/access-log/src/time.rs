//! Reads times and durations, as gateways, databases and spreadsheets write them.

use std::str::FromStr;

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};
use tollkeeper_engine::time::SECOND;

use super::{LineError, Options};

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// The year 2100. No log is later, and so sums of times cannot overflow.
const NANOS_MAX: u64 = 4_102_444_800 * SECOND;

/// The longest duration of a request: a year.
const DURATION_MAX: u64 = 366 * 86_400 * SECOND;

/// A time zone.
#[derive(Clone)]
pub struct Zone(TimeZone);

/// A name that no time zone has.
#[derive(Debug, thiserror::Error)]
#[error("there is no such time zone; write it like Europe/Berlin")]
pub struct UnknownZone;

impl FromStr for Zone {
    type Err = UnknownZone;

    fn from_str(name: &str) -> Result<Self, UnknownZone> {
        TimeZoneDatabase::bundled().get(name).map(Self).map_err(|_| UnknownZone)
    }
}

/// A time in a log.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    /// Since 1970.
    pub(super) nanos: u64,
    /// The seconds to which it was cut: 1, 60, or 0 if it has a fraction.
    pub(super) grain: u8,
}

/// Reads the times of one file.
pub(super) struct TimeReader {
    zone: Option<TimeZone>,
    lacks_zone: bool,
    /// The order in dates such as `01/02/2027`, once one was read.
    is_day_first: Option<bool>,
    /// Whether some date has shown that the month is first.
    has_late_day: bool,
    /// The last time, which the next line often has too.
    last: Option<Moment>,
    last_text: Vec<u8>,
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

    /// The next word, after any spaces.
    fn word(&mut self) -> &'t [u8] {
        self.take(|byte| !byte.is_ascii_graphic());
        self.take(u8::is_ascii_alphabetic)
    }

    /// Seconds east of UTC, such as `+01:00`.
    fn offset(&mut self) -> Option<i32> {
        self.word();
        let sign = if self.skip(b"+-")? == b'-' { -1 } else { 1 };
        let digits = self.take(u8::is_ascii_digit);
        let (hours, minutes) = match digits.split_at_checked(2) {
            Some((hours, minutes @ [_, _])) => (whole(hours)?, whole(minutes)?),
            _ => (whole(digits)?, self.skip(b":").and_then(|_| self.number()).unwrap_or(0)),
        };
        (hours < 24 && minutes < 60).then(|| sign * (hours * 3600 + minutes * 60) as i32)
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
    let (count, fraction) = (rest.number()?, rest.fraction());
    let units = [SECOND, 1_000_000, 1_000, 1];
    let unit = units.into_iter().find(|unit| rest.0.is_empty() && count < NANOS_MAX / unit)?;
    let grain = u8::from(unit == SECOND && fraction.is_none());
    Some(Moment { nanos: in_nanos(count, fraction.unwrap_or(0), unit)?, grain })
}

/// Reads `0.25`, `9.5e-05` or `250ms`. `unit` is for a number without one. A negative number is no duration.
pub(super) fn duration(text: &[u8], unit: u64) -> Result<Option<u64>, LineError> {
    let mut rest = Rest(text);
    if rest.skip(b"+-") == Some(b'-') {
        return Ok(None);
    }
    let (count, fraction) = (rest.number(), rest.fraction().unwrap_or(0));
    let exact = |unit| in_nanos(count?, fraction, unit);
    let nanos = match rest.0.trim_ascii_start() {
        b"" => exact(unit),
        b"s" => exact(SECOND),
        b"ms" => exact(1_000_000),
        b"us" | b"\xc2\xb5s" => exact(1_000),
        b"ns" => exact(1),
        _ => {
            let number = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
            number.filter(|number| number.is_finite()).map(|number| (number * unit as f64) as u64)
        }
    };
    nanos.filter(|nanos| *nanos <= DURATION_MAX).map(Some).ok_or(LineError::Duration)
}

impl TimeReader {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            zone: options.zone.clone().map(|zone| zone.0),
            lacks_zone: false,
            is_day_first: options.is_day_first.then_some(true),
            has_late_day: false,
            last: None,
            last_text: Vec::new(),
        }
    }

    /// Whether some time was taken for UTC.
    pub(super) fn lacks_zone(&self) -> bool {
        self.lacks_zone
    }

    /// Whether all dates could also have the day first.
    pub(super) fn has_guessed_order(&self) -> bool {
        self.is_day_first == Some(false) && !self.has_late_day
    }

    pub(super) fn read(&mut self, text: &[u8]) -> Result<Moment, LineError> {
        if let Some(last) = self.last.filter(|_| self.last_text == text) {
            return Ok(last);
        }
        let moment = match since_1970(text) {
            Some(moment) => moment,
            None => {
                let mut rest = Rest(text);
                let date = self.date(&mut rest)?;
                self.on_date(date, &mut rest).ok_or(LineError::Time)?
            }
        };
        self.last = Some(moment);
        text.clone_into(&mut self.last_text);
        Ok(moment)
    }

    /// The year, the month and the day.
    fn date(&mut self, rest: &mut Rest<'_>) -> Result<[u64; 3], LineError> {
        let (mut parts, mut count, mut named, mut has_dots) = ([0; 3], 0, None, false);
        while count < parts.len() {
            let between = rest.take(|byte| b" ,./-[".contains(byte));
            has_dots |= between == b".";
            parts[count] = match rest.take(u8::is_ascii_alphabetic) {
                [] => rest.number().ok_or(LineError::Time)?,
                word => {
                    let is_named = |month: &&str| {
                        word[..word.len().min(3)].eq_ignore_ascii_case(month.as_bytes())
                    };
                    // Any other word is the day of the week.
                    let Some(month) = MONTHS.iter().position(is_named) else { continue };
                    named = Some(count);
                    month as u64 + 1
                }
            };
            count += 1;
        }
        let [first, second, third] = parts;
        let is_day_first = match (named, self.is_day_first) {
            _ if first > 31 => return Ok(parts),
            (Some(place), _) => place == 1,
            _ if has_dots => true,
            (None, Some(false)) if first > 12 => return Err(LineError::DayFirst),
            (None, _) => *self.is_day_first.get_or_insert(first > 12),
        };
        self.has_late_day |= second > 12;
        let year = if third < 100 { third + 2000 } else { third };
        Ok(if is_day_first { [year, second, first] } else { [year, first, second] })
    }

    /// Reads the time of the day, and the zone.
    fn on_date(&mut self, [year, month, day]: [u64; 3], rest: &mut Rest<'_>) -> Option<Moment> {
        rest.take(|byte| b" ,:Tt@".contains(byte));
        let (hour, minute) = (rest.number()?, rest.skip(b":").and_then(|_| rest.number())?);
        let second = rest.skip(b":").and_then(|_| rest.number());
        let fraction = rest.fraction();
        let mut word = rest.word();
        let half = [b"am", b"pm"].iter().position(|half| word.eq_ignore_ascii_case(*half));
        if half.is_some() {
            word = rest.word();
        }
        let hour = half.map_or(hour, |half| hour % 12 + 12 * half as u64);
        let is_utc =
            ["z", "utc", "gmt"].iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
        let offset = rest.offset().or(is_utc.then_some(0));
        // The last second of a minute stands for a leap second.
        let seconds = second.map_or(0, |second| second - u64::from(second == 60));
        let [month, day, hour, minute, seconds] =
            [month, day, hour, minute, seconds].map(|part| i8::try_from(part).unwrap_or(-1));
        let civil =
            DateTime::new(year.try_into().ok()?, month, day, hour, minute, seconds, 0).ok()?;
        let time = match (offset, &self.zone) {
            (None, Some(zone)) => zone.to_timestamp(civil),
            _ => Offset::from_seconds(offset.unwrap_or(0)).ok()?.to_timestamp(civil),
        };
        let nanos =
            in_nanos(time.ok()?.as_second().try_into().ok()?, fraction.unwrap_or(0), SECOND)?;
        self.lacks_zone |= offset.is_none() && self.zone.is_none();
        let grain = if second.is_none() { 60 } else { u8::from(fraction.is_none()) };
        (nanos < NANOS_MAX).then_some(Moment { nanos, grain })
    }
}
