//! Parses and formats amounts (`10MB`) and durations (`90min`), and provides the tokenizer for
//! quota strings. A space before a unit is optional.

use core::fmt;
use core::ops::Range;

use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_engine::time::{Nanos, SECOND};

const MILLISECOND: u64 = SECOND / 1_000;

/// The number of digits after a thousands separator.
const GROUP_DIGITS: usize = 3;

/// Keywords that may follow a number, and must not be mistaken for its unit.
const QUOTA_WORDS: [&str; 2] = ["per", "burst"];

pub(super) struct TimeUnit {
    /// The accepted spellings. The first is used for output.
    pub(super) spellings: &'static [&'static str],
    pub(super) nanos: u64,
    /// The name of a window that is one unit long.
    pub(super) window: &'static str,
}

const fn unit(spellings: &'static [&'static str], nanos: u64, window: &'static str) -> TimeUnit {
    TimeUnit { spellings, nanos, window }
}

/// The units of time, shortest first. `m` is omitted because it could mean `min` or `month`.
pub(super) const TIME_UNITS: [TimeUnit; 8] = [
    unit(&["ns"], 1, "ns"),
    unit(&["us", "µs"], 1_000, "us"),
    unit(&["ms"], 1_000_000, "ms"),
    unit(&["s", "sec", "secs", "second", "seconds"], 1_000_000_000, "second"),
    unit(&["min", "mins", "minute", "minutes"], 60_000_000_000, "minute"),
    unit(&["hour", "hours", "h", "hr", "hrs"], 3_600_000_000_000, "hour"),
    unit(&["day", "days", "d"], 86_400_000_000_000, "day"),
    unit(&["week", "weeks", "w"], 604_800_000_000_000, "week"),
];

/// The units of data, with their sizes in bytes.
const SIZES: [(&str, u64); 9] = [
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];

pub(super) const MINUTE_OR_MONTH: &str = "did you mean `min` or `month`?";

const TIME_UNIT_HELP: &str = "a unit of time is ms, s, min, hour, day or week";

/// An error in an amount, duration or quota string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ValueTextError {
    /// The offending byte range within the string.
    pub(crate) at: Range<usize>,
    pub(crate) message: String,
    pub(crate) help: Option<String>,
}

impl ValueTextError {
    pub(super) fn new(at: Range<usize>, message: impl Into<String>) -> Self {
        Self { at, message: message.into(), help: None }
    }

    pub(super) fn with_help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }

    /// Sets the help text unless the error already has one.
    pub(super) fn or_help(self, help: &str) -> Self {
        if self.help.is_some() { self } else { self.with_help(help) }
    }
}

impl fmt::Display for ValueTextError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.help {
            Some(help) => write!(f, "{}; {help}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// What a meter counts, as given by the suffix of its name. This determines which units its amounts
/// may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// A plain number, with no unit.
    Count,
    /// The name ends in `_bytes`.
    Bytes,
    /// The name ends in `_seconds`.
    Seconds,
    /// The name ends in `_ms`.
    Millis,
}

impl Measure {
    pub(crate) fn for_meter(meter: &str) -> Self {
        let ends = [("_bytes", Self::Bytes), ("_seconds", Self::Seconds), ("_ms", Self::Millis)];
        let measure = ends.into_iter().find(|(end, _)| meter.ends_with(end));
        measure.map_or(Self::Count, |(_, measure)| measure)
    }

    /// Returns how many of the meter's base units make one `unit`, such as 60 for `min` in seconds.
    /// Returns `None` if the meter does not accept `unit`.
    fn factor(self, unit: &str) -> Option<u64> {
        let time = |meter_nanos: u64| {
            let nanos = TIME_UNITS[time_unit(unit)?].nanos;
            nanos.is_multiple_of(meter_nanos).then(|| nanos / meter_nanos)
        };
        match self {
            Self::Count => None,
            Self::Bytes => SIZES.iter().find(|(written, _)| *written == unit).map(|(_, n)| *n),
            Self::Seconds => time(SECOND),
            Self::Millis => time(MILLISECOND),
        }
    }

    /// Formats `amount` in the largest unit that divides it exactly.
    pub(crate) fn format_amount(self, amount: u64) -> String {
        let sizes = SIZES.iter().map(|(written, _)| *written);
        let times = TIME_UNITS.iter().map(|unit| unit.spellings[0]);
        let units = sizes.chain(times).filter_map(|unit| Some((unit, self.factor(unit)?)));

        let exact = units.filter(|(_, factor)| amount.is_multiple_of(*factor));
        match exact.max_by_key(|(_, factor)| *factor) {
            Some((unit, factor)) => format!("{}{unit}", amount / factor),
            None => amount.to_string(),
        }
    }

    /// Returns the message and the help text for a unit that the meter does not accept.
    fn wrong_unit_error(self, number: u64, unit: &str) -> (String, String) {
        let mut sizes = SIZES.iter().map(|(written, _)| *written);
        let size = sizes.find(|size| size.eq_ignore_ascii_case(unit));
        let multiplier = match unit {
            "k" | "K" => Some(1_000),
            "M" => Some(1_000_000),
            _ => None,
        };

        let help = match self {
            Self::Count if let Some(multiplier) = multiplier => {
                format!("write `{}`", number.saturating_mul(multiplier))
            }
            Self::Count if size.is_none() && time_unit(unit).is_none() => {
                let message = format!("`{unit}` is not expected here");
                return (message, "write the number alone, as in \"60/min\"".to_owned());
            }
            Self::Count => {
                "a meter's name determines whether it has units, as in `meter = \"file_bytes\"`"
                    .to_owned()
            }
            Self::Bytes => match size {
                Some(size) => format!("did you mean `{size}`?"),
                None => {
                    format!("units of data are {}", SIZES.map(|(written, _)| written).join(", "))
                }
            },
            Self::Seconds | Self::Millis if unit == "m" => MINUTE_OR_MONTH.to_owned(),
            Self::Seconds => "units of this meter are s, min, hour, day, week".to_owned(),
            Self::Millis => "units of this meter are ms, s, min, hour, day, week".to_owned(),
        };
        (format!("`{unit}` is not a unit of this meter"), help)
    }
}

/// Returns the index of `word` in `TIME_UNITS`.
fn time_unit(word: &str) -> Option<usize> {
    TIME_UNITS.iter().position(|unit| unit.spellings.contains(&word))
}

pub(crate) fn parse_amount_in(text: &str, measure: Measure) -> Result<u64, ValueTextError> {
    let amount = Tokenizer::new(text).parse_all(|reader| reader.amount(measure));
    amount.map_err(|error| error.or_help("an amount is one number, as in \"10MB\""))
}

/// Parses an amount such as `10MB` into the base units of `meter`.
///
/// # Errors
///
/// Fails if `text` is malformed, or has a unit that the meter does not accept.
pub fn parse_amount(meter: &str, text: &str) -> Result<u64, ValueTextError> {
    parse_amount_in(text, Measure::for_meter(meter))
}

/// Parses a duration such as `1500ms` or `2 hours`. The result saturates on overflow.
///
/// # Errors
///
/// Fails unless `text` is one whole number followed by one unit of time.
pub fn parse_duration(text: &str) -> Result<Nanos, ValueTextError> {
    let duration = Tokenizer::new(text).parse_all(|reader| {
        let count = reader.number()?;
        let unit = reader.time_unit()?;
        Ok(Nanos::new(count.saturating_mul(TIME_UNITS[unit].nanos)))
    });
    duration
        .map_err(|error| error.or_help("a duration is one number and one unit, as in \"90min\""))
}

/// Formats `duration` in the longest unit that divides it exactly.
pub fn format_duration(duration: Nanos) -> String {
    let (count, unit) = in_longest_unit(duration);
    format!("{count}{}", TIME_UNITS[unit].spellings[0])
}

/// Returns `duration` as a count and an index into `TIME_UNITS`, using the longest unit that
/// divides it exactly.
pub(super) fn in_longest_unit(duration: Nanos) -> (u64, usize) {
    let nanos = duration.get();
    let divides = |unit: &TimeUnit| nanos >= unit.nanos && nanos.is_multiple_of(unit.nanos);
    let unit = TIME_UNITS.iter().rposition(divides).unwrap_or_default();
    (nanos / TIME_UNITS[unit].nanos, unit)
}

/// A cursor that splits a string into numbers, words and single punctuation characters, skipping
/// whitespace.
pub(super) struct Tokenizer<'t> {
    text: &'t str,
    position: usize,
}

#[derive(Clone, Copy)]
pub(super) struct Token<'t> {
    /// The token's byte offset in the input.
    pub(super) at: usize,
    /// Empty at the end of the input.
    pub(super) text: &'t str,
}

impl Token<'_> {
    pub(super) fn range(&self) -> Range<usize> {
        self.at..self.at + self.text.len()
    }

    pub(super) fn is_number(&self) -> bool {
        self.text.starts_with(|c: char| c.is_ascii_digit())
    }

    fn is_word(&self) -> bool {
        self.text.starts_with(char::is_alphabetic)
    }
}

impl<'t> Tokenizer<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        Self { text, position: 0 }
    }

    /// Returns the byte offset of the end of the last consumed token.
    pub(super) fn position(&self) -> usize {
        self.position
    }

    pub(super) fn text_from(&self, start: usize) -> &'t str {
        &self.text[start..self.position]
    }

    pub(super) fn peek(&self) -> Token<'t> {
        let rest = self.text[self.position..].trim_start();
        let length = match rest.chars().next() {
            None => 0,
            Some('0'..='9') => number_length(rest),
            Some(first) if first.is_alphabetic() => {
                rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len())
            }
            Some(sign) => sign.len_utf8(),
        };
        Token { at: self.text.len() - rest.len(), text: &rest[..length] }
    }

    fn next(&mut self) -> Token<'t> {
        let token = self.peek();
        self.position = token.range().end;
        token
    }

    /// Consumes the next token if it is one of `tokens`, and returns whether it did.
    pub(super) fn eat(&mut self, tokens: &[&str]) -> bool {
        let is_match = tokens.contains(&self.peek().text);
        if is_match {
            self.next();
        }
        is_match
    }

    /// Runs `read`, and fails if any input is left over.
    pub(super) fn parse_all<T>(
        mut self,
        read: impl FnOnce(&mut Self) -> Result<T, ValueTextError>,
    ) -> Result<T, ValueTextError> {
        let value = read(&mut self)?;
        let left = self.peek();
        match left.text {
            "" => Ok(value),
            text => {
                let message = format!("`{text}` is not expected here");
                Err(ValueTextError::new(left.range(), message))
            }
        }
    }

    /// Parses a whole number of at most `UNITS_MAX`. Digits may be grouped, as in `10,000` or
    /// `10_000`.
    pub(super) fn number(&mut self) -> Result<u64, ValueTextError> {
        let token = self.next();
        if !token.is_number() {
            return Err(self.not_a_number(token.at, token.text.len()));
        }

        // Reject fractions, and digit groups such as `10.000`, `10'000` and `10 000`.
        let after = self.text[self.position..].strip_prefix(['.', '\'', ' ']);
        if let Some(more) = after.filter(|more| more.starts_with(|c: char| c.is_ascii_digit())) {
            let digits = number_length(more);
            return Err(self.not_a_number(token.at, token.text.len() + 1 + digits).with_help(
                match digits {
                    GROUP_DIGITS => "digits are grouped with commas, as in `10,000`",
                    _ => "use a longer window or a smaller unit",
                },
            ));
        }

        let digits: String = token.text.chars().filter(char::is_ascii_digit).collect();
        let number = digits.parse().ok().filter(|number| *number <= UNITS_MAX);
        number.ok_or_else(|| above_maximum(token.range(), token.text))
    }

    fn not_a_number(&self, start: usize, length: usize) -> ValueTextError {
        let found = &self.text[start..start + length];
        let message = match found {
            "" => "a number is missing".to_owned(),
            _ => format!("`{found}` is not a whole number"),
        };
        ValueTextError::new(start..start + length, message)
    }

    /// Parses a number with an optional unit, and returns it in the meter's base units.
    pub(super) fn amount(&mut self, measure: Measure) -> Result<u64, ValueTextError> {
        let start = self.peek().at;
        let number = self.number()?;
        let unit = self.peek();
        if !unit.is_word() || QUOTA_WORDS.contains(&unit.text) {
            return Ok(number);
        }

        self.next();
        let Some(factor) = measure.factor(unit.text) else {
            let (message, help) = measure.wrong_unit_error(number, unit.text);
            return Err(ValueTextError::new(unit.range(), message).with_help(help));
        };
        let units = number.checked_mul(factor).filter(|units| *units <= UNITS_MAX);
        units.ok_or_else(|| above_maximum(start..self.position, self.text_from(start)))
    }

    /// Parses a unit of time, and returns its index in `TIME_UNITS`.
    pub(super) fn time_unit(&mut self) -> Result<usize, ValueTextError> {
        let token = self.peek();
        if !token.is_word() {
            let end = self.position..self.position;
            return Err(
                ValueTextError::new(end, "a unit of time is missing").with_help(TIME_UNIT_HELP)
            );
        }

        self.next();
        time_unit(token.text).ok_or_else(|| not_a_time_unit(token))
    }
}

fn not_a_time_unit(token: Token<'_>) -> ValueTextError {
    let help = match token.text {
        "month" | "months" | "mo" => return no_fixed_length(token, "month", 30),
        "quarter" | "quarters" => return no_fixed_length(token, "quarter", 90),
        "year" | "years" => return no_fixed_length(token, "year", 365),
        "m" => MINUTE_OR_MONTH,
        word if time_unit(&word.to_lowercase()).is_some() => "units are in lower case",
        _ => TIME_UNIT_HELP,
    };
    let message = format!("`{}` is not a unit of time", token.text);
    ValueTextError::new(token.range(), message).with_help(help)
}

fn no_fixed_length(token: Token<'_>, period: &str, days: u32) -> ValueTextError {
    let help = format!(
        "write `{days}day` if you mean {days} days, or use a calendar window: `calendar = \
         \"500/{period}\"`"
    );
    ValueTextError::new(token.range(), format!("a {period} has no fixed length")).with_help(help)
}

/// Returns the length in bytes of the number at the start of `text`. A comma is part of the number
/// only if exactly three digits follow it.
fn number_length(text: &str) -> usize {
    let digits = |from: usize| text[from..].bytes().take_while(u8::is_ascii_digit).count();
    let mut end = text.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'_').count();
    while text[end..].starts_with(',') && digits(end + 1) == GROUP_DIGITS {
        end += 1 + GROUP_DIGITS;
    }
    end
}

fn above_maximum(at: Range<usize>, found: &str) -> ValueTextError {
    ValueTextError::new(at, format!("`{found}` exceeds the maximum of {UNITS_MAX}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn amounts_have_the_units_of_their_meter() {
        for (meter, text, units) in [
            ("image_bytes", "10MB", 10_000_000),
            ("image_bytes", "25_000kB", 25_000_000),
            ("stored_bytes", "1GiB", 1 << 30),
            ("stored_bytes", "7", 7),
            ("media_seconds", "600min", 36_000),
            ("media_seconds", "2hour", 7_200),
            ("gpu_ms", "2s", 2_000),
            ("gpu_ms", "1500ms", 1_500),
            ("files", "20", 20),
            ("files", "1,000", 1_000),
            ("stored_bytes", "25 GB", 25_000_000_000),
            ("media_seconds", "10 minutes", 600),
        ] {
            assert_eq!(
                parse_amount_in(text, Measure::for_meter(meter)),
                Ok(units),
                "{meter} {text}"
            );
        }
        for (meter, text, message, help) in [
            ("files", "20MB", "`MB` is not a unit of this meter", "a meter's name determines"),
            ("x_bytes", "20mb", "`mb` is not a unit of this meter", "did you mean `MB`?"),
            (
                "x_seconds",
                "20m",
                "`m` is not a unit of this meter",
                "did you mean `min` or `month`?",
            ),
            ("x_seconds", "20ms", "`ms` is not a unit of this meter", "units of this meter are s"),
            ("x_bytes", "9999999TB", "`9999999TB` exceeds the maximum of 9007199254740992", ""),
            ("tokens", "150k", "`k` is not a unit of this meter", "write `150000`"),
            ("tokens", "2M", "`M` is not a unit of this meter", "write `2000000`"),
            ("files", "20 files", "`files` is not expected here", "write the number alone"),
            ("files", "10,00", "`,` is not expected here", "an amount is one number"),
            (
                "x_bytes",
                "1.5GB",
                "`1.5` is not a whole number",
                "use a longer window or a smaller unit",
            ),
        ] {
            let error = parse_amount_in(text, Measure::for_meter(meter)).unwrap_err();
            assert_eq!(error.message, message);
            assert!(error.help.unwrap_or_default().starts_with(help));
        }
    }

    #[test]
    fn durations_are_a_number_and_a_unit() {
        for (texts, nanos) in [
            ("1500ms|1,500 ms", 1_500_000_000),
            ("90s|90 sec|90 seconds", 90_000_000_000),
            ("1h|1hour|1 hour|60min|60 minutes", 3_600_000_000_000),
            ("2d|2day|2 days|48h", 172_800_000_000_000),
            ("12µs|12us", 12_000),
        ] {
            for text in texts.split('|') {
                assert_eq!(parse_duration(text), Ok(Nanos::new(nanos)), "{text}");
            }
        }
        for (text, message) in [
            ("", "a number is missing; a duration is one number and one unit, as in"),
            ("s", "`s` is not a whole number; a duration is"),
            ("-1s", "`-` is not a whole number; a duration is"),
            ("1", "a unit of time is missing; a unit of time is ms, s, min, hour, day or week"),
            ("5m", "`m` is not a unit of time; did you mean `min` or `month`?"),
            ("1h30min", "`30` is not expected here; a duration is one number and one unit"),
            ("1.5h", "`1.5` is not a whole number; use a longer window"),
        ] {
            let found = parse_duration(text).unwrap_err().to_string();
            assert!(found.starts_with(message), "{text}: {found}");
        }
    }

    proptest! {
        #[test]
        fn a_duration_reads_back_as_written(count in 0..=UNITS_MAX, unit in 0..TIME_UNITS.len()) {
            let duration = Nanos::new(count.saturating_mul(TIME_UNITS[unit].nanos));
            let written = format_duration(duration);
            prop_assert!(parse_duration(&written) == Ok(duration) || duration.get() == u64::MAX, "{}", written);
        }
    }
}
