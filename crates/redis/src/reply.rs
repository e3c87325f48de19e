//! Values to bytes, in both versions of Redis' protocol, RESP2 and RESP3.

use core::ops::Deref;
use std::borrow::Cow;

/// A version of Redis' protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// RESP2. Every connection starts with it.
    #[default]
    Two,
    /// RESP3, which adds maps and nulls.
    Three,
}

/// What a command or a script replies.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// No value.
    Null,
    /// No array. Only RESP2 tells it from [`Reply::Null`].
    NullArray,
    /// A short text such as `OK`.
    Status(Cow<'static, [u8]>),
    /// An error. Its first word is its code.
    Error(Cow<'static, str>),
    /// An integer.
    Integer(i64),
    /// An array of two integers. It takes no allocation.
    Integers([i64; 2]),
    /// Any bytes.
    Bulk(Vec<u8>),
    /// A number with a fraction. RESP2 has it as text.
    Double(f64),
    /// The same for the digits of a number that a double cannot hold.
    LongDouble(String),
    /// True or false. RESP2 has it as 1 or 0.
    Bool(bool),
    /// An array.
    Array(Vec<Reply>),
    /// A set. RESP2 has it as an array.
    Set(Vec<Reply>),
    /// Names and values in turns. RESP2 has them as an array.
    Map(Vec<Reply>),
    /// Members and scores in turns. RESP2 has one array of all, and RESP3 an array of pairs.
    Pairs(Vec<Reply>),
}

impl Reply {
    /// The status `OK`.
    pub const OK: Self = Self::Status(Cow::Borrowed(b"OK"));

    /// Appends the reply's bytes.
    pub fn write(&self, version: Version, out: &mut Vec<u8>) {
        let is_three = version == Version::Three;
        let all = |list: &[Self], out: &mut Vec<u8>| {
            for reply in list {
                reply.write(version, out);
            }
        };
        match self {
            Self::NullArray if !is_three => out.extend_from_slice(b"*-1\r\n"),
            Self::Null | Self::NullArray => null(out, version),
            Self::Status(text) => line(out, b'+', text),
            Self::Error(text) => error(out, text),
            Self::Integer(number) => integer(out, *number),
            Self::Integers([first, second]) => {
                array(out, 2);
                integer(out, *first);
                integer(out, *second);
            }
            Self::Bulk(bytes) => bulk(out, bytes),
            Self::Double(number) => {
                let mut write = |text: &[u8]| match is_three {
                    true => line(out, b',', text),
                    false => bulk(out, text),
                };
                match whole(*number, 17) {
                    Some(whole) => write(&Decimal::of(whole)),
                    None => write(general(*number, 17).as_bytes()),
                }
            }
            Self::LongDouble(text) if is_three => line(out, b',', text.as_bytes()),
            Self::LongDouble(text) => bulk(out, text.as_bytes()),
            Self::Bool(value) if is_three => line(out, b'#', if *value { b"t" } else { b"f" }),
            Self::Bool(value) => integer(out, i64::from(*value)),
            Self::Map(list) => {
                map(out, version, list.len() / 2);
                all(list, out);
            }
            Self::Pairs(list) if is_three => {
                array(out, list.len() / 2);
                for pair in list.chunks_exact(2) {
                    array(out, 2);
                    all(pair, out);
                }
            }
            Self::Array(list) | Self::Set(list) | Self::Pairs(list) => {
                let is_set = is_three && matches!(self, Self::Set(_));
                head(out, if is_set { b'~' } else { b'*' }, list.len());
                all(list, out);
            }
        }
    }
}

/// A number as C's `%g` writes it with so many digits. Redis uses 17 of them, and Lua 14.
pub fn general(number: f64, digits: usize) -> String {
    if let Some(whole) = whole(number, digits) {
        return whole.to_string();
    }
    if (1.0..1e13).contains(&number) && (14..=17).contains(&digits) {
        return fixed(number, digits);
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

/// [`general`] for usual times and balances. It is exact, and several times as fast.
fn fixed(number: f64, digits: usize) -> String {
    let decimals = digits as u32 - 1 - (number as u64).ilog10();
    // From 1 on, a number has at most 52 bits after its point.
    let scaled = u128::from((number.fract() * (1_u64 << 52) as f64) as u64) * 10_u128.pow(decimals);
    let rounded = ((scaled + (1 << 51) - 1 + (scaled >> 52 & 1)) >> 52) as i64;
    let one = 10_i64.pow(decimals);
    let whole = Decimal::of(number as i64 + rounded / one);
    let fraction = Decimal::of(one + rounded % one);
    let fraction = &fraction.text[fraction.start + 1..];
    let length = fraction.iter().rposition(|&digit| digit != b'0').map_or(0, |last| last + 1);
    let parts = [&whole.text[whole.start..], &b"."[..length.min(1)], &fraction[..length]];
    String::from_utf8(parts.concat()).unwrap_or_default()
}

/// The integer as which [`general`] writes a number, if it does.
pub fn whole(number: f64, digits: usize) -> Option<i64> {
    let whole = number as i64;
    let is_same = (whole as f64).to_bits() == number.to_bits();
    (is_same && whole.unsigned_abs() < 10_u64.pow(digits.min(17) as u32)).then_some(whole)
}

/// The text of an integer. It takes no allocation.
pub struct Decimal {
    text: [u8; 20],
    start: usize,
}

impl Decimal {
    /// Writes an integer.
    pub fn of(number: i64) -> Self {
        let mut text = [b'-'; 20];
        let mut start = 20;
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

/// What the client sent, cut to a length that fits into an error.
pub fn shown(found: &[u8]) -> String {
    String::from_utf8_lossy(&found[..found.len().min(128)]).into_owned()
}

/// Writes a status.
pub fn simple(out: &mut Vec<u8>, text: &str) {
    line(out, b'+', text.as_bytes());
}

/// Writes an error. The first word of `text` is the error's code.
pub fn error(out: &mut Vec<u8>, text: &str) {
    line(out, b'-', text.as_bytes());
}

fn line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    // A line break in the text would end the reply, so control characters become blanks.
    out.push(kind);
    out.extend(text.iter().map(|&byte| if byte.is_ascii_control() { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

/// Writes an integer.
pub fn integer(out: &mut Vec<u8>, number: i64) {
    if let Ok(digit @ 0..10) = u8::try_from(number) {
        return out.extend_from_slice(&[b':', b'0' + digit, b'\r', b'\n']);
    }
    out.push(b':');
    out.extend_from_slice(&Decimal::of(number));
    out.extend_from_slice(b"\r\n");
}

/// Writes a bulk string.
#[inline]
pub fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    head(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// A bulk string that is made of several texts.
pub fn joined(out: &mut Vec<u8>, parts: &[&str]) {
    head(out, b'$', parts.iter().map(|part| part.len()).sum());
    for part in parts {
        out.extend_from_slice(part.as_bytes());
    }
    out.extend_from_slice(b"\r\n");
}

/// Begins an array. The caller then writes its elements.
#[inline]
pub fn array(out: &mut Vec<u8>, length: usize) {
    head(out, b'*', length);
}

/// Begins a map. The caller then writes each name and its value. In RESP2 this is an array.
#[inline]
pub fn map(out: &mut Vec<u8>, version: Version, pairs: usize) {
    match version {
        Version::Two => head(out, b'*', pairs * 2),
        Version::Three => head(out, b'%', pairs),
    }
}

/// Writes that there is no value.
#[inline]
pub fn null(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(match version {
        Version::Two => b"$-1\r\n",
        Version::Three => b"_\r\n",
    });
}

fn head(out: &mut Vec<u8>, kind: u8, length: usize) {
    if let Ok(digit @ 0..10) = u8::try_from(length) {
        return out.extend_from_slice(&[kind, b'0' + digit, b'\r', b'\n']);
    }
    out.push(kind);
    out.extend_from_slice(&Decimal::of(length as i64));
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_written_in_decimal() {
        let mut out = Vec::new();
        for number in [0, 7, -1, 10, i64::MAX, i64::MIN] {
            integer(&mut out, number);
        }
        let expected =
            ":0\r\n:7\r\n:-1\r\n:10\r\n:9223372036854775807\r\n:-9223372036854775808\r\n";
        assert_eq!(out, expected.as_bytes());
    }

    #[test]
    fn numbers_have_the_digits_that_c_gives_them() {
        let numbers =
            [0.0, -0.0, 3.0, -2.5, 0.1, 1e-5, 0.00025, 1e17, 1798234971.951234, f64::INFINITY];
        let long = "0 -0 3 -2.5 0.10000000000000001 1.0000000000000001e-05 0.00025000000000000001 \
                    1e+17 1798234971.9512341 inf";
        assert_eq!(numbers.map(|number| general(number, 17)).join(" "), long);
        let short = "0 -0 3 -2.5 0.1 1e-05 0.00025 1e+17 1798234971.9512 inf";
        assert_eq!(numbers.map(|number| general(number, 14)).join(" "), short);
        let odd = [f64::NEG_INFINITY, f64::NAN.copysign(1.0), f64::NAN.copysign(-1.0)];
        assert_eq!(odd.map(|number| general(number, 17)), ["-inf", "nan", "-nan"]);
    }

    #[test]
    fn the_quick_way_to_write_a_number_agrees_with_the_general_one() {
        let spread = (0..20_000).map(|step| 1.0015_f64.powi(step));
        let ties = (1..2_000).map(|step| 1e12 + f64::from(step) / 64.0);
        for number in spread.chain(ties).chain([10_f64.next_down(), 1e13_f64.next_down()]) {
            for digits in [14, 17] {
                assert_eq!(general(number, digits), general(-number, digits)[1..]);
            }
        }
    }

    #[test]
    fn an_error_stays_on_its_line() {
        let mut out = Vec::new();
        error(&mut out, "ERR a\r\n+OK\r\nb");
        assert_eq!(out, b"-ERR a  +OK  b\r\n");
    }
}
