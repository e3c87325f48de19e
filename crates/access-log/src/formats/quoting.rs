//! Finds where a value ends in a line of text, despite its quotes and escapes.

use std::borrow::Cow;

/// How a log writes a quote within a quoted value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Escapes {
    /// A backslash is a character like any other.
    None,
    /// A backslash escapes the next character.
    Backslash,
}

impl Escapes {
    /// The value that a logged text stands for.
    pub(crate) fn decode(self, text: &[u8]) -> Cow<'_, [u8]> {
        match self {
            Self::None => text.into(),
            Self::Backslash => unescape(text),
        }
    }
}

/// The position of the first `delimiter` that ends a value. An escaped quote does not, and neither
/// does the space in a list such as `a, b`.
pub(super) fn find_delimiter(line: &[u8], delimiter: &[u8], escapes: Escapes) -> Option<usize> {
    let (&first, others) = delimiter.split_first()?;
    let mut from = 0;
    loop {
        // Most values without quotes are too short for `memchr` to pay off.
        let distance = match first {
            b' ' => line[from..].iter().position(|byte| *byte == first)?,
            _ => memchr::memchr(first, &line[from..])?,
        };
        let at = from + distance;
        from = at + 1;

        let before = &line[..at];
        let is_part_of_value = match first {
            b'"' if escapes == Escapes::Backslash => {
                let backslashes = before.iter().rev().take_while(|byte| **byte == b'\\').count();
                backslashes % 2 == 1
            }
            b' ' => before.last() == Some(&b','),
            _ => false,
        };
        let others_follow = match (others, &line[from..]) {
            ([], _) => true,
            ([expected], [next, ..]) => expected == next,
            (_, rest) => rest.starts_with(others),
        };
        if !is_part_of_value && others_follow {
            return Some(at);
        }
    }
}

/// A value without the escapes of nginx and Apache: `\x22`, `\"` and `\\`.
pub(crate) fn unescape(value: &[u8]) -> Cow<'_, [u8]> {
    if !value.contains(&b'\\') {
        return value.into();
    }

    let mut out = Vec::new();
    let mut rest = value;
    loop {
        let (byte, length) = match *rest {
            [] => return out.into(),
            [b'\\', b'x', high, low, ..]
                if let Some([byte]) = tollkeeper_engine::hex::parse(&[high, low]) =>
            {
                (byte, 4)
            }
            [b'\\', byte @ (b'"' | b'\\'), ..] => (byte, 2),
            [byte, ..] => (byte, 1),
        };
        out.push(byte);
        rest = &rest[length..];
    }
}

/// Gives `take` each `NAME=VALUE` and `NAME="VALUE"` in the rest of a line.
pub(crate) fn for_each_pair<'l>(
    mut rest: &'l [u8],
    escapes: Escapes,
    mut on_pair: impl FnMut(&[u8], &'l [u8]),
) {
    while let Some(at) = memchr::memchr2(b'=', b'"', rest) {
        let has_name = rest[at] == b'=';
        let name = rest[..at].rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
        rest = &rest[at + usize::from(has_name)..];

        let (value, end) = match rest.strip_prefix(b"\"") {
            Some(quoted) => (quoted, find_delimiter(quoted, b"\"", escapes)),
            None => (rest, rest.iter().position(u8::is_ascii_whitespace)),
        };
        let end = end.unwrap_or(value.len());
        if has_name {
            on_pair(name, &value[..end]);
        }
        rest = value.get(end + 1..).unwrap_or_default();
    }
}
