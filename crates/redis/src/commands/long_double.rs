//! A software implementation of the x87 80-bit `long double`.
//!
//! Redis computes `INCRBYFLOAT` in this type, where 0.1 + 0.2 prints as `0.3`. With `f64` the reply
//! would be `0.30000000000000004`. Addition and formatting match x87 exactly. Parsing works with
//! more than 100 bits of precision, and then rounds to 64.

use core::fmt::Write as _;
use core::ops::Neg;

use crate::staged_writes::StagedWrites;

use super::values::{RedisResult, spend};

/// The longest number that Redis parses.
const TEXT_BYTES_MAX: usize = 5119;

const EXPONENT_MAX: i32 = 16384 - 64;
const EXPONENT_MIN: i32 = LOWEST_BIT - 64;

/// Every number is a multiple of 2 to this power, so subnormal numbers have fewer than 64 bits.
const LOWEST_BIT: i32 = -16445;

/// A decimal exponent of this magnitude overflows or underflows.
const POWER_OUT_OF_RANGE: u32 = 5000;

/// The extra cost of parsing a number whose exponent has four or more characters.
const LONG_POWER_STEPS: usize = 1500;

/// The number of digits that Redis prints after the decimal point.
const DECIMALS: usize = 17;

/// The base of the big integers used for formatting. The lowest limb holds the decimals.
const LIMB_BASE: u128 = 10_u128.pow(DECIMALS as u32);

/// The number `mantissa * 2^exponent`, with a sign. The mantissa's top bit is set unless the number
/// is zero. An exponent above `EXPONENT_MAX` means infinity, and there is no NaN.
#[derive(Clone, Copy, Debug)]
pub(super) struct LongDouble {
    is_negative: bool,
    mantissa: u64,
    exponent: i32,
}

impl LongDouble {
    pub(super) const ZERO: Self = Self { is_negative: false, mantissa: 0, exponent: EXPONENT_MIN };
    pub(super) const MAX: Self =
        Self { is_negative: false, mantissa: u64::MAX, exponent: EXPONENT_MAX };

    /// Parses all of `text` like `strtold`. Returns `None` for invalid text, NaN, overflow, or
    /// underflow to zero.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let text = core::str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX)?;
        let is_negative = text.starts_with('-');
        let text = text.strip_prefix(['-', '+']).unwrap_or(text);
        if text.eq_ignore_ascii_case("inf") || text.eq_ignore_ascii_case("infinity") {
            return Some(Self { is_negative, mantissa: 1 << 63, exponent: EXPONENT_MAX + 1 });
        }

        let (text, radix, exponent_markers) =
            match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
                Some(text) => (text, 16, ['p', 'P']),
                None => (text, 10, ['e', 'E']),
            };
        let (digits, power) = text.split_once(exponent_markers).unwrap_or((text, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let (bits, scale) = parse_digits(whole, fraction, radix)?;
        let power = parse_power(power).filter(|_| whole.len() + fraction.len() > 0)?;
        if bits == 0 {
            return Some(Self { is_negative, ..Self::ZERO });
        }

        let (bits, exponent) = match radix {
            16 => (bits, power + 4 * scale),
            _ => times_power_of_ten(bits, power + scale)?,
        };
        let mut number = Self::rounded(is_negative, bits, exponent);
        // A subnormal number has fewer significant bits.
        if number.exponent.max(exponent) < LOWEST_BIT {
            let bits = shift_round_to_nearest(bits, exponent.abs_diff(LOWEST_BIT));
            number = Self::rounded(is_negative, bits, LOWEST_BIT);
        }
        number.is_finite_nonzero().then_some(number)
    }

    /// Returns an upper bound on the steps needed to parse `text` as any type of number.
    pub(super) fn parse_steps(text: &[u8]) -> usize {
        let has_long_power =
            text.iter().rev().skip(4).take(TEXT_BYTES_MAX).any(|byte| matches!(byte, b'e' | b'E'));
        text.len() + if has_long_power { LONG_POWER_STEPS } else { 0 }
    }

    /// Returns the number nearest to `bits * 2^exponent`, with ties to even.
    fn rounded(is_negative: bool, bits: u128, exponent: i32) -> Self {
        if bits == 0 {
            return Self::ZERO;
        }

        let zeros = bits.leading_zeros();
        let mantissa = shift_round_to_nearest(bits << zeros, 64);
        let carry = (mantissa >> 64) as i32;
        let exponent = exponent + 64 - zeros as i32 + carry;
        Self { is_negative, mantissa: (mantissa >> carry) as u64, exponent }
    }

    pub(super) fn is_infinite(self) -> bool {
        self.exponent > EXPONENT_MAX
    }

    pub(super) fn is_finite_nonzero(self) -> bool {
        self.mantissa != 0 && !self.is_infinite()
    }

    pub(super) fn to_double(self) -> f64 {
        let half = (self.exponent / 2).clamp(-1000, 1000);
        let size = self.mantissa as f64 * 2_f64.powi(half) * 2_f64.powi(self.exponent - half);
        if self.is_negative { -size } else { size }
    }

    /// Returns the formatted sum. Fails if an operand or the sum is infinite.
    pub(super) fn add_as_text(self, other: Self, staged: &mut StagedWrites) -> RedisResult<String> {
        let sum = self.plus(other);
        if [self, other, sum].into_iter().any(Self::is_infinite) {
            return Err("ERR increment would produce NaN or Infinity");
        }
        sum.to_text(staged)
    }

    /// Formats a finite number as Redis stores it, and charges the cost to the budget.
    pub(super) fn to_text(self, staged: &mut StagedWrites) -> RedisResult<String> {
        spend(staged, 60 + (self.exponent.max(0) as usize / 32).pow(2))?;
        Ok(self.text())
    }

    /// Returns whether `self > other`. Positive and negative zero are equal.
    pub(super) fn exceeds(self, other: Self) -> bool {
        let difference = self.plus(-other);
        difference.mantissa != 0 && !difference.is_negative
    }

    /// Returns the sum. Infinity is treated as a large finite number, so the caller must check for
    /// infinite operands.
    pub(super) fn plus(self, other: Self) -> Self {
        let is_larger = (self.exponent, self.mantissa) >= (other.exponent, other.mantissa);
        let (large, small) = if is_larger { (self, other) } else { (other, self) };

        let large_bits = u128::from(large.mantissa) << 63;
        let small_bits = u128::from(small.mantissa) << 63;
        let small_bits = shift_round_to_odd(small_bits, large.exponent.abs_diff(small.exponent));

        let have_same_sign = large.is_negative == small.is_negative;
        let bits = if have_same_sign { large_bits + small_bits } else { large_bits - small_bits };
        Self::rounded(large.is_negative, bits, large.exponent - 63)
    }

    /// Formats the number like `%.17Lf`, without trailing zeros.
    fn text(self) -> String {
        let right = self.exponent.min(0).unsigned_abs();
        let scaled = shift_round_to_nearest(u128::from(self.mantissa) * LIMB_BASE, right);
        let mut limbs = vec![
            scaled % LIMB_BASE,
            scaled / LIMB_BASE % LIMB_BASE,
            scaled / LIMB_BASE / LIMB_BASE,
        ];
        shift_limbs_left(&mut limbs, self.exponent.max(0));

        let mut digits = String::with_capacity(DECIMALS * limbs.len());
        for limb in limbs.iter().rev() {
            _ = write!(digits, "{:0DECIMALS$}", *limb as u64);
        }
        let (whole, fraction) = digits.split_at(digits.len() - DECIMALS);
        let whole = whole.trim_start_matches('0');
        let fraction = fraction.trim_end_matches('0');
        let sign = if self.is_negative && scaled != 0 { "-" } else { "" };
        let point = if fraction.is_empty() { "" } else { "." };
        [sign, if whole.is_empty() { "0" } else { whole }, point, fraction].concat()
    }
}

impl Neg for LongDouble {
    type Output = Self;

    fn neg(self) -> Self {
        Self { is_negative: !self.is_negative, ..self }
    }
}

/// Returns `(bits, scale)` such that the number is `bits * radix^scale`. Nonzero digits that do not
/// fit set the lowest bit, as a sticky bit.
fn parse_digits(whole: &str, fraction: &str, radix: u32) -> Option<(u128, i32)> {
    let mut bits = 0_u128;
    let mut scale = -(fraction.len() as i32);
    for digit in whole.chars().chain(fraction.chars()) {
        let digit = u128::from(digit.to_digit(radix)?);
        let has_capacity = bits.leading_zeros() >= 8;
        if has_capacity {
            bits = bits * u128::from(radix) + digit;
        } else {
            bits |= u128::from(digit != 0);
            scale += 1;
        }
    }
    Some((bits, scale))
}

/// Parses an exponent, saturating far outside the valid range.
fn parse_power(text: &str) -> Option<i32> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let add = |sum: i32, digit: char| Some((sum * 10 + digit.to_digit(10)? as i32).min(1 << 20));
    let size = digits.chars().try_fold(0, add).filter(|_| !digits.is_empty())?;
    Some(if text.starts_with('-') { -size } else { size })
}

/// Returns `bits * 10^power` as a mantissa and a binary exponent, or `None` if `power` is out of
/// range.
fn times_power_of_ten(mut bits: u128, power: i32) -> Option<(u128, i32)> {
    // 10^n is 2^n * 5^n. The twos go into the exponent, and each iteration applies up to this many
    // fives.
    const FIVES: u32 = 8;
    const FACTOR_BITS: u32 = 5_u32.pow(FIVES).ilog2() + 1;

    let mut left = Some(power.unsigned_abs()).filter(|power| *power < POWER_OUT_OF_RANGE)?;
    let mut exponent = power;

    while left > 0 {
        let factor = 5_u128.pow(left.min(FIVES));
        let zeros = bits.leading_zeros();
        bits <<= zeros;
        exponent -= zeros as i32;
        if power > 0 {
            bits = shift_round_to_odd(bits, FACTOR_BITS) * factor;
            exponent += FACTOR_BITS as i32;
        } else {
            bits = (bits / factor) | u128::from(!bits.is_multiple_of(factor));
        }
        left -= left.min(FIVES);
    }
    Some((bits, exponent))
}

/// Multiplies a little-endian number in base `LIMB_BASE` by `2^left`.
fn shift_limbs_left(limbs: &mut Vec<u128>, mut left: i32) {
    const SHIFT_MAX: i32 = LIMB_BASE.ilog2() as i32;

    while left > 0 {
        let shift = left.min(SHIFT_MAX);
        let mut carry = 0;
        for limb in limbs.iter_mut() {
            let product = (*limb << shift) + carry;
            *limb = product % LIMB_BASE;
            carry = product / LIMB_BASE;
        }
        limbs.push(carry);
        left -= shift;
    }
}

/// Shifts right, and sets the lowest bit if any set bit was lost. This avoids double rounding.
fn shift_round_to_odd(bits: u128, by: u32) -> u128 {
    let shifted = bits.unbounded_shr(by);
    shifted | u128::from(shifted.unbounded_shl(by) != bits)
}

/// Shifts right, rounding to nearest with ties to even.
fn shift_round_to_nearest(bits: u128, by: u32) -> u128 {
    let shifted = bits.unbounded_shr(by);
    let half = 1_u128.unbounded_shl(by.wrapping_sub(1));
    let lost = bits - shifted.unbounded_shl(by);
    let is_odd_tie = lost == half && shifted % 2 == 1;
    let rounds_up = half != 0 && (lost > half || is_odd_tie);
    shifted + u128::from(rounds_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_have_the_digits_that_redis_gives_them() {
        for (one, other, sum) in [
            ("0.1", "0.2", "0.3"),
            ("10.6", "1000", "1010.59999999999999998"),
            ("1010.59999999999999998", "1e30", "1000000000000000000024696061952"),
            ("5.0e3", "-.5E+4", "0"),
            ("0", "-1e-20", "0"),
            ("-0x1.8p1", "+1.", "-2"),
            ("18446744073709551615", "2", "18446744073709551616"),
        ] {
            let [one, other] =
                [one, other].map(|digits| LongDouble::parse(digits.as_bytes()).unwrap());
            assert_eq!(one.plus(other).text(), sum);
        }
        for text in ["", ".", "-", "1e", "e1", " 1", "1 ", "nan", "0x", "--1", "1e4933", "1e-4960"]
        {
            assert!(LongDouble::parse(text.as_bytes()).is_none(), "{text}");
        }
    }
}
