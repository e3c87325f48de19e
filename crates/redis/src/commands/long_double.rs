//! The 80-bit numbers of x87, in which Redis computes `INCRBYFLOAT`. With doubles, 0.1 + 0.2 would
//! show as 0.30000000000000004, and not as 0.3.
//!
//! Sums and texts are exact. A text is read with more than 100 bits, and then rounded to 64.

use core::fmt::Write as _;
use core::ops::Neg;

use crate::staged_writes::StagedWrites;

use super::values::{RedisResult, spend};

/// Redis reads no longer text.
const TEXT_BYTES_MAX: usize = 5119;

/// The exponents of the largest number and of the smallest one.
const EXPONENT_MAX: i32 = 16384 - 64;
const EXPONENT_MIN: i32 = LOWEST_BIT - 64;

/// Every number is a multiple of 2 to this power, so the smallest ones have fewer than 64 bits.
const LOWEST_BIT: i32 = -16445;

/// With this power of ten or its inverse, any digits are out of range.
const POWER_OUT_OF_RANGE: u32 = 5000;

/// The steps of reading a number whose power has four or more characters.
const LONG_POWER_STEPS: usize = 1500;

/// Redis writes so many digits after the point.
const DECIMALS: usize = 17;

/// A long decimal number is kept in limbs of [`DECIMALS`] digits, each of which is below this.
const LIMB_BASE: u128 = 10_u128.pow(DECIMALS as u32);

/// `mantissa` times 2 to the `exponent`. The mantissa is 0, or has its highest bit set. With an
/// exponent above [`EXPONENT_MAX`] it is infinite.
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

    /// Reads all of a text as C's `strtold` does. `None` also if it is NaN or out of range.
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
        if number.exponent.max(exponent) < LOWEST_BIT {
            let bits = shift_round_to_nearest(bits, exponent.abs_diff(LOWEST_BIT));
            number = Self::rounded(is_negative, bits, LOWEST_BIT);
        }
        number.is_finite_nonzero().then_some(number)
    }

    /// At most the steps of reading a text as a number of any kind.
    pub(super) fn parse_steps(text: &[u8]) -> usize {
        let has_long_power =
            text.iter().rev().skip(4).take(TEXT_BYTES_MAX).any(|byte| matches!(byte, b'e' | b'E'));
        text.len() + if has_long_power { LONG_POWER_STEPS } else { 0 }
    }

    /// The nearest number to `bits` times 2 to the `exponent`. A tie goes to the even one.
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

    /// Whether it is neither 0 nor infinite.
    pub(super) fn is_finite_nonzero(self) -> bool {
        self.mantissa != 0 && !self.is_infinite()
    }

    pub(super) fn to_double(self) -> f64 {
        let half = (self.exponent / 2).clamp(-1000, 1000);
        let size = self.mantissa as f64 * 2_f64.powi(half) * 2_f64.powi(self.exponent - half);
        if self.is_negative { -size } else { size }
    }

    /// The text of a sum, as Redis stores it.
    pub(super) fn add_as_text(self, other: Self, staged: &mut StagedWrites) -> RedisResult<String> {
        let sum = self.plus(other);
        if [self, other, sum].into_iter().any(Self::is_infinite) {
            return Err("ERR increment would produce NaN or Infinity");
        }
        sum.to_text(staged)
    }

    /// The text of a finite number, as Redis stores it.
    pub(super) fn to_text(self, staged: &mut StagedWrites) -> RedisResult<String> {
        spend(staged, 60 + (self.exponent.max(0) as usize / 32).pow(2))?;
        Ok(self.text())
    }

    /// Whether it is greater than another number. The two zeros are equal.
    pub(super) fn exceeds(self, other: Self) -> bool {
        let difference = self.plus(-other);
        difference.mantissa != 0 && !difference.is_negative
    }

    /// The sum. An infinite number counts as a large finite one, so the caller must look for those.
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

    /// What `%.17Lf` writes, without the zeros at the end.
    fn text(self) -> String {
        let right = self.exponent.min(0).unsigned_abs();
        let scaled = shift_round_to_nearest(u128::from(self.mantissa) * LIMB_BASE, right);
        // The first limb is the fraction.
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

/// Reads the digits around a point as `(bits, scale)`: the number is `bits` times `radix` to the
/// `scale`.
fn parse_digits(whole: &str, fraction: &str, radix: u32) -> Option<(u128, i32)> {
    let mut bits = 0_u128;
    let mut scale = -(fraction.len() as i32);
    for digit in whole.chars().chain(fraction.chars()) {
        let digit = u128::from(digit.to_digit(radix)?);
        let has_capacity = bits.leading_zeros() >= 8;
        if has_capacity {
            bits = bits * u128::from(radix) + digit;
        } else {
            // Wherever bits are lost, the lowest one is set. So no such number is taken for a tie.
            bits |= u128::from(digit != 0);
            scale += 1;
        }
    }
    Some((bits, scale))
}

/// Reads an exponent. One that is far out of range stays so.
fn parse_power(text: &str) -> Option<i32> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let add = |sum: i32, digit: char| Some((sum * 10 + digit.to_digit(10)? as i32).min(1 << 20));
    let size = digits.chars().try_fold(0, add).filter(|_| !digits.is_empty())?;
    Some(if text.starts_with('-') { -size } else { size })
}

/// The product as bits and a binary exponent. `None`: it is out of range.
fn times_power_of_ten(mut bits: u128, power: i32) -> Option<(u128, i32)> {
    // Ten is five times two. The twos go to the exponent, and each round takes some fives.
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

/// Multiplies limbs, of which the lowest is first, by 2 to the power `left`.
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

/// Shifts to the right, and sets the lowest bit if any is lost.
fn shift_round_to_odd(bits: u128, by: u32) -> u128 {
    let shifted = bits.unbounded_shr(by);
    shifted | u128::from(shifted.unbounded_shl(by) != bits)
}

/// Shifts to the right, and rounds to the nearest number. A tie goes to the even one.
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
