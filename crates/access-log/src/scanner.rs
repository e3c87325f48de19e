//! Takes the numbers and words of a time or a duration off a text, from left to right.

use tollkeeper_engine::time::SECOND;

pub(super) const MILLISECOND: u64 = 1_000_000;
pub(super) const MICROSECOND: u64 = 1_000;
pub(super) const NANOSECOND: u64 = 1;

/// So many digits of a fraction count.
const FRACTION_DIGITS: usize = 9;

/// A text of which the start has been read.
pub(super) struct Scanner<'t> {
    pub(super) rest: &'t [u8],
}

impl<'t> Scanner<'t> {
    pub(super) fn new(text: &'t [u8]) -> Self {
        Self { rest: text }
    }

    /// Takes bytes as long as they fit.
    pub(super) fn take(&mut self, fits: impl Fn(&u8) -> bool) -> &'t [u8] {
        let (taken, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| fits(byte)).count());
        self.rest = rest;
        taken
    }

    /// Skips one of these bytes.
    pub(super) fn skip(&mut self, bytes: &[u8]) -> Option<u8> {
        let (first, rest) = self.rest.split_first().filter(|(first, _)| bytes.contains(first))?;
        self.rest = rest;
        Some(*first)
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        whole_number(self.take(u8::is_ascii_digit))
    }

    /// The billionths that follow a decimal point or comma.
    pub(super) fn fraction(&mut self) -> Option<u64> {
        self.skip(b".,")?;
        let digits = self.take(u8::is_ascii_digit);
        let padded = digits.iter().chain(&[b'0'; FRACTION_DIGITS]).take(FRACTION_DIGITS);
        Some(padded.fold(0, |all, digit| all * 10 + u64::from(digit - b'0')))
    }

    pub(super) fn skip_spaces(&mut self) {
        self.take(|byte| !byte.is_ascii_graphic());
    }

    /// The next word, after any spaces. It may be the name of a zone, such as `America/New_York`.
    pub(super) fn word(&mut self) -> &'t [u8] {
        self.skip_spaces();
        self.take(|byte| byte.is_ascii_alphabetic() || b"/_".contains(byte))
    }
}

pub(super) fn whole_number(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }

    let mut number: u64 = 0;
    for digit in digits {
        number = number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
    }
    Some(number)
}

/// A decimal number of units in nanoseconds, or `None` if that overflows. For `1.5ms`, `count` is
/// 1, `billionths` is 500,000,000, and `unit` is [`MILLISECOND`].
pub(super) fn in_nanos(count: u64, billionths: u64, unit: u64) -> Option<u64> {
    count.checked_mul(unit)?.checked_add(billionths * unit / SECOND)
}
