//! Formats numbers exactly as Redis and Lua do.

use core::ops::Deref;

/// The precision of Redis's `%.17g`.
pub(crate) const REDIS_DIGITS: usize = 17;

/// The precision of Lua's `%.14g`.
pub(crate) const LUA_DIGITS: usize = 14;

/// The length of `i64::MIN` in decimal.
const INTEGER_BYTES_MAX: usize = 20;

/// Formats `number` like C's `%g` with `digits` significant digits.
pub(crate) fn format_general(number: f64, digits: usize) -> String {
    if let Some(whole) = as_integer(number, digits) {
        return whole.to_string();
    }
    if (1.0..1e13).contains(&number) && (LUA_DIGITS..=REDIS_DIGITS).contains(&digits) {
        return format_fixed(number, digits);
    }

    let text = format!("{:.*e}", digits.saturating_sub(1), number.abs());
    let sign = if number.is_sign_negative() { "-" } else { "" };
    let Some((front, exponent)) = text.split_once('e') else {
        return [sign, &text.to_ascii_lowercase()].concat();
    };

    let exponent: i64 = exponent.parse().unwrap_or(0);
    let significand = front.replace('.', "");
    let (whole, fraction, end) = match exponent {
        -4..0 => {
            ("0", "0".repeat(exponent.unsigned_abs() as usize - 1) + &significand, String::new())
        }
        0.. if exponent < significand.len() as i64 => {
            let (whole, fraction) = significand.split_at(exponent as usize + 1);
            (whole, fraction.to_owned(), String::new())
        }
        _ => (&significand[..1], significand[1..].to_owned(), format!("e{exponent:+03}")),
    };

    let fraction = fraction.trim_end_matches('0');
    [sign, whole, if fraction.is_empty() { "" } else { "." }, fraction, &end].concat()
}

/// Formats a number in `1.0..1e13`, which covers typical times and balances. The result is exact,
/// and several times faster to compute than on the general path.
fn format_fixed(number: f64, digits: usize) -> String {
    let decimals = digits as u32 - 1 - (number as u64).ilog10();
    // A double of at least 1 has at most 52 fractional bits.
    let scaled = u128::from((number.fract() * (1_u64 << 52) as f64) as u64) * 10_u128.pow(decimals);
    // Round half to even.
    let rounded = ((scaled + (1 << 51) - 1 + (scaled >> 52 & 1)) >> 52) as i64;

    let one = 10_i64.pow(decimals);
    let whole = Decimal::new(number as i64 + rounded / one);
    // Adding `one` preserves the leading zeros. The extra digit is skipped below.
    let fraction = Decimal::new(one + rounded % one);
    let fraction = &fraction.text[fraction.start + 1..];

    let length = fraction.iter().rposition(|&digit| digit != b'0').map_or(0, |last| last + 1);
    let point: &[u8] = if length == 0 { b"" } else { b"." };
    let parts = [&whole.text[whole.start..], point, &fraction[..length]];
    String::from_utf8(parts.concat()).unwrap_or_default()
}

/// Returns `number` as an integer if `%g` with `digits` digits would print it as one. Excludes
/// negative zero.
pub(crate) fn as_integer(number: f64, digits: usize) -> Option<i64> {
    let whole = number as i64;
    let is_same = (whole as f64).to_bits() == number.to_bits();
    (is_same && whole.unsigned_abs() < 10_u64.pow(digits.min(REDIS_DIGITS) as u32)).then_some(whole)
}

/// The decimal text of an integer, without heap allocation.
pub(crate) struct Decimal {
    text: [u8; INTEGER_BYTES_MAX],
    start: usize,
}

impl Decimal {
    pub(crate) fn new(number: i64) -> Self {
        let mut text = [b'-'; INTEGER_BYTES_MAX];
        let mut start = INTEGER_BYTES_MAX;
        let mut rest = number.unsigned_abs();
        loop {
            start -= 1;
            text[start] = b'0' + (rest % 10) as u8;
            rest /= 10;
            if rest == 0 {
                return Self { text, start: start - usize::from(number < 0) };
            }
        }
    }
}

impl Deref for Decimal {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.text[self.start..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_the_digits_that_c_gives_them() {
        let numbers =
            [0.0, -0.0, 3.0, -2.5, 0.1, 1e-5, 0.00025, 1e17, 1798234971.951234, f64::INFINITY];
        let long = "0 -0 3 -2.5 0.10000000000000001 1.0000000000000001e-05 0.00025000000000000001 \
                    1e+17 1798234971.9512341 inf";
        assert_eq!(numbers.map(|number| format_general(number, 17)).join(" "), long);
        let short = "0 -0 3 -2.5 0.1 1e-05 0.00025 1e+17 1798234971.9512 inf";
        assert_eq!(numbers.map(|number| format_general(number, 14)).join(" "), short);
        let odd = [f64::NEG_INFINITY, f64::NAN.copysign(1.0), f64::NAN.copysign(-1.0)];
        assert_eq!(odd.map(|number| format_general(number, 17)), ["-inf", "nan", "-nan"]);
    }

    #[test]
    fn the_fast_path_to_write_a_number_agrees_with_the_slow_path() {
        let spread = (0..20_000).map(|step| 1.0015_f64.powi(step));
        let ties = (1..2_000).map(|step| 1e12 + f64::from(step) / 64.0);
        for number in spread.chain(ties).chain([10_f64.next_down(), 1e13_f64.next_down()]) {
            for digits in [14, 17] {
                assert_eq!(format_general(number, digits), format_general(-number, digits)[1..]);
            }
        }
    }
}
