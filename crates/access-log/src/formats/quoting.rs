//! Handles quotes, backslash escapes and `name=value` pairs in text logs.

use std::borrow::Cow;

/// How a gateway escapes special characters in values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Escapes {
    None,
    Backslash,
}

impl Escapes {
    pub(crate) fn decode(self, text: &[u8]) -> Cow<'_, [u8]> {
        match self {
            Self::None => text.into(),
            Self::Backslash => unescape(text),
        }
    }
}

/// Returns the offset of the first `delimiter` that is not part of a value. An escaped quote is
/// part of a value, and so is a space after a comma, as in a list of addresses.
pub(super) fn find_delimiter(line: &[u8], delimiter: &[u8], escapes: Escapes) -> Option<usize> {
    let (&first, others) = delimiter.split_first()?;
    let mut from = 0;
    loop {
        // Most unquoted values are too short for `memchr` to pay off.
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

/// Decodes the escapes of nginx and Apache: `\xHH`, `\"` and `\\`. Other backslashes are kept.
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

/// Calls `on_pair` for each `name=value` or `name="value"`, without unescaping the value. Quoted
/// text without a name is skipped.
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
