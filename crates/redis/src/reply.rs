//! Values to bytes, in both versions of Redis' protocol, RESP2 and RESP3.

use std::borrow::Cow;

use super::number_text::{Decimal, REDIS_DIGITS, as_integer, format_general};

/// What `TTL` replies for a key without an expiry.
pub(crate) const TTL_NO_EXPIRY: i64 = -1;

/// What `TTL` replies for a missing key.
pub(crate) const TTL_NO_KEY: i64 = -2;

/// An error quotes at most so many bytes of what a client has sent.
const EXCERPT_BYTES_MAX: usize = 128;

/// A version of Redis' protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// RESP2. Every connection starts with it.
    #[default]
    Resp2,
    /// RESP3, which adds maps and nulls.
    Resp3,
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
    /// The same for the digits of a number that a double cannot represent.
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
                for pair in list.chunks_exact(2) {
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

/// Writes the text of a number that may have a fraction.
fn double(out: &mut Vec<u8>, version: Version, text: &[u8]) {
    match version {
        Version::Resp2 => bulk(out, text),
        Version::Resp3 => line(out, b',', text),
    }
}

/// What the client sent, cut to a length that fits into an error.
pub fn excerpt(found: &[u8]) -> String {
    String::from_utf8_lossy(&found[..found.len().min(EXCERPT_BYTES_MAX)]).into_owned()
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
    out.extend_from_slice(&Decimal::new(number));
    out.extend_from_slice(b"\r\n");
}

/// Writes a bulk string.
#[inline]
pub fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// A bulk string that is made of several texts.
pub fn joined(out: &mut Vec<u8>, parts: &[&str]) {
    header(out, b'$', parts.iter().map(|part| part.len()).sum());
    for part in parts {
        out.extend_from_slice(part.as_bytes());
    }
    out.extend_from_slice(b"\r\n");
}

/// Begins an array. The caller then writes its elements.
#[inline]
pub fn array(out: &mut Vec<u8>, length: usize) {
    header(out, b'*', length);
}

/// Begins a map. The caller then writes each name and its value. In RESP2 this is an array.
#[inline]
pub fn map(out: &mut Vec<u8>, version: Version, pairs: usize) {
    match version {
        Version::Resp2 => header(out, b'*', pairs * 2),
        Version::Resp3 => header(out, b'%', pairs),
    }
}

/// Writes that there is no value.
#[inline]
pub fn null(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(match version {
        Version::Resp2 => b"$-1\r\n",
        Version::Resp3 => b"_\r\n",
    });
}

/// Writes the kind of a value and its length.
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
