//! Parsers for command arguments, which accept what Redis accepts and return its error messages.

use core::ops::{Deref, Range};
use std::borrow::Cow;

use super::Args;
use super::long_double::LongDouble;

pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const NOT_A_FLOAT: &str = "ERR value is not a valid float";
const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";

/// Must be at least the length of the longest option name.
const KEYWORD_BYTES_MAX: usize = 12;

/// Enough for any `i64`, and too few to overflow a `u64`.
const DIGITS_MAX: usize = 19;

/// A lower-case copy of an option name, for use in `match`. A word that is too long becomes empty,
/// and so matches no option.
pub(super) struct Keyword {
    text: [u8; KEYWORD_BYTES_MAX],
    length: usize,
}

impl Keyword {
    pub(super) fn new(word: &[u8]) -> Self {
        let mut text = [0; KEYWORD_BYTES_MAX];
        let length = if word.len() <= text.len() { word.len() } else { 0 };
        for (to, byte) in text.iter_mut().zip(word) {
            *to = byte.to_ascii_lowercase();
        }
        Self { text, length }
    }
}

impl Deref for Keyword {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.text[..self.length]
    }
}

/// Parses an integer in canonical form: no plus sign, leading zeros or whitespace.
pub fn integer(text: &[u8]) -> Result<i64, &'static str> {
    let number = match text {
        b"0" => Some(0),
        [b'-', digits @ ..] => magnitude(digits).and_then(|size| 0_i64.checked_sub_unsigned(size)),
        digits => magnitude(digits).and_then(|size| size.try_into().ok()),
    };
    number.ok_or(NOT_AN_INTEGER)
}

/// Parses digits that have no leading zero.
#[inline]
fn magnitude(digits: &[u8]) -> Option<u64> {
    if !matches!(digits, [b'1'..=b'9', ..]) || digits.len() > DIGITS_MAX {
        return None;
    }

    let mut sum = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        sum = sum * 10 + u64::from(digit - b'0');
    }
    Some(sum)
}

pub(super) fn non_negative(text: &[u8]) -> Option<usize> {
    integer(text).ok()?.try_into().ok()
}

/// Parses the optional count that follows the key in `LPOP` and similar commands.
pub(super) fn pop_count(words: Args) -> Result<Option<usize>, &'static str> {
    let count = |word| non_negative(word).ok_or("ERR value is out of range, must be positive");
    words.get(2).copied().map(count).transpose()
}

/// Parses all of `text` like `strtod`, but rejects NaN. Overflow and underflow are not errors.
pub(super) fn any_double(text: &[u8]) -> Option<f64> {
    if let Ok(number) = integer(text) {
        return Some(number as f64);
    }
    let decimal = core::str::from_utf8(text).ok()?.parse().ok();
    let hexadecimal = || LongDouble::parse(text).map(LongDouble::to_double);
    decimal.or_else(hexadecimal).filter(|number| !number.is_nan())
}

/// Parses a float, and rejects text that overflows to infinity or underflows to zero.
pub(super) fn double(text: &[u8]) -> Result<f64, &'static str> {
    let number = any_double(text).ok_or(NOT_A_FLOAT)?;
    if number.is_finite() && number != 0.0 {
        return Ok(number);
    }

    let is_exact = LongDouble::parse(text).is_some_and(|exact| !exact.is_finite_nonzero());
    if is_exact { Ok(number) } else { Err(NOT_A_FLOAT) }
}

/// An inclusive range of positions. Negative positions count from the end.
#[derive(Clone, Copy)]
pub(super) struct Ranks {
    pub(super) first: i64,
    pub(super) last: i64,
}

impl Ranks {
    pub(super) fn parse(first: &[u8], last: &[u8]) -> Result<Self, &'static str> {
        Ok(Self { first: integer(first)?, last: integer(last)? })
    }

    /// Returns the indexes that the range selects among `count` elements. For example, ranks 1 and
    /// -2 select `1..4` of 5 elements.
    pub(super) fn to_range(self, count: usize) -> Range<usize> {
        let count = count as i64;
        let from_front = |rank| if rank < 0 { rank + count } else { rank };

        let start = from_front(self.first).clamp(0, count);
        let end = from_front(self.last).saturating_add(1).clamp(start, count);
        start as usize..end as usize
    }
}

/// The unit of an expiry time, and whether the time is relative or absolute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryFormat {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl ExpiryFormat {
    /// Converts `number` to Unix milliseconds, which is also the unit of `now`. Returns `None` on
    /// overflow.
    pub(super) fn unix_millis(self, number: i64, now: i64) -> Option<i64> {
        match self {
            Self::Seconds => number.checked_mul(1000)?.checked_add(now),
            Self::Millis => number.checked_add(now),
            Self::UnixSeconds => number.checked_mul(1000),
            Self::UnixMillis => Some(number),
        }
    }
}

pub(super) fn arity_error(words: Args) -> Cow<'static, str> {
    format!("ERR wrong number of arguments for '{}' command", command_name(words)).into()
}

pub(super) fn invalid_expiry(words: Args) -> Cow<'static, str> {
    format!("ERR invalid expire time in '{}' command", command_name(words)).into()
}

fn command_name(words: Args) -> String {
    String::from_utf8_lossy(words[0]).to_ascii_lowercase()
}
