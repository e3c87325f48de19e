//! Integer ranges, for conditions and tables on numeric attributes.

use core::fmt;

/// An inclusive range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NumberRange {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

impl NumberRange {
    /// Parses a table key: `5`, `5..`, `..9` or `5..9`. Rejects `..` and empty ranges such as
    /// `9..1`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (min, max) = text.split_once("..").unwrap_or((text, text));
        if min.is_empty() && max.is_empty() {
            return None;
        }

        let min = if min.is_empty() { 0 } else { parse_unsigned(min.as_bytes())? };
        let max = if max.is_empty() { u64::MAX } else { parse_unsigned(max.as_bytes())? };
        (min <= max).then_some(Self { min, max })
    }

    #[inline(never)]
    pub(crate) fn matches(self, value: &[u8]) -> bool {
        parse_unsigned(value).is_some_and(|number| self.contains(number))
    }

    pub(crate) fn contains(self, number: u64) -> bool {
        (self.min..=self.max).contains(&number)
    }

    /// Formats the range as a table key.
    pub(crate) fn as_key(self) -> String {
        match self {
            Self { min, max: u64::MAX } => format!("{min}.."),
            Self { min, max } => format!("{min}..{max}"),
        }
    }
}

/// Formats the range as it is written in a condition.
impl fmt::Display for NumberRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { min, max: u64::MAX } => write!(f, "{{ min = {min} }}"),
            Self { min: 0, max } => write!(f, "{{ max = {max} }}"),
            Self { min, max } => write!(f, "{{ min = {min}, max = {max} }}"),
        }
    }
}

/// Parses decimal digits, saturating at `u64::MAX`.
pub(crate) fn parse_unsigned(value: &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for byte in value {
        let digit = char::from(*byte).to_digit(10)?;
        number = number.saturating_mul(10).saturating_add(digit.into());
    }
    (!value.is_empty()).then_some(number)
}

/// Returns whether `value` contains anything but digits. Many servers still read a number from
/// `+501`, `501x` or `5e3`, so no range can safely match or reject such a value.
pub(crate) fn is_malformed_number(value: &[u8]) -> bool {
    !value.iter().all(u8::is_ascii_digit)
}
