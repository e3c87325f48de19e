//! Redis replies, and their encoding in RESP2 and RESP3.

use std::borrow::Cow;

use super::number_text::{Decimal, REDIS_DIGITS, as_integer, format_general};

/// The reply of `TTL` for a key that does not expire.
pub(crate) const TTL_NO_EXPIRY: i64 = -1;

/// The reply of `TTL` for a missing key.
pub(crate) const TTL_NO_KEY: i64 = -2;

const EXCERPT_BYTES_MAX: usize = 128;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// The version that every connection starts with.
    #[default]
    Resp2,
    Resp3,
}

/// A reply, independent of the RESP version.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Null,
    /// The null that RESP2 encodes as `*-1`.
    NullArray,
    Status(Cow<'static, [u8]>),
    /// An error message, whose first word is the error code.
    Error(Cow<'static, str>),
    Integer(i64),
    /// An array of two integers, without heap allocation.
    Integers([i64; 2]),
    Bulk(Vec<u8>),
    /// A bulk string in RESP2.
    Double(f64),
    /// The digits of a number that an `f64` cannot represent. Encoded like [`Reply::Double`].
    LongDouble(String),
    /// The integer 1 or 0 in RESP2.
    Bool(bool),
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    /// Alternating keys and values. A flat array in RESP2.
    Map(Vec<Reply>),
    /// Alternating members and scores. A flat array in RESP2, and an array of pairs in RESP3.
    Pairs(Vec<Reply>),
}

impl Reply {
    pub const OK: Self = Self::Status(Cow::Borrowed(b"OK"));

    pub fn write(&self, version: Version, out: &mut Vec<u8>) {
        let is_resp3 = version == Version::Resp3;

        match self {
            Self::NullArray if !is_resp3 => out.extend_from_slice(b"*-1\r\n"),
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
            Self::Double(number) => match as_integer(*number, REDIS_DIGITS) {
                Some(whole) => double(out, version, &Decimal::new(whole)),
                None => double(out, version, format_general(*number, REDIS_DIGITS).as_bytes()),
            },
            Self::LongDouble(text) => double(out, version, text.as_bytes()),
            Self::Bool(value) if is_resp3 => line(out, b'#', if *value { b"t" } else { b"f" }),
            Self::Bool(value) => integer(out, i64::from(*value)),
            Self::Map(list) => {
                map(out, version, list.len() / 2);
                write_all(list, version, out);
            }
            Self::Pairs(list) if is_resp3 => {
                array(out, list.len() / 2);
                for pair in list.as_chunks::<2>().0 {
                    array(out, 2);
                    write_all(pair, version, out);
                }
            }
            Self::Array(list) | Self::Set(list) | Self::Pairs(list) => {
                let is_set = is_resp3 && matches!(self, Self::Set(_));
                header(out, if is_set { b'~' } else { b'*' }, list.len());
                write_all(list, version, out);
            }
        }
    }
}

fn write_all(replies: &[Reply], version: Version, out: &mut Vec<u8>) {
    for reply in replies {
        reply.write(version, out);
    }
}

fn double(out: &mut Vec<u8>, version: Version, text: &[u8]) {
    match version {
        Version::Resp2 => bulk(out, text),
        Version::Resp3 => line(out, b',', text),
    }
}

/// Returns the start of a client's input, for use in an error message.
pub fn excerpt(found: &[u8]) -> String {
    String::from_utf8_lossy(&found[..found.len().min(EXCERPT_BYTES_MAX)]).into_owned()
}

pub fn simple(out: &mut Vec<u8>, text: &str) {
    line(out, b'+', text.as_bytes());
}

/// Writes an error. The first word of `text` is the error code.
pub fn error(out: &mut Vec<u8>, text: &str) {
    line(out, b'-', text.as_bytes());
}

/// Writes a one-line reply. Control characters become spaces, so that `text` cannot break the
/// framing.
fn line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    out.push(kind);
    out.extend(text.iter().map(|&byte| if byte.is_ascii_control() { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

pub fn integer(out: &mut Vec<u8>, number: i64) {
    if let Ok(digit @ 0..10) = u8::try_from(number) {
        return out.extend_from_slice(&[b':', b'0' + digit, b'\r', b'\n']);
    }
    out.push(b':');
    out.extend_from_slice(&Decimal::new(number));
    out.extend_from_slice(b"\r\n");
}

#[inline]
pub fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Writes the concatenation of `parts` as one bulk string.
pub fn joined(out: &mut Vec<u8>, parts: &[&str]) {
    header(out, b'$', parts.iter().map(|part| part.len()).sum());
    for part in parts {
        out.extend_from_slice(part.as_bytes());
    }
    out.extend_from_slice(b"\r\n");
}

/// Writes the header of an array. The caller writes the elements.
#[inline]
pub fn array(out: &mut Vec<u8>, length: usize) {
    header(out, b'*', length);
}

/// Writes the header of a map. The caller writes the keys and values.
#[inline]
pub fn map(out: &mut Vec<u8>, version: Version, pairs: usize) {
    match version {
        Version::Resp2 => header(out, b'*', pairs * 2),
        Version::Resp3 => header(out, b'%', pairs),
    }
}

#[inline]
pub fn null(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(match version {
        Version::Resp2 => b"$-1\r\n",
        Version::Resp3 => b"_\r\n",
    });
}

fn header(out: &mut Vec<u8>, kind: u8, length: usize) {
    if let Ok(digit @ 0..10) = u8::try_from(length) {
        return out.extend_from_slice(&[kind, b'0' + digit, b'\r', b'\n']);
    }
    out.push(kind);
    out.extend_from_slice(&Decimal::new(length as i64));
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
    fn an_error_stays_on_its_line() {
        let mut out = Vec::new();
        error(&mut out, "ERR a\r\n+OK\r\nb");
        assert_eq!(out, b"-ERR a  +OK  b\r\n");
    }
}
